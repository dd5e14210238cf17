"""Which part of a whole network's parameters each rank has: how parts become a whole, and a whole parts."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.models.parallel.plan import Cell, SplitPlan

TAG = 7302
Room = Callable[..., Tensor]
"""As `torch.empty`."""


@dataclass(frozen=True)
class Piece:
    """What a rank has of one parameter.

    Attributes:
        name: of the parameter in the whole network.
        axis: which is cut.
        start: from where.
        stop: to where.
        shared: whether all ranks have it.
    """

    name: str
    axis: int
    start: int
    stop: int
    shared: bool = False

    @property
    def length(self) -> int:
        """Of this part, along its axis."""
        return self.stop - self.start

    def of(self, parameter: Tensor) -> Tensor:
        """This part of the whole parameter, as a view."""
        return parameter.narrow(self.axis, self.start, self.stop - self.start) if parameter.dim() else parameter


@dataclass(frozen=True)
class Pieces:
    """The parameters of a whole, in their order, and what each rank has of them.

    Attributes:
        whole: their shapes, by name.
        ranks: of each rank the pieces, in the order of its own parameters.
    """

    whole: dict[str, torch.Size]
    ranks: tuple[tuple[Piece, ...], ...]

    @classmethod
    def of(cls, plan: SplitPlan) -> "Pieces":
        """Those of a network that is cut by `plan`, without what is not trained."""
        cells = [cell for stage in plan.stages for cell in stage.cells]
        whole = {f"{cell.name}.{name}": shape for cell in cells for name, shape in _trained(cell).items()}
        ranks = (
            tuple(piece for cell in cells if cell.is_of(rank) for piece in _pieces(cell, rank))
            for rank in range(plan.ranks)
        )
        return cls(whole, tuple(ranks))

    def cut(self, rank: int, whole: Tensor) -> Tensor:
        """What `rank` has of a vector [P] over all parameters of the whole."""
        views = self._views(whole)
        return torch.cat([piece.of(views[piece.name]).reshape(-1) for piece in self.ranks[rank]])

    @property
    def length(self) -> int:
        """P, how many numbers there are in all."""
        return sum(shape.numel() for shape in self.whole.values())

    def gathered(self, comm: Communicator, part: Tensor, room: Room = torch.empty) -> Tensor | None:
        """The vector [P] of which every rank has its `part`, in memory from `room`, on the first; None elsewhere."""
        whole = None if comm.rank else room(self.length, dtype=part.dtype)
        self.gather(comm, part, whole)
        return whole

    def gather(self, comm: Communicator, part: Tensor, whole: Tensor | None) -> None:
        """Bring every rank's `part` into `whole` [P], which the first one has. Piece by piece, to spare memory."""
        if whole is None:
            for values in torch.split(part, self._sizes(comm.rank)):
                comm.send(values, 0, TAG)
            return
        views = self._views(whole)
        own = torch.split(part, self._sizes(0))
        for rank, pieces in enumerate(self.ranks):
            for number, piece in enumerate(pieces):
                target = piece.of(views[piece.name])
                if rank and target.is_contiguous():
                    comm.recv(target, rank, TAG)
                    continue
                values = torch.empty(target.numel(), dtype=whole.dtype) if rank else own[number]
                if rank:
                    comm.recv(values, rank, TAG)
                target.copy_(values.view_as(target))

    def _sizes(self, rank: int) -> list[int]:
        return [
            self.whole[piece.name].numel() // max(1, _along(self.whole[piece.name], piece.axis)) * piece.length
            for piece in self.ranks[rank]
        ]

    def _views(self, whole: Tensor) -> dict[str, Tensor]:
        parts = torch.split(whole, [shape.numel() for shape in self.whole.values()])
        return {name: part.view(shape) for part, (name, shape) in zip(parts, self.whole.items(), strict=True)}


def _along(shape: torch.Size, axis: int) -> int:
    return shape[axis] if shape else 1


def _trained(cell: Cell) -> dict[str, torch.Size]:
    return {name: parameter.shape for name, parameter in cell.module.named_parameters() if parameter.requires_grad}


def _pieces(cell: Cell, rank: int) -> Sequence[Piece]:
    cut = cell.way.pieces(*cell.intervals[rank]) if cell.way else {}
    return [
        Piece(f"{cell.name}.{name}", *cut.get(name, (0, 0, shape[0] if shape else 1)), cell.shared and name not in cut)
        for name, shape in _trained(cell).items()
    ]
