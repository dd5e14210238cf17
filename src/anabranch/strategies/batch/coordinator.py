"""The coordinator of distributed batch optimization, which assigns work to workers and vector operations to servers."""

from collections import Counter
from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass, field
from math import inf

import torch

from anabranch.comm.base import Communicator
from anabranch.errors import PeerLost, ReceiveTimeout, flag
from anabranch.optim.batch import GRADIENT, POINT, Minimiser
from anabranch.strategies.batch.protocol import (
    END,
    SAVE,
    BatchTag,
    Minimisation,
    OrderKind,
    ReportKind,
    WorkOrder,
    WorkReport,
)
from anabranch.strategies.batch.shards import Coordinated, Holder, check_servers
from anabranch.strategies.parameter_server.epochs import Paces, Totals, share_ending
from anabranch.strategies.parameter_server.messages import Final
from anabranch.strategies.parameter_server.transport import FINISHED, SIGNALLED, Traffic, WorkerTotals, added
from anabranch.strategies.task import Task
from anabranch.types import Step

_OVERDUE_FACTOR = 2.0  # a portion is overdue after this multiple of the typical duration


@dataclass
class _Assignment:
    """A portion of a batch that is being computed, with its start time and the workers assigned to it."""

    start_time: float
    workers: list[Hashable] = field(default_factory=list)


class Portions:
    """A scheduler that assigns the portions of one batch to idle workers, so that faster workers compute more of them.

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

    def __init__(self, count: int, backups: int = 1, usual: float = inf) -> None:
        self.copied, self.usual = 0, usual
        self._backups = backups
        self._free = set(range(count))
        self._assignments: dict[int, _Assignment] = {}
        self._last_portion: dict[Hashable, int] = {}  # each worker's most recent portion

    @property
    def are_done(self) -> bool:
        """Whether all portions of the batch have been computed."""
        return not self._free and not self._assignments

    def take(self, worker: Hashable, now: float = 0.0) -> int | None:
        """Assign a portion of the batch to `worker` and return its index, or None if no work is available now."""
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
            self.copied += 1
        self._assignments[number].workers.append(worker)
        self._last_portion[worker] = number
        return number

    def next_copy(self, workers: Collection[Hashable]) -> float | None:
        """Return the earliest time at which one of `workers` may duplicate an unfinished portion, or None if never."""
        deadlines = [
            self._get_deadline(assignment)
            for assignment in self._assignments.values()
            if any(self._can_duplicate(assignment, worker) for worker in workers)
        ]
        return min(deadlines) if deadlines and min(deadlines) < inf else None

    def done(self, number: int, now: float = 0.0) -> bool:
        """Mark portion `number` as complete. Return False if it was already complete."""
        assignment = self._assignments.pop(number, None)
        if assignment is None:
            return False
        duration = now - assignment.start_time
        self.usual = duration if self.usual == inf else 0.9 * self.usual + 0.1 * duration
        return True

    def lost(self, worker: Hashable) -> None:
        """Remove a failed `worker`, and make its portions available again unless another worker is computing them."""
        for number, assignment in list(self._assignments.items()):
            if worker in assignment.workers:
                assignment.workers.remove(worker)
                if not assignment.workers:
                    del self._assignments[number]
                    self._free.add(number)

    def _get_deadline(self, assignment: _Assignment) -> float:
        return assignment.start_time + _OVERDUE_FACTOR * self.usual

    def _can_duplicate(self, assignment: _Assignment, worker: Hashable) -> bool:
        return worker not in assignment.workers and len(assignment.workers) <= self._backups

    def _select_portion(self, worker: Hashable) -> int:
        """Return the unassigned portion that follows the worker's last one, or else start a new range of portions.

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


def coordinate(task: Task, comm: Communicator, server_comm: Communicator, plan: Minimisation) -> Iterator[Step]:
    """Run the batch optimizer on the coordinator to minimize the mean loss, and yield one `Step` per iteration."""
    task.optimizer(plan.rule, torch.zeros(0))  # only so that the task can report the learning rate
    coordinator = _Coordinator(task, comm, server_comm, plan)
    minimizer = Minimiser(coordinator.vectors, coordinator.evaluate, plan.direction(), plan.search())
    if plan.warm_start and not coordinator.used:
        yield coordinator.warm_up()
    stuck = False
    while not (coordinator.ends or stuck):
        examples_before, moved = coordinator.used, minimizer.step(anew=coordinator.draw_batch())
        assert minimizer.cost is not None
        yield coordinator.account(minimizer.cost, coordinator.used - examples_before)
        stuck = plan.sample == 1 and not coordinator.is_random and minimizer.is_steepest and not moved
    coordinator.end()


class _Coordinator:
    """The rank that evaluates the loss and gradient of a batch by distributing the work, and tracks training progress.

    Attributes:
        vectors: The optimizer's vectors, which are stored on the shard servers.
        is_random: Whether the loss depends on random draws, such as dropout masks or augmentation.
    """

    def __init__(self, task: Task, comm: Communicator, server_comm: Communicator, plan: Minimisation) -> None:
        self._task, self._comm, self._server_comm, self._plan = task, comm, server_comm, plan
        self._endpoint = Holder(task, comm, server_comm, plan)
        self.vectors = Coordinated(comm, plan.owners, self._endpoint.shard)
        self._example_count = torch.zeros(1, dtype=torch.float64)
        task.keep("used", self._example_count)
        task.advance(task.epoch)
        self._workers = set(range(plan.servers, comm.size))
        self._idle: list[int] = []
        self._totals = {rank: Totals(0, 0.0) for rank in self._workers}
        self._throughput, self._typical_seconds = Paces(comm.clock), inf
        self._evaluation = self._batch = 0
        self._scheduler, self._kind = Portions(0), OrderKind.COMPUTE
        self._applied = self._duplicates = 0
        self.is_random = False

    @property
    def used(self) -> int:
        """The number of examples processed by all loss evaluations since the task started."""
        return int(self._example_count[0])

    @property
    def ends(self) -> bool:
        """Whether the task is done, or was asked to stop."""
        return self._task.is_done or bool(self._task.signal())

    def warm_up(self) -> Step:
        """Let one worker train alone, and use its weights as the starting point of the batch optimizer."""
        self._kind, examples_before = OrderKind.WARM_UP, self.used
        cost = self._compute_portions(1)
        self.vectors.finish(1)
        self.vectors.combine(POINT, {GRADIENT: 1.0})
        self._kind = OrderKind.COMPUTE
        return self.account(cost, self.used - examples_before)

    def draw_batch(self) -> bool:
        """Select the examples and random draws of the next iteration; return whether they have changed.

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

    def account(self, cost: float, examples: int) -> Step:
        """Record an optimizer iteration that processed `examples` examples, and end any epochs that it completed."""
        step = self._task.tally(cost, examples)
        total, task = self._task.shard.total, self._task
        completed_epochs = min(self.used // total, task.stopping.limit) - task.epoch
        if completed_epochs > 0:
            checkpoint_due = task.checkpoint_due()
            self._gather_weights(SAVE if checkpoint_due else 0)
            worker_progress = {rank - self._plan.servers: self._totals[rank] for rank in sorted(self._workers)}
            task.tell(self._throughput.since(worker_progress), None)
            for _ in range(completed_epochs):
                if not task.is_done:
                    task.end_epoch(cost, total)
            task.advance(task.epoch)
            if checkpoint_due:
                task.save(self._server_comm)
        return step

    def end(self) -> None:
        """Stop the workers, save a checkpoint, and send the final weights and the task's outcome to all ranks."""
        worker_totals = [self._stop_worker(rank) for rank in sorted(self._workers)]
        self._gather_weights(END)
        task, stop = self._task, self._task.signal()
        task.check_finite()
        self._report_traffic([totals for totals in worker_totals if totals])
        stop = share_ending(task, self._server_comm, stop)
        task.save(self._server_comm)
        final = Final(SIGNALLED + stop if stop else FINISHED, len(task.errors))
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
        """Distribute `count` portions of work to the workers, wait for all results, and return the mean loss."""
        self._evaluation += 1
        self.vectors.begin(self._evaluation, count)
        self._scheduler = Portions(count, self._plan.backups, self._typical_seconds)
        losses, examples, slices_received = [0.0] * count, 0, Counter[int]()
        while not self._scheduler.are_done:
            self._assign_portions()
            if not self._workers:
                raise PeerLost(range(self._plan.servers, self._comm.size))
            report = self._receive_report()
            if report is None or report.evaluation != self._evaluation:
                continue
            slices_received[report.portion] += 1
            if slices_received[report.portion] == len(self._plan.owners):
                self._scheduler.done(report.portion, self._comm.clock())
                losses[report.portion] = report.loss
                examples += report.examples
                self.is_random |= bool(report.vector)
        self._typical_seconds = self._scheduler.usual if self._kind == OrderKind.COMPUTE else inf
        self._duplicates += self._scheduler.copied
        self._example_count += examples
        self._applied += examples
        return sum(losses) / examples

    def _assign_portions(self) -> None:
        """Send a portion of the batch to each idle worker for which work is available."""
        now, still_idle = self._comm.clock(), list[int]()
        for rank in self._idle:
            number = self._scheduler.take(rank, now)
            if number is None:
                still_idle.append(rank)
            else:
                self._send_order(rank, WorkOrder(self._kind, self._evaluation, number, self._batch))
        self._idle = [rank for rank in still_idle if rank in self._workers]

    def _receive_report(self) -> WorkReport | None:
        """Handle one incoming message, and return it if it confirms that a slice of a partial gradient has arrived.

        Return None for any other message, or if a portion becomes overdue before a message arrives.
        """
        deadline = self._scheduler.next_copy(self._idle)
        timeout = None if deadline is None else max(0.0, deadline - self._comm.clock())
        try:
            source = self._comm.recv(buffer := WorkReport.room(), None, BatchTag.REPORT, timeout)
            report = WorkReport.read(buffer)
            match report.kind:
                case ReportKind.READY:
                    self._totals[source] = Totals(report.examples, report.loss)
                    self._idle.append(source)
                case ReportKind.LANDED:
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
            self._comm.send(order.tensor(), rank, BatchTag.ORDER)
        except PeerLost as error:
            self._remove_failed_workers(error)

    def _remove_failed_workers(self, error: PeerLost) -> None:
        """Remove failed workers and release their portions of the batch. Raise if a server has failed."""
        check_servers(error, self._plan.servers)
        for rank in error.ranks & self._workers:
            self._workers.discard(rank)
            self._scheduler.lost(rank)

    def _stop_worker(self, rank: int) -> WorkerTotals | None:
        """Stop worker `rank` once it is idle, and return its statistics, or None if it has failed."""
        while rank in self._workers and rank not in self._idle:
            self._receive_report()
        self._send_order(rank, WorkOrder(OrderKind.END))
        try:
            if rank in self._workers:
                self._comm.recv(buffer := WorkerTotals.room(), rank, BatchTag.ENDING)
                return WorkerTotals.read(buffer)
        except PeerLost as error:
            self._remove_failed_workers(error)
        return None

    def _send_result(self, rank: int, final: Final) -> None:
        """Send the final status, the per-epoch errors and the trained weights to worker `rank`."""
        try:
            self._comm.send(final.tensor(), rank, BatchTag.ENDING)
            if final.epochs:
                self._comm.send(torch.tensor(self._task.errors, dtype=torch.float64), rank, BatchTag.ENDING)
            self._comm.send(self._task.objective.weights, rank, BatchTag.WEIGHTS)
        except PeerLost as error:
            self._remove_failed_workers(error)

    def _gather_weights(self, next_action: int) -> None:
        self.vectors.tell(WorkReport(ReportKind.BRING, examples=next_action))
        self._endpoint.bring()

    def _report_traffic(self, worker_totals: list[WorkerTotals]) -> None:
        totals, initial_workers = added(worker_totals), self._task.shard.size
        alive = {rank - self._plan.servers for rank in self._workers}
        applied = self._applied
        dead = sorted(set(range(initial_workers)) - alive)
        traffic = Traffic(max(totals.computed, applied), max(totals.pushed, applied), applied, dead=dead, labour=totals)
        self._task.report(traffic.as_json(initial_workers) | {"copied_portions": self._duplicates})
