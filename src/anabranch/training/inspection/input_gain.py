"""Measurement of the factor by which a user's module scales its input, such as the 1/255 of many image networks."""

from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.models.trial import without_compiling
from anabranch.training.inspection.model_checks import OperationWatch, run_trial_forward
from anabranch.types import Batch
from anabranch.utils.torch_compat import tree_leaves

_PROBED_VALUES = (0.0, 128.0, 256.0)
_MAX_GAIN = 1 / 15  # A smaller divisor does not suit any kind of pixels.
_MIN_GAIN = 1e-6  # Anything less is the rounding of a module that removes the mean.
_MAX_SCALED_VALUE = 17.0
_LINEARITY = 0.05


class _FirstLayer(OperationWatch):
    """A mode that keeps what has become of the input `x` when it first meets a parameter of `module`."""

    def __init__(self, module: nn.Module, x: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        # Holding the tensors keeps their `id()` unique.
        self._from_input = {id(x): x}
        self._from_weights: dict[int, Tensor] = {id(p): p for p in module.parameters()}
        self.arrived: Tensor | None = None

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self.arrived is not None:
            return func(*args, **kwargs or {})
        operands = tree_leaves((args, kwargs))
        inputs = [x for x in operands if id(x) in self._from_input]
        has_weights = any(id(x) in self._from_weights for x in operands)
        if inputs and has_weights:
            self.arrived = inputs[0].cpu().double().clone()
        result = func(*args, **kwargs or {})
        if inputs or has_weights:
            derived = self._from_input if inputs else self._from_weights
            derived |= {id(x): x for x in tree_leaves(result) if isinstance(x, Tensor)}
        return result


def find_own_scaling(module: nn.Module, batch: Batch, largest: float, max_batch: int | None = None) -> float | None:
    """Return the factor by which `module` scales raw values up to `largest` for its first layer, or else None.

    Only the shape and the dtype of the floating-point `batch` are used.
    """
    arrived = dict[float, Tensor | None]()

    def forward(part: Batch) -> None:
        value = float(part.x.flatten()[0])
        with without_compiling(), _FirstLayer(module, part.x) as watch:
            part.through(module)
        arrived[value] = watch.arrived

    with suppress(Exception):  # Other code reports the errors of a module.
        for value in _PROBED_VALUES:
            run_trial_forward(module, Batch(torch.full_like(batch.x, value)), max_batch, forward)
        low, middle, high = torch.stack([x for x in arrived.values() if x is not None])
        spread = float((high - low).abs().max())
        is_linear = float((middle - (low + high) / 2).abs().max()) < _LINEARITY * spread
        gain = spread / _PROBED_VALUES[-1]
        if is_linear and _MIN_GAIN < gain < _MAX_GAIN and gain * largest < _MAX_SCALED_VALUE:
            return gain
    return None
