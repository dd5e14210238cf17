"""Elementwise work on long flat tensors in pieces, so that its temporaries are small and stay in the cache."""

from collections.abc import Iterator

from torch import Tensor

PIECE = 2**18  # Elements. A multiple of every vector width, so a piece is rounded exactly as the whole tensor is.
_DEVICE_PIECE = 2**24  # On a GPU, smaller pieces would spend their time on launching kernels.
_DEVICE_PIECES, _DEVICE_UNIT = 32, 2**12  # But a shorter tensor has as many, or their temporaries would rival its size.


def iter_slices(x: Tensor) -> Iterator[slice]:
    """Yield consecutive slices that cover the flat tensor `x`. A meta tensor has no temporaries, and is one piece."""
    on_device = min(_DEVICE_PIECE, -(-len(x) // (_DEVICE_PIECES * _DEVICE_UNIT)) * _DEVICE_UNIT or 1)
    length = PIECE if x.is_cpu else max(len(x), 1) if x.is_meta else on_device
    return (slice(start, min(start + length, len(x))) for start in range(0, len(x), length))
