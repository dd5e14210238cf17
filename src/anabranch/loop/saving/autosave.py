"""The checkpoints that `spread` writes by itself with `out`: when it writes them, and from which it resumes."""

import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from anabranch.backup import SavedState, Uploader, finishing
from anabranch.errors import CheckpointError, StorageError, UsageError
from anabranch.hosted.interrupts import signal_later
from anabranch.hosted.site import note_saved, note_unsaved
from anabranch.loop.saving.directory import LoopDirectory
from anabranch.loop.workers import Workers
from anabranch.seeding import global_generators
from anabranch.utils.launch_info import read_heartbeat_seconds
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import notice
from anabranch.utils.status import announce
from anabranch.utils.torch_compat import is_dtensor, load_optimizer_state, to_local

SAVE_SECONDS = 60.0
_TRAINING_PER_PAUSE = 30  # Neither checkpoints nor the checks for them take more than this part of the time.
_CHECK_SECONDS = (0.2, 10.0)
_MAX_GROWTH = 4

Snapshot = tuple[dict[str, Any], dict[str, Any]]
"""The header and the content of a checkpoint."""


class Autosave:
    """The writer of what `collect` returns to `directory`. All methods are collective over the `workers`.

    It closes `undo` before it ends the process. A loop that `is_site` takes over its backup only with its first step,
    and trains on if a checkpoint fails. If the checkpoints are `unasked`, no failure of theirs ends the loop.

    Attributes:
        is_stopping: Whether SIGTERM has arrived.
        is_urgent: Whether it has arrived again, or an exact step has kept it waiting for the heartbeat's timeout.
    """

    def __init__(
        self,
        directory: LoopDirectory,
        workers: Workers,
        collect: Callable[[], Snapshot],
        undo: ExitStack,
        *,
        is_site: bool,
        unasked: bool = False,
    ) -> None:
        self.is_stopping = False
        self.is_urgent = False
        self._timer: threading.Timer | None = None
        self._directory = directory
        self._workers = workers
        self._collect = collect
        self._undo = undo
        self._is_site = is_site
        self._is_unasked = unasked
        directory.lock(workers.process, undo)
        self._number, self._last_rank = workers.max(max(directory.list_numbers(), default=0), workers.process)
        self._due_at = time.monotonic() + SAVE_SECONDS
        self._checked_at = time.monotonic()
        self._check_cost = 0.0
        self._interval = 1
        self._countdown = 1
        self._may_interrupt = False
        self._is_saving = False
        self._handler: Any = None
        self._newest = list[SavedState]()
        self._uploader: Uploader | None = None
        self._uploads = undo.enter_context(ExitStack())
        if directory.bucket:
            if workers.max(not directory.is_shared(self._last_rank))[0]:
                raise UsageError(f"backup needs an out that all processes share, but {directory.path} is not one.")
            if workers.process == 0:
                self._uploader = Uploader(
                    directory.bucket, directory.path, lambda: self._newest, awaits_admission=is_site
                )
                self._uploads.enter_context(finishing(self._uploader))

    def get_saved_times(self) -> tuple[float | None, float | None]:
        """Return the times since 1970 of the states in the last checkpoint and in the last backup."""
        return self._newest[0].time if self._newest else None, self._uploader.saved_at if self._uploader else None

    def take_over_backup(self) -> None:
        """Stop any earlier machine from writing to the loop's backup."""
        if self._uploader:
            self._uploader.take_over()

    def catch_signal(self, is_exact: Callable[[], bool], can_save: Callable[[], bool]) -> None:
        """Handle SIGTERM until training ends, which only the main thread can.

        An urgent one ends a step that `is_exact` at once, if the loop `can_save` the state from before it.
        """
        self._is_exact = is_exact
        self._can_save = can_save
        if threading.current_thread() is threading.main_thread():
            self._handler = signal.signal(signal.SIGTERM, self._handle_signal) or signal.SIG_DFL
            self._undo.callback(self.release_signal)

    def release_signal(self) -> None:
        """Let SIGTERM have its earlier effect."""
        self._cancel_timer()
        if self._handler is not None:
            signal.signal(signal.SIGTERM, self._handler)
            self._handler = None

    def read(self) -> Snapshot | None:
        """Return the newest checkpoint that all processes can read, or None if the loop has none."""
        directory = self._directory
        workers = self._workers
        number = self._number
        while number:
            snapshot = directory.read(number, workers.process)
            saved_last_rank = snapshot[0]["last_rank"] if snapshot else -1
            older = max((each for each in directory.list_numbers() if each < number), default=0)
            is_incomplete, saved_last_rank, older = workers.max(snapshot is None, saved_last_rank, older)
            if saved_last_rank not in (-1, self._last_rank):
                raise CheckpointError(
                    f"The checkpoints in {directory.path} belong to {saved_last_rank + 1} process(es), but this loop "
                    f"has {self._last_rank + 1}. Start as many, or {directory.fresh_start}."
                )
            if not is_incomplete:
                assert snapshot is not None
                self._newest = [directory.describe(number, snapshot[0])]
                return snapshot
            if older and workers.process == 0:
                notice(f"{directory.locate(number, 0).parent} is incomplete or damaged, so an older one is used.")
            number = older
        if self._number:
            raise CheckpointError(
                f"All checkpoints in {directory.path} are incomplete or damaged. Delete them to start again, or to "
                "take the state of a running job."
            )
        return None

    def save(self, snapshot: Snapshot | None = None) -> None:
        """Write a checkpoint, by default of the present state."""
        self._save(snapshot, may_fail=False)

    def save_and_continue(self) -> None:
        """Write a checkpoint in the middle of training."""
        self._save(None, may_fail=self._is_site)

    def try_to_save(self) -> bool:
        """Write a checkpoint, and return whether there was the disk space and the memory for that."""
        return self._save(None, may_fail=True)

    def _save(self, snapshot: Snapshot | None, *, may_fail: bool) -> bool:
        began = time.monotonic()
        header = dict[str, Any]()
        has_failed = False
        self._number += 1
        self._is_saving = True
        try:
            header, content = snapshot or self._collect()
            header |= {"last_rank": self._last_rank}
            self._directory.write(self._number, self._workers.process, header, content)
        except Exception as error:
            lacks_room = isinstance(error, StorageError | OSError) or is_out_of_memory(error)
            if not (self._is_unasked or (may_fail and lacks_room)):
                raise
            has_failed = True
            cause = "There was not enough memory." if is_out_of_memory(error) else str(error)
            notice(f"A checkpoint was not saved in {self._directory.path}, where any earlier one remains. {cause}")
        [has_any_failed] = self._workers.max(has_failed)
        if has_any_failed:  # Otherwise its files would push out those of a complete one.
            self._directory.delete(self._number, self._workers.process)
            note_unsaved()
        else:
            self._newest = [self._directory.describe(self._number, header)]
            self._directory.delete_old(self._workers.process)
            note_saved(header["steps"], self._directory.path)
        self._due_at = time.monotonic() + max(SAVE_SECONDS, _TRAINING_PER_PAUSE * (time.monotonic() - began))
        self._is_saving = False
        return not has_any_failed

    def end_step(self) -> None:
        """Save if that is due, and stop after SIGTERM. Several processes ask each other only every few steps."""
        self.take_over_backup()
        self._countdown -= 1
        if self._countdown > 0 and not self._workers.is_one_process:
            return
        now = time.monotonic()
        seconds = min(max(_CHECK_SECONDS[0], _TRAINING_PER_PAUSE * self._check_cost), _CHECK_SECONDS[1])
        wanted = self._interval * seconds / max(now - self._checked_at, seconds / _MAX_GROWTH)
        must_stop, is_due, negated = self._workers.max(self.is_stopping, now >= self._due_at, -max(1, int(wanted)))
        self._interval = 1 if self._workers.is_one_process else -negated
        self._countdown = self._interval
        self._checked_at = time.monotonic()
        self._check_cost = self._checked_at - now
        if must_stop:
            self._stop()
        elif is_due:
            self.save_and_continue()

    def check_stop(self) -> None:
        """Save and stop if any process has received SIGTERM."""
        if self._workers.max(self.is_stopping)[0]:
            self._stop()

    @contextmanager
    def interruptible(self, *, is_allowed: bool = True) -> Iterator[None]:
        """Let SIGTERM act at once in a context that changes no training state, unless other processes must agree."""
        earlier = self._may_interrupt
        self._may_interrupt = is_allowed and self._workers.is_one_process
        try:
            yield
        finally:
            self._may_interrupt = earlier

    def _handle_signal(self, *_: object) -> None:
        self.is_urgent = self.is_stopping
        self.is_stopping = True
        may_end_step = self.is_urgent and self._workers.is_one_process and self._is_exact() and self._can_save()
        if (self._may_interrupt or may_end_step) and not self._is_saving:
            self._may_interrupt = False
            self._stop()
        elif not self.is_urgent and self._is_exact():
            self._timer = signal_later(signal.SIGTERM, read_heartbeat_seconds())

    def _cancel_timer(self) -> None:
        if self._timer:
            self._timer.cancel()

    def _stop(self) -> None:
        self._cancel_timer()
        has_saved = self._save(None, may_fail=False)
        self.is_stopping = False
        self.is_urgent = False
        if has_saved and self._workers.process == 0:
            announce(f"Saved a checkpoint in {self._directory.path} after SIGTERM.{self._directory.resumption}")
        if callable(self._handler):  # The program decides by itself what the signal means.
            self._handler(signal.SIGTERM, None)
            return
        self._uploads.close()
        self._workers.max(0)  # A launcher ends all processes once one has exited.
        self._undo.close()
        raise SystemExit(128 + signal.SIGTERM)


def get_random_states(device: torch.device) -> list[Tensor]:
    """Return the states of torch's random number generators for the CPU and for `device`."""
    return [generator.get_state() for generator in global_generators(device)]


def set_random_states(states: list[Tensor], device: torch.device) -> None:
    """Restore what `get_random_states` has returned."""
    for generator, state in zip(global_generators(device), states, strict=False):
        if state.shape == generator.get_state().shape:  # Another kind of device has another generator.
            generator.set_state(state)


def shard_like(like: object, value: Any) -> Any:
    """Return `value` as a DTensor, if it is this process's part of one such as `like`."""
    if not (isinstance(like, Tensor) and is_dtensor(like) and getattr(value, "shape", None) == to_local(like).shape):
        return value
    from anabranch.loop.shard_group import distribute_like

    return distribute_like(like, value.to(like.device))


def load_optimizer(optimizer: Optimizer, state: Mapping[str, Any]) -> None:
    """Restore the `state` of `optimizer`, whose tensors are this process's parts."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    entries = {
        index: {key: shard_like(parameters[index], x) for key, x in values.items()}
        for index, values in state["state"].items()
    }
    load_optimizer_state(optimizer, {**state, "state": entries})
