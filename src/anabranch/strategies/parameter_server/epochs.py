"""Epoch tracking, throughput measurement and final synchronization in asynchronous training.

One rank counts the examples of all workers, ends the epochs and the task, and writes checkpoints. By default an epoch
ends when the count has grown by the size of the training set, so a fast worker makes more passes over its data than a
slow one. Dean et al. 2012 also partition the data and count the work of all replicas. Alternatively, a quorum of
workers ends each epoch: see `quorum.py`.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed
from anabranch.errors import PeerLost, flag
from anabranch.strategies.parameter_server.messages import Tag
from anabranch.strategies.parameter_server.quorum import LEFT_OUT, Quorum
from anabranch.strategies.parameter_server.shard_server import TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import (
    FINISHED,
    SIGNALLED,
    TaskStatus,
    Traffic,
    WorkerTotals,
    sum_worker_totals,
)
from anabranch.strategies.runtime.monitor import Throughput
from anabranch.strategies.runtime.task import Task

_COUNTED = ("stop", "used", "lost", "begun_by_dead", "applied_of_dead")
EpochEndCallback = Callable[[Callable[[], None], int, bool], None]
"""The callback that ends epochs. Its arguments are a function to call while the task holds the global weights, the
number of epochs that end, and whether to write a checkpoint afterwards."""


class EpochTracker(TaskTracker):
    """A tracker that counts the examples processed by all asynchronous workers and decides when an epoch ends.

    Args:
        task: This rank's task.
        on_epoch_end: Callback that loads the global weights into the task and ends the epochs.
        failed_earlier: Indices of the workers that failed in earlier tasks.
        quorum: Quorum that ends the epochs in place of the example count.

    Attributes:
        stop: Stop code, as in `TaskStatus`.
        used: Number of examples in the pushes that this server has applied.
        lost: Number of examples that failed workers had drawn but not pushed.
        begun_by_dead: Number of examples that failed workers had drawn.
        applied_of_dead: Number of examples in the applied pushes of failed workers.
        dead: Indices of all failed workers, including `failed_earlier`.
    """

    def __init__(
        self,
        task: Task,
        on_epoch_end: EpochEndCallback,
        failed_earlier: frozenset[int] = frozenset(),
        quorum: Quorum | None = None,
    ) -> None:
        self.stop = FINISHED if task.is_done else 0
        self.dead = failed_earlier
        self.used = self.lost = self.begun_by_dead = self.applied_of_dead = 0
        self._task, self._on_epoch_end, self._quorum = task, on_epoch_end, quorum
        self._counts = torch.zeros(4, dtype=torch.float64)  # examples and loss now, then both at the epoch's start
        task.keep("books", self._counts)  # the key in checkpoints

    @property
    def totals(self) -> tuple[int, float]:
        """The number of examples that all workers have processed, and their summed loss."""
        return int(self._counts[0]), float(self._counts[1])

    def status(self) -> TaskStatus:
        """Return the global training progress and whether workers should stop."""
        return TaskStatus(int(self._counts[0]), self.stop, len(self.dead), self._task.epoch)

    def record_push(self, examples: int, loss: float) -> None:
        """Add the `examples` and summed `loss` of an applied push to the totals."""
        self.used += examples
        self.update_totals(int(self._counts[0]) + examples, float(self._counts[1]) + loss)

    def update_totals(self, examples: int, loss: float) -> None:
        """Record how many `examples` all workers have processed and their summed `loss`, and end any completed epochs.

        If several epochs end at once, the examples are divided equally among them.
        """
        self._counts[0], self._counts[1] = examples, loss
        ended = min(examples // self._task.shard.total, self._task.stopping.limit) - self._task.epoch
        if ended > 0 and not self._quorum and not self._task.is_done:  # pending pushes count even after a signal
            self._end_epochs(ended)
        if (signal_number := self._task.stop_signal()) and not self.stop:
            self.request_stop(SIGNALLED + signal_number)

    def record_pass_end(self, worker: Worker, epoch: int) -> None:
        """Record that `worker` has finished its data for `epoch`.

        It counts toward the quorum that ends the epoch, unless that epoch has already ended.
        """
        if self._quorum and epoch == self._task.epoch:
            self._quorum.record_pass_end(worker.number)

    def check_quorum(self) -> None:
        """End the epoch if enough workers (the quorum) have finished their data."""
        if self._quorum and self._quorum.reached and not self._task.is_done:
            self._task.log_metrics({LEFT_OUT: self._quorum.end_epoch()})
            self._end_epochs(1)

    def request_stop(self, stop_code: int) -> None:
        """Tell all workers to stop with `stop_code` as the reason, unless a stop was already requested."""
        self.stop = self.stop or stop_code

    def record_failure(self, worker: Worker) -> None:
        """Record that `worker` has failed, and count the examples whose updates it never delivered as lost."""
        self.dead |= {worker.number}
        if self._quorum:
            self._quorum.record_failure(worker.number)
        self.lost += worker.taken - worker.applied
        self.begun_by_dead += worker.taken
        self.applied_of_dead += worker.applied

    def build_traffic(self, worker_totals: Iterable[WorkerTotals], left_out: int) -> Traffic:
        """Return the example counts and communication statistics of all workers, including failed ones.

        Survivors report `worker_totals`. The counts of failed workers come from this tracker.

        `left_out` is the number of examples that the survivors skipped because a quorum ended the epoch.
        """
        totals = sum_worker_totals(worker_totals)
        return Traffic(
            computed=totals.computed + self.begun_by_dead,
            pushed=totals.pushed + self.applied_of_dead,
            applied=self.used,
            lost=self.lost,
            dead=sorted(self.dead),
            left_out=None if self._quorum is None else left_out,
            totals=totals,
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the training progress that another server needs to take over epoch tracking.

        It holds the tracker's counters, the quorum's state and the task's progress, as JSON-compatible values.
        """
        return {name: getattr(self, name) for name in _COUNTED} | {
            "dead": sorted(self.dead),
            "counts": self._counts.tolist(),
            "quorum": self._quorum.state_dict() if self._quorum else None,
            "task": self._task.failover_state(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the training progress from another server's `state_dict`, to take over epoch tracking."""
        for name in _COUNTED:
            setattr(self, name, state[name])
        self.dead |= set(state["dead"])
        self._counts.copy_(torch.tensor(state["counts"], dtype=torch.float64))
        self._task.load_failover_state(state["task"])
        if self._quorum and state["quorum"] is not None:
            self._quorum.load_state_dict(state["quorum"])

    def become_leader(self) -> None:
        """Make this rank take over logging and progress reporting from a failed server."""
        self._task.take_over()

    def _end_epochs(self, epochs: int) -> None:
        examples, loss = (self._counts[:2] - self._counts[2:]).tolist()
        self._counts[2:] = self._counts[:2]
        checkpoint_due = self._task.checkpoint_due()

        def conclude() -> None:
            for _ in range(epochs):
                if not self._task.is_done and self._task.end_epoch(loss / examples, int(examples) // epochs):
                    self.stop = FINISHED

        self._on_epoch_end(conclude, epochs, checkpoint_due)


@dataclass(frozen=True)
class WorkerProgress:
    """One worker's cumulative progress since the start of the task.

    Attributes:
        examples: Number of examples that the worker has processed.
        waiting: Seconds for which the worker was blocked on fetches and pushes.
    """

    examples: int
    waiting: float


class ThroughputMeter:
    """A meter that converts cumulative counters into throughput and mean staleness per interval.

    Args:
        clock: The backend's clock, in seconds. If it does not advance, wall-clock time is used and the waiting time is
            unknown.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._clock_time, self._wall_time = clock, clock(), time.monotonic()
        self._previous: dict[int, WorkerProgress] = {}
        self._staleness_sum = self._pushes = 0

    def measure_throughput(self, totals: Mapping[int, WorkerProgress]) -> list[Throughput]:
        """Return each worker's throughput since the previous call, given cumulative `totals` by worker index."""
        clock_time, wall_time = self._clock(), time.monotonic()
        elapsed, clock_advanced = clock_time - self._clock_time, clock_time > self._clock_time
        seconds = elapsed if clock_advanced else wall_time - self._wall_time
        self._clock_time, self._wall_time = clock_time, wall_time
        throughputs = []
        for number, current in sorted(totals.items()):
            before = self._previous.get(number, WorkerProgress(0, 0.0))
            waiting = min(max(current.waiting - before.waiting, 0.0), seconds) if clock_advanced else None
            throughputs.append(
                Throughput(number, current.examples - before.examples, seconds - (waiting or 0.0), waiting)
            )
        self._previous = dict(totals)
        return throughputs

    def measure_staleness(self, staleness_sum: int, pushes: int) -> float | None:
        """Return the mean staleness since the previous call, given the cumulative staleness sum and push count."""
        new_staleness, new_pushes = staleness_sum - self._staleness_sum, pushes - self._pushes
        self._staleness_sum, self._pushes = staleness_sum, pushes
        return new_staleness / new_pushes if new_pushes else None


UNSENT = "unsent"
"""The checkpoint key of the workers' compression residuals (error feedback).

The first rank saves them when a task stops or ends. A killed worker's residual is lost, like its unpushed examples.
"""


def broadcast_task_outcome(task: Task, comm: Communicator, stop_code: int) -> int:
    """Broadcast rank 0's per-epoch errors and its reason for stopping (`stop_code`), and return that reason.

    The errors are stored in `task.errors`. This is a collective call.
    The stop code is the reason for stopping.
    """
    header = torch.tensor([stop_code, len(task.errors)])
    comm.broadcast(header, root=0)
    errors = torch.tensor(task.errors, dtype=torch.float64)
    if comm.rank != 0:
        errors = torch.zeros(int(header[1]), dtype=torch.float64)
    comm.broadcast(errors, root=0)
    task.errors[:] = errors.tolist()
    return int(header[0])


def no_workers_error(task: Task, ranks: Iterable[int]) -> PeerLost:
    """Return the exception that reports that all workers (`ranks`) have failed.

    The servers must already have written a checkpoint.
    """
    return PeerLost(
        ranks,
        f"All workers have failed during {task.name}. A checkpoint was just written. Restart with {flag('resume')} to "
        "continue from it.",
    )


def scatter_residuals(task: Task, comm: Communicator, worker_indices: Sequence[int]) -> Tensor:
    """Send each worker its compression residual from rank 0's checkpoint, and return this rank's residual.

    The result has shape [P]. This is a collective call.

    The checkpoint may come from a run with more or fewer workers. Without saved residuals, the result is zero.

    Args:
        task: This rank's task.
        comm: Communicator of all ranks. Rank 0 holds the checkpoint.
        worker_indices: Worker index of each rank. Negative for servers.
    """
    comm, residual = get_untimed(comm), torch.zeros_like(task.objective.weights)
    saved = task.restored_tensors(UNSENT).get("", residual[:0])  # [workers, P]
    num_saved = torch.tensor([len(saved)])
    comm.broadcast(num_saved, root=0)
    workers = [rank for rank, number in enumerate(worker_indices) if number >= 0]
    if int(num_saved) and comm.rank == 0:
        for position, rank in enumerate(workers):
            comm.send(saved[position :: len(workers)].sum(0).to(residual), rank, Tag.UNSENT)
    elif int(num_saved) and comm.rank in workers:
        comm.recv(residual, 0, Tag.UNSENT)
    return residual


def gather_residuals(comm: Communicator, workers: Sequence[int], residual: Tensor) -> list[Tensor]:
    """Gather the workers' compression residuals (error feedback) on rank 0, which is a server.

    Each residual has shape [P]. This is a collective call.

    Returns an empty list on the other ranks.
    """
    comm = get_untimed(comm)
    if comm.rank in workers:
        comm.send(residual, 0, Tag.UNSENT)
    residuals = [torch.empty_like(residual) for _ in workers if comm.rank == 0]
    for worker, buffer in zip(workers, residuals, strict=False):  # the list is empty except on rank 0
        comm.recv(buffer, worker, Tag.UNSENT)
    return residuals


def register_residuals(task: Task, residuals: Sequence[Tensor]) -> None:
    """Include the workers' compression residuals (error feedback) in future checkpoints.

    Each residual has shape [P].
    """
    if residuals:
        task.keep_all("", {UNSENT: torch.stack(list(residuals))})
