"""A worker of a minimisation: it asks what to compute, and pushes what it has found."""

from functools import cached_property

import torch

from anabranch.comm.base import Communicator, Every, Request
from anabranch.seeding import derive_seed
from anabranch.strategies.batch.protocol import BatchTag, Minimisation, OrderKind, ReportKind, WorkOrder, WorkReport
from anabranch.strategies.parameter_server.messages import Final
from anabranch.strategies.parameter_server.transport import SIGNALLED, WorkerTotals
from anabranch.strategies.shard import Renewed, rows_in
from anabranch.strategies.task import Task

_WARMING = -1  # the batch, for seeds
_PROBED = 32  # examples; a random flip leaves half of them unchanged


def work(task: Task, comm: Communicator, plan: Minimisation) -> None:
    """Compute portions until there is no more to do; then take the weights that were found."""
    worker = _Worker(task, comm, plan)
    while (order := worker.next()).kind != OrderKind.END:
        worker.obey(order)
    worker.end()


class _Worker:
    def __init__(self, task: Task, comm: Communicator, plan: Minimisation) -> None:
        self._task, self._comm, self._plan = task, comm, plan
        self._weights = task.objective.weights
        self._pieces = plan.pieces(len(self._weights))
        self._labour, self._began = WorkerTotals(), comm.clock()
        self._point, self._batch = 0, (0, plan.portions(task.shard, 0))
        self._spare = torch.zeros_like(self._weights)  # of two, for one may be on its way
        self._found = torch.zeros_like(self._weights)
        task.objective.pieces_of(task.shard.batch_size)  # a portion may be smaller
        self._pushing: Request = Every(())

    def next(self) -> WorkOrder:
        """Ask, and wait for the answer."""
        labour, stood = self._labour, self._comm.clock()
        ready = WorkReport(ReportKind.READY, examples=labour.computed, loss=labour.waiting)
        self._comm.send(ready.tensor(), 0, BatchTag.REPORT)
        self._comm.recv(room := WorkOrder.room(), 0, BatchTag.ORDER)
        labour.waiting += self._comm.clock() - stood
        return WorkOrder.read(room)

    def obey(self, order: WorkOrder) -> None:
        """Compute what is asked for, and push it."""
        if order.evaluation != self._point:
            self._fetch()
            self._point = order.evaluation
        random = False
        if order.kind == OrderKind.WARM_UP:
            loss, examples = self._warm_up()
        else:
            loss, examples, random = self._compute(order)
        self._labour.computed += examples
        self._push(WorkReport(ReportKind.PUSH, order.evaluation, order.portion, loss, examples, int(random)))

    def end(self) -> None:
        """Say what was done, and take how the task has ended."""
        self._pushing.wait()
        self._labour.seconds = self._comm.clock() - self._began
        self._comm.send(self._labour.tensor(), 0, BatchTag.ENDING)
        self._comm.recv(room := Final.room(), 0, BatchTag.ENDING)
        final = Final.read(room)
        errors = torch.zeros(final.epochs, dtype=torch.float64)
        if final.epochs:
            self._comm.recv(errors, 0, BatchTag.ENDING)
        self._comm.recv(self._weights, 0, BatchTag.WEIGHTS)
        self._task.errors[:] = errors.tolist()
        if final.stop > SIGNALLED:
            raise self._task.interrupted(final.stop - SIGNALLED)

    def _fetch(self) -> None:
        stood = self._comm.clock()
        for piece in self._pieces:
            self._comm.send(WorkReport(ReportKind.FETCH).tensor(), piece.owner, BatchTag.REPORT)
        for piece in self._pieces:
            self._comm.recv(self._weights[piece.start : piece.stop], piece.owner, BatchTag.WEIGHTS)
        self._labour.waiting += self._comm.clock() - stood
        self._labour.fetches += 1
        self._labour.fetched_bytes += self._weights.nbytes

    def _compute(self, order: WorkOrder) -> tuple[float, int, bool]:
        """Sum a portion's gradients into `_found`; return its summed loss, its size, and whether it is random."""
        task, shard = self._task, self._task.shard
        if self._batch[0] != order.batch:
            self._batch = order.batch, self._plan.portions(shard, order.batch)
        # Noise is the portion's, whoever computes it and however often.
        task.objective.start_epoch(derive_seed(shard.seed, order.batch, order.portion))
        rows, source = self._batch[1][order.portion], rows_in(order.batch, shard.whole or shard.source)
        total, noise = 0.0, self._noise_state() if order.portion == 0 else None
        self._found.zero_()
        for index in torch.split(rows, shard.batch_size):
            loss, gradient = task.objective.gradient(source.take(index, shard.dtype))
            self._found.add_(gradient, alpha=len(index))
            total += loss * len(index)
        # Only the first portion is tested, so the answer does not depend on which worker computes what.
        random = noise is not None and (noise != self._noise_state() or self._is_augmented)
        return total, len(rows), random

    def _noise_state(self) -> list[bytes]:
        # A module's second stream, of seeds for NumPy and Python, advances in every step whether it is used or not.
        return [stream.get_state().numpy().tobytes() for stream in self._task.objective.streams()[:1]]

    @cached_property
    def _is_augmented(self) -> bool:
        """Whether the inputs change from one epoch to the next, as seen on the first examples."""
        shard = self._task.shard
        rows, index = shard.whole or shard.source, torch.arange(min(shard.total, _PROBED))
        if not isinstance(rows, Renewed):
            return False
        first, second = (rows.in_epoch(epoch).take(index, shard.dtype).x for epoch in (0, 1))
        return not torch.equal(first, second)

    def _warm_up(self) -> tuple[float, int]:
        """Train alone with all the data; the weights are `_found`."""
        task, shard = self._task, self._task.shard
        optimizer = self._plan.rule.build(self._weights, task.objective.shapes(), task.objective.length)
        left, total, epoch = round(self._plan.warm_start * shard.total), 0.0, 0
        examples = left
        while left:
            seed = derive_seed(shard.seed, _WARMING % 2**31, epoch)
            task.objective.start_epoch(seed)
            optimizer.advance(epoch)
            order = torch.randperm(shard.total, generator=torch.Generator().manual_seed(seed))[:left]
            source = rows_in(epoch, shard.whole or shard.source)
            for index in torch.split(order, shard.batch_size):
                total += task.objective.descend(source.take(index, shard.dtype), optimizer) * len(index)
            left, epoch = left - len(order), epoch + 1
        self._found.copy_(self._weights)
        return total, examples

    def _push(self, report: WorkReport) -> None:
        stood = self._comm.clock()
        self._pushing.wait()
        self._labour.waiting += self._comm.clock() - stood
        sent: list[Request] = []
        for piece in self._pieces:
            sent.append(self._comm.isend(report.tensor(), piece.owner, BatchTag.REPORT))
            sent.append(self._comm.isend(self._found[piece.start : piece.stop], piece.owner, BatchTag.GRADIENT))
        self._pushing = Every(sent)
        self._found, self._spare = self._spare, self._found
        self._labour.pushes += 1
        self._labour.pushed += report.examples
        self._labour.pushed_bytes += self._found.nbytes
