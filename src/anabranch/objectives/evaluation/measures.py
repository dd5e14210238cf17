"""Evaluation of a model over a whole dataset: loss, classification error, custom metrics and reconstruction error."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.data import Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.errors import UsageError
from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.models.rbm import bernoulli
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.losses import ScoredBatch, WeightedMean, iter_scored_batches, measure_loss
from anabranch.objectives.evaluation.running_loss import MAX_OUTPUT_BYTES, join_outputs
from anabranch.objectives.model_loss import IGNORED_LABEL, ModelLoss, logits_of, loss_of
from anabranch.objectives.outputs import OutputKind, compute_probabilities
from anabranch.types import Batch
from anabranch.utils.portable import choose_sum_dtype
from anabranch.utils.torch_compat import tree_leaves, tree_map, tree_map_only

EVAL_BATCH_SIZE = 2000  # examples in one forward pass of a built-in model

_MEAN_TOLERANCE = 1e-3
_EXACT_METRIC = "For an exact value, pass an object with reset, update and compute."

Metric = Callable[[Any, Tensor], Any]
"""Function that maps the outputs and targets of all examples to a number or a one-element tensor."""


@dataclass(frozen=True)
class LayerFit:
    """Metrics of how well one RBM of a deep belief network models its input, averaged over examples.

    Attributes:
        reconstruction_error: Squared error of a mean-field pass up and down again, summed over the visible units.
        pseudo_log_likelihood: Estimate, in nats, for binary states sampled from the visible activations. None if the
            visible units are not Bernoulli, or if the layer is not an RBM.
    """

    reconstruction_error: float
    pseudo_log_likelihood: float | None


@torch.no_grad()
def evaluate_layers(
    dbn: DBN, batches: Iterable[Batch], generator: torch.Generator | None
) -> tuple[list[LayerFit], float]:
    """Return the metrics of each layer of `dbn`, lowest first, and the reconstruction error of the whole stack.

    The latter is the squared error per example of a pass up through all layers and back to the input. The
    pseudo-likelihoods are sampled with `generator`. Pass None to skip them, as for autoencoders.
    """
    errors, likelihoods = torch.zeros(2, len(dbn.layers), dtype=torch.float64)
    stack_error, total = 0.0, 0
    for batch in batches:
        v = batch.x
        for number, rbm in enumerate(dbn.layers):
            errors[number] += rbm.reconstruction_error(v).double().sum()
            if generator is not None and rbm.units == "bernoulli":
                likelihoods[number] += rbm.pseudo_likelihood(bernoulli(v, generator), generator).double().sum()
            v = rbm(v)
        stack_error += float((batch.x - dbn.propagate_down(v, len(dbn.layers))).square().sum(dtype=torch.float64))
        total += len(batch)
    fits = [
        LayerFit(error / total, likelihood / total if generator is not None and rbm.units == "bernoulli" else None)
        for error, likelihood, rbm in zip(errors.tolist(), likelihoods.tolist(), dbn.layers, strict=True)
    ]
    return fits, stack_error / total


def mean_loss(network: nn.Module, loss: Loss, batches: Iterable[Batch], max_bytes: int = MAX_OUTPUT_BYTES) -> float:
    """Return the mean `loss` of `network` over all labeled batches.

    About `max_bytes` of outputs are buffered at a time.
    """
    return measure_loss(network, loss, batches, max_bytes).value


def compute_metric(
    network: nn.Module,
    metric: Metric,
    batches: Iterable[Batch],
    loss: Loss | None = None,
    report: Callable[[str], None] = lambda _: None,
) -> float | None:
    """Compute `metric(outputs, targets)` over all batches together, on the CPU. Return None if it is not finite.

    A metric with `reset`, `update` and `compute` is updated batch by batch instead. Sequences of different lengths are
    padded. If the outputs of a `ModelLoss` per token exceed `MAX_OUTPUT_BYTES` or cannot be joined, the metric is
    averaged over the batches. `report` receives the end of a sentence about the metric in the last two cases.

    Raises:
        UsageError: The metric would have to be averaged, but is no mean.
    """
    pending, mean, reason = list[ScoredBatch](), WeightedMean(), ""
    rows, row_bytes = 0, 0.0
    stateful: Any = metric if is_stateful_metric(metric) else None

    def average_pending() -> None:
        while pending:
            if (part := pending.pop(0)).count and part.targets is not None:
                value = float(metric(part.output, part.targets))
                if not mean.count:
                    _check_is_mean(metric, part, value)
                mean.add(value, part.count)

    with evaluating(network), torch.no_grad():
        if stateful is not None:
            stateful.reset()
        for scored in (
            iter_scored_batches(network, loss, batches)
            if isinstance(loss, ModelLoss)
            else (ScoredBatch(batch.through(network), batch.y, len(batch), None) for batch in batches)
        ):
            if scored.targets is None:
                continue
            output, y = tree_map_only(Tensor, Tensor.cpu, (scored.output, scored.targets))
            if stateful is not None:
                stateful.update(logits_of(output), y)
            else:
                pending.append(replace(scored, output=remove_caches(output), targets=y))
                size = sum(x.nbytes for x in tree_leaves(output) if isinstance(x, Tensor))
                rows, row_bytes = rows + len(y), max(row_bytes, size / len(y))
                if scored.shift is not None and rows * row_bytes > MAX_OUTPUT_BYTES:
                    reason = f"exceed {MAX_OUTPUT_BYTES >> 20} MiB"
                    average_pending()
            del scored, output
        if stateful is not None:
            value = float(stateful.compute())
        elif pending and (joined := _join_batches(pending, report)):
            pending.clear()
            value = float(metric(*joined))
        else:
            reason = reason or ("cannot be concatenated" if pending else "")
            average_pending()
            value = mean.value
    if reason:
        report(
            f"is computed per batch and averaged over tokens, because the outputs of the test set {reason}. "
            f"{_EXACT_METRIC}"
        )
    return value if math.isfinite(value) else None


def _check_is_mean(metric: Metric, batch: ScoredBatch, value: float) -> None:
    """Raise if the `value` of `metric` on `batch` is not the mean of its values on the halves, as with F1."""
    y, mean = cast(Tensor, batch.targets), WeightedMean()

    def select(rows: Tensor, x: Tensor) -> Tensor:
        return x[rows] if x.shape[:1] == y.shape[:1] else x

    with suppress(Exception):  # The outputs may have any layout, and the metric may raise anything.
        for rows in torch.arange(len(y)).tensor_split(2):
            half = tree_map_only(Tensor, partial(select, rows), batch.output)
            if count := int((y[rows, batch.shift :] != IGNORED_LABEL).sum()):
                mean.add(float(metric(half, y[rows])), count)
    if mean.count == batch.count and abs(mean.value - value) > _MEAN_TOLERANCE * abs(value):
        raise UsageError(
            f"It is no mean over tokens, and the outputs cannot be passed to it at once. {_EXACT_METRIC}".rstrip(".")
        )


def _join_batches(batches: list[ScoredBatch], report: Callable[[str], None]) -> tuple[Any, Tensor] | None:
    """Return the outputs and the targets of all `batches`, or None if outputs per token cannot be joined."""
    outputs, targets = [batch.output for batch in batches], [cast(Tensor, batch.targets) for batch in batches]
    sizes = [len(y) for y in targets]
    is_ragged = len({y.shape[1:] for y in targets}) > 1 and all(y.ndim == 2 and y.dtype == torch.int64 for y in targets)

    def join(*parts: Any) -> Any:
        if all(isinstance(x, Tensor) and not x.ndim for x in parts):  # A loss becomes the mean over all batches.
            mean = WeightedMean()
            for x, batch in zip(parts, batches, strict=True):
                mean.add(float(x), batch.count)
            return parts[0].new_tensor(mean.value) if parts[0].is_floating_point() else None
        return join_outputs(_pad_alike(parts, sizes, 0) if is_ragged and parts[0] is not None else parts, sizes)

    try:
        joined = (
            tree_map(join, *outputs),
            torch.cat(_pad_alike(targets, sizes, IGNORED_LABEL) if is_ragged else targets),
        )
    except (RuntimeError, TypeError, ValueError):
        if batches[-1].shift is None:
            raise
        return None
    if is_ragged and not any((y == IGNORED_LABEL).any() for y in targets):
        report(f"gets sequences that were padded to one length. It must skip the label {IGNORED_LABEL}.")
    return joined


def _pad_alike(parts: Sequence[Tensor], sizes: Sequence[int], value: int) -> list[Tensor]:
    """Pad the end of all axes but the first with `value`, so that batches of `sizes` examples can be concatenated."""
    if [len(x) for x in parts] != list(sizes):
        raise ValueError("Cannot pad model outputs whose first axis is not the batch.")
    shape = [max(lengths) for lengths in zip(*(x.shape for x in parts), strict=True)]
    return [
        F.pad(x, [n for i in range(x.ndim - 1, 0, -1) for n in (0, shape[i] - x.shape[i])], value=value) for x in parts
    ]


def is_only_loss(output: Any) -> bool:
    """Return whether a module's `output` holds a loss and no predictions."""
    parts = (logits_of(output), *tree_leaves(output))
    return loss_of(output) is not None and not any(isinstance(x, Tensor) and x.ndim for x in parts)


def is_stateful_metric(metric: object) -> bool:
    """Return whether `metric` accumulates its value over batches, as the metrics of TorchMetrics do."""
    return all(callable(getattr(metric, name, None)) for name in ("reset", "update", "compute"))


def remove_caches(output: Any) -> Any:
    """Replace the fields of an output object that are not tensors, such as a transformer's cache, with None."""
    return output if logits_of(output) is output else tree_map(lambda x: x if isinstance(x, Tensor) else None, output)


@torch.no_grad()
def squared_output_error(
    network: nn.Module, batches: Iterable[Batch], outputs: OutputKind = "softmax"
) -> tuple[float, int]:
    """Return the total squared error of a classifier's outputs, and the number of values summed.

    The sum of (output - target)² runs over all labeled examples and all classes.

    The square root of their ratio is the RMS error, which De Filippo De Grazia et al. 2012 use as the stopping
    criterion of backpropagation.
    """
    squared, terms = 0.0, 0
    with evaluating(network):
        for batch in batches:
            logits = batch.through(network)
            output = logits if outputs == "linear" else compute_probabilities(logits, outputs)
            if batch.y is not None:
                target = batch.y if batch.y.dim() > 1 else F.one_hot(batch.y, output.shape[1])
                squared += float((output - target).square_().sum(dtype=choose_sum_dtype(output)))
                terms += output.numel()
    return squared, terms


_COLLATED_BYTES = 2**24  # approximate limit on the size of the examples that are collated together


def evaluation_batches(examples: Examples, dtype: torch.dtype, rows: Tensor | None = None) -> Iterator[Batch]:
    """Yield unshuffled batches of `examples` for evaluation, restricted to the indices `rows` if they are given.

    Each batch has at most `examples.max_batch` examples.
    """
    size = examples.max_batch
    if size is None and rows is None:
        return examples.chunks(EVAL_BATCH_SIZE, dtype)
    rows = torch.arange(len(examples)) if rows is None else rows
    if size is None:
        return (examples.take(index, dtype) for index in torch.split(rows, EVAL_BATCH_SIZE))
    if isinstance(examples, LazyExamples) and examples.variable_targets:
        return _iter_jointly_collated(examples, dtype, rows, size)
    return (examples.take(index, dtype) for index in _split_evenly(rows, size))


def count_batches(examples: Examples) -> int:
    """Return the number of batches that `evaluation_batches` yields for `examples` that are stored in arrays."""
    return -(-len(examples) // (examples.max_batch or EVAL_BATCH_SIZE))


def _split_evenly(rows: Tensor, size: int) -> Sequence[Tensor]:
    """Split `rows` into nearly equal batches of at most `size`.

    As in training, this avoids a last batch with a single example, which some modules reject.
    """
    return rows.tensor_split(-(-len(rows) // size))


def _iter_jointly_collated(examples: Examples, dtype: torch.dtype, rows: Tensor, size: int) -> Iterator[Batch]:
    """Yield evaluation batches of at most `size` examples, cut from larger batches so that they are padded alike.

    Only the user's `collate_fn` knows how to pad. Batches that are collated together have equal padding, so their
    outputs and targets can be concatenated for a loss or metric.
    """
    first = examples.take(rows[:size], dtype)
    nbytes = sum(x.nbytes for x in _get_batch_tensors(first))
    chunk_size = max(size, min(EVAL_BATCH_SIZE, _COLLATED_BYTES // max(nbytes, 1) * size))
    for chunk in _split_evenly(rows, chunk_size):
        if first.can_split and _has_independent_rows(batch := examples.take(chunk, dtype), first):
            yield from batch.split(-(-len(chunk) // size))
        else:
            yield from (examples.take(index, dtype) for index in _split_evenly(chunk, size))


def _has_independent_rows(batch: Batch, smaller: Batch) -> bool:
    """Return whether the examples are on the first axis and on no other, judging by two batches of different sizes."""
    pairs = zip(_get_batch_tensors(batch), _get_batch_tensors(smaller), strict=False)
    axes = (axis for x, other in pairs for axis in zip(x.shape[1:], other.shape[1:], strict=False))
    return batch.can_split and (len(batch), len(smaller)) not in axes


def _get_batch_tensors(batch: Batch) -> tuple[Tensor, ...]:
    return batch.tensors if batch.y is None else (*batch.tensors, batch.y)
