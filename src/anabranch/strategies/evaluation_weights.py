"""The weights to evaluate at the end of an epoch, for strategies whose workers hold different weights."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import Tensor

from anabranch.comm.base import Communicator

EvaluationWeights = Callable[[Communicator], Tensor]
"""A collective function that returns the final weights [P] if training stopped now. All ranks get the same result."""


def mean_of(w: Tensor) -> EvaluationWeights:
    """Return a function that averages the weights `w` over all ranks, so that the average can be evaluated.

    Pass it to `Task.evaluate_with`.

    `w` has shape [P].
    """

    def mean(comm: Communicator) -> Tensor:
        average = w.clone()
        comm.allreduce(average, op="mean")
        return average

    return mean


@contextmanager
def swap_weights(w: Tensor, other: Tensor) -> Iterator[None]:
    """Overwrite the weights `w` with `other` for the duration of the context, then restore them."""
    original = w.clone()
    w.copy_(other)
    try:
        yield
    finally:
        w.copy_(original)


lent = swap_weights  # deprecated
