"""Encoding of a linear layer's gradient as sufficient factors: its input activations and output gradients.

The receiver multiplies them to rebuild the weight gradient.

For k examples, a fully connected layer [M, N] sends its k (M + N) errors δ and activations o in place of M · N gradient
values (Chilimbi, Suzue, Apacible & Kalyanaraman 2014, "Project Adam"). Biases and convolution filters have no such
factors and are sent dense:

    parameters      0 ··· W₁ ··· | b₁ | ········ W₂ ········ | b₂ |
    shard                  |———————————————————————————|
    its message            b₁, then δ₁ₖ o₁ₖ and δ₂ₖ o₂ₖ, with δ only for the units whose weights are in the shard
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
from anabranch.strategies.parameter_server.transport import NumericRecord

Push = Literal["gradients", "sufficient-factors", "auto"]
GRADIENTS: Push = "gradients"
MULTIPLY_ADD_COST = (
    1 / 40
)  # cost of one multiply-add of the factors, relative to updating one weight by SGD with momentum
_DTYPES = {2: torch.bfloat16, 4: torch.float32, 8: torch.float64}  # by element size in bytes


def check_push(push: Push, compress: str) -> None:
    """Raise `UsageError` if the `--push` value is unknown or cannot be combined with `compress`.

    Sufficient factors cannot be compressed.
    """
    if push not in get_args(Push):
        raise UsageError(f"Invalid value {flag('push')} {push}. Choose gradients, sufficient-factors or auto.")
    if push != GRADIENTS and compress != NONE:
        raise UsageError(
            f"{flag('compress')} {compress} cannot be combined with {flag('push', push)}, because only dense gradients "
            "can be compressed. Remove one of them."
        )


def no_factors_error() -> UsageError:
    """Return the error for `--push sufficient-factors` on a model without a suitable fully connected layer."""
    return UsageError(
        f"{flag('push', 'sufficient-factors')} requires a fully connected layer whose gradient is a single matmul, but "
        f"this model has none (model-parallel layers do not qualify). Use {flag('push')} gradients."
    )


@dataclass(frozen=True)
class FactorSlice(NumericRecord):
    """The message layout of one weight matrix's sufficient factors (activations and errors).

    It covers only one range of the flat weights.

    Attributes:
        start: Index of the range's first weight in the flat weights.
        stop: Index after the range's last weight.
        matrix: Index of the matrix's first element in the flat weights.
        in_features: Number of columns (input features) of the matrix.
        first: First row of the matrix that overlaps the range.
        last: Row after the last one that overlaps the range.
        rows: Number of rows in each factor, typically the batch size.
        scale: Multiplier of the product of the factors.
        cost: Coefficient of the L2 penalty.
        itemsize: Element size of the factors in bytes.
    """

    start: int
    stop: int
    matrix: int
    in_features: int
    first: int
    last: int
    rows: int
    scale: float
    cost: float
    itemsize: int

    @classmethod
    def from_factors(cls, factors: SufficientFactors, start: int, stop: int) -> "FactorSlice":
        """Return the layout of a message that carries the sufficient factors for the flat weights `start:stop`."""
        start, stop, (rows, into) = max(start, factors.start), min(stop, factors.stop), factors.below.shape
        first, last = (start - factors.start) // into, -(-(stop - factors.start) // into)
        itemsize = factors.below.element_size()
        return cls(start, stop, factors.start, into, first, last, rows, factors.scale, factors.cost, itemsize)

    @property
    def nbytes(self) -> int:
        """The size in bytes of the activations and errors that this layout describes."""
        return self.rows * (self.last - self.first + self.in_features) * self.itemsize


def select_factors(
    factors: Iterable[SufficientFactors], push: Push, saves: Callable[[list[SufficientFactors]], bool]
) -> list[SufficientFactors]:
    """Select the layers to send as sufficient factors (activations and errors), and return their factors.

    They replace dense gradients, according to the push format.

    "sufficient-factors" selects all factors, and "auto" selects the matrices for which `saves` returns True. `saves`
    receives all factors of one matrix. There are several if gradients were accumulated.
    """
    if push == GRADIENTS:
        return []
    selected = []
    for _, group in groupby(sorted(factors, key=_get_start), key=_get_start):
        matrix_factors = list(group)
        if push == "sufficient-factors" or saves(matrix_factors):
            selected += matrix_factors
    return selected


def make_size_test(shards: Sequence[tuple[int, int]], itemsize: int) -> Callable[[list[SufficientFactors]], bool]:
    """Return a predicate for whether a layer's activations and errors take fewer bytes than its dense gradient.

    `shards` contains the (start, stop) range of each shard, and `itemsize` is the gradient's element size in bytes.
    Each shard that overlaps the matrix needs its own copy of the activations.
    """

    def saves(matrix_factors: list[SufficientFactors]) -> bool:
        start, stop = matrix_factors[0].start, matrix_factors[0].stop
        cuts = [
            FactorSlice.from_factors(factor, *shard)
            for factor in matrix_factors
            for shard in shards
            if shard[0] < stop and shard[1] > start
        ]
        return sum(cut.nbytes for cut in cuts) < (stop - start) * itemsize

    return saves


def pack_factors(factors: Iterable[SufficientFactors], start: int, stop: int) -> tuple[list[FactorSlice], list[Tensor]]:
    """Serialize the sufficient factors (activations and errors) needed for the flat weights `start:stop`.

    Returns their layouts and byte tensors.
    """
    overlapping = [factor for factor in factors if factor.start < stop and factor.stop > start]
    overlapping.sort(
        key=lambda factor: (-factor.below.element_size(), factor.start)
    )  # widest first keeps every element aligned
    cuts = [FactorSlice.from_factors(factor, start, stop) for factor in overlapping]
    pairs = [
        (factor.above[:, cut.first : cut.last], factor.below) for factor, cut in zip(overlapping, cuts, strict=True)
    ]
    return cuts, [_as_bytes(part) for pair in pairs for part in pair]


def sort_factor_slices(cuts: Iterable[FactorSlice]) -> list[FactorSlice]:
    """Sort the message layouts (`cuts`) of the layers' sufficient factors into the order in which they are sent.

    Each layout must cover a whole matrix.
    The largest element size comes first. Ties are ordered by weight offset.
    """
    return sorted(cuts, key=lambda cut: (-cut.itemsize, cut.start))


def encode(x: Tensor, factors: Iterable[SufficientFactors], start: int, stop: int) -> tuple[list[FactorSlice], Tensor]:
    """Encode the gradient slice `x[start:stop]` as a message, using sufficient factors where available.

    `x` has shape [P]. Returns the factor layouts and the message.

    The message contains the dense values of the ranges that `factors` do not cover, followed by the factors.
    """
    cuts, vectors = pack_factors(factors, start, stop)
    return cuts, torch.cat(
        [*(_as_bytes(x[begin:end]) for begin, end in iter_dense_ranges(cuts, start, stop)), *vectors]
    )


def compute_message_size(cuts: Sequence[FactorSlice], start: int, stop: int, itemsize: int) -> int:
    """Return the size in bytes of the encoded gradient for the flat weights `start:stop`.

    `cuts` describes the slices that are sent as sufficient factors.
    """
    plain = sum(end - begin for begin, end in iter_dense_ranges(cuts, start, stop)) * itemsize
    return plain + sum(cut.nbytes for cut in cuts)


def decode(message: Tensor, cuts: Sequence[FactorSlice], start: int, weights: Tensor, out: Tensor) -> None:
    """Rebuild a shard's gradient in `out` from a `message` of dense values and sufficient factors.

    `out` has shape [n].

    `weights` [n] are the shard's weights, which begin at index `start` of the flat weights.
    """
    offset = 0
    out.zero_()
    for begin, end in iter_dense_ranges(cuts, start, start + len(out)):
        nbytes = (end - begin) * out.element_size()
        out[begin - start : end - start] = message[offset : offset + nbytes].view(out.dtype)
        offset += nbytes
    add_products(message[offset:], cuts, start, weights, out)


def add_products(message: Tensor, cuts: Iterable[FactorSlice], start: int, weights: Tensor, out: Tensor) -> None:
    """Rebuild weight gradients from the activations and errors in `message`, and add them to `out`.

    Their L2 terms are added too.

    `out` and `weights` [n] begin at index `start` of the flat weights.
    """
    for cut in cuts:
        numbers = message[: cut.nbytes].view(_DTYPES[cut.itemsize])
        above, below = torch.split(numbers, [cut.rows * (cut.last - cut.first), cut.rows * cut.in_features])
        part = slice(cut.start - start, cut.stop - start)
        _multiply(above.view(cut.rows, -1), below.view(cut.rows, -1), cut, out[part])
        if cut.cost:
            out[part].add_(weights[part], alpha=cut.cost)
        message = message[cut.nbytes :]


def estimate_multiply_cost(cuts: Iterable[FactorSlice]) -> int:
    """Estimate the compute cost of rebuilding gradients from sufficient factors, in units of one weight update.

    `cuts` describes these sufficient factors.
    """
    return round(sum(MULTIPLY_ADD_COST * cut.rows * (cut.stop - cut.start) for cut in cuts))


def iter_dense_ranges(cuts: Iterable[FactorSlice], start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Yield the (start, stop) ranges of weights whose gradients are sent dense, not as sufficient factors."""
    for begin, end in sorted({(cut.start, cut.stop) for cut in cuts}):
        if begin > start:
            yield start, begin
        start = end
    if stop > start:
        yield start, stop


def _multiply(above: Tensor, below: Tensor, cut: FactorSlice, out: Tensor) -> None:
    """Multiply a layer's output gradients (`above`) by its inputs (`below`), and add this weight gradient to `out`.

    The gradient is `cut.scale * above.T @ below`, and `out` is a flat slice of it.

    The slice may begin or end in the middle of a matrix row. `out` has shape [n].
    """
    if above.dtype == out.dtype and len(out) == (cut.last - cut.first) * cut.in_features:
        out.view(-1, cut.in_features).addmm_(above.t(), below, alpha=cut.scale)
        return
    offset = cut.start - cut.matrix - cut.first * cut.in_features
    out.add_((above.t() @ below).view(-1)[offset : offset + len(out)], alpha=cut.scale)


def _as_bytes(x: Tensor) -> Tensor:
    return x.reshape(-1).contiguous().view(torch.uint8)


def _get_start(factor: SufficientFactors) -> int:
    return factor.start
