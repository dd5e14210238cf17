"""How good a model is on a set of examples: a classifier's errors and loss, an RBM's reconstructions."""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils._pytree import tree_leaves, tree_map

from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.models.rbm import bernoulli
from anabranch.objectives import Loss, Outputs
from anabranch.types import Batch

CHUNK = 2000  # rows of one forward pass
MOST_BYTES = 2**29  # of outputs that are kept for a loss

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
    """The value of `loss` for all examples with targets.

    It is given all of them at once, for it may have a divisor of its own, such as the number of labels that count.
    Where it cannot take them, or where their outputs have more than `most` bytes, it is the mean over parts.
    """
    total, examples = 0.0, 0
    outputs, targets = list[Any](), list[Tensor]()
    with evaluating(network):
        for batch in batches:
            if batch.y is None:
                continue
            with torch.no_grad():
                outputs.append(batch.through(network))
            targets.append(batch.y)
            examples += len(batch)
            if sum(leaf.nbytes for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor)) > most:
                total += _summed(loss, outputs, targets)
                outputs, targets = [], []
        total += _summed(loss, outputs, targets) if targets else 0.0
    return total / examples


def measured(network: nn.Module, metric: Metric, batches: Iterable[Batch]) -> float | None:
    """What `metric` says of all outputs and targets together; None where that is no finite number."""
    known = [batch for batch in batches if batch.y is not None]
    with evaluating(network), torch.no_grad():
        outputs = [batch.through(network) for batch in known]
        whole = tree_map(lambda *rows: torch.cat(rows).cpu(), *outputs)  # a metric may be NumPy's
        found = float(metric(whole, torch.cat([batch.y for batch in known if batch.y is not None]).cpu()))
    return found if math.isfinite(found) else None


def _summed(loss: Loss, outputs: list[Any], targets: list[Tensor]) -> float:
    """The loss of these parts together, times their examples."""
    parts = list(zip(outputs, targets, strict=True))
    leaves = [(leaf, len(y)) for output, y in parts for leaf in tree_leaves(output)]
    if len(parts) > 1 and all(isinstance(leaf, Tensor) and leaf.shape[:1] == (rows,) for leaf, rows in leaves):
        with suppress(Exception):  # a user's code may raise anything: of so many examples at once, too
            whole = tree_map(lambda *rows: torch.cat(rows), *outputs)  # sentences are padded batch by batch
            return _value(loss, whole, torch.cat(targets)) * sum(map(len, targets))
    return sum(_value(loss, output, y) * len(y) for output, y in parts)


def _value(loss: Loss, output: Any, targets: Tensor) -> float:
    return float(loss(output, targets).detach())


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
