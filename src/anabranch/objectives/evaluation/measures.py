"""Evaluation of a model over a whole dataset: loss, classification error, custom metrics and reconstruction error."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils._pytree import tree_map, tree_map_only

from anabranch.data import Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.models.rbm import bernoulli
from anabranch.objectives import Loss, Outputs
from anabranch.objectives.evaluation.losses import ScoredBatch, WeightedMean, iter_scored_batches, measure_loss
from anabranch.objectives.evaluation.running_loss import MAX_OUTPUT_BYTES, join_outputs
from anabranch.objectives.model_loss import ModelLoss, logits_of
from anabranch.types import Batch

EVAL_BATCH_SIZE = 2000  # examples in one forward pass of a built-in model

Metric = Callable[[Any, Tensor], Any]
"""Function that maps the outputs and targets of all examples to a number or a one-element tensor."""


@torch.no_grad()
def classification_error(network: nn.Module, batches: Iterable[Batch]) -> float:
    """Return the fraction of examples whose predicted class (the largest logit) differs from their label."""
    wrong, total = 0, 0
    with evaluating(network):
        for batch in batches:
            wrong += int((logits_of(batch.through(network)).argmax(dim=1) != batch.y).sum())
            total += len(batch)
    return wrong / total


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
    network: nn.Module, metric: Metric, batches: Iterable[Batch], loss: Loss | None = None
) -> float | None:
    """Compute `metric(outputs, targets)` over all batches together, on the CPU. Return None if it is not finite.

    The outputs are not kept in two cases. A metric with `reset`, `update` and `compute` is updated batch by batch. If
    `loss` is a `ModelLoss` per token, the metric is computed for each batch and averaged over the tokens.
    """
    outputs, targets, mean = list[Any](), list[Tensor](), WeightedMean()
    stateful: Any = metric if is_stateful_metric(metric) else None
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
            elif scored.shift is None:
                outputs.append(_without_batch_summaries(output))
                targets.append(y)
            elif scored.count:
                mean.add(float(metric(output, y)), scored.count)
            del scored, output
        if stateful is not None:
            value = float(stateful.compute())
        elif outputs:
            value = float(metric(join_outputs(outputs, [len(y) for y in targets]), torch.cat(targets)))
        else:
            value = mean.value
    return value if math.isfinite(value) else None


def is_stateful_metric(metric: object) -> bool:
    """Return whether `metric` accumulates its value over batches, as the metrics of TorchMetrics do."""
    return all(callable(getattr(metric, name, None)) for name in ("reset", "update", "compute"))


def _without_batch_summaries(output: Any) -> Any:
    """Replace the fields of an output object that cannot be concatenated, such as its loss and cache, with None."""
    if logits_of(output) is output:
        return output
    return tree_map(lambda x: x if isinstance(x, Tensor) and x.ndim else None, output)


@torch.no_grad()
def squared_output_error(
    network: nn.Module, batches: Iterable[Batch], outputs: Outputs = "softmax"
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
            output = (
                logits.softmax(dim=1) if outputs == "softmax" else logits if outputs == "linear" else logits.sigmoid()
            )
            if batch.y is not None:
                target = batch.y if batch.y.dim() > 1 else F.one_hot(batch.y, output.shape[1])
                squared += float((output - target).square_().sum(dtype=torch.float64))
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
        batch = examples.take(chunk, dtype)
        if all(x.shape[:1] == chunk.shape for x in _get_batch_tensors(batch)):
            yield from batch.split(-(-len(chunk) // size))
        else:  # the examples are not on the first axis
            yield from (examples.take(index, dtype) for index in _split_evenly(chunk, size))


def _get_batch_tensors(batch: Batch) -> tuple[Tensor, ...]:
    return batch.tensors if batch.y is None else (*batch.tensors, batch.y)
