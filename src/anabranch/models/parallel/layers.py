"""How a layer is computed in parts, each on a rank of its own.

`Divisible` is the protocol for a layer of a user's own, after DistBelief (Dean et al. 2012, section 3), whose users say
what the nodes of a layer compute, and what goes up and down. The layers of torch and ours are here.
"""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from anabranch.models.convolutional.modules import Contrast, LocallyConnected, ScaledTanh
from anabranch.models.parallel.layout import ROWS, UNITS, Interval, Shape, is_picture

Pieces = Mapping[str, tuple[int, int, int]]
"""Of each parameter that is cut: the dimension, and from where to where."""

ON_EACH_VALUE = (
    *(nn.ReLU, nn.Sigmoid, nn.Tanh, nn.Identity, nn.GELU, nn.LeakyReLU, nn.ELU, nn.SELU, nn.SiLU, nn.Softplus),
    *(nn.Hardtanh, nn.ReLU6, nn.LogSigmoid, nn.Softsign, nn.Dropout, ScaledTanh, Contrast),
)
_POOLING = (nn.MaxPool2d, nn.AvgPool2d)
_ON_EACH_MAP = (*_POOLING, nn.AdaptiveMaxPool2d, nn.AdaptiveAvgPool2d)


@runtime_checkable
class Divisible(Protocol):
    """A layer that can be computed in parts."""

    @property
    def cut_axis(self) -> int:
        """That of its outputs [batch, …] along which it is cut: 1 for units, 2 for the rows of a picture."""
        ...

    def needs(self, start: int, stop: int) -> Interval | None:
        """Which interval of the inputs, along the same axis, the outputs from `start` to `stop` need; None: all."""
        ...

    def pieces(self, start: int, stop: int) -> Pieces:
        """What these outputs need of each parameter that is cut. All others are on every rank, and learn together."""
        ...

    def part(self, start: int, stop: int) -> nn.Module:
        """What computes these outputs from what they need. Its parameters have the layer's names, and are replaced."""
        ...


@dataclass(frozen=True)
class _Part:
    """A `module` that computes some of its units, which lie along `cut_axis`, where it has their parameters."""

    module: nn.Module
    cut_axis: int = UNITS

    def needs(self, _start: int, _stop: int) -> Interval | None:
        """All."""
        return None

    def pieces(self, start: int, stop: int) -> Pieces:
        """The units' own."""
        return dict.fromkeys(("weight", "bias"), (0, start, stop))

    def part(self, _start: int, _stop: int) -> nn.Module:
        """The same, for its parameters say how many units there are."""
        return copy.copy(self.module)


@dataclass(frozen=True)
class _Maps:
    """A `module` without weights that computes each map of a picture by itself."""

    module: nn.Module
    cut_axis: int = UNITS

    def needs(self, start: int, stop: int) -> Interval:
        """The same ones."""
        return start, stop

    def pieces(self, _start: int, _stop: int) -> Pieces:
        """None."""
        return {}

    def part(self, _start: int, _stop: int) -> nn.Module:
        return copy.copy(self.module)


@dataclass(frozen=True)
class _Window:
    """Windows over the rows of a picture `height` pixels high: of filters, or of pooling.

    Attributes:
        module: which computes them.
        height: of its inputs.
        size: of a window.
        stride: between two.
        padding: zeros above and below.
        columns: places in a row, where each has weights of its own; else 0.
    """

    module: nn.Module
    height: int
    size: int
    stride: int
    padding: int = 0
    columns: int = 0
    cut_axis: int = ROWS

    def needs(self, start: int, stop: int) -> Interval:
        """From the first row of the first window to the last of the last, as far as there are any."""
        first, last = self._rows(start, stop)
        return min(max(0, first), self.height), max(0, min(self.height, last))

    def pieces(self, start: int, stop: int) -> Pieces:
        """Those of the places; filters are on every rank."""
        if not self.columns:
            return {}
        return {"weight": (0, start * self.columns, stop * self.columns), "bias": (1, start, stop)}

    def part(self, start: int, stop: int) -> nn.Module:
        """The same without zeros above and below, but for those that these windows see."""
        module = copy.copy(self.module)
        if isinstance(module, LocallyConnected):
            module.shape = module.shape[0], stop - start, module.shape[2]
        if not self.padding:
            return module
        first, last = self._rows(start, stop)
        above, below = max(0, min(0, last) - first), max(0, last - max(self.height, first))
        columns = module.padding[1] if isinstance(module.padding, tuple) else self.padding
        module.padding = (0, columns)  # type: ignore[assignment] # no parameter
        return _Padded(module, above, below)

    def _rows(self, start: int, stop: int) -> Interval:
        """What these windows see, padding included: it begins above the picture, and ends below it."""
        return start * self.stride - self.padding, (stop - 1) * self.stride - self.padding + self.size


class _Padded(nn.Module):
    """`module` behind some rows of zeros."""

    def __init__(self, module: nn.Module, above: int, below: int) -> None:
        super().__init__()
        self.module, self.rows = module, (0, 0, above, below)

    def forward(self, x: Tensor) -> Tensor:
        """From [batch, channels, height, width]."""
        found: Tensor = self.module(nn.functional.pad(x, self.rows))
        return found


def by_units(module: nn.Module, inputs: Shape) -> Divisible | None:
    """`module` cut by units, by filters or by maps, where an example has the shape `inputs`; None if it cannot be."""
    if isinstance(module, Divisible):
        return module if module.cut_axis == UNITS else None
    if type(module) is nn.Linear:
        return _Part(module, len(inputs))
    if not is_picture(inputs):
        return None
    if type(module) is nn.Conv2d and module.groups == 1:
        return _Part(module)
    return _Maps(module) if type(module) in _ON_EACH_MAP else None


def by_rows(module: nn.Module, inputs: Shape) -> Divisible | None:
    """`module` cut by the rows of a picture of the shape `inputs`; None if it cannot be."""
    if not is_picture(inputs):
        return None
    height = inputs[1]
    if isinstance(module, Divisible):
        return module if module.cut_axis == ROWS else None
    if type(module) is LocallyConnected:
        return _Window(module, height, module.size, module.stride, module.padding, module.shape[2])
    if type(module) is nn.Conv2d and module.padding_mode == "zeros" and not isinstance(module.padding, str):
        size = _reach(module.kernel_size, module.dilation)
        return _Window(module, height, size, module.stride[0], module.padding[0])
    if type(module) in _POOLING and _first(module.padding) == 0:
        size = _reach(module.kernel_size, getattr(module, "dilation", 1))
        return _Window(module, height, size, _first(module.stride))
    if type(module) is nn.LocalResponseNorm:
        return _Window(module, height, 1, 1)
    return None


def holding(module: nn.Module, pieces: Pieces) -> list[tuple[str, nn.Parameter]]:
    """Copies of what `pieces` name of a module's parameters, and of all others, by their names."""
    found = []
    for name, parameter in module.named_parameters():
        own = parameter.detach()
        if name in pieces:
            axis, start, stop = pieces[name]
            own = own.narrow(axis, start, stop - start)
        found.append((name, nn.Parameter(own.clone(memory_format=torch.contiguous_format), parameter.requires_grad)))
    return found


def part_of(module: nn.Module, way: Divisible, interval: Interval) -> nn.Module:
    """What computes these outputs of `module`, with parameters of its own."""
    made = way.part(*interval)
    own = dict(holding(module, way.pieces(*interval)))
    inner = made.module if isinstance(made, _Padded) else made
    for name, parameter in own.items():
        _place(inner, name, parameter)
    return made


def _place(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    *path, last = name.split(".")
    for each in path:
        module = module.get_submodule(each)
    module._parameters = {**module._parameters, last: parameter}  # a copy of a module shares them with it


def _reach(size: Any, dilation: Any) -> int:
    """How many rows a window spans."""
    return (_first(size) - 1) * _first(dilation) + 1


def _first(size: Any) -> int:
    return int(size[0] if isinstance(size, tuple) else size)
