"""Sharding of individual layers for tensor parallelism.

Custom layers implement the `Divisible` protocol. It follows DistBelief (Dean et al. 2012, section 3), where users
define a layer's computation and its forward and backward messages. This module also shards torch and built-in layers.
"""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from anabranch.models.convolutional.modules import Contrast, LocallyConnected, ScaledTanh
from anabranch.models.parallel.layout import ROWS, UNITS, Interval, Shape, is_image_shape
from anabranch.utils.torch_compat import get_parameter_table, set_parameter_table

SliceSpecs = Mapping[str, tuple[int, int, int]]
"""Mapping from the name of each sharded parameter to its slice (dimension, start, stop)."""

ELEMENTWISE_LAYERS = (
    *(nn.ReLU, nn.Sigmoid, nn.Tanh, nn.Identity, nn.GELU, nn.LeakyReLU, nn.ELU, nn.SELU, nn.SiLU, nn.Softplus),
    *(nn.Hardtanh, nn.ReLU6, nn.LogSigmoid, nn.Softsign, nn.Dropout, ScaledTanh, Contrast),
)
_POOLING = (nn.MaxPool2d, nn.AvgPool2d)
_CHANNELWISE = (*_POOLING, nn.AdaptiveMaxPool2d, nn.AdaptiveAvgPool2d)


@runtime_checkable
class Divisible(Protocol):
    """Protocol for a layer that supports tensor parallelism, where each rank computes a slice of the outputs."""

    @property
    def cut_axis(self) -> int:
        """Axis along which the layer's output is sharded: 1 for units or channels, 2 for image rows."""
        ...

    def needs(self, start: int, stop: int) -> Interval | None:
        """Return the range of the layer's inputs that is needed to compute its outputs `start:stop`.

        The range is along `cut_axis`. None means that the whole input is needed.
        """
        ...

    def pieces(self, start: int, stop: int) -> SliceSpecs:
        """Return the slice of each parameter that is needed to compute the layer's outputs `start:stop`.

        Each slice is a tuple (dimension, start, stop).
        The keys are parameter names. Unlisted parameters are replicated on all ranks, and their gradients are summed.
        """
        ...

    def part(self, start: int, stop: int) -> nn.Module:
        """Return a module that computes only the outputs `start:stop` of this layer.

        Its input is the range of the layer's input that `needs` returns.

        Its parameters must have the same names as the layer's. The caller replaces them with this rank's shards.
        """
        ...


@dataclass(frozen=True)
class _UnitSharding:
    """Adapter that shards a linear or convolutional layer and its weights by output units or channels."""

    module: nn.Module
    cut_axis: int = UNITS

    def needs(self, _start: int, _stop: int) -> Interval | None:
        return None

    def pieces(self, start: int, stop: int) -> SliceSpecs:
        return dict.fromkeys(("weight", "bias"), (0, start, stop))

    def part(self, _start: int, _stop: int) -> nn.Module:
        """Return a shallow copy of the layer, into which the caller puts this rank's parameter shards.

        The shapes of those parameters determine the number of output units.
        """
        return copy.copy(self.module)


@dataclass(frozen=True)
class _ChannelSharding:
    """Adapter that shards a parameter-free layer, such as pooling, that processes each channel independently."""

    module: nn.Module
    cut_axis: int = UNITS

    def needs(self, start: int, stop: int) -> Interval:
        return start, stop

    def pieces(self, _start: int, _stop: int) -> SliceSpecs:
        return {}

    def part(self, _start: int, _stop: int) -> nn.Module:
        return copy.copy(self.module)


@dataclass(frozen=True)
class _RowSharding:
    """Adapter that shards a sliding-window layer, such as convolution or pooling, by image rows.

    Attributes:
        module: Unsharded layer.
        height: Number of input rows.
        size: Number of input rows that one window spans.
        stride: Vertical stride between windows.
        padding: Number of zero rows above and below the image.
        columns: Number of output columns of a locally connected layer, or 0 if all positions share their weights.
    """

    module: nn.Module
    height: int
    size: int
    stride: int
    padding: int = 0
    columns: int = 0
    cut_axis: int = ROWS

    def needs(self, start: int, stop: int) -> Interval:
        """Return the input rows that output rows `start:stop` read, clipped to the image."""
        first, last = self._compute_input_rows(start, stop)
        return min(max(0, first), self.height), max(0, min(self.height, last))

    def pieces(self, start: int, stop: int) -> SliceSpecs:
        """Return the parameter slices needed to compute the output rows `start:stop`.

        Only locally connected layers have such slices. Convolution filters are replicated on all ranks.
        """
        if not self.columns:
            return {}
        return {"weight": (0, start * self.columns, stop * self.columns), "bias": (1, start, stop)}

    def part(self, start: int, stop: int) -> nn.Module:
        """Return a copy of the layer that computes only the output rows `start:stop`.

        It adds vertical padding only at the top and bottom edges of the full image.
        """
        module = copy.copy(self.module)
        if isinstance(module, LocallyConnected):
            module.shape = module.shape[0], stop - start, module.shape[2]
        if not self.padding:
            return module
        first, last = self._compute_input_rows(start, stop)
        above, below = max(0, min(0, last) - first), max(0, last - max(self.height, first))
        columns = module.padding[1] if isinstance(module.padding, tuple) else self.padding
        module.padding = (0, columns)  # type: ignore[assignment] # This attribute is not a tensor.
        return _Padded(module, above, below)

    def _compute_input_rows(self, start: int, stop: int) -> Interval:
        """Return the input rows that output rows `start:stop` read, including padding rows outside the image."""
        return start * self.stride - self.padding, (stop - 1) * self.stride - self.padding + self.size


class _Padded(nn.Module):
    """Wrapper that pads a batch of images with zero rows at the top and bottom, and then applies `module`."""

    def __init__(self, module: nn.Module, above: int, below: int) -> None:
        super().__init__()
        self.module, self.rows = module, (0, 0, above, below)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.module(nn.functional.pad(x, self.rows))
        return outputs


def shard_by_units(module: nn.Module, inputs: Shape) -> Divisible | None:
    """Return an adapter that shards `module` by output units or channels, or None if that is unsupported.

    `inputs` is the input shape of one example.
    """
    if isinstance(module, Divisible):
        return module if module.cut_axis == UNITS else None
    if type(module) is nn.Linear:
        return _UnitSharding(module, len(inputs))
    if not is_image_shape(inputs):
        return None
    if type(module) is nn.Conv2d and module.groups == 1:
        return _UnitSharding(module)
    return _ChannelSharding(module) if type(module) in _CHANNELWISE else None


def shard_by_rows(module: nn.Module, inputs: Shape) -> Divisible | None:
    """Return an adapter that shards `module` by image rows, or None if that is unsupported.

    `inputs` is the input shape of one example.
    """
    if not is_image_shape(inputs):
        return None
    height = inputs[1]
    if isinstance(module, Divisible):
        return module if module.cut_axis == ROWS else None
    if type(module) is LocallyConnected:
        return _RowSharding(module, height, module.size, module.stride, module.padding, module.shape[2])
    if type(module) is nn.Conv2d and module.padding_mode == "zeros" and not isinstance(module.padding, str):
        size = _compute_kernel_height(module.kernel_size, module.dilation)
        return _RowSharding(module, height, size, module.stride[0], module.padding[0])
    if type(module) in _POOLING and _get_vertical(module.padding) == 0:
        size = _compute_kernel_height(module.kernel_size, getattr(module, "dilation", 1))
        return _RowSharding(module, height, size, _get_vertical(module.stride))
    if type(module) is nn.LocalResponseNorm:
        return _RowSharding(module, height, 1, 1)
    return None


def _copy_parameters(module: nn.Module, pieces: SliceSpecs) -> list[tuple[str, nn.Parameter]]:
    """Return named copies of the parameters of `module`, each cut down to its slice in `pieces`.

    Parameters that `pieces` does not list are copied in full.
    """
    copies = []
    for name, parameter in module.named_parameters():
        values = parameter.detach()
        if name in pieces:
            axis, start, stop = pieces[name]
            values = values.narrow(axis, start, stop - start)
        copies.append(
            (name, nn.Parameter(values.clone(memory_format=torch.contiguous_format), parameter.requires_grad))
        )
    return copies


def build_layer_shard(module: nn.Module, sharding: Divisible, interval: Interval) -> nn.Module:
    """Build the shard of `module` that computes the outputs in `interval`, with its own copy of the parameters."""
    shard = sharding.part(*interval)
    parameters = dict(_copy_parameters(module, sharding.pieces(*interval)))
    inner = shard.module if isinstance(shard, _Padded) else shard
    for name, parameter in parameters.items():
        _set_parameter(inner, name, parameter)
    return shard


def _set_parameter(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    *path, last = name.split(".")
    for child_name in path:
        module = module.get_submodule(child_name)
    set_parameter_table(module, {**get_parameter_table(module), last: parameter})


def _compute_kernel_height(size: Any, dilation: Any) -> int:
    """Return the number of input rows that a kernel spans, including dilation."""
    return (_get_vertical(size) - 1) * _get_vertical(dilation) + 1


def _get_vertical(size: Any) -> int:
    return int(size[0] if isinstance(size, tuple) else size)
