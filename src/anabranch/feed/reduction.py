"""The denominator of a loss, as autograd's graph shows it.

Only the top of the graph is read: any plain numbers that scale the loss, and below those one node that is the whole
loss. A sum of several losses shows nothing, and neither does a compiled one. `read_terms` looks into a sum, and
`has_only_means` at each of several losses.
"""

import ctypes
import math
from collections.abc import Iterator
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.utils.torch_compat import get_saved

_NO_REDUCTION = 0  # the values of torch's `Reduction`
_MEAN = 1
_MAX_DEPTH = 8
_CONVERSIONS = frozenset({"ToCopy", "Clone", "View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "Neg"})
_OVER_LABELS = frozenset({"NllLoss", "NllLoss2D"})
_OVER_VALUES = frozenset(
    {"MseLoss", "SmoothL1Loss", "HuberLoss", "SoftMarginLoss", "BinaryCrossEntropy", "BinaryCrossEntropyWithLogits"}
)
_OVER_ROWS = frozenset({"MultiMarginLoss", "MultilabelMarginLoss"})
_LOSSES = _OVER_LABELS | _OVER_VALUES | _OVER_ROWS
_TERMS = frozenset({"Pow", "Abs", "Relu", "ClampMin", "LogSigmoid", "Softplus"})  # Each ends a loss of one value.
_ARITHMETIC = frozenset({"Add", "Sub", "Rsub", "Mul", "Div"})
_PROPORTIONAL = _ARITHMETIC | {"Pow", "Abs", "Relu", "ClampMin", "MseLoss", "SmoothL1Loss", "HuberLoss"}
_PROPORTIONAL |= {"Sum", "Mean", "Stack", "Cat", "Select", "Slice", "Sqrt"}
_LINEAR = frozenset({"Add", "Sub", "Rsub", "Stack"})
_OF_WEIGHTS = frozenset({"Pow", "Abs", "Sqrt", "Sum", "Mean", "Norm", "LinalgVectorNorm", "Stack", "Cat"})


class Kind(Enum):
    """The node that is the whole loss."""

    UNKNOWN = auto()
    MEAN = auto()
    SUM = auto()  # of terms that each belong to one example
    TOTAL = auto()  # any other sum, whose terms may already have been divided


class Reduction(NamedTuple):
    """The top of a loss's graph.

    Attributes:
        kind: Its one node.
        terms: The denominator of a mean, or the number of rows in a total.
        has_class_weights: Whether those set that denominator.
        factors: The numbers by which the node is multiplied, the outermost first, without `scale`.
        divisors: Those by which it is divided, in the same order.
        scale: The outermost factor, if it looks like that of a `GradScaler`, or else 1.
        is_empty: Whether the loss has no terms, as in a part without labels.
        is_clamped: Whether it is 0 and was divided by 1, as in such a part if its count is kept above 0.
    """

    kind: Kind = Kind.UNKNOWN
    terms: float = 0.0
    has_class_weights: bool = False
    factors: tuple[float, ...] = ()
    divisors: tuple[float, ...] = ()
    scale: float = 1.0
    is_empty: bool = False
    is_clamped: bool = False


class InnerMean(NamedTuple):
    """A mean within a sum's terms. It has `averaged` that many values for each of its `results`."""

    averaged: int
    results: int
    has_first: bool  # whether it is over the first dimension


class SumTerms(NamedTuple):
    """The terms of a sum, down to the model's outputs.

    Attributes:
        size: Their number, or 0 if a mask has selected them or it is not known.
        divisors: The numbers by which they are divided. NaN stands for weights.
        means: The means in them.
    """

    size: int
    divisors: list[float]
    means: list[InnerMean]


def read_reduction(loss: object) -> Reduction:
    """Return what the graph of `loss` shows. Call it before the backward pass. On a GPU, it waits for the loss.

    Example:
        >>> logits = torch.zeros(3, 2, requires_grad=True)
        >>> loss = torch.nn.functional.cross_entropy(logits, torch.tensor([0, 1, -100]), torch.tensor([1.0, 4.0]))
        >>> reduction = read_reduction(loss / 8)
        >>> reduction.kind.name, reduction.terms, reduction.divisors
        ('MEAN', 5.0, (8.0,))
    """
    if not isinstance(loss, Tensor):
        return Reduction()
    node = _skip_conversions(loss.grad_fn, loss.output_nr)
    reduction = Reduction()
    while (number := _read_number(node)) is not None:
        value = float(number)
        is_outermost = reduction == Reduction()
        if _name(node) == "Div":
            reduction = reduction._replace(divisors=(*reduction.divisors, value))
        elif is_outermost and _is_loss_scale(number):
            reduction = reduction._replace(scale=value)
        else:
            reduction = reduction._replace(factors=(*reduction.factors, value))
        [node] = _list_inputs(node)
    if loss.numel() != 1:
        return reduction
    reduction = _read_node(node, reduction)
    has_no_terms = reduction.kind is Kind.MEAN and not reduction.terms
    is_empty = has_no_terms or 0 in (*reduction.factors, *reduction.divisors) or _divides_by_zero(node)
    is_clamped = reduction.divisors[-1:] == (1,) and not loss.detach().any()
    return reduction._replace(is_empty=is_empty, is_clamped=is_clamped)


def is_divided_by(loss: Tensor, count: Tensor) -> bool:
    """Return whether the top of the graph of `loss` divides by that very tensor, and not just by an equal number."""
    node = _skip_conversions(loss.grad_fn, loss.output_nr)
    while (number := _read_number(node)) is not None:
        if _name(node) == "Div" and isinstance(number, Tensor) and number.data_ptr() == count.data_ptr():
            return True
        [node] = _list_inputs(node)
    return False


def read_terms(loss: Any) -> SumTerms:
    """Return the terms of a `loss` whose kind is `Kind.SUM`.

    Example:
        >>> read_terms((torch.ones(8, 2, requires_grad=True) / 4).mean(0).abs().sum())
        SumTerms(size=2, divisors=[4.0], means=[InnerMean(averaged=8, results=2, has_first=True)])
    """
    top = _skip_conversions(loss.grad_fn, loss.output_nr)
    while _read_number(top) is not None:
        [top] = _list_inputs(top)
    nodes = [top, *(node for each in _list_inputs(top) for node in _iter_term_nodes(each))]
    nodes = nodes if _is_proportional(top) else [top]
    divisors = [divisor for divisor in map(_read_inner_divisor, nodes) if divisor is not None]
    size = 0 if _name(top) != "Sum" or any(map(_is_mask, nodes)) else math.prod(get_saved(top, "self_sym_sizes"))
    return SumTerms(size, divisors, [_read_mean(node) for node in nodes if _name(node) == "Mean"])


def is_masked_mean(loss: Any, divisor: float) -> bool:
    """Return whether a `loss` that divides a sum by `divisor` has masked its terms, of which that is the number.

    Example:
        >>> mask = torch.tensor([1.0, 0.0, 1.0])
        >>> total = (torch.ones(3, requires_grad=True).square() * mask).sum()
        >>> is_masked_mean(total / mask.sum(), 2.0), is_masked_mean(total / 16, 16.0)
        (True, False)
    """
    top = _skip_conversions(loss.grad_fn, loss.output_nr)
    while _read_number(top) is not None:
        [top] = _list_inputs(top)
    summed = _list_inputs(top)[0]
    mask = _get_constant(summed) if _name(top) == "Sum" and _name(summed) == "Mul" else None
    if not (isinstance(mask, Tensor) and mask.numel() > 1):
        return False
    count = float(mask.sum())
    repeats = math.prod(get_saved(top, "self_sym_sizes")) / mask.numel()
    return any(math.isclose(divisor, each, rel_tol=1e-5) for each in (count, count * repeats, count or 1.0))


def has_only_means(loss: object, examples: int) -> bool:
    """Return whether `loss` only adds up means over that many `examples`, and penalties on the weights.

    Example:
        >>> weights = torch.ones(3, requires_grad=True)
        >>> x = (torch.ones(8, 3) @ weights).abs()
        >>> losses = x.mean() + weights.norm(), x.sum() / 8, x.mean() + x.sum(), x.mean().sqrt()
        >>> [has_only_means(loss, 8) for loss in losses]
        [True, True, False, False]
    """
    if not isinstance(loss, Tensor):
        return False
    pending: list[tuple[Any, tuple[float, ...]]] = [(_skip_conversions(loss.grad_fn, loss.output_nr), ())]
    seen = set(pending)
    while pending:
        node, divisors = pending.pop()
        if (number := _read_number(node)) is not None:
            if not float(number):
                continue
            divisors += (float(number) if _name(node) == "Div" else 1 / float(number),)
        elif _is_mean(node, divisors, examples) or _is_penalty(node):
            continue
        elif not (_name(node) in _LINEAR or (_name(node) in ("Sum", "Mean") and _is_stack(node))):
            return False
        following = {(each, divisors) for each in _list_inputs(node)} - seen
        seen |= following
        pending += following
    return True


def _is_stack(node: Any) -> bool:
    return _name(*_list_inputs(node)) == "Stack"


def _is_mean(node: Any, divisors: tuple[float, ...], examples: int) -> bool:
    """Return whether `node`, with the `divisors` above it, gives each of that many `examples` the same weight."""
    name = _name(node)
    if name in _LOSSES and get_saved(node, "reduction") == _MEAN:
        is_plain = name not in _OVER_LABELS or get_saved(node, "weight") is None
        labels = get_saved(node, "target") if name in _OVER_LABELS else None
        return is_plain and (labels is None or _count_terms(node) == labels.numel())
    if name == "Mean":
        return not (_is_stack(node) or _is_selection(*_list_inputs(node)))
    if name not in _LOSSES | {"Sum"}:
        return False
    [summed, *_] = _list_inputs(node)
    if name == "Sum" and _name(summed) == "Mean" and _read_mean(summed).has_first:
        return True
    size = math.prod(get_saved(node, "self_sym_sizes") or (examples,))
    return any(math.isclose(abs(divisor), count, rel_tol=1e-6) for divisor in divisors for count in (examples, size))


def _is_penalty(node: Any, depth: int = 0) -> bool:
    """Return whether `node` surely depends only on the weights."""
    if hasattr(node, "variable"):
        return True
    is_plain = _name(node) in _OF_WEIGHTS and depth < _MAX_DEPTH
    return is_plain and all(_is_penalty(each, depth + 1) for each in _list_inputs(node))


def _is_proportional(node: Any) -> bool:
    """Return whether a factor on the inputs of `node` may act as one on its values."""
    return _name(node) in _PROPORTIONAL or _is_mask(node)


def _iter_term_nodes(node: Any, depth: int = 0) -> Iterator[Any]:
    yield node
    for each in _list_inputs(node) if depth < _MAX_DEPTH and _is_proportional(node) else ():
        yield from _iter_term_nodes(each, depth + 1)


def _read_inner_divisor(node: Any) -> float | None:
    if _name(node) in _LOSSES:
        return math.nan if any(get_saved(node, name) is not None for name in ("weight", "pos_weight")) else None
    constant = _get_constant(node)
    if constant is None or (isinstance(constant, Tensor) and constant.dtype == torch.bool):
        return None
    if _read_number(node) is None or not float(constant):
        return math.nan
    return abs(float(constant) if _name(node) == "Div" else 1 / float(constant))


def _read_mean(node: Any) -> InnerMean:
    sizes = get_saved(node, "self_sym_sizes") or (1,)
    saved = get_saved(node, "dim") or range(len(sizes))
    dimensions = {ctypes.c_int64(each).value % len(sizes) for each in saved}  # A negative one is saved as unsigned.
    averaged = math.prod(sizes[each] for each in dimensions)
    return InnerMean(averaged, math.prod(sizes) // max(1, averaged), 0 in dimensions)


def _read_node(node: Any, reduction: Reduction) -> Reduction:
    name = _name(node)
    if name in _LOSSES and get_saved(node, "reduction") == _MEAN:
        if (terms := _count_terms(node)) is None:
            return reduction
        has_class_weights = name in _OVER_LABELS and get_saved(node, "weight") is not None
        return reduction._replace(kind=Kind.MEAN, terms=terms, has_class_weights=has_class_weights)
    if name in _LOSSES and get_saved(node, "reduction") != _NO_REDUCTION:
        return reduction._replace(kind=Kind.SUM)
    sizes = get_saved(node, "self_sym_sizes") or ()
    # Any other mean may be over tasks or features, after one over the examples.
    if name == "Mean" and _is_selection(*_list_inputs(node)):
        return reduction._replace(kind=Kind.MEAN, terms=float(math.prod(sizes)))
    if name != "Sum" or not sizes:
        return reduction
    [summed] = _list_inputs(node)
    if _name(summed) == "Stack" or (_name(summed) == "Mean" and _read_mean(summed).has_first):
        return reduction
    return reduction._replace(kind=Kind.SUM if _has_terms(summed) else Kind.TOTAL, terms=sizes[0])


def _count_terms(node: Any) -> float | None:
    """Return the denominator of one of torch's losses, or None if it cannot be read."""
    name = _name(node)
    saved = get_saved(node, "total_weight" if name in _OVER_LABELS else "self")
    if saved is None:
        return None
    if name in _OVER_LABELS:
        return float(saved)
    return float(saved.numel() if name in _OVER_VALUES else math.prod(saved.shape[:-1]))


def _name(node: object) -> str:
    return type(node).__name__.partition("Backward")[0]


def _skip_conversions(node: Any, output: int) -> Any:
    """Return the node that has computed the values of that `output` of `node`."""
    while _name(node) in _CONVERSIONS or (_name(node) == "_DDPSink" and output < len(node.next_functions)):
        node, output = node.next_functions[output]
    return node


def _list_inputs(node: Any) -> list[Any]:
    return [_skip_conversions(*edge) for edge in node.next_functions if edge[0] is not None]


def _get_constant(node: Any) -> Any:
    """Return the operand of a product or the divisor of a quotient, if it needs no gradient, and otherwise None."""
    if _name(node) not in ("Mul", "Div") or len(_list_inputs(node)) != 1:
        return None
    if node.next_functions[0][0] is not None:
        return get_saved(node, "other")
    return get_saved(node, "self") if _name(node) == "Mul" else None


def _read_number(node: Any) -> Any:
    """Return the single number by which `node` multiplies or divides, or None."""
    constant = _get_constant(node)
    return None if isinstance(constant, Tensor) and constant.numel() != 1 else constant


def _is_loss_scale(number: object) -> bool:
    """Return whether `number` is a power of two in a float32 tensor. Torch saves Python's numbers in 64 bits."""
    if not (isinstance(number, Tensor) and number.dtype == torch.float32):
        return False
    mantissa, exponent = math.frexp(float(number))
    return mantissa == 0.5 and exponent > 1


def _is_mask(node: Any) -> bool:
    indices = get_saved(node, "indices") if _name(node) == "Index" else ()
    return _name(node) == "MaskedSelect" or any(x is not None and x.dtype == torch.bool for x in indices or ())


def _is_selection(node: Any, depth: int = 0) -> bool:
    """Return whether `node` has one value for each element that a mask has selected."""
    is_elementwise = _name(node) in _TERMS | _ARITHMETIC | _LOSSES and depth < _MAX_DEPTH
    return _is_mask(node) or (is_elementwise and any(_is_selection(x, depth + 1) for x in _list_inputs(node)))


def _has_terms(node: Any) -> bool:
    """Return whether the values of `node` are the losses of single examples, which nothing has divided."""
    constant = _get_constant(node)
    is_masking = _name(node) == "Mul" and isinstance(constant, Tensor) and constant.dtype == torch.bool
    if is_masking or _is_mask(node):
        return _has_terms(*_list_inputs(node))
    return _name(node) in _TERMS | _LOSSES


def _divides_by_zero(node: Any, depth: int = 0) -> bool:
    """Return whether any of the losses that `node` adds has the denominator 0."""
    if _name(node) not in _ARITHMETIC or depth > _MAX_DEPTH:
        return False
    number = _read_number(node)
    if number is None and _name(node) in ("Mul", "Div"):
        return False
    is_zero = _name(node) == "Div" and float(number) == 0
    return is_zero or any(_divides_by_zero(each, depth + 1) for each in _list_inputs(node))
