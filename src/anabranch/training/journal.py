"""`RunJournal`, which forwards training progress on each rank to the callbacks and saves checkpoints."""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import (
    Communicator,
    Json,
    Op,
    Request,
    TimeSpent,
    get_link_usage,
    get_time_spent_fn,
    get_untimed,
    get_virtual_time,
    post_flags,
)
from anabranch.errors import UsageError
from anabranch.strategies import EpochReport, NullJournal, TaskState, Throughput
from anabranch.strategies.runtime.shard import StepMap
from anabranch.training.callbacks.base import Callback, Epoch, TaskInfo, end_callbacks, list_user_hooks
from anabranch.training.callbacks.recorder import LogPrefix, Recorder
from anabranch.training.callbacks.trackers import TensorBoardWriter, TimeLimit, Tracker
from anabranch.training.checkpoint.format import DATA_ORDER
from anabranch.training.checkpoint.loading import Checkpoint
from anabranch.training.checkpoint.manager import TIME_LIMIT, CheckpointManager, MemoryCheckpoints, Progress
from anabranch.training.work_meter import WorkMeter
from anabranch.types import Batch, Step
from anabranch.utils.notices import notice
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import logger

POLL_SECONDS = 0.5  # target number of seconds between two polls
MIN_INTERRUPT_SECONDS = 1.0  # An epoch is never interrupted before it has run for this many seconds.
_MAX_INTERVAL_GROWTH = (
    8  # Limit the growth of the poll interval to this factor, because a few fast steps are weak evidence.
)


class EvaluationStopped(BaseException):
    """The end of an evaluation by a signal. It passes the code that forgives a user's metric any `Exception`."""


class PollSchedule:
    """A schedule of the steps at which the ranks of a synchronous run check for stop and checkpoint requests.

    These polls take place in mid-epoch. All ranks must poll after the same step, and rarely, because a poll makes them
    wait for the slowest. So each poll also sets the number of steps before the next.

    Attributes:
        interval: Number of steps between two polls. It is the same on all ranks.
        unread: On a long link, the requests of the previous poll and their transfer. The next poll reads them.
    """

    unread: tuple[Tensor, Request] | None

    def __init__(self) -> None:
        self.interval = 1
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Reset the step counter and the timers at the start of an epoch, when the ranks have just synchronized."""
        self._steps, self.unread = 0, None
        self._began = self._last = time.monotonic()

    def is_due(self) -> bool:
        """Count one training step, and return whether it is time to check for stop and checkpoint requests."""
        self._steps += 1
        return self._steps >= self.interval

    def propose_interval(self) -> int:
        """Propose the number of steps until the ranks next check for stop requests, and reset the step counter."""
        before, self._last, steps, self._steps = self._last, time.monotonic(), self._steps, 0
        return max(1, int(steps * POLL_SECONDS / max(self._last - before, POLL_SECONDS / _MAX_INTERVAL_GROWTH)))

    @property
    def is_long_epoch(self) -> bool:
        """Whether the current epoch has lasted at least `MIN_INTERRUPT_SECONDS`, so that it may be interrupted."""
        return time.monotonic() - self._began >= MIN_INTERRUPT_SECONDS


class RunJournal(NullJournal):
    """One rank's training logger, which records results, invokes the callbacks and saves checkpoints.

    It implements the `Journal` interface.

    Args:
        comm: Communicator of all training ranks. Its rank 0 is the leader, which calls the callbacks.
        checkpoints: This rank's checkpoint manager.
        stop: Flag that is set when a stop signal arrives.
        callbacks: Callbacks that every rank has, although only the leader calls them.
        make_leader_callbacks: Function that creates the leader-only callbacks, which open files or connections.
        virtual: Whether to record the communicator's virtual time.
        collect_throughput: Whether all ranks report their working and waiting time after each epoch.
        memory: In-memory store that restores and saves task states instead of the checkpoint files.
        has_time_limit: Whether the leader's callbacks include a `TimeLimit`.

    Attributes:
        finished: Summaries of the finished tasks: task, epochs, quantity, error, examples, seconds.
        earlier_seconds: Training time before the run was resumed.
        meter: Work of each task since then.
    """

    polls = True
    measures_collectively = True  # whether all ranks of a replica draw the batches of the validation set

    def __init__(
        self,
        comm: Communicator,
        checkpoints: CheckpointManager,
        stop: StopFlag,
        callbacks: Sequence[Callback] = (),
        make_leader_callbacks: Callable[[], list[Callback]] = list,
        *,
        virtual: bool = False,
        collect_throughput: bool = False,
        memory: MemoryCheckpoints | None = None,
        has_time_limit: bool = False,
    ) -> None:
        self._memory = memory
        self._skipped: Sequence[str] = ()
        self._is_restored = True  # whether the running task is that of the checkpoint
        self._has_time_limit = has_time_limit
        self._is_out_of_time = False
        self._is_leader, self._checkpoints, self._stop = comm.rank == 0, checkpoints, stop
        self._shared_callbacks, self._make_leader_callbacks = callbacks, make_leader_callbacks
        self._user_hooks = list_user_hooks(callbacks)
        self._clock = comm.clock if virtual else None
        self._time_spent = get_time_spent_fn(comm) if collect_throughput else None
        self._comm, self._link_start = comm, _read_link_meters(comm)
        progress, folder = checkpoints.restored and checkpoints.restored.progress, checkpoints.folder
        self.finished: list[dict[str, Any]] = list(progress.finished) if progress else []
        self._running: dict[str, Any] = dict(progress.running) if progress else {}
        self.earlier_seconds: float = sum(task["seconds"] for task in (*self.finished, self._running) if task)
        recorded = LogPrefix(progress.recorded_bytes, progress.recorded_sha256) if progress else None
        self._recorder = Recorder(folder.steps, recorded) if self._is_leader and folder else None
        self._leader_recorder: list[Any] | None = None  # the last state that the leader has sent
        self._local_callbacks: list[Callback] = []
        self._callbacks = self._create_callbacks() if self._is_leader else []
        self._evaluators = [callback for callback in callbacks if type(callback).evaluate is not Callback.evaluate]
        self._paused_fraction = 1.0
        self._folder_lock = ExitStack()
        self._task, self._polls = TaskInfo("", 0, 0), PollSchedule()
        self._spent_before, self._examples = TimeSpent(0.0, None), 0
        self._throughput: tuple[Throughput, ...] = ()
        self._staleness: float | None = None
        self._warned, self.meter = False, WorkMeter()
        self._max_steps: int | None = None
        self._is_periodic = False  # whether the next checkpoint is written because the interval has passed
        self._evaluating_since = math.inf
        self._is_evaluation_collective = False
        self._late_signal = 0
        self._began = time.monotonic()

    def _create_callbacks(self) -> list[Callback]:
        recorder, leader_only = [self._recorder] if self._recorder else [], self._make_leader_callbacks()
        self._local_callbacks = [*recorder, *leader_only]
        return [*recorder, *self._shared_callbacks, *leader_only]

    @property
    def model(self) -> dict[str, Tensor]:
        """The model tensors of the restored checkpoint, or {} in a new run."""
        return self._checkpoints.restored.model if self._checkpoints.restored else {}

    @contextmanager
    def evaluating(self, evaluator: Callback | None, paused_fraction: float) -> Iterator[None]:
        """Return a context in which the callback `evaluator` runs after each epoch.

        It runs before the other evaluators. All ranks must enter the context.

        Args:
            evaluator: Callback whose `evaluate` method is called on the leader.
            paused_fraction: Fraction of the workers that wait during an evaluation. That fraction of the evaluation
                time is not counted as training time.
        """
        others, self._paused_fraction = self._evaluators, paused_fraction
        self._evaluators = [evaluator, *others] if evaluator else others
        try:
            yield
        finally:
            self._evaluators = others

    @contextmanager
    def _allowing_stop(self, *, is_collective: bool) -> Iterator[None]:
        self._evaluating_since = time.monotonic() if self._checkpoints.folder else math.inf
        self._is_evaluation_collective = is_collective
        try:
            yield
        finally:
            self._evaluating_since = math.inf
            self._is_evaluation_collective = False

    def measure_unless_stopped(self, measure: Callable[[], tuple[float, float]]) -> tuple[float, float] | None:
        try:
            with self._allowing_stop(is_collective=self.measures_collectively):
                return measure()
        except EvaluationStopped:
            return None

    def iter_until_stopped(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        for batch in batches:
            is_long = time.monotonic() - self._evaluating_since >= MIN_INTERRUPT_SECONDS
            signal_number = torch.tensor([self._stop.signal_number * is_long], device="cpu")
            if self._is_evaluation_collective:
                self._reduce_over_replica(signal_number, "max")
            if signal_number:
                raise EvaluationStopped(int(signal_number))
            yield batch

    def get_late_signal(self) -> int:
        self._reduce_over_replica(signal_number := torch.tensor([self._late_signal], device="cpu"), "max")
        return int(signal_number)

    def is_evaluating(self) -> bool:
        return bool(self._evaluators)

    def has_step_hooks(self) -> bool:
        return "on_step" in self._user_hooks

    def list_leader_hooks(self) -> set[str] | None:
        return self._user_hooks if self._is_leader else self._user_hooks - {"on_step"}

    def needs_state(self) -> bool:
        return self._memory is not None or self._checkpoints.folder is not None

    def is_finished(self, task: str) -> bool:
        return task in self._skipped or any(summary["task"] == task for summary in self.finished)

    def skip(self, tasks: Sequence[str]) -> None:
        """Count exactly these `tasks` as finished, whether this run has trained them or has got their weights."""
        self._skipped = tasks
        self.finished = [summary for summary in self.finished if summary["task"] in tasks]

    def abandon_task(self) -> None:
        """Forget the current task and the state from which it resumed, since another site's state replaces both."""
        self._running = {}
        self._is_restored = False

    def resumes(self, task: str) -> bool:
        """Return whether `task` continues from a saved state. Unlike `restored`, this needs no shard of its model."""
        return self._find_state(task) is not None

    def restored(self, task: str) -> TaskState | None:
        return self._find_state(task)

    def _find_state(self, task: str) -> TaskState | None:
        if self._memory:
            return self._memory.restored.get(task)
        checkpoint = self._checkpoints.restored
        return checkpoint.state if checkpoint and self._is_restored and self._running.get("task") == task else None

    def expect_steps(self, steps: int | None) -> None:
        self._max_steps = steps

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        self.meter.begin(resumed=self._running.get("task") == task)
        if self._running.get("task") != task:
            self._is_restored = False
            self._running = {"task": task, "epochs": 0, "quantity": "", "error": None, "examples": 0, "seconds": 0.0}
            if self._clock:
                self._running |= {"virtual_began": self._clock(), "virtual_seconds": 0.0}
        self._began = time.monotonic() - self._running["seconds"]
        self._reset_throughput()
        state = self.restored(task) or TaskState()
        offset = 0
        if DATA_ORDER in state.tensors:
            offset = StepMap.from_position(steps, state.steps, done, state.position).offset
        self._task = TaskInfo(task, epochs, steps, done, state.position, self._max_steps, offset)
        self._is_out_of_time = False
        self._polls, self._link_start = PollSchedule(), _read_link_meters(self._comm)
        for callback in self._callbacks:
            callback.on_task_begin(self._task)

    def restart_clock(self) -> None:
        """Let the task's time begin now, so that it leaves out a wait before the first step."""
        self._began = time.monotonic()

    def on_step(self, step: Step) -> None:
        self._examples += step.examples
        self.meter.count_step(step.examples)
        for callback in self._callbacks:
            callback.on_step(self._running["task"], step)

    def add_callback(self, callback: Callback) -> None:
        """Have the leader call `callback` too, from now on."""
        if self._is_leader:
            self._callbacks.append(callback)

    def record_round(self, entry: dict[str, Any]) -> None:
        """Pass an `entry` of a site's membership log to the trackers."""
        for callback in self._local_callbacks:
            if isinstance(callback, Tracker | TensorBoardWriter):
                callback.log_round(entry)

    def on_epoch_sync(self, comm: Communicator) -> None:
        """Gather each rank's training throughput on rank 0 at the end of an epoch, if throughput reporting is on."""
        if not self._time_spent:
            return
        now, before = self._time_spent(), self._spent_before
        waiting = None if now.waiting is None else now.waiting - (before.waiting or 0.0)
        local: Json = [self._examples, now.working - before.working, waiting]
        gathered = cast(list[tuple[int, float, float | None]] | None, get_untimed(comm).gather(local))
        self._reset_throughput()
        if gathered is not None:
            self.on_throughput([Throughput(rank, *values) for rank, values in enumerate(gathered)])

    def on_throughput(self, each: Sequence[Throughput], staleness: float | None = None) -> None:
        if self._time_spent:
            self._throughput, self._staleness = tuple(each), staleness

    def _reset_throughput(self) -> None:
        self._spent_before, self._examples = self._time_spent() if self._time_spent else TimeSpent(0.0, None), 0

    def on_epoch(self, report: EpochReport) -> bool:
        """Record the epoch's results and invoke the callbacks. Return whether a callback asked to stop early."""
        self._running["epochs"] = report.epoch + 1
        self._running["quantity"], self._running["error"] = report.quantity, report.error
        self._running["examples"] += report.examples
        if self._max_steps is not None:
            self._running |= {"steps": report.steps, "steps_per_epoch": self._task.steps_per_epoch}
        if report.figures:
            self._running["figures"] = report.figures
        if report.remark and self._is_leader and not self._warned:
            self._warned = True
            notice(f"{report.task} is {report.remark}.")
        self._running["seconds"] = time.monotonic() - self._began
        self.meter.record(self._running["task"], self._running["examples"], self._running["seconds"])
        if self._clock:
            self._running["virtual_seconds"] = self._clock() - self._running["virtual_began"]
        should_stop = self._is_leader and self._call_epoch_callbacks(report)
        self._throughput, self._staleness = (), None
        self._polls.begin_epoch()
        return should_stop

    def _call_epoch_callbacks(self, report: EpochReport) -> bool:
        epoch = replace(
            Epoch.from_report(report, self._running["seconds"]),
            virtual_clock=self._clock() if self._clock else None,
            staleness=None if self._staleness is None else round(self._staleness, 6),
            workers=self._throughput,
        )
        if self._user_hooks and self._checkpoints.is_due():
            self._checkpoints.wait_locally()  # The next checkpoint would wait anyway, and a callback may read this one.
        for evaluator in self._evaluators:
            began = time.monotonic()
            try:
                with self._allowing_stop(is_collective=False):
                    epoch = evaluator.evaluate(epoch)
            except EvaluationStopped as stopped:
                self._late_signal = stopped.args[0]
                logger.info("This evaluation on the test set is left out, to save at once.")
            self._began += self._paused_fraction * (time.monotonic() - began)
            if not isinstance(epoch, Epoch):
                raise UsageError(f"{type(evaluator).__name__}.evaluate returned {epoch!r}. It must return an Epoch.")
        epoch = replace(epoch, metrics={name: _finite_or_none(value) for name, value in epoch.metrics.items()})
        stoppers = []
        for callback in self._callbacks:
            result = callback.on_epoch(epoch)
            # Ignore numbers, because a lambda that writes to a file returns one.
            if isinstance(result, bool | np.bool_ | Tensor) and result:
                stoppers.append(callback)
                epoch = replace(epoch, last=True)
        if stoppers:
            self._running[TIME_LIMIT] = all(isinstance(callback, TimeLimit) for callback in stoppers)
        return bool(stoppers)

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        self._is_periodic = False  # An asynchronous strategy has ended, so its last checkpoint follows.
        if "traffic" in self._running and not traffic["examples"]["computed"]:
            return  # The task had ended before the run was resumed, and its traffic was recorded then.
        self._running["traffic"] = traffic
        for callback in self._callbacks:
            callback.on_traffic(self._running["task"], traffic)

    def end(self) -> None:
        self._checkpoints.finish()
        if self._link_start is not None and (now := _read_link_meters(self._comm)) is not None:
            self.record_link(now - self._link_start)
        self.finished.append(self._running)
        self._running = {}
        for callback in self._callbacks:
            callback.on_task_end(self.finished[-1]["task"])

    def record_link(self, meters: Tensor) -> None:
        """Add this worker's use of a long link to the task's summary, from the bytes and seconds of this rank.

        `meters` holds the bytes sent, and the seconds of sending, working and waiting.
        """
        totals = torch.cat([meters, meters.new_ones(1)])
        self._reduce_over_replica(totals, "sum")
        sent, sending, working, waiting, shards = totals.tolist()
        if sent:
            rate, share = round(sent * shards / sending), round(waiting / (working + waiting), 4)
            self._running["link"] = {"bytes_sent": int(sent), "bytes_per_second": rate, "waiting": share}

    def record_kept_epoch(self, epoch: int, eval_every: int | None = None) -> None:
        """Record in the run summary that training ended by restoring the weights of the best `epoch` (zero-based).

        The entry is added to the summary of the last finished task. With `eval_every`, `epoch` is the index of an
        evaluation, and its step is recorded instead.
        """
        task = self.finished[-1]
        if eval_every:
            task["kept_step"] = min((epoch + 1) * eval_every, task["steps"])
        else:
            task["kept_epoch"] = epoch + 1

    def close(self) -> None:
        """Wait for this rank's checkpoint files, and call `on_train_end` on the callbacks that it alone has.

        Callbacks that all ranks share are not ended here, because they may outlive this rank.
        """
        try:
            self._checkpoints.close()
        finally:
            end_callbacks(self._local_callbacks)

    def checkpoint_due(self) -> bool:
        self._is_periodic = self._is_leader and self._checkpoints.is_due()
        return self._is_periodic or self._checkpoints.has_failed()  # The next `save` raises the error on all ranks.

    def keeps_step(self, steps: int) -> bool:
        is_kept = self._checkpoints.keeps_step(steps)
        self._is_periodic |= is_kept  # It can be written in the background.
        return is_kept

    @property
    def saved_at(self) -> float | None:
        """The time since 1970 of the last checkpoint."""
        return self._checkpoints.saved_at

    @property
    def restored_job(self) -> dict[str, Any] | None:
        """The record of the job across sites in the restored checkpoint, or None for a new run."""
        return self._checkpoints.restored.job if self._checkpoints.restored else None

    def store_job(self, describe: Callable[[], dict[str, Any]]) -> None:
        """Have each checkpoint store what `describe` then returns about the run's job across sites."""
        self._checkpoints.describe_job = describe

    def adapt_restored(self, task: str, adapt: Callable[[Checkpoint], TaskState]) -> None:
        """Replace the state from which `task` resumes, if any, with what `adapt` makes of its checkpoint."""
        if (checkpoint := self._checkpoints.restored) and self._running.get("task") == task:
            self._checkpoints.restored = replace(checkpoint, state=adapt(checkpoint))

    def stop_signal(self) -> int:
        return self._stop.signal_number

    def poll_requests(self, comm: Communicator) -> tuple[int, bool]:
        can_stop = self._checkpoints.folder is not None or self._has_time_limit
        # Do not poll in a simulation, where waiting for the other ranks would add to the virtual time.
        if not can_stop or self._clock or not self._polls.is_due():
            return 0, False
        polls = self._polls
        if polls.unread and any(decision := self._read_poll(*polls.unread)):
            return decision
        seconds = time.monotonic() - self._began
        is_late = any(seconds > limit.seconds for limit in self._list_time_limits())
        signal_number = self.stop_signal() if self._checkpoints.folder is not None else 0
        requests = torch.tensor(
            [signal_number, self.checkpoint_due(), is_late, polls.is_long_epoch, -polls.propose_interval()]
        )
        polls.unread = requests, post_flags(get_untimed(comm), requests, "max")
        return (0, False) if self._link_start is not None else self._read_poll(*polls.unread)

    def _read_poll(self, requests: Tensor, transfer: Request) -> tuple[int, bool]:
        transfer.wait()
        self._reduce_over_replica(requests, "max")
        signal_number, due, is_late, interruptible, interval = requests.tolist()
        self._polls.interval, self._polls.unread = -interval, None
        if not interruptible:
            return 0, False
        if is_late and not signal_number:
            self._is_out_of_time = self._running[TIME_LIMIT] = True
            for limit in self._list_time_limits():
                limit.expire()
        return signal_number, bool(due) or self._is_out_of_time

    def is_out_of_time(self) -> bool:
        return self._is_out_of_time

    def _list_time_limits(self) -> list[TimeLimit]:
        return [callback for callback in self._callbacks if isinstance(callback, TimeLimit)]

    def _reduce_over_replica(self, x: Tensor, op: Op) -> None:
        """Reduce `x` over the ranks that share this rank's model. There is only one, unless a subclass says so."""

    def save(self, state: TaskState, comm: Communicator) -> None:
        if self._memory:
            self._memory.save(self._task.name, state)
        if self._checkpoints.folder is None:
            return
        virtual = get_virtual_time(comm) if self._clock else None
        world = [list(account) for account in virtual.accounts()] if virtual else None
        recorded = self._recorder.flush() if self._recorder else LogPrefix(0, "")
        running = self._running | ({"ended": True} if state.ended else {})
        if state.position:
            running |= {"position": state.position, "seconds": time.monotonic() - self._began}
        progress = Progress(
            running, list(state.errors), state.steps, self.finished, recorded.length, recorded.sha256, world
        )
        # Only the leader knows why the checkpoint is written. Training may stop after any other than a periodic one.
        wait = state.ended or bool(self._stop.signal_number) or (self._is_leader and not self._is_periodic)
        self._is_periodic = False
        is_last = state.ended or bool(self._stop.signal_number)
        self._checkpoints.save(progress, state, get_untimed(comm), wait=wait, is_last=is_last)

    def wait_for_checkpoint(self) -> None:
        """Wait until a checkpoint that is being written in the background is complete. All ranks must call this."""
        self._checkpoints.finish()

    def failover_state(self) -> dict[str, Any]:
        return {"running": self._running, "recorded": self._recorder.state() if self._recorder else None}

    def load_failover_state(self, state: dict[str, Any]) -> None:
        if not self._is_leader:
            self._running, self._leader_recorder = state["running"], state["recorded"]

    def take_over(self) -> None:
        if self._is_leader:
            return
        self._is_leader = True
        if folder := self._checkpoints.folder:
            with suppress(UsageError):  # If all ranks share one process, it already holds the lock.
                self._folder_lock.enter_context(folder.lock())
            if self._leader_recorder:
                self._recorder = Recorder.from_state(folder.steps, self._leader_recorder)
                self._checkpoints.continue_after_newest()
        self._callbacks = self._create_callbacks()
        logger.info("The rank that reported progress has failed. Another rank has taken over.")
        if self._running:
            task = replace(
                self._task, name=self._running["task"], completed_epochs=self._running["epochs"], completed_steps=0
            )
            for callback in self._callbacks:
                callback.on_task_begin(task)


def _read_link_meters(comm: Communicator) -> Tensor | None:
    """Return the bytes sent and the seconds of sending, working and waiting so far, or None without a long link."""
    usage, time_spent = get_link_usage(comm), get_time_spent_fn(comm)
    return torch.tensor([*usage, *time_spent()], dtype=torch.float64, device="cpu") if usage and time_spent else None


def _finite_or_none(metric: float | None) -> float | None:
    """Convert a metric, which may be a tensor or a NumPy scalar, to a value that JSON can hold."""
    return float(metric) if metric is not None and math.isfinite(metric) else None
