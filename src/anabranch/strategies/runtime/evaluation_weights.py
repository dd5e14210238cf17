"""The weights to evaluate at the end of an epoch, for strategies whose workers hold different weights."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from anabranch.comm.base import Communicator

EvaluationWeights = Callable[[Communicator], Tensor]
"""A collective function that returns the final weights [P] if training stopped now. All ranks get the same result."""


def overwriting(function: EvaluationWeights) -> EvaluationWeights:
    """Mark `function` as one that, given `overwrite=True`, may use the objective's weights as its only buffer."""
    vars(function)["can_overwrite"] = True
    return function


def store_evaluation_weights(function: EvaluationWeights, comm: Communicator, weights: Tensor) -> None:
    """Replace the objective's `weights` with those from `function`, if possible without a copy. Collective."""
    options = {"overwrite": True} if getattr(function, "can_overwrite", False) else {}
    weights.copy_(function(comm, **options))


def mean_of(w: Tensor) -> EvaluationWeights:
    """Return a function that averages the weights `w` over all ranks, so that the average can be evaluated.

    Pass it to `Task.evaluate_with`.

    `w` has shape [P].
    """

    @overwriting
    def mean(comm: Communicator, *, overwrite: bool = False) -> Tensor:
        average = w if overwrite else w.clone()
        comm.allreduce(average, op="mean")
        return average

    return mean


def extrapolate_mean(w: Tensor, start: Tensor, gain: float) -> EvaluationWeights:
    """Like `mean_of`, but with the mean's distance from `start` [P] multiplied by `gain`."""

    @overwriting
    def extrapolated(comm: Communicator, *, overwrite: bool = False) -> Tensor:
        comm.allreduce(mean := w if overwrite else w.clone(), op="mean")
        return torch.lerp(start, mean, gain, out=mean)

    return extrapolated


@contextmanager
def swap_weights(w: Tensor, other: Tensor) -> Iterator[None]:
    """Overwrite the weights `w` with `other` for the duration of the context, then restore them."""
    original = w.clone()
    w.copy_(other)
    try:
        yield
    finally:
        w.copy_(original)
