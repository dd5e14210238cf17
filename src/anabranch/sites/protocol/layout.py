"""The division of the model among a site's processes, and the partners of each when the sites differ in size.

A sharded site gives each process some rows of every parameter, as FSDP does. Cutting each parameter wherever any site
does leaves ranges that have one owner in each site. All ranges with the same owners form a *cell*, and those processes
exchange it over a link of their own:

    rows               0 1 2 3 4 5
    a site of 2        0 0 0 1 1 1
    a site of 3        0 0 1 1 2 2      the cells are (0, 0), (0, 1), (1, 1) and (1, 2)

Processes that each hold the whole model divide the work in the same way, and then join their results.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from anabranch.sites.log.job import get_size, is_sharded

Ranks = tuple[int, ...]
"""For each of some sites, the rank of one of its processes."""

Cell = list[range]
"""Ranges of the unsharded flat weights, in order."""


def pair_ranks(sites: Sequence[str], site: str, rank: int) -> list[Ranks]:
    """Return the groups of processes of `sites` that give everyone a partner, and that include `rank` of `site`."""
    sizes = list(map(get_size, sites))
    # These are the owners of the cells if all rows divide evenly, so that they need no further links.
    first, stop = (-(-each * max(sizes) // get_size(site)) for each in (rank, rank + 1))
    return [tuple(number * size // max(sizes) for size in sizes) for number in range(first, stop)]


class Layout:
    """The part of the flat weights that process `rank` of `site` holds. The full parameters have these `shapes`.

    Attributes:
        whole: The range of all unsharded flat weights.
    """

    def __init__(self, shapes: Sequence[torch.Size], site: str = "", rank: int = 0) -> None:
        self._site = site
        self._rank = rank
        self._is_sharded = is_sharded(site)
        *starts, total = accumulate((shape.numel() for shape in shapes), initial=0)
        self.whole = range(total)
        self._tables = [
            (start, shape[0] if shape else 1, shape[1:].numel())
            for start, shape in zip(starts, shapes, strict=True)
            if shape.numel()
        ]
        held = self.find_cells([site])[rank,] if self._is_sharded else [self.whole]
        self._starts = [0, *(each.start for each in held)]
        self._lengths = [0, *map(len, held)]
        self._offsets = list(accumulate(self._lengths, initial=0))

    def find_cells(self, sites: Sequence[str]) -> dict[Ranks, Cell]:
        """Return the cells that this process exchanges with the other `sites`, by their owners. Some may be empty."""
        sizes = list(map(get_size, sites))
        own_index = sites.index(self._site)
        cells: dict[Ranks, Cell] = {ranks: [] for ranks in pair_ranks(sites, self._site, self._rank)}
        for start, rows, width in self._tables:
            lengths = [-(-rows // size) for size in sizes]
            row = self._rank * lengths[own_index]
            end = min(row + lengths[own_index], rows)
            while row < end:
                owners = tuple(row // length for length in lengths)
                stop = min(end, *((owner + 1) * length for owner, length in zip(owners, lengths, strict=True)))
                cells.setdefault(owners, []).append(range(start + row * width, start + stop * width))
                row = stop
        return dict(sorted(cells.items()))

    def count(self, span: range) -> int:
        """Return how many of the unsharded flat weights in `span` this process holds."""
        return self._count_before(span.stop) - self._count_before(span.start)

    def locate(self, cell: Cell, span: range) -> list[slice]:
        """Return where the ranges of `cell` lie in a tensor that has this process's part of `span`."""
        origin = self._count_before(span.start)
        overlaps = (range(max(each.start, span.start), min(each.stop, span.stop)) for each in cell)
        starts = [(self._count_before(each.start) - origin, len(each)) for each in overlaps if each]
        return [slice(start, start + length) for start, length in starts]

    def find_held(self, span: range) -> range:
        """Return the part of `span` that this process holds. `span` must lie within one parameter."""
        for start, length in zip(self._starts, self._lengths, strict=True):
            if overlap := range(max(start, span.start), min(start + length, span.stop)):
                return overlap
        return range(span.start, span.start)

    def find_indices(self, positions: Tensor) -> Tensor:
        """Return the index in this process's flat weights for each of the unsharded `positions`, or -1 for none."""
        if not self._is_sharded:
            return positions
        lists = (self._starts, self._lengths, self._offsets)
        starts, lengths, offsets = (torch.tensor(values, device="cpu") for values in lists)
        numbers = torch.searchsorted(starts, positions, right=True) - 1
        distances = positions - starts[numbers]
        return torch.where(distances < lengths[numbers], offsets[numbers] + distances, -1)

    def _count_before(self, position: int) -> int:
        number = bisect_right(self._starts, position) - 1
        return self._offsets[number] + min(position - self._starts[number], self._lengths[number])
