"""The coordinator of a minimisation: it deals out portions, and tells the shards what to do with their vectors."""

from collections import Counter
from collections.abc import Iterator
from math import inf

import torch

from anabranch.comm.base import Communicator
from anabranch.errors import PeerLost, ReceiveTimeout, flag
from anabranch.optim.batch import Minimiser
from anabranch.optim.batch.directions import GRADIENT
from anabranch.optim.batch.minimiser import POINT
from anabranch.strategies.batch.holder import Holder, check_servers
from anabranch.strategies.batch.messages import END, SAVE, BatchTag, OrderKind, ReportKind, WorkOrder, WorkReport
from anabranch.strategies.batch.plan import Minimisation
from anabranch.strategies.batch.vectors import Coordinated
from anabranch.strategies.parameter_server.ending import share_ending
from anabranch.strategies.parameter_server.epochs import Paces, Totals
from anabranch.strategies.parameter_server.messages import Final
from anabranch.strategies.parameter_server.traffic import Traffic, WorkerTotals, added
from anabranch.strategies.parameter_server.transport import FINISHED, SIGNALLED
from anabranch.strategies.portions import Portions
from anabranch.strategies.task import Task
from anabranch.types import Step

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
