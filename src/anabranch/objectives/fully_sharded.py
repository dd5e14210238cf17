"""Backpropagation in a worker whose processes shard the model with FSDP, and each take a part of the batch."""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.comm.tensors import broadcast_tensors
from anabranch.errors import UsageError, flag
from anabranch.models.fully_sharded import FullyShardedNetwork
from anabranch.models.shard_layout import ShardedNetwork
from anabranch.objectives.backprop import BackPropagation, Loss, is_standard_layer
from anabranch.objectives.base import GradientReadyCallback, Objective, Precision
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.label_counts import LabelCounter
from anabranch.seeding import derive_seed
from anabranch.types import Batch, PartialBatch
from anabranch.utils.notices import notice

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


class FullyShardedBackPropagation(BackPropagation):
    """Objective whose weights are one process's shard, and whose loss and gradient are those of the worker's batch.

    All processes of the worker call it with the same batch, or with their parts of it. Each draws its own dropout
    masks. `BackPropagation` documents the arguments other than `counter`, which weights the parts by their labels.
    """

    def __init__(
        self,
        network: ShardedNetwork,
        *,
        loss: Loss = F.cross_entropy,
        precision: Precision = "float32",
        seed: int = 0,
        counter: LabelCounter | None = None,
    ) -> None:
        assert isinstance(network, FullyShardedNetwork)
        super().__init__(network, loss=loss, precision=precision, seed=derive_seed(seed, network.comm.rank))
        self._network, self._comm, self._counter = network, network.comm, counter
        self._captured = range(0)  # FSDP delivers the gradients, not autograd.
        self._uses_all = self._uses_all and is_standard_layer(network.module_type)
        self._share, self._has_warned = 1.0, False

    @property
    def _caches_casts(self) -> bool:
        return False  # The cache would hold a copy of the whole model, even with recomputation.

    def start_epoch(self, seed: int) -> None:
        super().start_epoch(derive_seed(seed, self._comm.rank))

    def compute_squared_norm(self, x: Tensor) -> Tensor:
        """Return the sum of squares of a vector that is sharded like the weights, given the shard `x`. Collective."""
        pieces = torch.split(x, 2**20)
        squares = torch.stack([piece.square().sum(dtype=torch.float64) for piece in pieces]).sum().view(1)
        self._comm.allreduce(squares)
        return squares[0]

    def length(self, x: Tensor) -> Tensor:
        return self.compute_squared_norm(x).sqrt().to(x)

    def is_finite(self) -> bool:
        """Return whether the weights of all processes are finite, so that they all stop together. Collective."""
        self._comm.allreduce(diverged := torch.tensor([int(not super().is_finite())], device="cpu"), "max")
        return not diverged

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        return Objective.gradient_in_parts(self, batch, ready)

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        return Objective.gradient_and_factors(self, batch)

    def _differentiate(self, batch: Batch) -> float:
        network, comm = self._network, self._comm
        part, self._share = self._select_part(batch)
        network.begin_step()
        with ExitStack() as stack:
            for index, parameter in enumerate(network.sharded):
                stack.enter_context(parameter.register_post_accumulate_grad_hook(partial(self._take_gradient, index)))  # type: ignore[no-untyped-call]
            loss = super()._differentiate(part)
        is_used = [index in network.used for index in range(len(self._parameters))]
        on_gpu: object = loss  # There it is a tensor, and reading it would wait for the GPU.
        if isinstance(on_gpu, Tensor):
            comm.allreduce(on_gpu.view(1), "mean")
        sums = torch.tensor(
            [0.0 if isinstance(on_gpu, Tensor) else loss, network.call_order, *is_used],
            dtype=torch.float64,
            device="cpu",
        )
        comm.allreduce(sums)
        if sums[1] != comm.size * network.call_order:
            raise UsageError(
                "The processes of a worker ran different blocks of the model, as with LayerDrop or layers that depend "
                f"on the data. Run all blocks for every batch, or remove {flag('parallelism', 'fsdp')}."
            )
        self._unused = (sums[2:] == 0).nonzero().flatten().tolist()
        for index in self._unused:  # FSDP may have given them zeros, on which an optimizer would step.
            self._parameters[index].grad = None
        broadcast_tensors(comm, network.list_persistent_buffers().values())  # as DDP does
        return loss if isinstance(on_gpu, Tensor) else float(sums[0]) / comm.size

    def _compute_loss(self, y: Tensor | None, output: Tensor) -> Tensor:
        return super()._compute_loss(y, output) * (self._share * self._comm.size)  # FSDP divides by the size.

    def _select_part(self, batch: Batch) -> tuple[Batch, float]:
        """Return this process's examples of `batch`, and their share of its loss."""
        rank, size = self._comm.rank, self._comm.size
        if isinstance(batch, PartialBatch):
            return Batch(batch.x, batch.y), len(batch.x) / len(batch) if rank < len(batch) else 0.0
        if not batch.can_split:
            if not self._has_warned and rank == 0:
                notice("The batches cannot be split along their first axis, so every process computes all of each.")
            self._has_warned = True
            return batch, 1 / size
        parts = batch.split(min(size, len(batch)))
        counts = [self._counter.count(part.y) if self._counter else len(part) for part in parts]
        if rank < len(parts) and counts[rank]:
            return parts[rank], counts[rank] / sum(counts)
        return parts[counts.index(max(counts))], 0.0  # The others need this process's shards in both passes.

    @torch.no_grad()
    def _take_gradient(self, index: int, sharded: Tensor) -> None:
        """Move a reduced gradient into the flat one at once, so that the two never exist in full side by side."""
        if sharded.grad is None:
            return
        parameter, part, gradient = (
            self._parameters[index],
            self._parts[index],
            cast("DTensor", sharded.grad).to_local(),
        )
        parameter.grad = part.copy_(gradient) if parameter.grad is None else part.add_(gradient)
        sharded.grad = None
