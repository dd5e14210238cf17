"""Mapping between the parameters of a full network and the shards that each rank holds."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.models.parallel.plan import PlannedLayer, SplitPlan

TAG = 7302
TensorAllocator = Callable[..., Tensor]
"""Function that allocates a tensor, with the signature of `torch.empty`."""


@dataclass(frozen=True)
class ParameterSlice:
    """The slice of one parameter that a rank holds.

    Attributes:
        name: Name of the parameter in the full network.
        axis: Sharded axis.
        start: First index of the slice.
        stop: End of the slice (exclusive).
        shared: Whether the parameter is replicated on all ranks.
    """

    name: str
    axis: int
    start: int
    stop: int
    shared: bool = False

    @property
    def length(self) -> int:
        """Length of the slice along the sharded axis."""
        return self.stop - self.start

    def select(self, parameter: Tensor) -> Tensor:
        """Return this slice of the full `parameter`, as a view."""
        return parameter.narrow(self.axis, self.start, self.stop - self.start) if parameter.dim() else parameter


@dataclass(frozen=True)
class ParameterShards:
    """The trainable parameters of a full network, and the slices of them that each rank holds.

    Attributes:
        shapes: Shape of each full parameter by name, in the network's order.
        ranks: Slices of each rank, in the order of that rank's parameters.
    """

    shapes: dict[str, torch.Size]
    ranks: tuple[tuple[ParameterSlice, ...], ...]

    @classmethod
    def from_plan(cls, plan: SplitPlan) -> "ParameterShards":
        """Build the parameter slices of each rank from a model-parallel `plan`. Frozen parameters are omitted."""
        layers = [layer for stage in plan.stages for layer in stage.layers]
        shapes = {
            f"{layer.name}.{name}": shape for layer in layers for name, shape in _get_trainable_shapes(layer).items()
        }
        ranks = (
            tuple(piece for layer in layers if layer.is_on_rank(rank) for piece in _list_slices(layer, rank))
            for rank in range(plan.ranks)
        )
        return cls(shapes, tuple(ranks))

    def extract_shard(self, rank: int, full: Tensor) -> Tensor:
        """Return the flat shard of `rank` from the full parameter vector `full` of shape [P]."""
        views = self._split_into_views(full)
        return torch.cat([piece.select(views[piece.name]).reshape(-1) for piece in self.ranks[rank]])

    @property
    def length(self) -> int:
        """Total number of elements P in the full parameter vector."""
        return sum(shape.numel() for shape in self.shapes.values())

    def gather_full(self, comm: Communicator, part: Tensor, allocate: TensorAllocator = torch.empty) -> Tensor | None:
        """Gather every rank's parameter shard `part` into a new flat vector on rank 0. Other ranks return None."""
        full = None if comm.rank else allocate(self.length, dtype=part.dtype)
        self.gather(comm, part, full)
        return full

    def gather(self, comm: Communicator, part: Tensor, full: Tensor | None) -> None:
        """Gather every rank's parameter shard `part` into the flat vector `full` on rank 0.

        The slices are transferred one at a time to save memory.

        The other ranks pass `full=None`.
        """
        if full is None:
            for values in torch.split(part, self._count_slice_elements(comm.rank)):
                comm.send(values, 0, TAG)
            return
        views = self._split_into_views(full)
        local_slices = torch.split(part, self._count_slice_elements(0))
        for rank, pieces in enumerate(self.ranks):
            for index, piece in enumerate(pieces):
                target = piece.select(views[piece.name])
                if rank and target.is_contiguous():
                    comm.recv(target, rank, TAG)
                    continue
                values = torch.empty(target.numel(), dtype=full.dtype) if rank else local_slices[index]
                if rank:
                    comm.recv(values, rank, TAG)
                target.copy_(values.view_as(target))

    def _count_slice_elements(self, rank: int) -> list[int]:
        return [
            self.shapes[piece.name].numel()
            // max(1, _get_axis_length(self.shapes[piece.name], piece.axis))
            * piece.length
            for piece in self.ranks[rank]
        ]

    def _split_into_views(self, full: Tensor) -> dict[str, Tensor]:
        parts = torch.split(full, [shape.numel() for shape in self.shapes.values()])
        return {name: part.view(shape) for part, (name, shape) in zip(parts, self.shapes.items(), strict=True)}


def _get_axis_length(shape: torch.Size, axis: int) -> int:
    return shape[axis] if shape else 1


def _get_trainable_shapes(layer: PlannedLayer) -> dict[str, torch.Size]:
    return {name: parameter.shape for name, parameter in layer.module.named_parameters() if parameter.requires_grad}


def _list_slices(layer: PlannedLayer, rank: int) -> Sequence[ParameterSlice]:
    slices = layer.sharding.pieces(*layer.intervals[rank]) if layer.sharding else {}
    return [
        ParameterSlice(
            f"{layer.name}.{name}",
            *slices.get(name, (0, 0, shape[0] if shape else 1)),
            layer.shared and name not in slices,
        )
        for name, shape in _get_trainable_shapes(layer).items()
    ]
