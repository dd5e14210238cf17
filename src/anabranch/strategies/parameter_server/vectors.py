"""Gradients on their way as vectors: of weight matrices the sufficient factors travel, and the receiver multiplies.

Chilimbi, Suzue, Apacible & Kalyanaraman 2014 ("Project Adam"): for k examples a fully connected layer [M, N] sends
k (M + N) numbers in place of M · N. What has no such factors, biases and filters, travels as it is:

    parameters      0 ··· W₁ ··· | b₁ | ········ W₂ ········ | b₂ |
    shard                  |———————————————————————————|
    its message            b₁, then δ₁ₖ o₁ₖ and δ₂ₖ o₂ₖ: of δ only those units whose weights are in the shard
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Literal, get_args

import torch
from torch import Tensor

from anabranch.comm.compression import NONE
from anabranch.errors import UsageError, flag
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.transport import Numbers

Push = Literal["gradients", "vectors", "auto"]
GRADIENTS: Push = "gradients"
EFFORT = 1 / 40  # of a row's part in a weight's gradient, in updates of a weight by SGD with momentum
_DTYPES = {2: torch.bfloat16, 4: torch.float32, 8: torch.float64}  # by the bytes of a number


def check_push(push: Push, compress: str) -> None:
    """Refuse what no push is made of, and vectors that are to be compressed."""
    if push not in get_args(Push):
        raise UsageError(f"{flag('push')} {push} is none of gradients, vectors and auto.")
    if push != GRADIENTS and compress != NONE:
        raise UsageError(
            f"{flag('compress')} {compress} is for gradients, and {flag('push')} {push} sends vectors: leave one out."
        )


def without_factors() -> UsageError:
    """The error where vectors are wanted, and there are none."""
    return UsageError(
        f"{flag('push')} vectors needs fully connected layers whose gradient is one product, and here there are none "
        f"(the parts of a split network have none, either): use {flag('push')} gradients."
    )


@dataclass(frozen=True)
class Cut(Numbers):
    """Factors as they lie in a message about the weights `start` to `stop`.

    Attributes:
        start: of these weights, among all.
        stop: the place behind them.
        matrix: where the matrix begins.
        into: its columns.
        first: its first row that is concerned.
        last: the row behind the last one.
        rows: of both factors.
        scale: of their product.
        cost: an L2 penalty's factor.
        itemsize: bytes of a number.
    """

    start: int
    stop: int
    matrix: int
    into: int
    first: int
    last: int
    rows: int
    scale: float
    cost: float
    itemsize: int

    @classmethod
    def out_of(cls, own: SufficientFactors, start: int, stop: int) -> "Cut":
        """What the weights `start` to `stop` need of `own`."""
        start, stop, (rows, into) = max(start, own.start), min(stop, own.stop), own.below.shape
        first, last = (start - own.start) // into, -(-(stop - own.start) // into)
        size = own.below.element_size()
        return cls(start, stop, own.start, into, first, last, rows, own.scale, own.cost, size)

    @property
    def nbytes(self) -> int:
        """Of both factors."""
        return self.rows * (self.last - self.first + self.into) * self.itemsize


def chosen(
    factors: Iterable[SufficientFactors], push: Push, saves: Callable[[list[SufficientFactors]], bool]
) -> list[SufficientFactors]:
    """Those of `factors` that travel in place of their gradients: with "vectors" all, with "auto" what `saves` bytes.

    It is asked of all factors of one matrix, which several gradients have if they are summed.
    """
    if push == GRADIENTS:
        return []
    found = []
    for _, group in groupby(sorted(factors, key=_place), key=_place):
        own = list(group)
        if push == "vectors" or saves(own):
            found += own
    return found


def saves_for(shards: Sequence[tuple[int, int]], itemsize: int) -> Callable[[list[SufficientFactors]], bool]:
    """Whether the factors of a matrix are fewer bytes than its gradient, with numbers of `itemsize`, for these shards.

    Each goes from one weight to another, and gets the activations for itself.
    """

    def saves(own: list[SufficientFactors]) -> bool:
        start, stop = own[0].start, own[0].stop
        cuts = [Cut.out_of(one, *shard) for one in own for shard in shards if shard[0] < stop and shard[1] > start]
        return sum(cut.nbytes for cut in cuts) < (stop - start) * itemsize

    return saves


def packed(factors: Iterable[SufficientFactors], start: int, stop: int) -> tuple[list[Cut], list[Tensor]]:
    """What the weights `start` to `stop` need of `factors`, as parts of a message."""
    own = [one for one in factors if one.start < stop and one.stop > start]
    own.sort(key=lambda one: (-one.below.element_size(), one.start))  # so every number is at a multiple of its size
    cuts = [Cut.out_of(one, start, stop) for one in own]
    pairs = [(one.above[:, cut.first : cut.last], one.below) for one, cut in zip(own, cuts, strict=True)]
    return cuts, [_bytes(part) for pair in pairs for part in pair]


def in_order(cuts: Iterable[Cut]) -> list[Cut]:
    """Cuts of whole matrices as `packed` has them."""
    return sorted(cuts, key=lambda cut: (-cut.itemsize, cut.start))


def encode(x: Tensor, factors: Iterable[SufficientFactors], start: int, stop: int) -> tuple[list[Cut], Tensor]:
    """The message that tells the gradient `x` [P] of the weights `start` to `stop`, and its cuts.

    Args:
        x: the gradient.
        factors: that take the place of a part of it.
        start: the first weight.
        stop: the one behind the last.
    """
    cuts, vectors = packed(factors, start, stop)
    return cuts, torch.cat([*(_bytes(x[begin:end]) for begin, end in uncut(cuts, start, stop)), *vectors])


def size(cuts: Sequence[Cut], start: int, stop: int, itemsize: int) -> int:
    """Bytes of the message with these `cuts` about the weights `start` to `stop`."""
    plain = sum(end - begin for begin, end in uncut(cuts, start, stop)) * itemsize
    return plain + sum(cut.nbytes for cut in cuts)


def decode(message: Tensor, cuts: Sequence[Cut], start: int, weights: Tensor, out: Tensor) -> None:
    """Write to `out` [n] the gradient of the `weights` [n] from `start` on, as `message` tells it."""
    place = 0
    out.zero_()
    for begin, end in uncut(cuts, start, start + len(out)):
        size = (end - begin) * out.element_size()
        out[begin - start : end - start] = message[place : place + size].view(out.dtype)
        place += size
    add_products(message[place:], cuts, start, weights, out)


def add_products(message: Tensor, cuts: Iterable[Cut], start: int, weights: Tensor, out: Tensor) -> None:
    """Add to `out` [n], of the `weights` [n] from `start` on, what the factors in `message` are the gradients of."""
    for cut in cuts:
        numbers = message[: cut.nbytes].view(_DTYPES[cut.itemsize])
        above, below = torch.split(numbers, [cut.rows * (cut.last - cut.first), cut.rows * cut.into])
        part = slice(cut.start - start, cut.stop - start)
        _multiply(above.view(cut.rows, -1), below.view(cut.rows, -1), cut, out[part])
        if cut.cost:
            out[part].add_(weights[part], alpha=cut.cost)
        message = message[cut.nbytes :]


def effort(cuts: Iterable[Cut]) -> int:
    """What it takes to multiply the factors, in updates of a weight."""
    return round(sum(EFFORT * cut.rows * (cut.stop - cut.start) for cut in cuts))


def uncut(cuts: Iterable[Cut], start: int, stop: int) -> Iterator[tuple[int, int]]:
    """What lies between the cuts, from one weight to another."""
    for begin, end in sorted({(cut.start, cut.stop) for cut in cuts}):
        if begin > start:
            yield start, begin
        start = end
    if stop > start:
        yield start, stop


def _multiply(above: Tensor, below: Tensor, cut: Cut, out: Tensor) -> None:
    """Add the product to `out` [n], which may be a part of its rows."""
    if above.dtype == out.dtype and len(out) == (cut.last - cut.first) * cut.into:
        out.view(-1, cut.into).addmm_(above.t(), below, alpha=cut.scale)
        return
    before = cut.start - cut.matrix - cut.first * cut.into
    out.add_((above.t() @ below).view(-1)[before : before + len(out)], alpha=cut.scale)


def _bytes(x: Tensor) -> Tensor:
    return x.reshape(-1).contiguous().view(torch.uint8)


def _place(one: SufficientFactors) -> int:
    return one.start
