"""Accumulation of an arbitrary loss function over the batches of a dataset."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from anabranch.objectives import Loss
from anabranch.objectives.probabilities import LossOfProbabilities
from anabranch.utils.torch_compat import tree_leaves, tree_map, tree_map_only

MAX_OUTPUT_BYTES = 2**29  # limit on the buffered outputs for a loss whose divisor is unknown
GROUP_BYTES = 2**24  # outputs are buffered up to this size for any loss

Divisor = Callable[[Tensor], float]
"""Function that maps targets to the denominator of a mean loss, such as the number of labels that are not ignored."""


class RunningLoss:
    """Accumulator that computes a loss over a whole dataset from the model outputs of its batches.

    Averaging over batches is wrong for a loss that ignores labels or weights classes. So the loss is evaluated on
    groups of many batches, and each group is weighted by the loss's divisor. The divisor is identified by comparing the
    loss of a group with the losses of its halves. If no common divisor matches, groups grow to `max_bytes` bytes of
    outputs and are weighted by their number of examples. A known `divisor` is tried first.
    """

    def __init__(self, loss: Loss, max_bytes: int = MAX_OUTPUT_BYTES, divisor: Divisor | None = None) -> None:
        self._loss, self._max_bytes, self._known = loss, max_bytes, [divisor] if divisor else []
        self._outputs: list[Any] = []
        self._targets: list[Tensor] = []
        self._bytes = 0
        self._divisors: list[Divisor] | None = None  # the remaining candidates, most likely first
        self._groups: list[tuple[float, dict[Divisor, float]]] = []

    def add(self, output: Any, targets: Tensor) -> None:
        """Add the output and the targets of one batch."""
        if self._divisors is None:
            self._divisors = [*self._known, *_iter_candidate_divisors(self._loss, targets)]
        self._outputs.append(output)
        self._targets.append(targets)
        leaves = [leaf for leaf in tree_leaves(output) if leaf is not None]
        self._bytes += sum(leaf.nbytes for leaf in leaves if isinstance(leaf, Tensor))
        # Other objects, such as a transformer's cache, cannot be joined and may hold all activations.
        if self._bytes > self._max_bytes or not all(isinstance(leaf, Tensor) for leaf in leaves):
            self._flush()
        elif self._bytes > GROUP_BYTES and self._divisors and sum(map(len, self._targets)) > 1:
            self._join()
            for joined, y in zip(self._outputs, self._targets, strict=True):
                self._check_divisors(joined, y)
                if not (self._groups or y.is_floating_point()):  # test harder before any outputs are discarded
                    self._check_divisors(joined, _make_unbalanced_targets(y))
            if self._divisors:
                self._flush(checked=True)

    def value(self) -> float:
        """Return the loss of all examples that were added."""
        self._flush(last=True)
        divisor = self._divisors[0] if self._divisors and len(self._groups) > 1 else len
        terms = [(value, sizes[divisor]) for value, sizes in self._groups if sizes[divisor]]
        return sum(value * size for value, size in terms) / sum(size for _, size in terms) if terms else math.nan

    def _join(self) -> None:
        with suppress(RuntimeError, TypeError, ValueError):  # batches may be padded to different lengths
            sizes = [len(y) for y in self._targets]
            self._outputs, self._targets = [join_outputs(self._outputs, sizes)], [torch.cat(self._targets)]

    def _flush(self, *, checked: bool = False, last: bool = False) -> None:
        batches = list(zip(self._outputs, self._targets, strict=True))
        if len(batches) > 1:
            self._join()
        groups = list(zip(self._outputs, self._targets, strict=True))
        try:
            values = [self._compute_loss(*group) for group in groups]
        except Exception:  # a user's loss may fail on many examples at once
            if len(groups) == len(batches):
                raise
            groups, values = batches, [self._compute_loss(*batch) for batch in batches]
        checked = checked or (last and len(groups) == 1 and not self._groups)  # one group needs no weight
        for value, (output, y) in zip(values, groups, strict=True):
            if not checked and any(divisor(y) != len(y) for divisor in self._divisors or ()):
                self._check_divisors(output, y)
            self._groups.append((value, {divisor: divisor(y) for divisor in (len, *(self._divisors or ()))}))
        self._outputs, self._targets, self._bytes = [], [], 0

    def _check_divisors(self, output: Any, targets: Tensor) -> None:
        """Find out what the loss function divides by when it averages, by testing possible denominators on one batch.

        A candidate matches if the losses of the two halves of the batch, weighted by it, average to the batch's loss.
        """
        count = len(targets)
        if count < 2 or not self._divisors:
            return
        halves = slice(count // 2), slice(count // 2, None)
        try:
            joint = self._compute_loss(output, targets)
            values = [
                self._compute_loss(tree_map_only(Tensor, partial(_select_rows, half, count), output), targets[half])
                for half in halves
            ]
        except Exception:  # a user's loss may raise anything, which makes the test inconclusive
            return

        floats = [x for x in tree_leaves(output) if isinstance(x, Tensor) and x.is_floating_point()]
        tolerance = max([1e-5, *(2 * torch.finfo(x.dtype).eps for x in floats)])

        def fits(divisor: Divisor) -> bool:
            sizes = [divisor(targets[half]) for half in halves]
            total = sum(value * size for value, size in zip(values, sizes, strict=True) if size)
            return not sum(sizes) or math.isclose(total / sum(sizes), joint, rel_tol=tolerance)

        self._divisors = list(filter(fits, self._divisors))

    def _compute_loss(self, output: Any, targets: Tensor) -> float:
        return float(self._loss(output, targets).detach())


def join_outputs(outputs: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Concatenate a module's outputs, which may be nested, from batches with the sizes `sizes`.

    Outputs with incompatible shapes or without a batch axis raise RuntimeError, TypeError or ValueError.
    """
    return outputs[0] if len(outputs) == 1 else tree_map(partial(_join, sizes), *outputs)


def _join(sizes: Sequence[int], *parts: Any) -> Tensor | None:
    if all(part is None for part in parts):
        return None
    if not all(isinstance(part, Tensor) and part.ndim for part in parts):
        raise TypeError(
            "Cannot concatenate model outputs across batches: "
            f"an output of type {type(parts[0]).__name__} has no batch axis."
        )
    pairs = list(zip(parts, sizes, strict=True))
    if any(len(part) != size for part, size in pairs):
        if all(part.ndim > 2 and part.shape[1] == size for part, size in pairs):  # as recurrent layers return them
            return torch.cat(parts, 1)
        if any(len(part) * sizes[0] != len(parts[0]) * size for part, size in pairs):  # not [batch * time, ...]
            raise ValueError(
                "Cannot concatenate model outputs across batches: "
                f"an output of shape {list(parts[0].shape)} has no batch axis."
            )
    return torch.cat(parts)


def _select_rows(rows: slice, count: int, x: Tensor) -> Tensor:
    """Select the examples `rows` from `x`, a tensor that holds a batch of `count` examples.

    `x` has shape [count, ...], or [count * time, ...] for flattened sequences.
    """
    return x if not x.ndim or len(x) % count else x.reshape(count, -1, *x.shape[1:])[rows].flatten(0, 1)


def _make_unbalanced_targets(targets: Tensor) -> Tensor:
    """Return artificial labels for detecting whether a loss function uses class weights.

    The first half are the lowest class, and the second half are the highest.

    They have the same shape as `targets`.

    This reveals class weights in a loss, even if they happen to have the same sum in both halves of the real targets.
    """
    if not len(classes := targets[targets >= 0]):
        return targets
    changed = torch.full_like(targets, int(classes.max()))
    changed[: len(targets) // 2] = classes.min()
    return changed.where(targets >= 0, targets)


def _iter_candidate_divisors(loss: Loss, targets: Tensor) -> Iterator[Divisor]:
    if not targets.is_floating_point():
        loss = loss.function if isinstance(loss, LossOfProbabilities) else loss
        options = getattr(loss, "keywords", {})  # of a partial
        ignored = options.get("ignore_index", getattr(loss, "ignore_index", -100))
        if isinstance(weight := options.get("weight", getattr(loss, "weight", None)), Tensor):
            yield partial(_sum_class_weights, weight.detach(), ignored)
        yield lambda y: float((y != ignored).sum())
        if targets.ndim > 1:
            yield lambda y: float((y[:, 1:] != ignored).sum())  # a language model predicts the next token
            yield lambda y: float((y != 0).sum())  # 0 is the most common padding ID
    yield len


def _sum_class_weights(weight: Tensor, ignored: int, targets: Tensor) -> float:
    """Return the sum of the class weights of `targets`, skipping ignored labels.

    Labels that are out of range are skipped, too, because a custom loss may use `weight` for something else.
    """
    classes = targets[(targets != ignored) & (targets >= 0) & (targets < weight.numel())].long()
    return float(weight.flatten().to(targets.device)[classes].sum())
