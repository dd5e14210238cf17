"""From the description of a convolutional network to its modules."""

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
from anabranch.models.flat import flat_parameters, without_values
from anabranch.models.mlp import UNITS, Activation

_K, _BETA = 2.0, 0.75  # of response normalisation


class ConvolutionalNetwork(nn.Sequential):
    """A plain sequence of layers, from [batch, pixels] to logits [batch, outputs]."""


def network(
    description: Convolutional,
    *,
    activation: Activation = "relu",
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> ConvolutionalNetwork:
    """The network that `description` says.

    Units follow each layer with weights but the last. Weights are uniform in ±√(6 / fan_in) below rectified units (He
    et al. 2015) and in ±√(3 / fan_in) elsewhere, so that signals keep their size; biases are zero. Sigmoid units start
    as tanh units would: see `_rescale_for_sigmoid`.

    Raises:
        UsageError: a layer does not fit what it gets, or the last one is not fully connected.
    """
    made = ConvolutionalNetwork(*layers(description, activation=activation, generator=generator, dtype=dtype))
    flat_parameters(made)
    return made


def layers(
    description: Convolutional,
    *,
    activation: Activation = "relu",
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> Iterator[nn.Module]:
    """Those of `network`, one after another, for whoever has no room for all."""
    shapes = description.shapes()
    if description.outputs is None:
        raise UsageError(
            f"{description} ends with {description.layers[-1]}: end with the number of outputs, as in -10."
        )
    yield nn.Unflatten(1, shapes[0])
    flat = after_units = False
    for number, (layer, below) in enumerate(zip(description.layers, shapes[:-1], strict=True), 1):
        top = number == len(description.layers)
        if isinstance(layer, FullyConnected) and not flat:
            yield nn.Flatten()
            flat = True
        module = without_values(partial(_module, layer, below, shapes[number])).to(dtype)
        if isinstance(layer, Convolution | FullyConnected):
            _fill(module, _fan_in(layer, below), 3 if top or activation != "relu" else 6, generator)
            if activation == "sigmoid":
                _rescale_for_sigmoid(module, takes_sigmoids=after_units, feeds_sigmoids=not top)
            after_units = True
        yield module
        if isinstance(layer, Convolution | FullyConnected) and not top:
            yield UNITS[activation]()


def _module(layer: Layer, below: Shape, above: Shape) -> nn.Module:
    match layer:
        case Convolution(filters, size, padding, stride, shared=True):
            return nn.Conv2d(below[0], filters, size, stride, padding)
        case Convolution(filters, size, padding, stride):
            return LocallyConnected(below[0], filters, size, *above[1:], stride, padding)
        case Pool("max", size, stride):
            return nn.MaxPool2d(size, stride, ceil_mode=True)
        case Pool(_, size, stride):
            return nn.AvgPool2d(size, stride, ceil_mode=True)
        case Normalisation(size, alpha):
            return nn.LocalResponseNorm(size, alpha * size, _BETA, _K)  # torch divides it by the size
        case Dropout(probability):
            return nn.Dropout(probability)
        case FullyConnected(units):
            return nn.Linear(math.prod(below), units)
    raise TypeError(f"no module for {layer!r}")


@torch.no_grad()
def _rescale_for_sigmoid(module: nn.Module, *, takes_sigmoids: bool, feeds_sigmoids: bool) -> None:
    """Turn the initial parameters of a layer between tanh units into the equivalent ones between sigmoid units.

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


def _fan_in(layer: Convolution | FullyConnected, below: Shape) -> int:
    return math.prod(below) if isinstance(layer, FullyConnected) else below[0] * layer.size**2


def _fill(module: nn.Module, fan_in: int, gain: float, generator: torch.Generator | None) -> None:
    bound = math.sqrt(gain / fan_in)
    with torch.no_grad():
        for name, parameter in module.named_parameters():
            if name == "bias":
                parameter.zero_()
            else:
                parameter.uniform_(-bound, bound, generator=generator)
