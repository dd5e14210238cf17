"""A synchronous step in which each of N ranks averages and updates 1/N of the weights, with the bits of a whole update.

    with messages                          in shared memory

    compute the gradient                   compute the gradient, into shared memory
    reduce-scatter                         barrier; average this rank's slice
    update this rank's slice               update that slice of the one copy of the weights
    gather the weights                     barrier

Each rank keeps the optimizer state of its slice only. Both ways assume that all ranks have the same weights, and the
second also that nothing else writes to them. So the model returns to its own memory whenever it is evaluated or saved,
and the next step compares the ranks' weights. While they differ, as after a module has written to its own, every rank
updates all of its own.
"""

import zlib
from collections.abc import Iterator
from contextlib import nullcontext
from typing import TYPE_CHECKING, Protocol, runtime_checkable

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed, is_native
from anabranch.comm.shared_buffers import SharedBuffers
from anabranch.comm.slices import allgather_slices, prefers_slices, reduce_scatter
from anabranch.objectives import Objective, Wrapped
from anabranch.optim import FlatOptimizer
from anabranch.optim.partition import Partition
from anabranch.strategies.base import Strategy
from anabranch.strategies.runtime.monitor import is_user_code
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.sending import compute_label_weight
from anabranch.types import Batch, Step

if TYPE_CHECKING:
    from anabranch.strategies.sync.balance import LoadBalancer
MIN_BYTES = 128 << 10
"""The size of the smallest model to shard. Below it, a second exchange takes longer than the whole update."""


@runtime_checkable
class Movable(Protocol):
    """An objective that can keep its weights and its gradient in memory that it is given."""

    def writes_weights(self) -> bool | None:
        """Return whether computing a gradient changes the weights, or None if that is unknown."""
        ...

    def use_buffers(self, weights: Tensor, gradient: Tensor) -> None:
        """Move the model to `weights` [P], which hold the same values, and write gradients to `gradient` [P]."""
        ...


def can_shard(strategy: Strategy, task: Task, comm: Communicator) -> bool:
    """Return whether `strategy` may use a `ShardedUpdate`. Collective."""
    w = task.objective.weights
    if comm.size == 1 or w.nbytes < MIN_BYTES or w.itemsize < 4 or not (w.is_cpu or w.is_meta):
        return False
    if getattr(task.objective, "on_gpu", False):  # a simulated one
        return False
    if is_native(comm) or getattr(comm, "over_parts", None) or not prefers_slices(comm):
        return False
    is_built_in = not any(map(is_user_code, (strategy.run, *map(type, _iter_layers(task.objective)))))
    allowed = torch.tensor([int(task.sole_driver is strategy and is_built_in)], device="cpu")
    get_untimed(comm).allreduce(allowed, "min")  # the ranks may have different callbacks
    return bool(allowed)


def _iter_layers(objective: Objective) -> Iterator[Objective]:
    yield objective
    if isinstance(objective, Wrapped):
        yield from _iter_layers(objective.inner)


class ShardedUpdate:
    """The training loop of `allreduce` with a sharded update. Construction is collective.

    Args:
        task: This rank's task, for which `can_shard` is true.
        comm: Communicator of the workers.
        optimizer: Optimizer of the objective's weights.
        balancer: Load balancer that assigns the examples, if the task's shard does not.
    """

    def __init__(
        self, task: Task, comm: Communicator, optimizer: FlatOptimizer, balancer: "LoadBalancer | None"
    ) -> None:
        self._task, self._comm, self._optimizer, self._balancer = task, comm, optimizer, balancer
        self._own_weights = task.objective.weights
        self._movable = next((layer for layer in _iter_layers(task.objective) if isinstance(layer, Movable)), None)
        self._partition: Partition | None = None  # None while every rank updates all weights
        self._buffers: SharedBuffers | None = None
        self._gradient: Tensor | None = None  # of the last step; None while paused
        self._is_shared = self._has_allocated = self._has_skipped = False
        self._plan()
        task.before_saving(self._pause)

    def train(self, epochs: Iterator[Iterator[Batch]]) -> Iterator[Step]:
        """Take a step on each batch of `epochs`. Afterwards, even after an error, the model has its own memory."""
        try:
            for batches in epochs:
                for batch in batches:
                    yield self._task.step(self._step(batch), batch)
                self._pause()
        finally:
            if self._buffers:
                self._unshare(self._buffers.gradient.clone())
            self._buffers = self._gradient = None
            self._task.before_saving(lambda: None)  # a reference cycle would keep the optimizer's state in memory

    def _pause(self) -> None:
        """Give each rank its own weights and the whole mean gradient until the next step, for callbacks. Collective."""
        gradient, self._gradient = self._gradient, None
        if gradient is None or self._partition is None:
            return
        if self._is_shared and self._buffers:
            self._unshare(self._buffers.gradient)
        allgather_slices(get_untimed(self._comm), gradient, self._partition.counts)

    def _step(self, batch: Batch) -> float:
        objective, comm, balancer = self._task.objective, self._comm, self._balancer
        weight, has_labels = compute_label_weight(objective, comm, batch)
        if not has_labels:
            self._optimizer.advance_step()
            return objective.gradient(batch)[0]
        with balancer.measure_compute(batch) if balancer else nullcontext():
            loss, g = objective.gradient(batch)
        by_examples = balancer.weight() if balancer else None
        if (weight := by_examples if weight is None else weight) is not None:
            g.mul_(weight)
        skip = self._task.unused(comm)
        if self._gradient is None or (skip and not self._has_skipped):
            self._has_skipped |= bool(skip)
            self._resume()
        self._gradient = g
        if self._partition is None:
            comm.allreduce(g, op="mean")
            self._optimizer.step(g, skip)
        elif self._is_shared and (buffers := self._buffers):
            if g is not buffers.gradient:
                self._gradient = buffers.gradient.copy_(g)
            buffers.average(self._partition.own)
            self._optimizer.step(buffers.gradient, skip)
            buffers.synchronize()
        else:
            reduce_scatter(comm, g, self._partition.counts, "mean")
            self._optimizer.step(g, skip)
            allgather_slices(comm, self._own_weights, self._partition.counts)
        return loss

    def _resume(self) -> None:
        """Choose how to update until the next pause. It follows a gradient, to notice modules that write weights."""
        if self._is_shared and self._buffers:
            self._unshare(self._buffers.gradient)
        if not (self._plan() and self._movable):
            return
        if not self._has_allocated:
            self._buffers, self._has_allocated = SharedBuffers.try_allocate(self._comm, self._own_weights), True
        if self._buffers and self._partition:
            self._buffers.weights[self._partition.own] = self._own_weights[self._partition.own]
            self._movable.use_buffers(self._buffers.weights, self._buffers.gradient)
            self._optimizer.use_weights(self._buffers.weights)
            self._is_shared = True

    def _plan(self) -> bool:
        """Shard the optimizer if all ranks agree on the weights and slices. Return whether they may share weights."""
        w, writes = self._own_weights, self._movable.writes_weights() if self._movable else None
        counts = None if writes else self._optimizer.plan_slices(self._comm.size, skips=self._has_skipped)
        checksum = zlib.crc32(repr(counts).encode())
        if counts and not w.is_meta:
            checksum = zlib.crc32(w.numpy().data, checksum)
        votes = torch.tensor([checksum, -checksum, writes is not False], device="cpu")
        get_untimed(self._comm).allreduce(votes, "max")
        highest, negated_lowest, may_write = votes.tolist()
        counts = counts if highest == -negated_lowest else None
        if counts != (self._partition and self._partition.counts):
            self._partition = Partition(self._comm, counts) if counts else None
            self._optimizer.shard(self._partition)
            if set_update_size := getattr(self._task.objective, "set_update_size", None):  # in a simulation
                set_update_size(counts[self._comm.rank] if counts else len(w))
        return bool(counts) and not may_write

    def _unshare(self, gradient: Tensor) -> None:
        assert self._movable
        if self._is_shared:
            self._own_weights.copy_(self._task.objective.weights)
        self._movable.use_buffers(self._own_weights, gradient)
        self._optimizer.use_weights(self._own_weights)
        self._is_shared = False
