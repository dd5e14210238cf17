"""A run as one rank keeps it: its tasks are shown, recorded and checkpointed here, and resumed from here."""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, cast

import torch
from torch import Tensor

from anabranch.comm.abilities import Spent, offstage, virtual_time
from anabranch.comm.base import Communicator, Json
from anabranch.errors import CheckpointError, UsageError
from anabranch.models.state import ENCODED
from anabranch.strategies import EpochReport, TaskState, Throughput
from anabranch.training.checkpoint import TIME_LIMIT, Checkpoints, Progress, load_newest, newest
from anabranch.training.folder import RunFolder
from anabranch.training.polling import Polls
from anabranch.training.progress import Display, Silence, Standby
from anabranch.training.record import Extent, Record, Recorder
from anabranch.training.trackers import TimeLimit
from anabranch.types import Step
from anabranch.utils.notices import notice
from anabranch.utils.signals import StopFlag


class RunJournal:
    """Shows, records and checkpoints the tasks of one rank, in the run's folder.

    Args:
        folder: of the run; None: nothing is recorded or saved there.
        rank: rank 0 records, shows, and says when a checkpoint is due; the others write their part of each checkpoint.
        model: gives the whole model's tensors, for checkpoints.
        display: where rank 0 shows the course.
        flag: raised by signals.
        checkpoint_seconds: least time between two checkpoints.
        clock: the virtual clock, if the world has one that counts, in seconds.
        spent: what this rank's time has gone to, if all ranks are to tell that of every epoch.
        verbose: whether the display shows it.
        speaks: whether rank 0 does; else another process has this rank, too, and speaks for both.
        may_change: Whether training may create or resize the model's tensor of a given name.

    Attributes:
        finished: summaries of the finished tasks: task, epochs, quantity, error, examples, seconds.
        earlier_seconds: of training by the processes before this one, where the run goes on.
        test: called on rank 0 after each epoch, if it is set, for figures to record; set on all ranks or on none.
        metrics: likewise, of further figures by their names.
        pausing: part of the training that stands still meanwhile, which is the part of that time that does not count.
        records: what rank 0 tells the course of the run to.
        more_records: what another rank tells it to as well, beside the run's folder, when it goes on in rank 0's place.

    Raises:
        CheckpointError: the newest checkpoint in the folder is damaged, or of another model.
    """

    def __init__(
        self,
        folder: RunFolder | None,
        rank: int,
        model: Callable[[], dict[str, Tensor]],
        *,
        display: Display,
        flag: StopFlag,
        checkpoint_seconds: float,
        clock: Callable[[], float] | None = None,
        spent: Callable[[], Spent] | None = None,
        verbose: bool = False,
        speaks: bool = True,
        may_change: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._leads, self._flag, self._model = rank == 0 and speaks, flag, model
        self._given, self._folder = display, folder
        self._display: Display = display if self._leads else Silence()
        self._checkpoint_seconds = checkpoint_seconds
        self._found = load_newest(folder.checkpoints, rank) if folder else None
        number = self._found.number if self._found else 0
        self._checkpoints = Checkpoints(folder.checkpoints, number) if folder else None
        found = self._found.progress if self._found else None
        if self._found and folder:
            _check_fits(self._found.model, model(), folder, may_change)
        kept = Extent(found.recorded_bytes, found.recorded_sha256) if found else None
        self._recorder = Recorder(folder.steps, kept) if self._leads and folder else None
        self._recorded: list[Any] | None = None  # by the rank that leads, as far as this one was told
        self._hold = ExitStack()
        self.more_records: Callable[[], list[Record]] = list
        self.records: list[Record] = [self._recorder] if self._recorder else []
        self.finished: list[dict[str, Any]] = list(found.finished) if found else []
        self.test: Callable[[EpochReport], dict[str, float]] | None = None
        self.metrics: Callable[[], dict[str, float | None]] | None = None
        self.pausing = 1.0
        self._clock, self._spent, self._verbose = clock, spent, verbose
        self._mark, self._used, self._ranks = Spent(0.0, None), 0, list[Throughput]()
        self._staleness: float | None = None
        self._running: dict[str, Any] = dict(found.running) if found else {}
        self._remarked, self._polls, self._share = False, Polls(), 1.0
        self.earlier_seconds: float = sum(task["seconds"] for task in (*self.finished, self._running) if task)
        self._began = self._saved_at = time.monotonic()

    @property
    def model(self) -> dict[str, Tensor]:
        """The whole model's tensors from the checkpoint; empty in a new run."""
        return self._found.model if self._found else {}

    def is_finished(self, task: str) -> bool:
        """Whether the task of this name was finished before."""
        return any(summary["task"] == task for summary in self.finished)

    def restored(self, task: str) -> TaskState | None:
        """Where the task of this name stopped before, if it did."""
        return self._found.state if self._found and self._running.get("task") == task else None

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        """Start a summary and a bar."""
        if self._running.get("task") != task:
            self._running = {"task": task, "epochs": 0, "quantity": "", "error": None, "examples": 0, "seconds": 0.0}
            if self._clock:
                self._running |= {"virtual_began": self._clock(), "virtual_seconds": 0.0}
        self._began = time.monotonic() - self._running["seconds"]
        self._set_mark()
        self._extent, self._polls = (epochs, steps), Polls()
        self._display.start(task, epochs, steps, done)
        position = (self.restored(task) or TaskState()).position
        self._share = 1 - position / max(steps, 1)  # of the epoch, that is made now
        for index in range(position):
            self._display.on_step(Step(index, done, 0.0, 0))

    def account(self) -> dict[str, Any]:
        """What another rank must know to keep this run's journal in the place of this one."""
        return {"running": self._running, "recorded": self._recorder.account() if self._recorder else None}

    def succeed(self, account: dict[str, Any]) -> None:
        """Know what the `account` of the rank that leads tells."""
        if not self._leads:
            self._running, self._recorded = account["running"], account["recorded"]

    def lead(self) -> None:
        """Keep the journal in the place of a rank that has died, if this one does not yet."""
        if self._leads:
            return
        self._leads = True
        if self._folder:
            with suppress(UsageError):  # where all ranks are of one process, that holds it
                self._hold.enter_context(self._folder.held())
        if self._folder and self._recorded:
            self._recorder = Recorder.succeeding(self._folder.steps, self._recorded)
            self._checkpoints = Checkpoints(self._folder.checkpoints, newest(self._folder.checkpoints))
        self.records = [*([self._recorder] if self._recorder else []), *self.more_records()]
        self._display = self._given.speak() if isinstance(self._given, Standby) else self._given
        self._display.say("the rank that showed this has died, and another one goes on in its place")
        if self._running:
            self._display.start(self._running["task"], *self._extent, self._running["epochs"])

    def on_step(self, step: Step) -> None:
        """Record it, and move the bar."""
        self._used += step.examples
        for record in self.records:
            record.step(self._running["task"], step)
        self._display.on_step(step)

    def meet(self, comm: Communicator) -> None:
        """Have all ranks tell what they did since the last time, if they are to."""
        if not self._spent:
            return
        now, before = self._spent(), self._mark
        waiting = None if now.waiting is None else now.waiting - (before.waiting or 0.0)
        own: Json = [self._used, now.working - before.working, waiting]
        told = cast(list[tuple[int, float, float | None]] | None, offstage(comm).gather(own))
        self._set_mark()
        if told is not None:
            self.on_throughput([Throughput(rank, *each) for rank, each in enumerate(told)])

    def on_throughput(self, each: Sequence[Throughput], staleness: float | None = None) -> None:
        """Keep it for the epoch that it belongs to, if anybody asked."""
        if self._spent:
            self._ranks, self._staleness = list(each), staleness

    def _set_mark(self) -> None:
        self._mark, self._used = self._spent() if self._spent else Spent(0.0, None), 0

    def on_epoch(self, report: EpochReport) -> bool:
        """Record it, and bring the figures up to date; whether a record wants the task to end with it."""
        self._running["epochs"] = report.epoch + 1
        self._running["quantity"], self._running["error"] = report.quantity, report.error
        self._running["examples"] += report.examples
        if report.figures:
            self._running["figures"] = report.figures
        if report.remark and self._leads and not self._remarked:
            self._remarked = True
            notice(f"{report.task} is {report.remark}.")
        self._running["seconds"] = time.monotonic() - self._began
        more: dict[str, Any] = {}
        wishes: list[object] = []
        if self._clock:
            self._running["virtual_seconds"] = self._clock() - self._running["virtual_began"]
            more["virtual_clock"] = self._clock()
        if self._staleness is not None:
            more["staleness"] = round(self._staleness, 6)
        if self._leads:
            if self.judges():
                began = time.monotonic()
                more |= self.test(report) if self.test else {}
                more |= {"metrics": self.metrics()} if self.metrics else {}
                self._began += self.pausing * (time.monotonic() - began)
            wishes = [record.epoch(report, self._running["seconds"], more, self._ranks) for record in self.records]
            if any(wishes):
                enders = (record for record, wish in zip(self.records, wishes, strict=True) if wish)
                self._running[TIME_LIMIT] = all(isinstance(record, TimeLimit) for record in enders)
            if "log_likelihood" in more:
                self._display.say(
                    f"{report.task}: epoch {report.epoch + 1}, log-likelihood {more['log_likelihood']:.2f}"
                )
            if self._verbose:
                self._display.on_ranks(self._ranks)
            made, self._share = round(self._share * report.examples), 1.0
            self._display.on_epoch(replace(report, last=report.last or any(wishes), examples=made))
        self._ranks, self._staleness = [], None
        self._polls.begin_epoch()
        return any(wishes)

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """Record it, and put it into the task's summary.

        A task that had ended when this process began has nothing new to tell: that was recorded then.
        """
        if "traffic" in self._running and not traffic["examples"]["computed"]:
            return
        self._running["traffic"] = traffic
        for record in self.records:
            record.traffic(self._running["task"], traffic)

    def judges(self) -> bool:
        """Where the test error, or another figure, is wanted after each epoch."""
        return self.test is not None or self.metrics is not None

    def checkpoint_due(self) -> bool:
        """After `checkpoint_seconds`, by the clock of rank 0."""
        return (
            self._leads
            and self._checkpoints is not None
            and time.monotonic() - self._saved_at >= self._checkpoint_seconds
        )

    def stop_signal(self) -> int:
        """The signal that this process has had, or 0."""
        return self._flag.signal_number

    def poll(self, comm: Communicator) -> tuple[int, bool]:
        """See `Polling`. Never in virtual time, where waiting for the others would count."""
        if self._checkpoints is None or self._clock or not self._polls.is_due():
            return 0, False
        wishes = torch.tensor([self.stop_signal(), self.checkpoint_due(), self._polls.long, -self._polls.proposal()])
        self._agree(wishes, comm)
        signal_number, due, long, interval = wishes.tolist()
        self._polls.interval = -interval
        return (signal_number, bool(due)) if long else (0, False)

    def _agree(self, wishes: Tensor, comm: Communicator) -> None:
        offstage(comm).allreduce(wishes, "max")

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Write a checkpoint with all ranks of `comm`, if there is a folder for it."""
        if self._checkpoints is None:
            return
        virtual = virtual_time(comm) if self._clock else None
        world = [list(account) for account in virtual.accounts()] if virtual else None
        recorded = self._recorder.flush() if self._recorder else Extent(0, "")
        running = self._running | ({"ended": True} if state.ended else {})
        began = time.monotonic()
        if state.position:
            running |= {"position": state.position, "seconds": began - self._began}
        progress = Progress(
            running, list(state.errors), state.steps, self.finished, recorded.length, recorded.sha256, world
        )
        self._checkpoints.save(progress, self._model(), state, offstage(comm))
        self._saved_at = time.monotonic()
        if state.position and self._leads and self._saved_at - began > max(1.0, self._checkpoint_seconds / 4):
            notice("checkpoints take more than a fifth of the time: raise the option checkpoint-seconds.")

    def note_kept(self, epoch: int) -> None:
        """That the task which has ended last leaves the weights of `epoch`, counted from 0."""
        self.finished[-1]["kept_epoch"] = epoch + 1

    def end(self) -> None:
        """Close the running task's summary."""
        self.finished.append(self._running)
        self._running = {}

    def close(self) -> None:
        """Bring the records to the disk."""
        for record in self.records:
            record.flush()


def _check_fits(
    saved: dict[str, Tensor], model: dict[str, Tensor], folder: RunFolder, may_change: Callable[[str], bool]
) -> None:
    then, now = ({name: (t.shape, t.dtype) for name, t in tensors.items()} for tensors in (saved, model))
    # An entry of extra state is stored under one of two names, depending on whether it is a tensor.
    replaced = {name.removesuffix(ENCODED) for name in then if may_change(name)}
    names = (name for name in then.keys() | now.keys() if name.removesuffix(ENCODED) not in replaced)
    differing = sorted(name for name in names if then.get(name) != now.get(name))
    if differing:
        raise CheckpointError(
            f"the checkpoints in {folder.path} are of another model ({differing[0]} differs): "
            "put the model's code back as it was, or start the run anew."
        )
