"""The merge of an embedding's rows over the sites that have changed them, after local steps on split batches.

An optimizer that normalizes its steps moves a rare row by a whole step at the one site that has met it. A plain mean
would average that with the zeros of the other sites. So the sites also exchange the norm of each row of their updates,
in one byte. With the weights w of the mean, which add up to 1, and each site's rate factor f:

    row ← row / min(1, Σ w f)        where the sum is over the sites that have changed the row

A row that all sites have changed thus keeps its mean, and one that a single site has changed gets the recipe's step.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor, nn

from anabranch.comm.base import SizedTag
from anabranch.sites import Attachment, Layout, Membership

_TAG = SizedTag(115)
_NAME = "row norms"
_LEVELS_PER_DOUBLING = 4
_LEVEL_OF_ONE = 200
_TOP_LEVEL = 255
_IDLE_LEVELS = 16  # A row whose norm is 16 times below another site's has only decayed, or followed an old momentum.
_HEADER_BYTES = 8  # the site's weight and rate factor, in float32


class _Piece(NamedTuple):
    """The part of the embedding with the parameter `number` that a round carries.

    Attributes:
        number: The index of its parameter.
        width: The length of a row.
        rows: The number of rows that the round touches, at all processes together.
        local: The place of this process's values in its update.
        first_row: The row with which those begin, among the `rows`.
        first_column: The position in that row at which they begin.
    """

    number: int
    width: int
    rows: int
    local: slice
    first_row: int
    first_column: int

    def iter_blocks(self, x: Tensor) -> Iterator[tuple[slice, Tensor]]:
        """Yield views [rows, columns] of this process's values in the update `x`, with the rows of each."""
        values = x[self.local]
        head = min(len(values), -self.first_column % self.width)
        tail = (len(values) - head) % self.width
        row = self.first_row
        for block in values.split_with_sizes([head, len(values) - head - tail, tail]):
            if len(block):
                count = max(1, len(block) // self.width)
                yield slice(row, row + count), block.view(count, -1)
                row += count


def find_embeddings(module: nn.Module, parameters: Sequence[Tensor]) -> list[int]:
    """Return the indices of the `parameters` that are the tables of embeddings in `module`."""
    kinds = nn.Embedding | nn.EmbeddingBag
    tables = {id(part.weight) for part in module.modules() if isinstance(part, kinds)}
    return [index for index, parameter in enumerate(parameters) if id(parameter) in tables and parameter.dim() == 2]


class EmbeddingRows:
    """The rows of the `embeddings`, which are indices of the parameters with these `shapes` and that `layout`."""

    def __init__(
        self, membership: Membership, layout: Layout, shapes: Sequence[torch.Size], embeddings: Sequence[int]
    ) -> None:
        self._membership = membership
        self._layout = layout
        starts = list(accumulate((shape.numel() for shape in shapes), initial=0))
        self._tables = [(x, range(starts[x], starts[x + 1]), shapes[x][1]) for x in embeddings]

    def attach(
        self, x: Tensor, span: range, factor: float, is_normalized: Callable[[int], bool]
    ) -> dict[str, Attachment]:
        """Return the attachment on the rows in the update `x` of the weights in `span`, if it has any. Collective.

        The site had that rate `factor`. The function `is_normalized` tells whether it applies to a parameter's index.
        """
        if not (pieces := self._list_pieces(span)):
            return {}
        levels = torch.cat([self._measure(piece, x, is_normalized=is_normalized(piece.number)) for piece in pieces])

        def make_message(weight: float) -> Tensor:
            header = torch.tensor([weight, factor], dtype=torch.float32, device="cpu")
            return torch.cat([header.view(torch.uint8), levels])

        return {_NAME: Attachment(_TAG, make_message)}

    def merge(self, mean: Tensor, span: range) -> None:
        """Enlarge the rows that only some sites have changed, in the `mean` update of the last round's `span`."""
        messages = self._membership.attached.get(_NAME)
        if messages is None or len(messages) == 1:
            return
        pieces = self._list_pieces(span)
        factors = compute_row_factors(messages).split_with_sizes([piece.rows for piece in pieces])
        for piece, each in zip(pieces, factors, strict=True):
            if (each != 1).any():
                for rows, block in piece.iter_blocks(mean):
                    block.mul_(each[rows, None].to(block))

    def _list_pieces(self, span: range) -> list[_Piece]:
        pieces = []
        for number, table, width in self._tables:
            if carried := range(max(table.start, span.start), min(table.stop, span.stop)):
                first, last = ((position - table.start) // width for position in (carried[0], carried[-1]))
                held = self._layout.find_held(carried)
                [local] = self._layout.locate([held], span) or [slice(0, 0)]
                row, column = divmod(held.start - table.start, width)
                pieces.append(_Piece(number, width, last + 1 - first, local, row - first, column))
        return pieces

    def _measure(self, piece: _Piece, x: Tensor, *, is_normalized: bool) -> Tensor:
        """Return the logarithm of the norm of each row of `piece`, in one byte. Collective."""
        if not is_normalized:  # Its steps follow its gradients, so the plain mean is right.
            return torch.full((piece.rows,), _TOP_LEVEL, dtype=torch.uint8, device="cpu")
        norms = torch.zeros(piece.rows, dtype=torch.float32, device="cpu")
        for rows, block in piece.iter_blocks(x):
            norms[rows] = torch.linalg.vector_norm(block, dim=1)
        if self._membership.processes.has_shards:
            self._membership.processes.allreduce(norms, "sum")
        levels = norms.nan_to_num().log2() * _LEVELS_PER_DOUBLING + _LEVEL_OF_ONE
        return levels.clamp(0, _TOP_LEVEL).to(torch.uint8)


def compute_row_factors(messages: Tensor) -> Tensor:
    """Return the factor [rows] on the mean of each row, from the `messages` [sites, bytes] of all sites."""
    weights, factors = messages[:, :_HEADER_BYTES].clone().view(torch.float32).double().unbind(1)
    levels = messages[:, _HEADER_BYTES:].short() * (weights > 0)[:, None]
    has_changed = levels >= levels.amax(0) - _IDLE_LEVELS
    # A sum in the order of the sites gives all of them the same bits.
    covered = torch.zeros(levels.shape[1], dtype=torch.float64, device="cpu")
    for weight, changed in zip((weights * factors).tolist(), has_changed, strict=True):
        covered += weight * changed.double()
    total = torch.full_like(covered, sum(weights.tolist()))
    return (total / covered).nan_to_num(1.0).clamp(min=1.0)
