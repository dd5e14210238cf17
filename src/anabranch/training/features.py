"""What a convolutional network makes of one example: the maps between its layers, as hooks on its modules see them."""

import math
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.data import Examples
from anabranch.models.convolutional.modules import LocallyConnected, PartialConvolution
from anabranch.models.modes import evaluating

MOST_LAYERS = 12
MOST_MAPS = 16  # of a layer
MOST_PIXELS = 64  # along a side
CONVOLUTIONS = (nn.Conv2d, nn.ConvTranspose2d, LocallyConnected, PartialConvolution)


@dataclass(frozen=True, eq=False)
class FeatureMaps:
    """What comes out of a convolutional layer.

    Attributes:
        layer: its number among the convolutional layers, from 1.
        modules: the kinds of those that the example has passed, from the convolution to the last before the next.
        shape: (maps, height, width) of all.
        maps: the numbers of those that are kept, the most active first.
        values: [kept, height, width] float32; of large maps the means of windows.
    """

    layer: int
    modules: tuple[str, ...]
    shape: tuple[int, ...]
    maps: list[int]
    values: Tensor


@dataclass(eq=False)
class Features:
    """What was seen of an example on its way through a network.

    Attributes:
        pixels: how many numbers the example has.
        picture: (channels, height, width) in which it came to the first convolution; None: not seen.
        layers: the convolutional ones, in the order in which they were called.
        convolutions: how many were called; those that leave single pixels have no maps.
        first: the first module called that has a matrix of weights, or filters.
    """

    pixels: int = 0
    picture: tuple[int, ...] | None = None
    layers: list[FeatureMaps] = field(default_factory=list)
    convolutions: int = 0
    first: nn.Module | None = None
    _goes_on: bool = False

    def as_json(self) -> dict[str, Any]:
        """All but the values, for `evaluation.json`; empty of a network without convolutions."""
        maps = [
            {"layer": one.layer, "modules": one.modules, "shape": one.shape, "maps": one.maps} for one in self.layers
        ]
        return {"convolutions": self.convolutions, "feature_maps": maps} if self.convolutions else {}

    def tensors(self) -> dict[str, Tensor]:
        """The values, for `pictures.safetensors`."""
        return {f"maps.{one.layer}": one.values for one in self.layers}

    def see(self, module: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        """Note the output of a module; a forward hook."""
        begins, weight = isinstance(module, CONVOLUTIONS), getattr(module, "weight", None)
        if self.first is None and isinstance(weight, Tensor) and weight.ndim > 1:
            self.first = module
        if not self.convolutions and self.picture is None:
            passed = [x for x in (inputs if begins else (*inputs, output)) if _is_picture(x)]
            self.picture = next((tuple(x.shape[1:]) for x in passed if x.numel() == self.pixels), None)
        self.convolutions += begins
        self._goes_on = _is_picture(output) and (
            begins or (self._goes_on and output.shape[1] == self.layers[-1].shape[0])
        )
        if self._goes_on:
            before = () if begins else self.layers.pop().modules
            self.layers.append(_most_active(output[0], self.convolutions, (*before, type(module).__name__)))


@torch.no_grad()
def features(network: nn.Module, examples: Examples, dtype: torch.dtype) -> Features:
    """What `network` makes of the first example, in `dtype`; nothing of a network without convolutions.

    Of more than MOST_LAYERS layers those are kept that lie evenly from the first to the last.
    """
    found = Features()
    if not any(isinstance(module, CONVOLUTIONS) for module in network.modules()):
        return found
    # A user's code may raise anything, and the run is finished: what was seen until then is right all the same.
    with suppress(Exception), evaluating(network), ExitStack() as hooks:
        batch = examples.take(torch.arange(1), dtype)
        found.pixels = batch.x.numel()
        for module in network.modules():
            if isinstance(module, CONVOLUTIONS) or not any(module.children()):
                hooks.enter_context(module.register_forward_hook(found.see))
        batch.through(network)
    last = len(found.layers) - 1
    if last >= MOST_LAYERS:
        found.layers = [found.layers[round(n * last / (MOST_LAYERS - 1))] for n in range(MOST_LAYERS)]
    return found


def _is_picture(value: Any) -> bool:
    """Whether it is [1, channels, height, width], of more than single pixels."""
    return isinstance(value, Tensor) and value.ndim == 4 and len(value) == 1 and value.shape[2:].numel() > 1


def _most_active(maps: Tensor, layer: int, modules: tuple[str, ...]) -> FeatureMaps:
    """Those of the largest norm. They are copied, for the next module may write over them."""
    chosen = maps.float().flatten(1).norm(dim=1).argsort(descending=True, stable=True)[:MOST_MAPS]
    window = math.ceil(max(maps.shape[1:]) / MOST_PIXELS)
    values = F.avg_pool2d(maps[chosen].float(), window, ceil_mode=True)
    return FeatureMaps(layer, modules, tuple(maps.shape), chosen.tolist(), values)
