"""The coordinator of a minimisation: it deals out portions, and tells the shards what to do with their vectors."""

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

# Work that is handed out as workers become free, so that the fast ones do more of it.
#
# Dean et al. 2012, section 4.2: portions much smaller than a worker's share; neighbours for the same worker, which has
# read the data beside them; and near the end copies of what is outstanding for the free ones, of which the first
# counts.
#
#     portions    0 1 2 3 4 5 6 7 8 9        worker A: 0 1 2 3     worker B, half as fast: 5 6
#     free                        · ·        A next takes 8, where the longest free run has its middle, and then 9
#
# A copy is made of what takes longer than portions usually do: else all would be busy with copies when a batch ends.


_OVERDUE = 2.0  # times as long as portions usually take


@dataclass
class _Begun:
    """A portion that somebody has begun: when, and who computes it."""

    since: float
    by: list[Hashable] = field(default_factory=list)


class Portions:
    """The portions 0 to `count` - 1 of one batch.

    Args:
        count: how many.
        backups: the most copies of one.
        usual: seconds that a portion took in earlier batches, if there were any.

    Attributes:
        copied: how many copies were begun.
        usual: seconds that a portion takes, from when it was first begun; infinite while none is done.
    """

    def __init__(self, count: int, backups: int = 1, usual: float = inf) -> None:
        self.copied, self.usual = 0, usual
        self._backups = backups
        self._free = set(range(count))
        self._begun: dict[int, _Begun] = {}
        self._last: dict[Hashable, int] = {}  # portion of each worker

    @property
    def are_done(self) -> bool:
        """Whether all are."""
        return not self._free and not self._begun

    def take(self, worker: Hashable, now: float = 0.0) -> int | None:
        """The next portion for `worker`; None: there is nothing that it could do now."""
        if self._free:
            number = self._next(worker)
            self._free.remove(number)
            self._begun[number] = _Begun(now)
        else:
            begun = self._begun.items()
            overdue = [one for one, it in begun if self._may(it, worker) and now >= self._due(it)]
            if not overdue:
                return None
            number = min(overdue, key=lambda one: len(self._begun[one].by))  # of equals the one that was begun first
            self.copied += 1
        self._begun[number].by.append(worker)
        self._last[worker] = number
        return number

    def next_copy(self, workers: Collection[Hashable]) -> float | None:
        """When one of these may copy a portion that it may not copy yet; None: never."""
        due = [
            self._due(begun) for begun in self._begun.values() if any(self._may(begun, worker) for worker in workers)
        ]
        return min(due) if due and min(due) < inf else None

    def done(self, number: int, now: float = 0.0) -> bool:
        """Portion `number` has come; whether it is the first time."""
        begun = self._begun.pop(number, None)
        if begun is None:
            return False
        took = now - begun.since
        self.usual = took if self.usual == inf else 0.9 * self.usual + 0.1 * took
        return True

    def lost(self, worker: Hashable) -> None:
        """`worker` does nothing more: what nobody else has begun is free again."""
        for number, begun in list(self._begun.items()):
            if worker in begun.by:
                begun.by.remove(worker)
                if not begun.by:
                    del self._begun[number]
                    self._free.add(number)

    def _due(self, begun: _Begun) -> float:
        return begun.since + _OVERDUE * self.usual

    def _may(self, begun: _Begun, worker: Hashable) -> bool:
        return worker not in begun.by and len(begun.by) <= self._backups

    def _next(self, worker: Hashable) -> int:
        """The neighbour of the worker's last one; else the middle of the longest free run, whose start others reach."""
        after = self._last.get(worker, -2) + 1
        if after in self._free:
            return after
        runs: list[list[int]] = []
        for number in sorted(self._free):
            if runs and number == runs[-1][-1] + 1:
                runs[-1].append(number)
            else:
                runs.append([number])
        longest = max(runs, key=len)
        return longest[len(longest) // 2] if self._last else longest[0]


_REDRAW_EVERY = 2  # iterations; every new draw costs one more pass over the data


def coordinate(task: Task, comm: Communicator, colleagues: Communicator, plan: Minimisation) -> Iterator[Step]:
    """Minimise the mean loss; one `Step` a move."""
    task.optimizer(plan.rule, torch.zeros(0))  # tells the learning rate
    coordinator = _Coordinator(task, comm, colleagues, plan)
    minimiser = Minimiser(coordinator.vectors, coordinator.evaluate, plan.direction(), plan.search())
    if plan.warm_start and not coordinator.used:
        yield coordinator.warm_up()
    stuck = False
    while not (coordinator.ends or stuck):
        before, moved = coordinator.used, minimiser.step(anew=coordinator.draw_batch())
        assert minimiser.cost is not None
        yield coordinator.account(minimiser.cost, coordinator.used - before)
        stuck = plan.sample == 1 and not coordinator.is_random and minimiser.is_steepest and not moved
    coordinator.end()


class _Coordinator:
    """Attributes:
    vectors: of the minimisation.
    used: examples, of all evaluations since the task began.
    is_random: whether the cost depends on random draws, such as dropout masks or augmentation.
    """

    def __init__(self, task: Task, comm: Communicator, colleagues: Communicator, plan: Minimisation) -> None:
        self._task, self._comm, self._colleagues, self._plan = task, comm, colleagues, plan
        self._holder = Holder(task, comm, colleagues, plan)
        self.vectors = Coordinated(comm, plan.owners, self._holder.shard)
        self._books = torch.zeros(1, dtype=torch.float64)
        task.keep("used", self._books)
        task.advance(task.epoch)
        self._workers = set(range(plan.servers, comm.size))
        self._idle: list[int] = []
        self._totals = {rank: Totals(0, 0.0) for rank in self._workers}
        self._paces, self._usual = Paces(comm.clock), inf
        self._evaluation = self._batch = 0
        self._portions, self._kind = Portions(0), OrderKind.COMPUTE
        self._applied = self._copied = 0
        self.is_random = False

    @property
    def used(self) -> int:
        """Examples of all evaluations since the task began."""
        return int(self._books[0])

    @property
    def ends(self) -> bool:
        """Whether the task is done, or was asked to stop."""
        return self._task.is_done or bool(self._task.signal())

    def warm_up(self) -> Step:
        """Have one worker train alone, from which the minimisation begins."""
        self._kind, count = OrderKind.WARM_UP, self.used
        cost = self._gather(1)
        self.vectors.finish(1)
        self.vectors.combine(POINT, {GRADIENT: 1.0})
        self._kind = OrderKind.COMPUTE
        return self.account(cost, self.used - count)

    def draw_batch(self) -> bool:
        """Select the examples and random draws of the next iteration; return whether they have changed.

        They are fixed within an iteration, because its line search and curvature pair need a single function.
        """
        previous = self._batch
        if self._plan.sample < 1:
            self._batch = self._task.steps
        elif self.is_random:
            self._batch = self._task.steps // _REDRAW_EVERY
        return self._batch != previous

    def evaluate(self) -> float:
        """The cost of the batch at the point, and its gradient on the shards."""
        rows = self._plan.portions(self._task.shard, self._batch)
        cost = self._gather(len(rows))
        self.vectors.finish(sum(map(len, rows)))
        return cost

    def account(self, cost: float, examples: int) -> Step:
        """A move is made, for which the cost was asked for with so many `examples`; end the epochs that end with it."""
        step = self._task.tally(cost, examples)
        total, task = self._task.shard.total, self._task
        ended = min(self.used // total, task.stopping.limit) - task.epoch
        if ended > 0:
            due = task.checkpoint_due()
            self._bring(SAVE if due else 0)
            each = {rank - self._plan.servers: self._totals[rank] for rank in sorted(self._workers)}
            task.tell(self._paces.since(each), None)
            for _ in range(ended):
                if not task.is_done:
                    task.end_epoch(cost, total)
            task.advance(task.epoch)
            if due:
                task.save(self._colleagues)
        return step

    def end(self) -> None:
        """Let all know how the task has ended."""
        labours = [self._dismiss(rank) for rank in sorted(self._workers)]
        self._bring(END)
        task, stop = self._task, self._task.signal()
        task.check_finite()
        self._report([labour for labour in labours if labour])
        stop = share_ending(task, self._colleagues, stop)
        task.save(self._colleagues)
        final = Final(SIGNALLED + stop if stop else FINISHED, len(task.errors))
        for rank in sorted(self._workers):
            self._close(rank, final)
        if not self._workers:
            raise PeerLost(
                range(self._plan.servers, self._comm.size),
                f"no worker of {task.name} lives any more: start again with {flag('resume')}, which goes on from the "
                "checkpoint that was just written.",
            )
        if stop:
            raise task.interrupted(stop)

    def _gather(self, count: int) -> float:
        """Have `count` portions computed; the mean of their losses."""
        self._evaluation += 1
        self.vectors.begin(self._evaluation, count)
        self._portions = Portions(count, self._plan.backups, self._usual)
        losses, examples, parts = [0.0] * count, 0, Counter[int]()
        while not self._portions.are_done:
            self._deal()
            if not self._workers:
                raise PeerLost(range(self._plan.servers, self._comm.size))
            report = self._receive_report()
            if report is None or report.evaluation != self._evaluation:
                continue
            parts[report.portion] += 1
            if parts[report.portion] == len(self._plan.owners):
                self._portions.done(report.portion, self._comm.clock())
                losses[report.portion] = report.loss
                examples += report.examples
                self.is_random |= bool(report.vector)
        self._usual = self._portions.usual if self._kind == OrderKind.COMPUTE else inf
        self._copied += self._portions.copied
        self._books += examples
        self._applied += examples
        return sum(losses) / examples

    def _deal(self) -> None:
        """Give those who are free something to do."""
        now, left = self._comm.clock(), list[int]()
        for rank in self._idle:
            number = self._portions.take(rank, now)
            if number is None:
                left.append(rank)
            else:
                self._order(rank, WorkOrder(self._kind, self._evaluation, number, self._batch))
        self._idle = [rank for rank in left if rank in self._workers]

    def _receive_report(self) -> WorkReport | None:
        """The next report that a part of a portion has come; None where another one came, or nothing in time."""
        due = self._portions.next_copy(self._idle)
        patience = None if due is None else max(0.0, due - self._comm.clock())
        try:
            source = self._comm.recv(room := WorkReport.room(), None, BatchTag.REPORT, patience)
            report = WorkReport.read(room)
            match report.kind:
                case ReportKind.READY:
                    self._totals[source] = Totals(report.examples, report.loss)
                    self._idle.append(source)
                case ReportKind.LANDED:
                    return report
                case _:
                    return report if self._holder.serve(source, report) else None
        except ReceiveTimeout:
            pass
        except PeerLost as lost:
            self._bury(lost)
        return None

    def _order(self, rank: int, order: WorkOrder) -> None:
        try:
            self._comm.send(order.tensor(), rank, BatchTag.ORDER)
        except PeerLost as lost:
            self._bury(lost)

    def _bury(self, lost: PeerLost) -> None:
        """Go on without the workers that are lost."""
        check_servers(lost, self._plan.servers)
        for rank in lost.ranks & self._workers:
            self._workers.discard(rank)
            self._portions.lost(rank)

    def _dismiss(self, rank: int) -> WorkerTotals | None:
        """End a worker, once it is free; what it has done, if it lives."""
        while rank in self._workers and rank not in self._idle:
            self._receive_report()
        self._order(rank, WorkOrder(OrderKind.END))
        try:
            if rank in self._workers:
                self._comm.recv(room := WorkerTotals.room(), rank, BatchTag.ENDING)
                return WorkerTotals.read(room)
        except PeerLost as lost:
            self._bury(lost)
        return None

    def _close(self, rank: int, final: Final) -> None:
        """Give a worker the errors and the weights."""
        try:
            self._comm.send(final.tensor(), rank, BatchTag.ENDING)
            if final.epochs:
                self._comm.send(torch.tensor(self._task.errors, dtype=torch.float64), rank, BatchTag.ENDING)
            self._comm.send(self._task.objective.weights, rank, BatchTag.WEIGHTS)
        except PeerLost as lost:
            self._bury(lost)

    def _bring(self, after: int) -> None:
        self.vectors.tell(WorkReport(ReportKind.BRING, examples=after))
        self._holder.bring()

    def _report(self, labours: list[WorkerTotals]) -> None:
        labour, initial_workers = added(labours), self._task.shard.size
        alive = {rank - self._plan.servers for rank in self._workers}
        applied = self._applied
        dead = sorted(set(range(initial_workers)) - alive)
        traffic = Traffic(max(labour.computed, applied), max(labour.pushed, applied), applied, dead=dead, labour=labour)
        self._task.report(traffic.as_json(initial_workers) | {"copied_portions": self._copied})
