"""The coordinator of distributed batch optimization, which assigns work to workers and vector operations to servers."""

from collections import Counter
from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass, field
from math import inf

import torch

from anabranch.comm.base import Communicator, check_can_continue
from anabranch.errors import PeerLost, ReceiveTimeout, flag
from anabranch.optim.batch import GRADIENT, POINT, Minimizer
from anabranch.strategies.batch.protocol import (
    END,
    SAVE,
    BatchPlan,
    BatchTag,
    OrderKind,
    ReportKind,
    WorkOrder,
    WorkReport,
)
from anabranch.strategies.batch.shards import DistributedVectors, ShardEndpoint, check_servers
from anabranch.strategies.parameter_server.epochs import ThroughputMeter, WorkerProgress, broadcast_task_outcome
from anabranch.strategies.parameter_server.messages import FinalHeader
from anabranch.strategies.parameter_server.transport import (
    FINISHED,
    SIGNALLED,
    Traffic,
    WorkerTotals,
    sum_worker_totals,
)
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step

_OVERDUE_FACTOR = 2.0  # a portion is overdue after this multiple of the typical duration


@dataclass
class _Assignment:
    """A chunk of a batch that workers are computing, with its start time and the assigned workers."""

    start_time: float
    workers: list[Hashable] = field(default_factory=list)


class PortionScheduler:
    """A scheduler that hands out chunks (portions) of a batch to idle workers, so faster workers compute more.

    It follows Dean et al. 2012, section 4.2. Portions are much smaller than a worker's share of the batch. A worker
    gets consecutive portions, because it has already read the adjacent data. Near the end, idle workers duplicate
    outstanding portions, and the first result is used.

        portions    0 1 2 3 4 5 6 7 8 9        worker A: 0 1 2 3     worker B, half as fast: 5 6
        free                        · ·        A next takes 8, the middle of the longest free range, and then 9

    Only overdue portions are duplicated. Otherwise all workers would be busy with duplicates when a batch ends.

    Args:
        count: Number of portions, which are indexed from 0.
        backups: Maximum number of duplicates of one portion.
        typical_seconds: Typical duration of a portion in earlier batches, or infinity if there were none.

    Attributes:
        duplicates: Number of duplicates that were started.
        typical_seconds: Moving average of the time from a portion's first assignment to its completion. It is infinite
            until a portion has completed.
    """

    def __init__(self, count: int, backups: int = 1, typical_seconds: float = inf) -> None:
        self.duplicates, self.typical_seconds = 0, typical_seconds
        self._backups = backups
        self._free = set(range(count))
        self._assignments: dict[int, _Assignment] = {}
        self._last_portion: dict[Hashable, int] = {}  # each worker's most recent portion

    @property
    def is_complete(self) -> bool:
        """Whether the gradients of all chunks of the batch have been computed."""
        return not self._free and not self._assignments

    def assign(self, worker: Hashable, now: float = 0.0) -> int | None:
        """Assign a chunk of the batch to `worker`, and return its index, or None if no work is available now."""
        if self._free:
            number = self._select_portion(worker)
            self._free.remove(number)
            self._assignments[number] = _Assignment(now)
        else:
            assignments = self._assignments.items()
            overdue = [
                index
                for index, assignment in assignments
                if self._can_duplicate(assignment, worker) and now >= self._get_deadline(assignment)
            ]
            if not overdue:
                return None
            number = min(
                overdue, key=lambda index: len(self._assignments[index].workers)
            )  # ties go to the oldest portion
            self.duplicates += 1
        self._assignments[number].workers.append(worker)
        self._last_portion[worker] = number
        return number

    def next_duplicate_time(self, workers: Collection[Hashable]) -> float | None:
        """Return the earliest time at which one of `workers` may redo a batch chunk that a slow worker still holds.

        Returns None if none of them ever may.
        """
        deadlines = [
            self._get_deadline(assignment)
            for assignment in self._assignments.values()
            if any(self._can_duplicate(assignment, worker) for worker in workers)
        ]
        return min(deadlines) if deadlines and min(deadlines) < inf else None

    def mark_done(self, number: int, now: float = 0.0) -> bool:
        """Mark the batch chunk with index `number` as computed. Return False if it already was."""
        assignment = self._assignments.pop(number, None)
        if assignment is None:
            return False
        duration = now - assignment.start_time
        self.typical_seconds = duration if self.typical_seconds == inf else 0.9 * self.typical_seconds + 0.1 * duration
        return True

    def remove_worker(self, worker: Hashable) -> None:
        """Remove a failed `worker`, and requeue the batch chunks that no other worker is computing."""
        for number, assignment in list(self._assignments.items()):
            if worker in assignment.workers:
                assignment.workers.remove(worker)
                if not assignment.workers:
                    del self._assignments[number]
                    self._free.add(number)

    def _get_deadline(self, assignment: _Assignment) -> float:
        return assignment.start_time + _OVERDUE_FACTOR * self.typical_seconds

    def _can_duplicate(self, assignment: _Assignment, worker: Hashable) -> bool:
        return worker not in assignment.workers and len(assignment.workers) <= self._backups

    def _select_portion(self, worker: Hashable) -> int:
        """Choose the next batch chunk for `worker`, preferring the one right after its previous chunk.

        If that one is taken, the worker starts a new range.

        A new range starts in the middle of the longest unassigned range, because another worker will reach its start.
        """
        following = self._last_portion.get(worker, -2) + 1
        if following in self._free:
            return following
        free_ranges: list[list[int]] = []
        for number in sorted(self._free):
            if free_ranges and number == free_ranges[-1][-1] + 1:
                free_ranges[-1].append(number)
            else:
                free_ranges.append([number])
        longest = max(free_ranges, key=len)
        return longest[len(longest) // 2] if self._last_portion else longest[0]


_REDRAW_EVERY = 2  # iterations; every new draw costs one more pass over the data


def run_coordinator(task: Task, comm: Communicator, server_comm: Communicator, plan: BatchPlan) -> Iterator[Step]:
    """Run the batch optimizer on the coordinator to minimize the mean loss, and yield one `Step` per iteration."""
    task.optimizer(plan.rule, torch.zeros(0))  # only so that the task can report the learning rate
    coordinator = _Coordinator(task, comm, server_comm, plan)
    minimizer = Minimizer(coordinator.vectors, coordinator.evaluate, plan.direction(), plan.search())
    if plan.warm_start and not coordinator.examples_processed:
        yield coordinator.warm_up()
    stuck = False
    while not (coordinator.should_stop or stuck):
        examples_before, moved = coordinator.examples_processed, minimizer.step(reevaluate=coordinator.draw_batch())
        assert minimizer.cost is not None
        yield coordinator.record_iteration(minimizer.cost, coordinator.examples_processed - examples_before)
        stuck = plan.sample == 1 and not coordinator.is_random and minimizer.is_steepest and not moved
    coordinator.end()


class _Coordinator:
    """The coordinator rank of distributed L-BFGS, which hands out gradient computations and tracks progress.

    Attributes:
        vectors: The optimizer's vectors, which are stored on the shard servers.
        is_random: Whether the loss depends on random draws, such as dropout masks or augmentation.
    """

    def __init__(self, task: Task, comm: Communicator, server_comm: Communicator, plan: BatchPlan) -> None:
        self._task, self._comm, self._server_comm, self._plan = task, comm, server_comm, plan
        self._endpoint = ShardEndpoint(task, comm, server_comm, plan)
        self.vectors = DistributedVectors(comm, plan.owners, self._endpoint.shard)
        self._example_count = torch.zeros(1, dtype=torch.float64)
        task.keep("used", self._example_count)
        task.advance(task.epoch)
        self._workers = set(range(plan.servers, comm.size))
        self._idle: list[int] = []
        self._totals = {rank: WorkerProgress(0, 0.0) for rank in self._workers}
        self._throughput, self._typical_seconds = ThroughputMeter(comm.clock), inf
        self._evaluation = self._batch = 0
        self._scheduler, self._kind = PortionScheduler(0), OrderKind.COMPUTE
        self._applied = self._duplicates = 0
        self.is_random = False

    @property
    def examples_processed(self) -> int:
        """The number of examples processed by all loss evaluations since the task started."""
        return int(self._example_count[0])

    @property
    def should_stop(self) -> bool:
        """Whether training has finished or has received a stop signal."""
        return self._task.is_done or bool(self._task.stop_signal())

    def warm_up(self) -> Step:
        """Let one worker train alone, and use its weights as the starting point of the batch optimizer."""
        self._kind, examples_before = OrderKind.WARM_UP, self.examples_processed
        cost = self._compute_portions(1)
        self.vectors.finish(1)
        self.vectors.combine(POINT, {GRADIENT: 1.0})
        self._kind = OrderKind.COMPUTE
        return self.record_iteration(cost, self.examples_processed - examples_before)

    def draw_batch(self) -> bool:
        """Select the batch for the next L-BFGS iteration, and return whether it differs from the previous batch.

        The random seed is selected along with the batch.

        They are fixed within an iteration, because its line search and curvature pair need a deterministic loss.
        """
        previous = self._batch
        if self._plan.sample < 1:
            self._batch = self._task.steps
        elif self.is_random:
            self._batch = self._task.steps // _REDRAW_EVERY
        return self._batch != previous

    def evaluate(self) -> float:
        """Return the batch's mean loss at the current weights, and leave its gradient on the shard servers."""
        rows = self._plan.portions(self._task.shard, self._batch)
        cost = self._compute_portions(len(rows))
        self.vectors.finish(sum(map(len, rows)))
        return cost

    def record_iteration(self, cost: float, examples: int) -> Step:
        """Record the loss (`cost`) of one L-BFGS iteration, and end an epoch if enough examples have been processed.

        `examples` is the number of examples in the iteration. Several epochs may end at once.
        """
        step = self._task.record_step(cost, examples)
        total, task = self._task.shard.total, self._task
        completed_epochs = min(self.examples_processed // total, task.stopping.limit) - task.epoch
        if completed_epochs > 0:
            checkpoint_due = task.checkpoint_due()
            self._gather_weights(SAVE if checkpoint_due else 0)
            worker_progress = {rank - self._plan.servers: self._totals[rank] for rank in sorted(self._workers)}
            task.report_throughput(self._throughput.measure_throughput(worker_progress), None)
            for _ in range(completed_epochs):
                if not task.is_done:
                    task.end_epoch(cost, total)
            task.advance(task.epoch)
            if checkpoint_due:
                task.save(self._server_comm)
        return step

    def end(self) -> None:
        """Stop the workers, save a checkpoint, and send the final weights and training status to all ranks."""
        worker_totals = [self._stop_worker(rank) for rank in sorted(self._workers)]
        self._gather_weights(END)
        task, stop = self._task, self._task.stop_signal()
        task.check_finite()
        self._report_traffic([totals for totals in worker_totals if totals])
        stop = broadcast_task_outcome(task, self._server_comm, stop)
        task.save(self._server_comm)
        final = FinalHeader(SIGNALLED + stop if stop else FINISHED, len(task.errors))
        for rank in sorted(self._workers):
            self._send_result(rank, final)
        if not self._workers:
            raise PeerLost(
                range(self._plan.servers, self._comm.size),
                f"All workers of task '{task.name}' have failed. "
                f"Restart with {flag('resume')} to continue from the checkpoint that was just written.",
            )
        if stop:
            raise task.interrupted(stop)

    def _compute_portions(self, count: int) -> float:
        """Distribute `count` chunks of the batch to the workers, wait for all results, and return the mean loss."""
        self._evaluation += 1
        self.vectors.begin(self._evaluation, count)
        self._scheduler = PortionScheduler(count, self._plan.backups, self._typical_seconds)
        losses, examples, slices_received = [0.0] * count, 0, Counter[int]()
        while not self._scheduler.is_complete:
            self._assign_portions()
            if not self._workers:
                raise PeerLost(range(self._plan.servers, self._comm.size))
            report = self._receive_report()
            if report is None or report.evaluation != self._evaluation:
                continue
            slices_received[report.portion] += 1
            if slices_received[report.portion] == len(self._plan.owners):
                self._scheduler.mark_done(report.portion, self._comm.clock())
                losses[report.portion] = report.loss
                examples += report.examples
                self.is_random |= bool(report.vector)
        self._typical_seconds = self._scheduler.typical_seconds if self._kind == OrderKind.COMPUTE else inf
        self._duplicates += self._scheduler.duplicates
        self._example_count += examples
        self._applied += examples
        return sum(losses) / examples

    def _assign_portions(self) -> None:
        """Assign a chunk of the batch to each idle worker, as long as chunks are available."""
        now, still_idle = self._comm.clock(), list[int]()
        for rank in self._idle:
            number = self._scheduler.assign(rank, now)
            if number is None:
                still_idle.append(rank)
            else:
                self._send_order(rank, WorkOrder(self._kind, self._evaluation, number, self._batch))
        self._idle = [rank for rank in still_idle if rank in self._workers]

    def _receive_report(self) -> WorkReport | None:
        """Wait for one message from a worker or a shard server, and handle it.

        Return None for any other message, or if a portion becomes overdue before a message arrives.
        The message is returned only if it reports that a gradient slice has been received.
        """
        deadline = self._scheduler.next_duplicate_time(self._idle)
        timeout = None if deadline is None else max(0.0, deadline - self._comm.clock())
        try:
            source = self._comm.recv(buffer := WorkReport.new_buffer(), None, BatchTag.REPORT, timeout)
            report = WorkReport.from_tensor(buffer)
            match report.kind:
                case ReportKind.READY:
                    self._totals[source] = WorkerProgress(report.examples, report.loss)
                    self._idle.append(source)
                case ReportKind.RECEIVED:
                    return report
                case _:
                    return report if self._endpoint.serve(source, report) else None
        except ReceiveTimeout:
            pass
        except PeerLost as error:
            self._remove_failed_workers(error)
        return None

    def _send_order(self, rank: int, order: WorkOrder) -> None:
        try:
            self._comm.send(order.to_tensor(), rank, BatchTag.ORDER)
        except PeerLost as error:
            self._remove_failed_workers(error)

    def _remove_failed_workers(self, error: PeerLost) -> None:
        """Remove failed workers and requeue their chunks of the batch. Raise `PeerLost` if a server has failed."""
        check_servers(error, self._plan.servers)
        check_can_continue(self._comm, error)
        for rank in error.ranks & self._workers:
            self._workers.discard(rank)
            self._scheduler.remove_worker(rank)

    def _stop_worker(self, rank: int) -> WorkerTotals | None:
        """Stop worker `rank` once it is idle, and return its statistics, or None if it has failed."""
        while rank in self._workers and rank not in self._idle:
            self._receive_report()
        self._send_order(rank, WorkOrder(OrderKind.END))
        try:
            if rank in self._workers:
                self._comm.recv(buffer := WorkerTotals.new_buffer(), rank, BatchTag.ENDING)
                return WorkerTotals.from_tensor(buffer)
        except PeerLost as error:
            self._remove_failed_workers(error)
        return None

    def _send_result(self, rank: int, final: FinalHeader) -> None:
        """Send the final status, the per-epoch errors and the trained weights to worker `rank`."""
        try:
            self._comm.send(final.to_tensor(), rank, BatchTag.ENDING)
            if final.epochs:
                self._comm.send(torch.tensor(self._task.errors, dtype=torch.float64), rank, BatchTag.ENDING)
            self._comm.send(self._task.objective.weights, rank, BatchTag.WEIGHTS)
        except PeerLost as error:
            self._remove_failed_workers(error)

    def _gather_weights(self, next_action: int) -> None:
        self.vectors.send_command(WorkReport(ReportKind.GATHER_WEIGHTS, examples=next_action))
        self._endpoint.gather_weights()

    def _report_traffic(self, worker_totals: list[WorkerTotals]) -> None:
        totals, initial_workers = sum_worker_totals(worker_totals), self._task.shard.size
        alive = {rank - self._plan.servers for rank in self._workers}
        applied = self._applied
        dead = sorted(set(range(initial_workers)) - alive)
        traffic = Traffic(max(totals.computed, applied), max(totals.pushed, applied), applied, dead=dead, totals=totals)
        self._task.report_traffic(traffic.as_json(initial_workers) | {"copied_portions": self._duplicates})
