"""The removal of rounding differences between the common weights of the sites, if they grow and at the end.

Devices round differently. torch's kernels also treat the last few elements of a tensor differently, and the shards of
unequal sites end in different places. So the sites compare a checksum of each block, and take the blocks that differ
from the oldest.
"""

import zlib
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.sites import Mesh, Route, SiteProcesses

_BLOCK = 1 << 14  # elements


class Correction(NamedTuple):
    """The bits that must flip in the block at `start` of the fragment with the given `number`, as bytes."""

    number: int
    start: int
    flips: Tensor


def exchange_corrections(
    mesh: Mesh, fragments: Sequence[Tensor], spans: Sequence[range], processes: SiteProcesses
) -> list[Correction]:
    """Return this process's part of what makes the `fragments` equal to those of the oldest site of `mesh`."""
    compare = partial(find_corrections, fragments=fragments, spans=spans)
    corrections = [each for of_link in mesh.map(compare) for each in of_link]
    # Each copy has found all of them, and the site adds up what its copies have found.
    return [] if mesh.layout is None and processes.has_copies and processes.rank else corrections


def find_corrections(route: Route, fragments: Sequence[Tensor], spans: Sequence[range]) -> list[Correction]:
    """Return what makes this process's `fragments` equal to the oldest site's, in the cell of `route`."""
    blocks = [
        (number, start, x[start : min(start + _BLOCK, part.stop)])
        for number, (x, span) in enumerate(zip(fragments, spans, strict=True))
        for part in route.locate(span, len(x))
        for start in range(part.start, part.stop, _BLOCK)
    ]
    if not blocks:
        return []
    link = route.link
    own_row = torch.tensor([zlib.crc32(_read_bytes(block).numpy().data) for *_, block in blocks], device="cpu")
    link.allgather(own_row, checksums := own_row.new_empty(link.size, len(own_row)))
    differing = [blocks[index] for index in (checksums != checksums[0]).any(0).nonzero().flatten().tolist()]
    if not differing:
        return []
    contents = [_read_bytes(block) for *_, block in differing]
    link.broadcast(oldest := torch.cat(contents), 0)
    pairs = zip(differing, contents, oldest.split_with_sizes([len(each) for each in contents]), strict=True)
    return [Correction(number, start, right.bitwise_xor_(content)) for (number, start, _), content, right in pairs]


def apply_corrections(fragments: Sequence[Tensor], corrections: Sequence[Correction], processes: SiteProcesses) -> None:
    """Change the `fragments` by the `corrections` that this process has found. Collective over the site."""
    for number, x in enumerate(fragments):
        of_fragment = [correction for correction in corrections if correction.number == number]
        if not processes.any(bool(of_fragment)):
            continue
        flips = torch.zeros(x.nbytes, dtype=torch.uint8, device="cpu")
        for _, start, values in of_fragment:
            flips[start * x.itemsize :][: len(values)] = values
        processes.join_copies(flips)
        if len(x):
            x.view(torch.uint8).bitwise_xor_(flips.to(x.device))


def _read_bytes(x: Tensor) -> Tensor:
    return x.cpu().view(torch.uint8)
