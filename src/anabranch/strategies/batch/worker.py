"""The worker in distributed batch optimization, which computes gradients for its assigned chunks of a batch."""

from functools import cached_property

import torch

from anabranch.comm.base import Communicator, Request, RequestGroup
from anabranch.data.wrapped_rows import EpochVaryingRows, get_epoch_rows
from anabranch.objectives.wrapped import find_counted
from anabranch.seeding import derive_seed
from anabranch.strategies.batch.protocol import BatchPlan, BatchTag, OrderKind, ReportKind, WorkOrder, WorkReport
from anabranch.strategies.parameter_server.messages import FinalHeader
from anabranch.strategies.parameter_server.transport import SIGNALLED, WorkerTotals
from anabranch.strategies.runtime.task import Task

_WARM_START_BATCH = -1  # batch index from which the warm start derives its seeds
_PROBE_EXAMPLES = (
    32  # examples checked for augmentation; one is not enough, as a random flip leaves half of them unchanged
)


def run_batch_worker(task: Task, comm: Communicator, plan: BatchPlan) -> None:
    """Compute the gradients that the coordinator requests until training ends, then receive the final weights."""
    worker = _Worker(task, comm, plan)
    while (order := worker.request_order()).kind != OrderKind.END:
        worker.execute(order)
    worker.end()


class _Worker:
    def __init__(self, task: Task, comm: Communicator, plan: BatchPlan) -> None:
        self._task, self._comm, self._plan = task, comm, plan
        self._weights = task.objective.weights
        self._pieces = plan.pieces(len(self._weights))
        self._totals, self._start_time = WorkerTotals(), comm.clock()
        self._fetched_evaluation, self._batch = 0, (0, plan.portions(task.shard, 0))
        self._spare_buffer = torch.zeros_like(self._weights)  # a second buffer, because the last push may be in flight
        self._result = torch.zeros_like(self._weights)
        task.objective.pieces_of(task.shard.batch_size)  # a portion may be smaller
        self._pending_push: Request = RequestGroup(())

    def request_order(self) -> WorkOrder:
        """Tell the coordinator that this worker is idle, and wait for its next order."""
        totals, wait_start = self._totals, self._comm.clock()
        ready = WorkReport(ReportKind.READY, examples=totals.computed, loss=totals.waiting)
        self._comm.send(ready.to_tensor(), 0, BatchTag.REPORT)
        self._comm.recv(buffer := WorkOrder.new_buffer(), 0, BatchTag.ORDER)
        totals.waiting += self._comm.clock() - wait_start
        return WorkOrder.from_tensor(buffer)

    def execute(self, order: WorkOrder) -> None:
        """Do the work that the coordinator requests in `order`, and push the result to the parameter servers.

        The work is either a gradient computation or warm-start training.
        """
        if order.evaluation != self._fetched_evaluation:
            self._fetch()
            self._fetched_evaluation = order.evaluation
        is_random = False
        if order.kind == OrderKind.WARM_UP:
            loss, examples = self._warm_up()
        else:
            loss, examples, is_random = self._compute(order)
        self._totals.computed += examples
        self._push(WorkReport(ReportKind.PUSH, order.evaluation, order.portion, loss, examples, int(is_random)))

    def end(self) -> None:
        """Send this worker's statistics to the coordinator, and receive the final weights and training status.

        The status consists of the per-epoch errors and the stop code.
        """
        self._pending_push.wait()
        self._totals.seconds = self._comm.clock() - self._start_time
        self._comm.send(self._totals.to_tensor(), 0, BatchTag.ENDING)
        self._comm.recv(buffer := FinalHeader.new_buffer(), 0, BatchTag.ENDING)
        final = FinalHeader.from_tensor(buffer)
        errors = torch.zeros(final.epochs, dtype=torch.float64)
        if final.epochs:
            self._comm.recv(errors, 0, BatchTag.ENDING)
        self._comm.recv(self._weights, 0, BatchTag.WEIGHTS)
        self._task.errors[:] = errors.tolist()
        if final.stop > SIGNALLED:
            raise self._task.interrupted(final.stop - SIGNALLED)

    def _fetch(self) -> None:
        wait_start = self._comm.clock()
        for piece in self._pieces:
            self._comm.send(WorkReport(ReportKind.FETCH).to_tensor(), piece.owner, BatchTag.REPORT)
        for piece in self._pieces:
            self._comm.recv(self._weights[piece.start : piece.stop], piece.owner, BatchTag.WEIGHTS)
        self._totals.waiting += self._comm.clock() - wait_start
        self._totals.fetches += 1
        self._totals.fetched_bytes += self._weights.nbytes

    def _compute(self, order: WorkOrder) -> tuple[float, int, bool]:
        """Compute the summed gradient of the examples assigned by `order`, and store it in `_result`.

        Return the summed loss, the number of examples, and whether the loss is stochastic.
        """
        task, shard = self._task, self._task.shard
        if self._batch[0] != order.batch:
            self._batch = order.batch, self._plan.portions(shard, order.batch)
        # Seed by portion, so that the result does not depend on which worker computes it, or how often.
        task.objective.start_epoch(derive_seed(shard.seed, order.batch, order.portion))
        rows, source = self._batch[1][order.portion], get_epoch_rows(order.batch, shard.whole or shard.source)
        total_loss, rng_state = 0.0, self._get_rng_state() if order.portion == 0 else None
        self._result.zero_()
        counted = find_counted(task.objective)
        for index in torch.split(rows, shard.batch_size):
            loss, gradient = task.objective.gradient(batch := shard.read_batch(source, index))
            # The coordinator divides by the number of examples, so labels are counted in units of a mean example.
            weight = counted.count(batch) / counted.counter.per_example if counted else len(index)
            self._result.add_(gradient, alpha=weight)
            total_loss += loss * weight
        # Only the first portion is tested, so the answer does not depend on which worker computes what.
        is_random = rng_state is not None and (rng_state != self._get_rng_state() or self._is_augmented)
        return total_loss, len(rows), is_random

    def _get_rng_state(self) -> list[bytes]:
        # Skip a module's second RNG, which seeds NumPy and Python: it advances in every step, even if unused.
        return [stream.get_state().numpy().tobytes() for stream in self._task.objective.streams()[:1]]

    @cached_property
    def _is_augmented(self) -> bool:
        """Whether data augmentation changes the training inputs between epochs.

        Only the first few examples are tested.
        """
        shard = self._task.shard
        rows, index = shard.whole or shard.source, torch.arange(min(shard.total, _PROBE_EXAMPLES))
        if not isinstance(rows, EpochVaryingRows):
            return False
        first, second = (rows.in_epoch(epoch).take(index, shard.dtype).x for epoch in (0, 1))
        return not torch.equal(first, second)

    def _warm_up(self) -> tuple[float, int]:
        """Run the warm start: train on this worker alone, and store the trained weights in `_result`.

        Return the summed loss and the number of examples.
        """
        task, shard = self._task, self._task.shard
        optimizer = self._plan.rule.build(self._weights, task.objective.shapes(), task.objective.length)
        remaining, total_loss, epoch = round(self._plan.warm_start * shard.total), 0.0, 0
        examples = remaining
        while remaining:
            seed = derive_seed(shard.seed, _WARM_START_BATCH % 2**31, epoch)
            task.objective.start_epoch(seed)
            optimizer.advance(epoch)
            order = torch.randperm(shard.total, generator=torch.Generator().manual_seed(seed))[:remaining]
            source = get_epoch_rows(epoch, shard.whole or shard.source)
            for index in torch.split(order, shard.batch_size):
                total_loss += task.objective.descend(shard.read_batch(source, index), optimizer) * len(index)
            remaining, epoch = remaining - len(order), epoch + 1
        self._result.copy_(self._weights)
        return total_loss, examples

    def _push(self, report: WorkReport) -> None:
        wait_start = self._comm.clock()
        self._pending_push.wait()
        self._totals.waiting += self._comm.clock() - wait_start
        requests: list[Request] = []
        for piece in self._pieces:
            requests.append(self._comm.isend(report.to_tensor(), piece.owner, BatchTag.REPORT))
            requests.append(self._comm.isend(self._result[piece.start : piece.stop], piece.owner, BatchTag.GRADIENT))
        self._pending_push = RequestGroup(requests)
        self._result, self._spare_buffer = self._spare_buffer, self._result
        self._totals.pushes += 1
        self._totals.pushed += report.examples
        self._totals.pushed_bytes += self._result.nbytes
