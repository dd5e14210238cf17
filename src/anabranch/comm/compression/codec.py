"""Flat tensors as messages, and back.

| | bytes a number | what is lost |
|---|---|---|
| `Whole` | 4 | nothing |
| `BFloat16` | 2 | digits beyond the third |
| `Int8` | 1 | more than 1/254 of the largest among 1,024 neighbours (as Dettmers 2016 has blocks share a scale) |
| `FewBits(4)` | 1/2 | all but the sign and the nearest of 7 powers of two, among 256 neighbours (E3M0) |
| `FewBits(1)` | 1/8 | all but the sign, and the mean size of 256 neighbours (Karimireddy et al. 2019) |
| `Largest` | 4 × their part | all but the largest of 65,536 neighbours (as in Aji & Heafield 2017) |

Lost is what a message leaves out only for now: it is added to the next one (Seide et al. 2014, "1-bit stochastic
gradient descent"). Meta tensors have sizes and nothing to encode.
"""

import math
import re
from dataclasses import dataclass
from typing import ClassVar, Protocol

import torch
from torch import Tensor

from anabranch.errors import UsageError, flag
from anabranch.kernels import Array, Memory
from anabranch.kernels.compression import (
    BLOCK,
    GROUP,
    REGION,
    from_few_bits,
    from_int8,
    from_largest,
    to_bfloat16,
    to_few_bits,
    to_int8,
    to_largest,
)

NONE = "none"
_PART = 0.01  # of `topk` by itself


class Codec(Protocol):
    """How flat tensors of float32 or float64 become messages of a size that is known before."""

    @property
    def effort(self) -> float:
        """Of encoding a number here and decoding it elsewhere, in updates of a weight by SGD with momentum."""
        ...

    def size(self, count: int, dtype: torch.dtype) -> int:
        """Bytes of a message of `count` numbers of `dtype`; 8 times a whole number."""
        ...

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        """Write `x` + `error`, both [n], to `message` [bytes]; `error` becomes what that leaves out."""
        ...

    def decode(self, message: Tensor, out: Tensor) -> None:
        """Write to `out` [n] what `message` says."""
        ...


class Whole:
    """Every number as it is; there is no error."""

    effort = 0.0

    def size(self, count: int, dtype: torch.dtype) -> int:
        return _rounded_up(count * dtype.itemsize)

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:  # noqa: ARG002
        message[: x.nbytes].view(x.dtype).copy_(x)

    def decode(self, message: Tensor, out: Tensor) -> None:
        out.copy_(message[: out.nbytes].view(out.dtype))


class BFloat16:
    """Every number, rounded to eight significant bits."""

    effort = 1.0

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        return _rounded_up(2 * count)

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        if not x.is_meta:
            to_bfloat16(x.numpy(), error.numpy(), Memory(_bfloat16(message, len(x))).array)

    def decode(self, message: Tensor, out: Tensor) -> None:
        out.copy_(_bfloat16(message, len(out)))


class Int8:
    """Every number as one of 255 steps between the extremes of its block."""

    effort = 1.3

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        return _rounded_up(4 * -(-count // BLOCK) + count)

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        if not x.is_meta:
            scales, steps = _scaled(message, len(x))
            to_int8(x.numpy(), error.numpy(), scales.numpy(), steps.numpy())

    def decode(self, message: Tensor, out: Tensor) -> None:
        if not out.is_meta:
            scales, steps = _scaled(message, len(out))
            from_int8(scales.numpy(), steps.numpy(), out.numpy())


@dataclass(frozen=True)
class FewBits:
    """Every number in 4 `bits` or in 1, with a scale for its group."""

    bits: int

    @property
    def effort(self) -> float:
        return 9.0 if self.bits == 1 else 13.0

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        return _rounded_up(4 * -(-count // GROUP) + -(-count * self.bits // 8))

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        if not x.is_meta:
            to_few_bits(error.add_(x).numpy(), self.bits, *self._parts(message.zero_(), len(x)))

    def decode(self, message: Tensor, out: Tensor) -> None:
        if not out.is_meta:
            from_few_bits(out.numpy(), self.bits, *self._parts(message, len(out)))

    def _parts(self, message: Tensor, count: int) -> tuple[Array, Array]:
        scales = 4 * -(-count // GROUP)
        return message[:scales].view(torch.float32).numpy(), message[scales:].numpy()


@dataclass(frozen=True)
class Largest:
    """The largest numbers of each region, a `part` of them all, with their places; the others wait.

    Attributes:
        part: above 0, and up to 1.
    """

    part: float
    effort: ClassVar[float] = 5.0

    def size(self, count: int, dtype: torch.dtype) -> int:  # noqa: ARG002
        regions, rest = divmod(count, REGION)
        return _rounded_up(4 * (regions * self._kept(REGION) + self._kept(rest)))

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        if not x.is_meta:
            for region, left, (places, values) in self._regions(x, error, message):
                to_largest(region.numpy(), left.numpy(), places.numpy(), values.numpy())

    def decode(self, message: Tensor, out: Tensor) -> None:
        if not out.is_meta:
            for region, _, (places, values) in self._regions(out, out, message):
                from_largest(places.numpy(), values.numpy(), region.numpy())

    def _kept(self, count: int) -> int:
        return min(count, math.ceil(self.part * count))

    def _regions(self, x: Tensor, error: Tensor, message: Tensor) -> list[tuple[Tensor, Tensor, Tensor]]:
        """Each region of `x` and `error`, with its places and values [2, k]."""
        parts = torch.split(x, REGION)
        kept = [self._kept(len(part)) for part in parts]
        pairs = torch.split(message[: 4 * sum(kept)].view(torch.uint16), [2 * count for count in kept])
        lefts = torch.split(error, REGION)
        return [(part, left, pair.view(2, -1)) for part, left, pair in zip(parts, lefts, pairs, strict=True)]


class OfDevice:
    """`codec` for numbers on another device than the CPU, where its kernels are."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self.effort, self.size = codec.effort, codec.size

    def encode(self, x: Tensor, error: Tensor, message: Tensor) -> None:
        """See `Codec`; the message is on the CPU."""
        left = error.cpu()
        self._codec.encode(x.cpu(), left, message)
        error.copy_(left)

    def decode(self, message: Tensor, out: Tensor) -> None:
        found = torch.empty(out.shape, dtype=out.dtype)
        self._codec.decode(message, found)
        out.copy_(found)


def ready_for(codec: Codec, like: Tensor) -> Codec:
    """`codec` for numbers like those of `like`, with its kernels compiled before a run needs them."""
    if like.device.type not in ("cpu", "meta"):
        codec = OfDevice(codec)
    one = torch.zeros(1, dtype=like.dtype, device=like.device)
    message = room(codec, one)
    codec.encode(one, one.clone(), message)
    codec.decode(message, one)
    return codec


def room(codec: Codec, like: Tensor) -> Tensor:
    """Memory for a message with as many numbers as `like` has, where communicators take it from."""
    size = codec.size(len(like), like.dtype)
    return torch.empty(size, dtype=torch.uint8, device="meta" if like.is_meta else "cpu")


def _rounded_up(size: int) -> int:
    """So that whatever follows a message in one memory may be of any type."""
    return -(-size // 8) * 8


def _bfloat16(message: Tensor, count: int) -> Tensor:
    return message[: 2 * count].view(torch.bfloat16)


def _scaled(message: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """The scales [n / BLOCK] and the steps [n]."""
    scales = 4 * -(-count // BLOCK)
    return message[:scales].view(torch.float32), message[scales : scales + count].view(torch.int8)


def codec(name: str) -> Codec | None:
    """The codec that is called `name`; None of `none`."""
    kind, given, part = name.partition(":")
    plain: dict[str, Codec | None] = {NONE: None, "bf16": BFloat16(), "int8": Int8()}
    plain |= {"fp4": FewBits(4), "1bit": FewBits(1)}
    if low_rank(name):
        raise UsageError(
            f"{flag('compress')} {name} needs all workers to meet twice, with whole matrices, which they do not here: "
            "use fp4, 1bit or topk."
        )
    if kind == "topk":
        return Largest(_read(part, name) if given else _PART)
    if name not in plain:
        raise _unknown(name)
    return plain[name]


def check_compression(name: str) -> None:
    """Refuse a name that neither `codec` nor `low_rank` knows."""
    if not low_rank(name):
        codec(name)


def low_rank(name: str) -> int:
    """The rank of PowerSGD, which is no codec; 0 of other names."""
    found = re.fullmatch(r"powersgd(?::([1-9][0-9]{0,5}))?", name)
    return int(found[1] or 2) if found else 0


def _read(part: str, name: str) -> float:
    try:
        found = float(part)
    except ValueError:
        raise _unknown(name) from None
    if not 0 < found <= 1:
        raise UsageError(f"{flag('compress')} {name} would send a part of {part}: give one above 0 and up to 1.")
    return found


def _unknown(name: str) -> UsageError:
    return UsageError(
        f"{flag('compress')} {name} is none of bf16, int8, fp4, 1bit, topk:0.01 (a part of all), powersgd:2 and none."
    )
