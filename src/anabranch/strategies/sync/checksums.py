"""The few numbers by which sites compare their updates and their common weights, without sending them."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

_CHECKSUMS = 128  # They fit into the first packets of a connection that has been idle.
_MAX_RUN = 1024  # weights per checksum in a sample
_PIECE = 1 << 22  # Converting more elements at once would need much memory.


def compute_norm(x: Tensor) -> float:
    """Return the Euclidean norm of the flat tensor `x`. It is not finite if an element is not, or is huge."""
    dtype = torch.promote_types(x.dtype, torch.float32)
    norms = [torch.linalg.vector_norm(piece, dtype=dtype) for piece in torch.split(x, _PIECE)]
    return math.hypot(*torch.stack(norms).tolist())


def sample_weights(fragments: Sequence[Tensor], turn: int) -> tuple[list[float], float]:
    """Return checksums of a part of the weights in the flat `fragments`, and the mean square of that part.

    Each `turn` selects another part, and successive turns cover all weights. One turn covers a small model.
    """
    checksums = list[Tensor]()
    squares = list[Tensor]()
    # Unequal factors keep changes of opposite signs from canceling out.
    factors = torch.arange(1, _MAX_RUN + 1, dtype=torch.float64, device="cpu").square().sin()
    for x, count in _share_checksums(fragments, turn):
        stride = -(-len(x) // count)
        run = min(stride, _MAX_RUN)
        offsets = torch.arange(run, device=x.device) + turn * run % len(x)
        indices = (torch.arange(count, device=x.device)[:, None] * stride + offsets) % len(x)
        values = x[indices].cpu().double()
        checksums.append(values @ factors[:run])
        squares.append(values.square().mean())
    return _pad(checksums), float(torch.stack(squares).mean()) if squares else 0.0


def sum_weights(fragments: Sequence[Tensor]) -> list[float]:
    """Return checksums that cover all weights in the flat `fragments`."""
    sums = []
    for x, count in _share_checksums(fragments, 0):
        dtype = torch.promote_types(x.dtype, torch.float32)
        parts = [sum(piece.abs().sum(dtype=dtype) for piece in torch.split(part, _PIECE)) for part in x.chunk(count)]
        sums.append(torch.stack(parts).cpu().double())  # type: ignore[arg-type]
    return _pad(sums)


def _share_checksums(fragments: Sequence[Tensor], turn: int) -> list[tuple[Tensor, int]]:
    """Return the fragments that get checksums in this `turn`, each with their number."""
    filled = [x for x in fragments if len(x)]
    first = turn % max(1, len(filled))
    chosen = [*filled[first:], *filled[:first]][:_CHECKSUMS]
    return [(x, _CHECKSUMS // len(chosen)) for x in chosen]


def _pad(checksums: Sequence[Tensor]) -> list[float]:
    values = torch.cat(list(checksums)).tolist() if checksums else []
    return values + [0.0] * (_CHECKSUMS - len(values))
