"""Convolutional networks near the speed of their matrix products, inside torch's differentiation.

What torch loses on a CPU is lost around the products. So here

- pictures lie in memory with the channels of a pixel side by side;
- the first convolution, whose few channels torch's own handles badly, is one product with the windows as columns;
- biases, rectified units and maximum pooling are one pass forward and one back.

All other layers are computed as they are. The results are those of the network itself, within rounding.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn import functional as F

from anabranch.kernels import OFF, Array, Memory, pool, unpool, windows
from anabranch.models.convolutional import ConvolutionalNetwork
from anabranch.models.convolutional.description import pooled
from anabranch.models.modes import hooked
from anabranch.objectives.base import Precision, pattern_dtype

Stage = Callable[[Tensor], Tensor]
_NARROW = 50  # values of a window, up to which a product with columns is faster than torch's own convolution


def faster(network: nn.Module, precision: Precision) -> Stage | None:
    """What computes `network` in training where that is one of ours; else None."""
    if type(network) is not ConvolutionalNetwork or any(map(hooked, network.modules())):
        return None
    if any(p.device.type != "cpu" for p in network.parameters()):  # where there are no kernels of ours
        return None
    return partial(_in_turn, list(_stages(list(network), pattern_dtype(precision))))


def _in_turn(stages: Sequence[Stage], x: Tensor) -> Tensor:
    for stage in stages:
        x = stage(x)
    return x


def _stages(layers: Sequence[nn.Module], dtype: torch.dtype) -> Iterator[Stage]:
    while layers:
        match layers:
            case [
                nn.Unflatten() as rows,
                nn.Conv2d() as convolution,
                nn.ReLU(),
                nn.MaxPool2d() as pooling,
                *layers,
            ] if _is_narrow(convolution) and _is_small(pooling):
                yield partial(_by_columns, convolution, rows.unflattened_size, dtype)
                yield partial(_pooled, convolution, pooling)
            case [nn.Conv2d() as convolution, *layers] if _skips_pixels(convolution):
                yield partial(_map_by_map, convolution)
            case [nn.Conv2d() as convolution, nn.ReLU(), nn.MaxPool2d() as pooling, *layers] if _is_small(pooling):
                yield partial(_unbiased, convolution)
                yield partial(_pooled, convolution, pooling)
            case [nn.Unflatten() as rows, *layers]:
                yield partial(_side_by_side, rows)
            case [layer, *layers]:
                yield layer


def _side_by_side(rows: nn.Unflatten, x: Tensor) -> Tensor:
    return rows(x).contiguous(memory_format=torch.channels_last)  # type: ignore[no-any-return]


def _map_by_map(convolution: nn.Conv2d, x: Tensor) -> Tensor:
    """In torch's usual layout; a copy, for what has a single channel counts as laid out either way."""
    found: Tensor = convolution(x.clone(memory_format=torch.contiguous_format))
    return found.contiguous(memory_format=torch.channels_last)


def _skips_pixels(convolution: nn.Conv2d) -> bool:
    """Whether the filters' gradient may write past its memory where channels lie side by side: oneDNN's, of few."""
    return convolution.kernel_size == (1, 1) and convolution.stride != (1, 1)


def _is_narrow(convolution: nn.Conv2d) -> bool:
    """Whether windows are faster as columns than by torch's own convolution."""
    return math.prod(convolution.weight.shape[1:]) <= _NARROW and convolution.stride == (1, 1)


def _is_small(pooling: nn.MaxPool2d) -> bool:
    """Whether the number of a pixel in its window fits a byte."""
    return _sides(pooling)[0] ** 2 < OFF


def _sides(pooling: nn.MaxPool2d) -> tuple[int, int]:
    """Of a window, and the stride: ours are squares."""
    size, stride = pooling.kernel_size, pooling.stride
    return (size, stride) if isinstance(size, int) and isinstance(stride, int) else (OFF, OFF)


def _unbiased(convolution: nn.Conv2d, x: Tensor) -> Tensor:
    return F.conv2d(x, convolution.weight, None, convolution.stride, convolution.padding)


def _by_columns(convolution: nn.Conv2d, shape: Sequence[int], dtype: torch.dtype, x: Tensor) -> Tensor:
    channels, height, width = shape
    found: Tensor = _Columns.apply(  # type: ignore[no-untyped-call]
        x, convolution.weight, (channels, height, width), int(convolution.padding[0]), dtype
    )
    return found


def _pooled(convolution: nn.Conv2d, pooling: nn.MaxPool2d, x: Tensor) -> Tensor:
    found: Tensor = _Pooling.apply(  # type: ignore[no-untyped-call]
        x, convolution.bias, *_sides(pooling)
    )
    return found


class _Columns(torch.autograd.Function):
    """The convolution of pictures, one product of all their windows with the filters."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, filters: Tensor, shape: tuple[int, ...], padding: int, dtype: torch.dtype
    ) -> Tensor:
        """From rows [n, pixels] to [n, filters, height, width]."""
        (channels, height, width), size = shape, filters.shape[2]
        more = 2 * padding - size + 1
        places = len(x), height + more, width + more
        columns = torch.empty(filters[0].numel(), *places, dtype=dtype)
        windows(Memory(x).array, channels, height, width, size, padding, Memory(columns).array)
        ctx.columns, ctx.filters = columns.flatten(1), filters
        found = torch.mm(ctx.columns.t(), filters.detach().flatten(1).to(dtype).t())
        return found.view(*places, len(filters)).permute(0, 3, 1, 2)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        """By the filters alone: what comes in are data."""
        above = gradients[0].permute(0, 2, 3, 1).reshape(-1, len(ctx.filters))
        found = torch.mm(above.t(), ctx.columns.t())
        return None, found.to(ctx.filters.dtype).view_as(ctx.filters), None, None, None


class _Pooling(torch.autograd.Function):
    """Biases, the largest value of each window, and rectified units, which may change places with it."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, bias: Tensor, size: int, stride: int) -> Tensor:
        """From [n, channels, height, width] to fewer rows and columns."""
        rows, columns = (pooled(side, size, stride) for side in x.shape[2:])
        out, ctx.chosen = (_pictures(len(x), rows, columns, len(bias), dtype) for dtype in (x.dtype, torch.uint8))
        pool(_array(x), Memory(bias).array, size, stride, Memory(out).array, Memory(ctx.chosen).array)
        ctx.shape, ctx.bias, ctx.window = x.shape, bias, (size, stride)
        return out.permute(0, 3, 1, 2)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        """By what was pooled, and by the biases."""
        n, channels, height, width = ctx.shape
        below, bias = _pictures(n, height, width, channels, gradients[0].dtype), torch.zeros_like(ctx.bias)
        size, stride = ctx.window
        unpool(_array(gradients[0]), Memory(ctx.chosen).array, size, stride, Memory(below).array, Memory(bias).array)
        return below.permute(0, 3, 1, 2), bias, None, None


def _pictures(n: int, height: int, width: int, channels: int, dtype: torch.dtype) -> Tensor:
    return torch.empty(n, height, width, channels, dtype=dtype)


def _array(x: Tensor) -> Array:
    """[n, channels, height, width] as kernels want it, the channels of a pixel side by side."""
    return Memory(x.permute(0, 2, 3, 1).contiguous()).array
