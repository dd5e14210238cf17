"""Distributed arrays: which slice each rank of a replica holds, and how ranks exchange slices.

the rows of a picture on two ranks, and what filters of 3 by 3 pixels want of them

rank 0  ████████            ████████▒
rank 1          ████████           ▒████████
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request

Shape = tuple[int, ...]
"""Of one example."""
Interval = tuple[int, int]
"""From one place up to, and without, another."""
Box = tuple[Interval, ...]
"""An interval of each axis, that of the examples first."""

EXAMPLES, UNITS, ROWS = 0, 1, 2
"""Axes: of a batch, of an example's units (the channels of a picture), and of a picture's rows."""

WORD = 4
"""Units that share a word of noise, and so a rank."""


@dataclass(frozen=True)
class Layout:
    """An interval of one axis for each rank.

    Attributes:
        shape: of one example.
        axis: which is cut.
        intervals: of that axis, by rank; of the examples they are shares, as many as there are ranks.
    """

    shape: Shape
    axis: int
    intervals: tuple[Interval, ...]

    def boxes(self, examples: int) -> list[Box]:
        """Each rank's part of an array of so many examples; one without any values where it has none."""
        return [self._box(examples, interval) for interval in self.intervals]

    def _box(self, examples: int, interval: Interval) -> Box:
        box = [(0, length) for length in (examples, *self.shape)]
        if self.axis == EXAMPLES:
            start, stop = (examples * edge // len(self.intervals) for edge in interval)
            interval = start, stop
        box[self.axis] = interval
        return tuple(box)


def is_picture(shape: Shape) -> bool:
    """Whether these are maps with rows and columns."""
    return len(shape) == 3


def evenly(length: int, ranks: int, step: int = 1) -> tuple[Interval, ...]:
    """`length` places for so many ranks, as equal as can be; the cuts are at multiples of `step`."""
    whole = -(-length // step)
    edges = [min(length, whole * rank // ranks * step) for rank in range(ranks + 1)]
    return tuple(pairwise(edges))


def given_to(length: int, ranks: Sequence[bool]) -> tuple[Interval, ...]:
    """All of `length` places for some ranks, nothing for the others."""
    return tuple((0, length if has else 0) for has in ranks)


def overlap(a: Box, b: Box) -> Box | None:
    """What two boxes have in common, if anything."""
    found = tuple((max(p, r), min(q, s)) for (p, q), (r, s) in zip(a, b, strict=True))
    return found if all(start < stop for start, stop in found) else None


def within(inner: Box, outer: Box) -> tuple[slice, ...]:
    """Where `inner` lies in memory that holds `outer`."""
    return tuple(slice(p - r, q - r) for (p, q), (r, _) in zip(inner, outer, strict=True))


def lengths(box: Box) -> list[int]:
    """The shape of memory for it."""
    return [stop - start for start, stop in box]


# A distributed array: each rank has a part of it, and asks for the part that it needs (Coates et al. 2013).
#
# What computes a layer sees the window that it asked for, and never a message. A value crosses a cut once for each rank
# that wants it, as in DistBelief (Dean et al. 2012). The way back is the exact adjoint: every rank returns what it
# found for its window, and the owner adds that up, in rank order; so ⟨F x, y⟩ = ⟨x, F* y⟩, and simulated bits are those
# of MPI.


TAG = 7301
Place = tuple[slice, ...]
Parts = list[tuple[int, Tensor]]


class Exchange:
    """The way from how an array is held to how it is wanted, and back.

    Args:
        comm: of the replica's ranks.
        held: without an overlap.
        wanted: windows, which may overlap.
    """

    def __init__(self, comm: Communicator, held: Layout, wanted: Layout) -> None:
        self._comm, self._held, self._wanted = comm, held, wanted
        self._moves: dict[tuple[int, bool], _Move] = {}
        self._sent: list[tuple[Request, Tensor]] = []  # with what must stay until it has left

    def window(self, x: Tensor, examples: int) -> Tensor:
        """What this rank wants, from its part `x` of an array of so many examples."""
        return self._carry(x, self._move(examples, back=False), torch.Tensor.copy_)

    def adjoint(self, x: Tensor, examples: int) -> Tensor:
        """For this rank's part the sum of what all have found for it, from `x`, what it found for its window."""
        return self._carry(x, self._move(examples, back=True), torch.Tensor.add_)

    def settle(self) -> None:
        """Wait until all that was sent has left."""
        while self._sent:
            self._sent.pop(0)[0].wait()

    def _move(self, examples: int, *, back: bool) -> "_Move":
        if (examples, back) not in self._moves:
            held, wanted = self._held.boxes(examples), self._wanted.boxes(examples)
            self._moves[examples, back] = _Move.of(self._comm.rank, *((wanted, held) if back else (held, wanted)))
        return self._moves[examples, back]

    def _carry(self, x: Tensor, move: "_Move", put: Callable[[Tensor, Tensor], object]) -> Tensor:
        if x.is_meta:
            return self._carry_outlines(x, move)
        self._sent = [(request, part) for request, part in self._sent if not request.done()]
        for other, place in move.sent:
            part = x[place].contiguous()
            self._sent.append((self._comm.isend(part, other, TAG), part))
        out = x.new_zeros(move.room)
        coming: list[Request | None] = []
        parts: list[Tensor] = []
        for other, place in move.coming:
            if other == self._comm.rank:
                coming.append(None)
                parts.append(x[move.kept])
            else:
                parts.append(torch.empty_like(out[place], memory_format=torch.contiguous_format))
                coming.append(self._comm.irecv(parts[-1], other, TAG))
        for request, part, (_, place) in zip(coming, parts, move.coming, strict=True):
            if request is not None:
                request.wait()
            put(out[place], part)
        return out

    def _carry_outlines(self, x: Tensor, move: "_Move") -> Tensor:
        """The same messages of what has no memory: torch takes longer to cut a meta tensor than we to send it."""
        leaving, coming = move.outlines(x.dtype)
        self._sent += [(self._comm.isend(part, other, TAG), part) for other, part in leaving]
        for request in [self._comm.irecv(part, other, TAG) for other, part in coming]:
            request.wait()
        return x.new_empty(move.room)


@dataclass(frozen=True)
class _Move:
    """What a rank sends and gets.

    Attributes:
        rank: this one.
        room: the shape of what comes.
        sent: to whom, and where it lies in what goes.
        coming: from whom, this rank too, in the order of ranks; and where it lies in what comes.
        kept: where what comes from this rank lies in what goes.
    """

    rank: int
    room: list[int]
    sent: list[tuple[int, Place]]
    coming: list[tuple[int, Place]]
    kept: Place
    _outlines: dict[torch.dtype, tuple[Parts, Parts]] = field(default_factory=dict, repr=False)

    @classmethod
    def of(cls, rank: int, sources: list[Box], targets: list[Box]) -> "_Move":
        """Of this rank, from what the ranks have to what they are to have."""
        mine, room = sources[rank], targets[rank]
        leaving = {other: overlap(mine, target) for other, target in enumerate(targets)}
        coming = {other: overlap(source, room) for other, source in enumerate(sources)}
        own = leaving.pop(rank)
        return cls(
            rank,
            lengths(room),
            [(other, within(common, mine)) for other, common in leaving.items() if common],
            [(other, within(common, room)) for other, common in coming.items() if common],
            within(own, mine) if own else (),
        )

    def outlines(self, dtype: torch.dtype) -> tuple[Parts, Parts]:
        """Meta tensors as large as what goes to others, and as what comes from them."""
        if dtype not in self._outlines:
            coming = [(other, place) for other, place in self.coming if other != self.rank]
            self._outlines[dtype] = _outlined(self.sent, dtype), _outlined(coming, dtype)
        return self._outlines[dtype]


def _outlined(places: list[tuple[int, Place]], dtype: torch.dtype) -> Parts:
    return [
        (other, torch.empty([one.stop - one.start for one in place], dtype=dtype, device="meta"))
        for other, place in places
    ]
