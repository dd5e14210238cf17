"""The division of flat weights into one slice per rank, for an optimizer that updates only its own slice."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Literal

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed
from anabranch.comm.slices import allgather_slices, get_slice
from anabranch.utils.torch_compat import compute_norms

# Torch's fused kernels process this many elements at once, and round the remainder at the end of a tensor differently.
_ALIGNMENT = 16
_MAX_IMBALANCE = 1.5  # A larger slice, relative to the mean, would make its rank's link the bottleneck.

Cuts = Literal["aligned", "in aligned parameters", "between aligned parameters", "between parameters"]
"""Where a slice may begin. A parameter is aligned if its offset in the flat tensor is."""


def divide_weights(sizes: Sequence[int], ranks: int, cuts: Cuts) -> list[int] | None:
    """Return the lengths of `ranks` similar slices of parameters with `sizes` elements, or None if there are none."""
    *starts, total = accumulate(sizes, initial=0)
    aligned = [start for start in starts if start % _ALIGNMENT == 0]

    def find_cut(ideal: int) -> int:
        cut = ideal - ideal % _ALIGNMENT
        is_in_aligned = starts[bisect_right(starts, cut) - 1] % _ALIGNMENT == 0
        if cuts == "aligned" or (cuts == "in aligned parameters" and is_in_aligned):
            return cut
        return min(starts if cuts == "between parameters" else aligned, key=lambda start: abs(start - ideal))

    bounds = [*(find_cut(total * rank // ranks) for rank in range(ranks)), total]
    counts = [stop - start for start, stop in pairwise(bounds)]
    return counts if min(counts) > 0 and max(counts) * ranks <= _MAX_IMBALANCE * total else None


class Partition:
    """Consecutive slices of a flat tensor, of which rank r of `comm` owns the r-th.

    Attributes:
        counts: Length of each rank's slice.
        own: This rank's slice.
    """

    def __init__(self, comm: Communicator, counts: Sequence[int]) -> None:
        self.comm, self.counts = comm, list(counts)
        self.own = get_slice(counts, comm.rank)

    def count_own(self, sizes: Sequence[int]) -> list[int]:
        """Return how many elements this rank owns of each of the consecutive parameters with `sizes` elements."""
        bounds = pairwise(accumulate(sizes, initial=0))
        return [max(0, min(stop, self.own.stop) - max(start, self.own.start)) for start, stop in bounds]

    def gather(self, own: Tensor) -> Tensor:
        """Return the flat tensor of which each rank passes its slice, in no simulated time. Collective."""
        gathered = own.new_empty(sum(self.counts))
        gathered[self.own] = own
        allgather_slices(get_untimed(self.comm), gathered, self.counts)
        return gathered

    def compute_total_norm(self, sizes: list[int], own: Tensor) -> Tensor:
        """Return the L2 norm of the flat tensor of which each rank passes its slice. Collective.

        `sizes` comes from `count_own`. If the slices hold whole parameters, the result has the bits of
        `clipping.compute_total_norm`, because the other ranks add zeros to each parameter's norm. Otherwise use
        `compute_norm_of_slices`.
        """
        norms = compute_norms(own.split_with_sizes(sizes))
        self.comm.allreduce(norms, "sum")
        total_norm: Tensor = torch.linalg.vector_norm(norms)
        return total_norm

    def compute_norm_of_slices(self, sizes: list[int], own: Tensor) -> Tensor:
        """Like `compute_total_norm`, but also for slices that cut through parameters, and in no simulated time."""
        squares = compute_norms(own.split_with_sizes(sizes)).double().square_()
        get_untimed(self.comm).allreduce(squares, "sum")
        total_norm: Tensor = torch.linalg.vector_norm(squares.sqrt_().to(own.dtype))
        return total_norm
