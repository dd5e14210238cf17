"""How good a model is on a set of examples: a classifier's errors and loss, an RBM's reconstructions."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from anabranch.data import Examples
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.models.rbm import bernoulli
from anabranch.objectives import Loss, Outputs
from anabranch.types import Batch

# The loss of a whole data set from the outputs of its batches, without keeping more outputs than necessary.


MOST_BYTES = 2**29  # of outputs that are kept for a loss whose divisor is unknown
GROUP_BYTES = 2**24  # of outputs that are kept for any loss

Divisor = Callable[[Tensor], float]
"""Maps targets to the number by which a loss divides its sum."""


class RunningLoss:
    """Accumulator of the value that `loss` has for all examples together.

    The mean over batches is wrong for a loss that ignores labels or weights classes. So the loss gets many batches at
    once, and such groups are weighted by the loss's divisor, which is found by comparing a group with its halves. If
    none of the usual divisors fits, groups grow to `most` bytes and are weighted by their examples.
    """

    def __init__(self, loss: Loss, most: int = MOST_BYTES) -> None:
        self._loss, self._most = loss, most
        self._outputs: list[Any] = []
        self._targets: list[Tensor] = []
        self._bytes = 0
        self._divisors: list[Divisor] | None = None  # those that fit so far, the likeliest first
        self._groups: list[tuple[float, dict[Divisor, float]]] = []

    def add(self, output: Any, targets: Tensor) -> None:
        """Add the output and the targets of one batch."""
        if self._divisors is None:
            self._divisors = list(_usual_divisors(self._loss, targets))
        self._outputs.append(output)
        self._targets.append(targets)
        leaves = [leaf for leaf in tree_leaves(output) if leaf is not None]
        self._bytes += sum(leaf.nbytes for leaf in leaves if isinstance(leaf, Tensor))
        # Other objects, such as a transformer's cache, cannot be joined and may hold all activations.
        if self._bytes > self._most or not all(isinstance(leaf, Tensor) for leaf in leaves):
            self._flush()
        elif self._bytes > GROUP_BYTES and self._divisors and sum(map(len, self._targets)) > 1:
            self._join()
            for joined, y in zip(self._outputs, self._targets, strict=True):
                self._check_divisors(joined, y)
                if not (self._groups or y.is_floating_point()):  # before the first outputs are dropped for good
                    self._check_divisors(joined, _with_unlike_halves(y))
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
            values = [self._value(*group) for group in groups]
        except Exception:  # a user's loss may fail on many examples at once
            if len(groups) == len(batches):
                raise
            groups, values = batches, [self._value(*batch) for batch in batches]
        checked = checked or (last and len(groups) == 1 and not self._groups)  # one group needs no weight
        for value, (output, y) in zip(values, groups, strict=True):
            if not checked and any(divisor(y) != len(y) for divisor in self._divisors or ()):
                self._check_divisors(output, y)
            self._groups.append((value, {divisor: divisor(y) for divisor in (len, *(self._divisors or ()))}))
        self._outputs, self._targets, self._bytes = [], [], 0

    def _check_divisors(self, output: Any, targets: Tensor) -> None:
        """Drop the divisors with which the losses of two halves do not add up to the loss of the whole."""
        count = len(targets)
        if count < 2 or not self._divisors:
            return
        halves = slice(count // 2), slice(count // 2, None)
        try:
            joint = self._value(output, targets)
            values = [
                self._value(tree_map_only(Tensor, partial(_rows_of, half, count), output), targets[half])
                for half in halves
            ]
        except Exception:  # a user's loss may raise anything, and then shows nothing
            return

        floats = [x for x in tree_leaves(output) if isinstance(x, Tensor) and x.is_floating_point()]
        tolerance = max([1e-5, *(2 * torch.finfo(x.dtype).eps for x in floats)])

        def fits(divisor: Divisor) -> bool:
            sizes = [divisor(targets[half]) for half in halves]
            total = sum(value * size for value, size in zip(values, sizes, strict=True) if size)
            return not sum(sizes) or math.isclose(total / sum(sizes), joint, rel_tol=tolerance)

        self._divisors = list(filter(fits, self._divisors))

    def _value(self, output: Any, targets: Tensor) -> float:
        return float(self._loss(output, targets).detach())


def join_outputs(outputs: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Concatenate a module's outputs, which may be nested, for batches of these `sizes`.

    Raises:
        RuntimeError, TypeError, ValueError: the outputs differ in their shapes, or have no batch axis.
    """
    return outputs[0] if len(outputs) == 1 else tree_map(partial(_join, sizes), *outputs)


def _join(sizes: Sequence[int], *parts: Any) -> Tensor | None:
    if all(part is None for part in parts):
        return None
    if not all(isinstance(part, Tensor) and part.ndim for part in parts):
        raise TypeError(f"Cannot join the outputs of several batches: {type(parts[0]).__name__} has no batch axis.")
    pairs = list(zip(parts, sizes, strict=True))
    if any(len(part) != size for part, size in pairs):
        if all(part.ndim > 2 and part.shape[1] == size for part, size in pairs):  # as recurrent layers return them
            return torch.cat(parts, 1)
        if any(len(part) * sizes[0] != len(parts[0]) * size for part, size in pairs):  # not [batch * time, ...]
            raise ValueError(f"Cannot join the outputs of several batches: {list(parts[0].shape)} has no batch axis.")
    return torch.cat(parts)


def _rows_of(rows: slice, count: int, x: Tensor) -> Tensor:
    """Select `rows` of `count` examples from [batch, ...] or [batch * time, ...]."""
    return x if not x.ndim or len(x) % count else x.reshape(count, -1, *x.shape[1:])[rows].flatten(0, 1)


def _with_unlike_halves(targets: Tensor) -> Tensor:
    """Give one half the lowest class and the other the highest. Class weights may balance in the true halves."""
    if not len(classes := targets[targets >= 0]):
        return targets
    changed = torch.full_like(targets, int(classes.max()))
    changed[: len(targets) // 2] = classes.min()
    return changed.where(targets >= 0, targets)


def _usual_divisors(loss: Loss, targets: Tensor) -> Iterator[Divisor]:
    if not targets.is_floating_point():
        options = getattr(loss, "keywords", {})  # of a partial
        ignored = options.get("ignore_index", getattr(loss, "ignore_index", -100))
        if isinstance(weight := options.get("weight", getattr(loss, "weight", None)), Tensor):
            yield partial(_class_weights, weight.detach(), ignored)
        yield lambda y: float((y != ignored).sum())
        if targets.ndim > 1:
            yield lambda y: float((y[:, 1:] != ignored).sum())  # a language model predicts the next token
            yield lambda y: float((y != 0).sum())  # the usual id of padding
    yield len


def _class_weights(weight: Tensor, ignored: int, targets: Tensor) -> float:
    """Sum the weights of the targets. Those that are no class count for nothing: `weight` may mean something else."""
    classes = targets[(targets != ignored) & (targets >= 0) & (targets < weight.numel())].long()
    return float(weight.flatten().to(targets.device)[classes].sum())


CHUNK = 2000  # examples in one forward pass of a built-in model

Metric = Callable[[Any, Tensor], Any]
"""(outputs, targets), of all examples, to a number, or a tensor with one."""


@torch.no_grad()
def classification_error(network: nn.Module, batches: Iterable[Batch]) -> float:
    """The fraction of labelled examples whose largest logit is not their label's."""
    wrong, total = 0, 0
    with evaluating(network):
        for batch in batches:
            wrong += int((batch.through(network).argmax(dim=1) != batch.y).sum())
            total += len(batch)
    return wrong / total


@dataclass(frozen=True)
class LayerFit:
    """How an RBM of a stack fits what the RBMs below it make of the examples; means over these.

    Attributes:
        reconstruction_error: squared, summed over the visible units, of a mean-field pass up and down again.
        pseudo_log_likelihood: estimated, in nats, of binary states drawn from the visible activities; None for
            Gaussian units, and where the layer is no RBM.
    """

    reconstruction_error: float
    pseudo_log_likelihood: float | None


@torch.no_grad()
def layer_fits(dbn: DBN, batches: Iterable[Batch], generator: torch.Generator | None) -> tuple[list[LayerFit], float]:
    """Each layer's fit, lowest first; and the squared error of a pass through all of them and back to the input.

    The `generator` is for the pseudo-likelihoods: without one there are none, as of autoencoders.
    """
    errors, likelihoods = torch.zeros(2, len(dbn.layers), dtype=torch.float64)
    through, total = 0.0, 0
    for batch in batches:
        v = batch.x
        for number, rbm in enumerate(dbn.layers):
            errors[number] += rbm.reconstruction_error(v).double().sum()
            if generator is not None and rbm.units == "bernoulli":
                likelihoods[number] += rbm.pseudo_likelihood(bernoulli(v, generator), generator).double().sum()
            v = rbm(v)
        through += float((batch.x - dbn.down_from(v, len(dbn.layers))).square().sum(dtype=torch.float64))
        total += len(batch)
    fits = [
        LayerFit(error / total, likelihood / total if generator is not None and rbm.units == "bernoulli" else None)
        for error, likelihood, rbm in zip(errors.tolist(), likelihoods.tolist(), dbn.layers, strict=True)
    ]
    return fits, through / total


def mean_loss(network: nn.Module, loss: Loss, batches: Iterable[Batch], most: int = MOST_BYTES) -> float:
    """Compute the value of `loss` for all examples with targets, keeping at most `most` bytes of outputs."""
    running = RunningLoss(loss, most)
    with evaluating(network):
        for batch in batches:
            if batch.y is not None:
                with torch.no_grad():
                    output = batch.through(network)
                running.add(output, batch.y)
        return running.value()


def measured(network: nn.Module, metric: Metric, batches: Iterable[Batch]) -> float | None:
    """Compute `metric` of all outputs and targets, on the CPU. Return None if the result is not finite."""
    outputs, targets = list[Any](), list[Tensor]()
    with evaluating(network), torch.no_grad():
        for batch in batches:
            if batch.y is not None:
                outputs.append(tree_map_only(Tensor, Tensor.cpu, batch.through(network)))
                targets.append(batch.y.cpu())
        value = float(metric(join_outputs(outputs, [len(y) for y in targets]), torch.cat(targets)))
    return value if math.isfinite(value) else None


@torch.no_grad()
def squared_output_error(
    network: nn.Module, batches: Iterable[Batch], outputs: Outputs = "softmax"
) -> tuple[float, int]:
    """Sum over labelled examples and classes of (output - target)², and the number of terms.

    The root of their ratio is the RMS error that De Filippo De Grazia et al. 2012 stop back-propagation by.
    """
    squared, terms = 0.0, 0
    with evaluating(network):
        for batch in batches:
            logits = batch.through(network)
            output = (
                logits.softmax(dim=1) if outputs == "softmax" else logits if outputs == "linear" else logits.sigmoid()
            )
            if batch.y is not None:
                target = batch.y if batch.y.dim() > 1 else F.one_hot(batch.y, output.shape[1])
                squared += float((output - target).square_().sum(dtype=torch.float64))
                terms += output.numel()
    return squared, terms


_COLLATED_BYTES = 2**24  # of the examples that are collated together


def evaluation_batches(examples: Examples, dtype: torch.dtype, rows: Tensor | None = None) -> Iterator[Batch]:
    """Yield `examples`, or their `rows`, in order and in batches of at most `examples.max_batch`."""
    size = examples.max_batch
    if size is None and rows is None:
        return examples.chunks(CHUNK, dtype)
    rows = torch.arange(len(examples)) if rows is None else rows
    if size is None:
        return (examples.take(index, dtype) for index in torch.split(rows, CHUNK))
    if isinstance(examples, Asked) and examples.loose:
        return _collated_together(examples, dtype, rows, size)
    return (examples.take(index, dtype) for index in _split_evenly(rows, size))


def count_batches(examples: Examples) -> int:
    """Return the number of `evaluation_batches` of examples in arrays."""
    return -(-len(examples) // (examples.max_batch or CHUNK))


def _split_evenly(rows: Tensor, size: int) -> Sequence[Tensor]:
    """Avoid a last batch of one example, as training does: some modules cannot take it."""
    return rows.tensor_split(-(-len(rows) // size))


def _collated_together(examples: Examples, dtype: torch.dtype, rows: Tensor, size: int) -> Iterator[Batch]:
    """Collate many batches at once and then split them.

    Only the user's `collate_fn` knows how to pad. Padded alike, outputs and targets can be joined for a loss or metric.
    """
    first = examples.take(rows[:size], dtype)
    nbytes = sum(x.nbytes for x in _tensors(first))
    together = max(size, min(CHUNK, _COLLATED_BYTES // max(nbytes, 1) * size))
    for chunk in _split_evenly(rows, together):
        batch = examples.take(chunk, dtype)
        if all(x.shape[:1] == chunk.shape for x in _tensors(batch)):
            yield from batch.split(-(-len(chunk) // size))
        else:  # the examples are not on the first axis
            yield from (examples.take(index, dtype) for index in _split_evenly(chunk, size))


def _tensors(batch: Batch) -> tuple[Tensor, ...]:
    return batch.tensors if batch.y is None else (*batch.tensors, batch.y)
