"""Construction of a convolutional network's modules from its description."""

import math
from collections.abc import Iterator
from functools import partial

import torch
from torch import nn

from anabranch.errors import UsageError
from anabranch.models.convolutional.description import (
    Convolution,
    Convolutional,
    Dropout,
    FullyConnected,
    Layer,
    Normalisation,
    Pool,
    Shape,
)
from anabranch.models.convolutional.modules import LocallyConnected
from anabranch.models.flat import build_uninitialized, flat_parameters
from anabranch.models.mlp import ACTIVATION_MODULES, Activation

_K, _BETA = 2.0, 0.75  # Constants of local response normalization.


class ConvolutionalNetwork(nn.Sequential):
    """Sequential CNN that maps flattened images of shape [batch, pixels] to logits of shape [batch, outputs]."""


def build_cnn(
    description: Convolutional,
    *,
    activation: Activation = "relu",
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> ConvolutionalNetwork:
    """Build and initialize the convolutional network that `description` specifies.

    The activation follows every layer that has weights, except the last. To preserve the scale of the signals, weights
    are uniform in ±√(6 / fan_in) before a ReLU (He et al. 2015) and in ±√(3 / fan_in) elsewhere. Biases are zero.
    Sigmoid networks are initialized to be equivalent to tanh networks, see `_rescale_for_sigmoid`.

    A `UsageError` is raised if a layer does not fit its input, or if the last layer is not fully connected.
    """
    model = ConvolutionalNetwork(*iter_cnn_layers(description, activation=activation, generator=generator, dtype=dtype))
    flat_parameters(model)
    return model


def iter_cnn_layers(
    description: Convolutional,
    *,
    activation: Activation = "relu",
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> Iterator[nn.Module]:
    """Yield the modules of a convolutional network one at a time, so that the whole network need not fit in memory."""
    shapes = description.shapes()
    if description.outputs is None:
        raise UsageError(
            f"The network {description} ends with {description.layers[-1]}, which is not an output layer. "
            "Append the number of outputs to the description, such as '-10' for 10 classes."
        )
    yield nn.Unflatten(1, shapes[0])
    flattened = after_activation = False
    for number, (layer, input_shape) in enumerate(zip(description.layers, shapes[:-1], strict=True), 1):
        is_last = number == len(description.layers)
        if isinstance(layer, FullyConnected) and not flattened:
            yield nn.Flatten()
            flattened = True
        module = build_uninitialized(partial(_build_module, layer, input_shape, shapes[number])).to(dtype)
        if isinstance(layer, Convolution | FullyConnected):
            _init_layer(module, _fan_in(layer, input_shape), 3 if is_last or activation != "relu" else 6, generator)
            if activation == "sigmoid":
                _rescale_for_sigmoid(module, takes_sigmoids=after_activation, feeds_sigmoids=not is_last)
            after_activation = True
        yield module
        if isinstance(layer, Convolution | FullyConnected) and not is_last:
            yield ACTIVATION_MODULES[activation]()


def _build_module(layer: Layer, input_shape: Shape, output_shape: Shape) -> nn.Module:
    match layer:
        case Convolution(filters, size, padding, stride, shared=True):
            return nn.Conv2d(input_shape[0], filters, size, stride, padding)
        case Convolution(filters, size, padding, stride):
            return LocallyConnected(input_shape[0], filters, size, *output_shape[1:], stride, padding)
        case Pool("max", size, stride):
            return nn.MaxPool2d(size, stride, ceil_mode=True)
        case Pool(_, size, stride):
            # There is no padding to count, but some readers of ONNX would take the overhang of `ceil_mode` for one.
            return nn.AvgPool2d(size, stride, ceil_mode=True, count_include_pad=False)
        case Normalisation(size, alpha):
            return nn.LocalResponseNorm(size, alpha * size, _BETA, _K)  # Torch divides alpha by the size.
        case Dropout(probability):
            return nn.Dropout(probability)
        case FullyConnected(units):
            return nn.Linear(math.prod(input_shape), units)
    raise TypeError(f"Unsupported layer description {layer!r}.")


@torch.no_grad()
def _rescale_for_sigmoid(module: nn.Module, *, takes_sigmoids: bool, feeds_sigmoids: bool) -> None:
    """Rescale a layer's initial parameters, which were chosen for tanh activations, to suit sigmoid activations.

    This uses tanh(x) = 2 sigmoid(2x) - 1. Without it, every layer shrinks the differences between examples to a quarter
    and adds a constant offset, and the network starts on a long plateau.
    """
    weight, bias = module.get_parameter("weight"), module.get_parameter("bias")
    if feeds_sigmoids:
        weight.mul_(2)
    if takes_sigmoids:
        sums = weight.sum(1).t() if isinstance(module, LocallyConnected) else weight.flatten(1).sum(1)
        bias.sub_(sums.reshape(bias.shape))
        weight.mul_(2)


def _fan_in(layer: Convolution | FullyConnected, input_shape: Shape) -> int:
    return math.prod(input_shape) if isinstance(layer, FullyConnected) else input_shape[0] * layer.size**2


def _init_layer(module: nn.Module, fan_in: int, gain: float, generator: torch.Generator | None) -> None:
    bound = math.sqrt(gain / fan_in)
    with torch.no_grad():
        for name, parameter in module.named_parameters():
            if name == "bias":
                parameter.zero_()
            else:
                parameter.uniform_(-bound, bound, generator=generator)
