"""Faster CPU forward and backward passes for convolutional networks, within autograd.

On a CPU, torch's overhead lies in the work around the matmuls. This module reduces it in three ways:

- Images use the channels-last memory format.
- The first convolution, whose few input channels torch handles poorly, runs as im2col and one matmul.
- Bias, ReLU and max pooling are fused into one forward kernel and one backward kernel.

All other layers run unchanged. The results equal those of the network itself, up to rounding.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn import functional as F

from anabranch.kernels import INACTIVE, Array, Memory, im2col, max_pool_relu, max_pool_relu_backward
from anabranch.models.convolutional import ConvolutionalNetwork
from anabranch.models.convolutional.description import compute_pooled_size
from anabranch.models.modes import has_hooks
from anabranch.objectives.base import Precision, matmul_dtype

Stage = Callable[[Tensor], Tensor]
_MAX_IM2COL_WINDOW = 50  # Up to this number of values per window, im2col is faster than torch's convolution.


def build_fast_forward(network: nn.Module, precision: Precision) -> Stage | None:
    """Return a faster forward function for a built-in CNN on the CPU, or None if `network` is not supported."""
    if type(network) is not ConvolutionalNetwork or any(map(has_hooks, network.modules())):
        return None
    if any(p.device.type != "cpu" for p in network.parameters()):  # The kernels exist only for the CPU.
        return None
    return partial(_run_stages, list(_fuse_layers(list(network), matmul_dtype(precision))))


def _run_stages(stages: Sequence[Stage], x: Tensor) -> Tensor:
    for stage in stages:
        x = stage(x)
    return x


def _fuse_layers(layers: Sequence[nn.Module], dtype: torch.dtype) -> Iterator[Stage]:
    while layers:
        match layers:
            case [
                nn.Unflatten() as unflatten,
                nn.Conv2d() as convolution,
                nn.ReLU(),
                nn.MaxPool2d() as pooling,
                *layers,
            ] if _prefers_im2col(convolution) and _has_small_window(pooling):
                yield partial(_convolve_im2col, convolution, unflatten.unflattened_size, dtype)
                yield partial(_bias_relu_pool, convolution, pooling)
            case [nn.Conv2d() as convolution, *layers] if _is_strided_pointwise(convolution):
                yield partial(_convolve_contiguous, convolution)
            case [nn.Conv2d() as convolution, nn.ReLU(), nn.MaxPool2d() as pooling, *layers] if _has_small_window(
                pooling
            ):
                yield partial(_convolve_without_bias, convolution)
                yield partial(_bias_relu_pool, convolution, pooling)
            case [nn.Unflatten() as unflatten, *layers]:
                yield partial(_unflatten_channels_last, unflatten)
            case [layer, *layers]:
                yield layer


def _unflatten_channels_last(unflatten: nn.Unflatten, x: Tensor) -> Tensor:
    return unflatten(x).contiguous(memory_format=torch.channels_last)  # type: ignore[no-any-return]


def _convolve_contiguous(convolution: nn.Conv2d, x: Tensor) -> Tensor:
    """Run `convolution` in torch's default memory format, and return a channels-last result.

    The input is cloned, because a single-channel tensor counts as contiguous in both formats.
    """
    outputs: Tensor = convolution(x.clone(memory_format=torch.contiguous_format))
    return outputs.contiguous(memory_format=torch.channels_last)


def _is_strided_pointwise(convolution: nn.Conv2d) -> bool:
    """Return whether `convolution` is a 1x1 convolution with a stride above 1.

    Such a convolution must not run in channels-last format.

    With few channels, oneDNN's weight gradient for such a layer may write out of bounds.
    """
    return convolution.kernel_size == (1, 1) and convolution.stride != (1, 1)


def _prefers_im2col(convolution: nn.Conv2d) -> bool:
    """Return whether im2col is faster for `convolution` than torch's implementation."""
    return math.prod(convolution.weight.shape[1:]) <= _MAX_IM2COL_WINDOW and convolution.stride == (1, 1)


def _has_small_window(pooling: nn.MaxPool2d) -> bool:
    """Return whether the pooling window is small enough to store the position of its maximum in one byte."""
    return _size_and_stride(pooling)[0] ** 2 < INACTIVE


def _size_and_stride(pooling: nn.MaxPool2d) -> tuple[int, int]:
    """Return the window size and stride of `pooling` as integers.

    If either is a tuple, return values that are too large for the fused kernels, so that they are not used.
    """
    size, stride = pooling.kernel_size, pooling.stride
    return (size, stride) if isinstance(size, int) and isinstance(stride, int) else (INACTIVE, INACTIVE)


def _convolve_without_bias(convolution: nn.Conv2d, x: Tensor) -> Tensor:
    return F.conv2d(x, convolution.weight, None, convolution.stride, convolution.padding)


def _convolve_im2col(convolution: nn.Conv2d, shape: Sequence[int], dtype: torch.dtype, x: Tensor) -> Tensor:
    channels, height, width = shape
    outputs: Tensor = _Im2ColConvolution.apply(
        x, convolution.weight, (channels, height, width), int(convolution.padding[0]), dtype
    )
    return outputs


def _bias_relu_pool(convolution: nn.Conv2d, pooling: nn.MaxPool2d, x: Tensor) -> Tensor:
    outputs: Tensor = _BiasReluPool.apply(x, convolution.bias, *_size_and_stride(pooling))
    return outputs


class _Im2ColConvolution(torch.autograd.Function):
    """Convolution of input images as im2col followed by one matmul with the filters."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, filters: Tensor, shape: tuple[int, ...], padding: int, dtype: torch.dtype
    ) -> Tensor:
        """Convolve flattened images of shape [n, pixels] into feature maps of shape [n, filters, height, width]."""
        (channels, height, width), size = shape, filters.shape[2]
        size_change = 2 * padding - size + 1
        output_shape = len(x), height + size_change, width + size_change
        columns = torch.empty(filters[0].numel(), *output_shape, dtype=dtype)
        im2col(Memory(x).array, channels, height, width, size, padding, Memory(columns).array)
        ctx.columns, ctx.filters = columns.flatten(1), filters
        outputs = torch.mm(ctx.columns.t(), filters.detach().flatten(1).to(dtype).t())
        return outputs.view(*output_shape, len(filters)).permute(0, 3, 1, 2)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradient of the filters. The input is data, so it needs no gradient."""
        grad_output = gradients[0].permute(0, 2, 3, 1).reshape(-1, len(ctx.filters))
        grad_filters = torch.mm(grad_output.t(), ctx.columns.t())
        return None, grad_filters.to(ctx.filters.dtype).view_as(ctx.filters), None, None, None


class _BiasReluPool(torch.autograd.Function):
    """Fused bias, ReLU and max pooling. The ReLU is applied after pooling, which gives the same result."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, bias: Tensor, size: int, stride: int) -> Tensor:
        """Add `bias` to `x` of shape [n, channels, height, width], then apply max pooling and ReLU."""
        rows, columns = (compute_pooled_size(side, size, stride) for side in x.shape[2:])
        out, ctx.chosen = (_empty_images(len(x), rows, columns, len(bias), dtype) for dtype in (x.dtype, torch.uint8))
        max_pool_relu(
            _channels_last_array(x), Memory(bias).array, size, stride, Memory(out).array, Memory(ctx.chosen).array
        )
        ctx.shape, ctx.bias, ctx.window = x.shape, bias, (size, stride)
        return out.permute(0, 3, 1, 2)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradients of the input and the bias."""
        n, channels, height, width = ctx.shape
        grad_input, bias = _empty_images(n, height, width, channels, gradients[0].dtype), torch.zeros_like(ctx.bias)
        size, stride = ctx.window
        max_pool_relu_backward(
            _channels_last_array(gradients[0]),
            Memory(ctx.chosen).array,
            size,
            stride,
            Memory(grad_input).array,
            Memory(bias).array,
        )
        return grad_input.permute(0, 3, 1, 2), bias, None, None


def _empty_images(n: int, height: int, width: int, channels: int, dtype: torch.dtype) -> Tensor:
    return torch.empty(n, height, width, channels, dtype=dtype)


def _channels_last_array(x: Tensor) -> Array:
    """Convert the images `x` of shape [n, channels, height, width] to a channels-last array for the CPU kernels."""
    return Memory(x.permute(0, 2, 3, 1).contiguous()).array
