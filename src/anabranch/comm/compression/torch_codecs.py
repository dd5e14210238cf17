"""The codecs' kernels as torch operations, for GPUs and for a CPU without Numba. They never read a value on the host.

They give the bits of `kernels/compression.py`, except that a 1-bit scale is summed in another order. Values lie along
the last axis, so that one call handles many chunks of equal length. The encoders take v = x + error in `v`, which they
overwrite with the new error, and return the bytes of the message.
"""

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.kernels.compression import BLOCK, GROUP, REGION

_TINY = 2.0**-101  # a smaller scale might have no inverse
_TOP = 14  # the 4-bit code of the value 1


def to_bfloat16(v: Tensor) -> Tensor:
    """Round `v` to bfloat16."""
    rounded = _round(v)
    v.sub_(rounded)
    return rounded.view(torch.uint8)


def to_int8(v: Tensor) -> Tensor:
    """Quantize `v` to int8, with one scale per block."""
    blocks = _split(v.float(), BLOCK)
    largest = blocks.abs().amax(-1, keepdim=True)
    scales = torch.where(largest > _TINY, largest * (1 / 127), 0)
    codes = blocks.mul_(torch.where(scales > 0, scales.reciprocal(), 0)).round_()
    # In float32 the kernel subtracts the exact product, with a fused multiply-add.
    v.sub_(_join(codes.double().mul_(scales) if v.dtype == torch.float32 else codes * scales, v))
    return _concatenate(torch.where(largest.isfinite(), scales, torch.nan), _join(codes, v).to(torch.int8))


def from_int8(message: Tensor, out: Tensor) -> None:
    """Decode an int8 `message` into `out`."""
    scales, codes = _take_scales(message, out, BLOCK)
    out.copy_(_join(_split(codes[..., : out.shape[-1]].view(torch.int8).float(), BLOCK).mul_(scales), out))


def to_few_bits(v: Tensor, bits: int) -> Tensor:
    """Quantize `v` to 1 or 4 `bits` per value, with one scale per group."""
    groups = _split(v, GROUP)
    codes, magnitudes = (groups < 0).to(torch.uint8), groups.abs_()
    totals = magnitudes.sum(-1, keepdim=True)
    if bits == 1:
        starts = torch.arange(0, v.shape[-1], GROUP, device=v.device)
        scales = (totals / (v.shape[-1] - starts).clamp_(max=GROUP)[:, None]).float()
    else:
        scales = torch.where(totals.isfinite(), magnitudes.amax(-1, keepdim=True), totals).float()
        for middle in (1 / 128, *(3 / 2**power for power in range(7, 1, -1))):  # between two levels
            codes.add_(magnitudes > scales * middle, alpha=2)
    v.sub_(_join(_decode_levels(codes, bits).mul_(scales), v))
    return _concatenate(scales, pack_bits(_join(codes, v), bits))


def from_few_bits(message: Tensor, bits: int, out: Tensor) -> None:
    """Decode a 1-bit or 4-bit `message` into `out`."""
    scales, packed = _take_scales(message, out, GROUP)
    codes = _split(unpack_bits(packed, bits, out.shape[-1]), GROUP)
    out.copy_(_join(_decode_levels(codes, bits).mul_(scales), out))


def to_top_k(v: Tensor, k: int) -> Tensor:
    """Select the `k` largest magnitudes of `v`, which is one region. Ties go to the lowest index."""
    magnitudes = v.float().view(torch.int32) & 0x7FFFFFFF  # NaN sorts above all numbers
    keys = magnitudes.long().mul_(REGION).sub_(torch.arange(v.shape[-1], device=v.device))
    indices = keys.topk(k, sorted=False).indices.sort().values
    selected = v.gather(-1, indices)
    values = _round(selected)
    v.scatter_(-1, indices, selected - values)
    return torch.cat([indices.to(torch.int16).view(torch.uint8), values.view(torch.uint8)], -1)


def from_top_k(message: Tensor, out: Tensor) -> None:
    """Decode the top-k `message` of one region into `out`."""
    indices, values = message.chunk(2, -1)
    out.zero_().scatter_(-1, indices.view(torch.int16).long() & 0xFFFF, values.view(torch.bfloat16).to(out.dtype))


def pack_bits(codes: Tensor, bits: int) -> Tensor:
    """Pack uint8 `codes` of 1 or 4 `bits` each into bytes, the first in the lowest bits."""
    return _split(codes, 8 // bits).bitwise_left_shift_(_list_shifts(bits, codes)).sum(-1, dtype=torch.uint8)


def unpack_bits(packed: Tensor, bits: int, count: int) -> Tensor:
    """Return the first `count` codes that `pack_bits` has packed."""
    codes = packed[..., : -(-count * bits // 8), None] >> _list_shifts(bits, packed)
    return codes.bitwise_and_(2**bits - 1).flatten(-2)[..., :count]


def _list_shifts(bits: int, like: Tensor) -> Tensor:
    return torch.arange(0, 8, bits, dtype=torch.uint8, device=like.device)


def _decode_levels(codes: Tensor, bits: int) -> Tensor:
    """Return the signed power of two, or zero, that each code stands for: 2 · level + sign bit."""
    codes = codes.int() | _TOP if bits == 1 else codes.int()
    exponents = (codes >> 1).add_(120).mul_(codes > 1)
    return exponents.bitwise_left_shift_(23).bitwise_or_(codes.bitwise_left_shift_(31)).view(torch.float32)


def _round(v: Tensor) -> Tensor:
    return v.float().to(torch.bfloat16, memory_format=torch.contiguous_format)


def _split(x: Tensor, length: int) -> Tensor:
    """Return a copy of `x` [..., n] in the shape [..., groups, length], padded with zeros."""
    padded = F.pad(x, (0, -x.shape[-1] % length))
    return padded.view(*x.shape[:-1], padded.shape[-1] // length, length)


def _join(groups: Tensor, like: Tensor) -> Tensor:
    return groups.flatten(-2)[..., : like.shape[-1]]


def _concatenate(scales: Tensor, codes: Tensor) -> Tensor:
    return torch.cat([scales.flatten(-2).view(torch.uint8), codes.view(torch.uint8)], -1)


def _take_scales(message: Tensor, out: Tensor, length: int) -> tuple[Tensor, Tensor]:
    size = 4 * -(-out.shape[-1] // length)
    return message[..., :size].view(torch.float32)[..., None], message[..., size:]
