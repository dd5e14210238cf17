"""Codecs that compress flat tensors into fixed-size messages.

| Codec | Bytes per element | Encoding |
|---|---|---|
| `IdentityCodec` | 4 | Lossless |
| `BFloat16` | 2 | About three significant digits |
| `Int8` | 1 | One scale per block of 1,024 (Dettmers 2016), error up to 1/254 of the block's largest magnitude |
| `FewBits(4)` | 1/2 | The sign and the nearest of 7 powers of two (E3M0), one scale per group of 256 |
| `FewBits(1)` | 1/8 | The sign, and the mean magnitude per group of 256 (Karimireddy et al. 2019) |
| `TopKCodec` | 4 × fraction | The largest magnitudes per region of 65,536 (Aji & Heafield 2017) |

The compression error is added to the next message (error feedback: Seide et al. 2014, "1-bit stochastic gradient
descent"). For meta tensors, only the message sizes are computed. Numba kernels handle flat tensors on the CPU, and
`torch_codecs` all others.
"""

import math
import re
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from typing import ClassVar, Protocol

import torch
from torch import Tensor

from anabranch.comm.compression import torch_codecs
from anabranch.errors import UsageError, flag
from anabranch.kernels import Array, Memory
from anabranch.kernels.compression import (
    BLOCK,
    GROUP,
    REGION,
    average_bfloat16,
    average_few_bits,
    average_int8,
    from_few_bits,
    from_int8,
    from_top_k,
    to_bfloat16,
    to_few_bits,
    to_int8,
    to_top_k,
)

NONE = "none"
_DEFAULT_FRACTION = 0.01  # Used for `topk` without a fraction.


class Codec(Protocol):
    """A compression scheme that encodes flat float32 or float64 tensors as messages of a predictable size."""

    @property
    def effort(self) -> float:
        """The compute time of this codec, as a multiple of the time of an SGD update.

        It is the time to encode and decode one element, divided by the time to update one weight by SGD with momentum.
        """
        ...

    def size(self, count: int, dtype: torch.dtype) -> int:
        """Return the message size in bytes, a multiple of 8, for `count` elements of `dtype`."""
        ...

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        """Compress the 1-D tensor `x` + `error` into `message`, and store the new compression error in `error`."""
        ...

    def decode(self, message: Tensor, out: Tensor) -> None:
        """Decode `message` into the 1-D tensor `out`."""
        ...


class IdentityCodec:
    """A lossless codec that copies the values unchanged."""

    effort = 0.0

    def size(self, count: int, dtype: torch.dtype) -> int:
        return _align(count * dtype.itemsize)

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:  # noqa: ARG002
        message[..., : x.shape[-1] * x.itemsize].view(x.dtype).copy_(x)

    def decode(self, message: Tensor, out: Tensor) -> None:
        out.copy_(message[..., : out.shape[-1] * out.itemsize].view(out.dtype))


class BFloat16:
    """A codec that rounds each value to bfloat16, which has eight significant bits."""

    effort = 1.0

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        return _align(2 * count)

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        if uses_numba(x):
            to_bfloat16(x.numpy(), error.numpy(), Memory(_view_bfloat16(message, len(x))).array)
        elif _has_values(x):
            _store(torch_codecs.to_bfloat16(error.add_(x)), message)

    def decode(self, message: Tensor, out: Tensor) -> None:
        out.copy_(_view_bfloat16(message, out.shape[-1]))


class Int8:
    """A codec that quantizes each value to one of 255 levels, scaled by the largest magnitude in its block."""

    effort = 1.3

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        return _align(4 * -(-count // BLOCK) + count)

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        if uses_numba(x):
            to_int8(x.numpy(), error.numpy(), *_split_int8_message(message, len(x)))
        elif _has_values(x):
            _store(torch_codecs.to_int8(error.add_(x)), message)

    def decode(self, message: Tensor, out: Tensor) -> None:
        if uses_numba(out):
            from_int8(*_split_int8_message(message, len(out)), out.numpy())
        elif _has_values(out):
            torch_codecs.from_int8(message.to(out.device), out)


@dataclass(frozen=True)
class FewBits:
    """A codec that quantizes each value to 4 bits or 1 bit, with one scale factor per group of values."""

    bits: int
    effort: ClassVar[float] = 2.0

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        return _align(4 * -(-count // GROUP) + -(-count * self.bits // 8))

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        if uses_numba(x):
            to_few_bits(x.numpy(), error.numpy(), self.bits, *self.split_message(message.zero_(), len(x)))
        elif _has_values(x):
            _store(torch_codecs.to_few_bits(error.add_(x), self.bits), message)

    def decode(self, message: Tensor, out: Tensor) -> None:
        if uses_numba(out):
            from_few_bits(out.numpy(), self.bits, *self.split_message(message, len(out)))
        elif _has_values(out):
            torch_codecs.from_few_bits(message.to(out.device), self.bits, out)

    def split_message(self, message: Tensor, count: int) -> tuple[Array, Array]:
        """Return views of the scales and of the codes in a `message` of `count` values."""
        scales = 4 * -(-count // GROUP)
        content = message.numpy()
        return content[:scales].view("float32"), content[scales:]


@dataclass(frozen=True)
class TopKCodec:
    """A top-k codec: it splits a tensor into fixed-size blocks and sends the largest-magnitude values of each.

    The indices are sent with the values. The other values stay in the residual.

    Attributes:
        fraction: Fraction of the values that is sent, in (0, 1].
    """

    fraction: float
    effort: ClassVar[float] = 5.0

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        regions, rest = divmod(count, REGION)
        return _align(4 * (regions * self._count_selected(REGION) + self._count_selected(rest)))

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        for region, residual, part in self._split_regions(x, error, message):
            if uses_numba(x):
                indices, values = part.view(torch.uint16).view(2, -1).numpy()
                to_top_k(region.numpy(), residual.numpy(), indices, values)
            else:
                part.copy_(torch_codecs.to_top_k(residual.add_(region), part.shape[-1] // 4))

    def decode(self, message: Tensor, out: Tensor) -> None:
        for region, _, part in self._split_regions(out, out, message):
            if uses_numba(out):
                indices, values = part.view(torch.uint16).view(2, -1).numpy()
                from_top_k(indices, values, region.numpy())
            else:
                torch_codecs.from_top_k(part.to(out.device), region)

    def _count_selected(self, count: int) -> int:
        return min(count, math.ceil(self.fraction * count))

    def _split_regions(self, x: Tensor, error: Tensor, message: Tensor) -> list[tuple[Tensor, Tensor, Tensor]]:
        """Split the values, their compression error and the message into the blocks that top-k handles separately.

        The result has one (x, error, message) triple of views per block of up to `REGION` elements of `x`. Each view of
        `message` holds the block's k indices and then its k values, of two bytes each.
        """
        if not _has_values(x):
            return []
        regions = torch.split(x, REGION, -1)
        sizes = [4 * self._count_selected(region.shape[-1]) for region in regions]
        parts = torch.split(message[..., : sum(sizes)], sizes, -1)
        return list(zip(regions, torch.split(error, REGION, -1), parts, strict=True))


def decode_mean(codec: Codec, first: Tensor, second: Tensor, out: Tensor) -> None:
    """Store the mean of the messages `first` and `second` in the 1-D tensor `out`. Their order does not matter."""
    count = len(out)
    match codec if uses_numba(out) else None:
        case BFloat16():
            first_values, second_values = (Memory(_view_bfloat16(each, count)).array for each in (first, second))
            average_bfloat16(first_values, second_values, out.numpy())
        case Int8():
            average_int8(*_split_int8_message(first, count), *_split_int8_message(second, count), out.numpy())
        case FewBits(bits) as few:
            average_few_bits(out.numpy(), bits, *few.split_message(first, count), *few.split_message(second, count))
        case _:
            decoded = torch.empty_like(out)
            codec.decode(first, out)
            codec.decode(second, decoded)
            out.add_(decoded).div_(2)


def uses_numba(x: Tensor) -> bool:
    """Return whether the kernels can run on `x`."""
    return x.is_cpu and x.dim() == 1 and _has_numba()


@cache
def _has_numba() -> bool:
    return find_spec("numba") is not None


def _has_values(x: Tensor) -> bool:
    return not x.is_meta and x.numel() > 0


def _store(content: Tensor, message: Tensor) -> None:
    message[..., : content.shape[-1]].copy_(content)


def prepare_codec(codec: Codec, like: Tensor) -> Codec:
    """Compile the kernels of `codec` in advance for tensors with the device and dtype of `like`, and return it."""
    if not uses_numba(like):
        return codec
    sample = torch.zeros(1, dtype=like.dtype, device=like.device)
    message = allocate_message(codec, sample)
    codec.encode(sample, sample.clone(), message)
    codec.decode(message, sample)
    decode_mean(codec, message, message, sample)
    return codec


def allocate_message(codec: Codec, like: Tensor) -> Tensor:
    """Allocate a byte buffer for the compressed form of the tensor `like`.

    The buffer is on the CPU unless `like` is a meta tensor.
    """
    size = codec.size(len(like), like.dtype)
    return torch.empty(size, dtype=torch.uint8, device="meta" if like.is_meta else "cpu")


def _align(size: int) -> int:
    """Round `size` up to a multiple of 8, so that data after the message in a buffer is aligned for any dtype."""
    return -(-size // 8) * 8


def _view_bfloat16(message: Tensor, count: int) -> Tensor:
    return message[..., : 2 * count].view(torch.bfloat16)


def _split_int8_message(message: Tensor, count: int) -> tuple[Array, Array]:
    """Split an int8 `message` into two views: the per-block scales and the `count` quantized values."""
    scales = 4 * -(-count // BLOCK)
    content = message.numpy()
    return content[:scales].view("float32"), content[scales : scales + count].view("int8")


def make_codec(name: str) -> Codec | None:
    """Return the codec for a `--compress` value, or None for "none"."""
    kind, separator, fraction = name.partition(":")
    codecs: dict[str, Codec | None] = {NONE: None, "bf16": BFloat16(), "int8": Int8()}
    codecs |= {"fp4": FewBits(4), "1bit": FewBits(1)}
    if parse_powersgd_rank(name):
        raise UsageError(
            f"{flag('compress')} {name} works only when whole weight matrices are averaged by a blocking allreduce, "
            f"which this run does not do. Set {flag('compress')} to 'fp4', '1bit' or 'topk'."
        )
    if kind == "topk":
        return TopKCodec(_parse_fraction(fraction, name) if separator else _DEFAULT_FRACTION)
    if name not in codecs:
        raise _make_unknown_error(name)
    return codecs[name]


def check_compression(name: str) -> None:
    """Raise UsageError unless `name` is a valid `--compress` value: a codec or PowerSGD."""
    if not parse_powersgd_rank(name):
        make_codec(name)


def parse_powersgd_rank(name: str) -> int:
    """Return the matrix rank R from `powersgd:R` (default 2), or 0 if `name` is not PowerSGD."""
    match = re.fullmatch(r"powersgd(?::([1-9][0-9]{0,5}))?", name)
    return int(match[1] or 2) if match else 0


def _parse_fraction(text: str, name: str) -> float:
    try:
        fraction = float(text)
    except ValueError:
        raise _make_unknown_error(name) from None
    if not 0 < fraction <= 1:
        raise UsageError(f"Invalid fraction {text} in {flag('compress')} {name}. Use a fraction above 0 and at most 1.")
    return fraction


def _make_unknown_error(name: str) -> UsageError:
    return UsageError(
        f"Unknown compression {flag('compress')} {name}. Choose one of bf16, int8, fp4, 1bit, "
        "topk:0.01 (the fraction to send), powersgd:2 or none."
    )
