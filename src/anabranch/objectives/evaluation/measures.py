"""How good a model is on a set of examples: a classifier's errors and loss, an RBM's reconstructions."""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils._pytree import tree_map_only

from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.models.rbm import bernoulli
from anabranch.objectives import Loss, Outputs
from anabranch.objectives.evaluation.running_loss import MOST_BYTES, RunningLoss, join_outputs
from anabranch.types import Batch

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
