"""Support for modules that end in a softmax or a sigmoid, and so return probabilities where logits are expected.

Such a module may still return logits in training mode. So each conversion looks at the values, and leaves logits alone.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

FinalActivation = Literal["final softmax", "final sigmoid"]

_SUM_TOLERANCE = 0.02  # for half precision
_LEAST_PROBABILITY = 1e-30  # Its logarithm and that one's gradient are finite in float32.


def to_log_probabilities(outputs: Tensor, activation: FinalActivation) -> Tensor:
    """Return the logarithms of the probabilities `outputs` [batch, classes, …], normalized over the classes."""
    x = _widen(outputs)
    return _log(x).log_softmax(1).where(_are_probabilities(x, activation), x)


def to_log_odds(outputs: Tensor, activation: FinalActivation) -> Tensor:
    """Return the values whose sigmoids are the probabilities `outputs`."""
    x = _widen(outputs)
    return (_log(x) - _log(1 - x)).where(_are_probabilities(x, activation), x)


def _widen(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))


def _log(x: Tensor) -> Tensor:
    return x.clamp_min(_LEAST_PROBABILITY).log()


def _are_probabilities(x: Tensor, activation: FinalActivation) -> Tensor:
    """Return whether `activation` can have produced `x`, as a tensor, because a bool would wait for a GPU."""
    is_in_range = ((x >= 0) & (x <= 1)).all()
    if activation == "final sigmoid" or x.ndim < 2:
        return is_in_range & x.any()  # A layer that is initialized with zeros gives logits.
    return is_in_range & ((x.sum(1) - 1).abs() < _SUM_TOLERANCE).all()


@dataclass(frozen=True)
class LossOfProbabilities:
    """A user's loss `function`, in which torch's losses for logits accept the outputs of the module's `activation`."""

    function: Callable[[Any, Tensor], Tensor]
    activation: FinalActivation

    def __call__(self, output: Any, targets: Tensor) -> Tensor:
        with _Converting(self.activation):
            return self.function(output, targets)


class _Converting(TorchFunctionMode):
    def __init__(self, activation: FinalActivation) -> None:
        super().__init__()
        self._activation = activation

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (F.cross_entropy, F.nll_loss) and args[0].ndim > 1:
            args = (to_log_probabilities(args[0], self._activation), *args[1:])
        elif func is F.binary_cross_entropy_with_logits:
            args = (to_log_odds(args[0], self._activation), *args[1:])
        return func(*args, **kwargs or {})
