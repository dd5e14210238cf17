"""Multilayer perceptrons: linear layers with one activation function between them and logits as outputs."""

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Literal

import torch
from torch import nn

from anabranch.errors import UsageError
from anabranch.models.flat import flat_parameters

Activation = Literal["sigmoid", "relu", "tanh", "identity"]
WeightInit = Literal["fan-in", "glorot", "unit-interval"]
"""Initialization scheme of linear layers.

- "fan-in": Weights are uniform in ±1/√fan_in, as in `torch.nn.Linear`. Biases are zero.
- "glorot": Weights and biases are uniform in ±√(6 / (fan_in + fan_out)) (Glorot & Bengio 2010).
- "unit-interval": Weights and biases are uniform in [0, 1] (Alowaisheq & Dhami 2015). This saturates wide layers.
"""
ACTIVATION_MODULES: dict[Activation, type[nn.Module]] = {
    "sigmoid": nn.Sigmoid,
    "relu": nn.ReLU,
    "tanh": nn.Tanh,
    "identity": nn.Identity,
}


def mlp(
    sizes: Sequence[int],
    *,
    activation: Activation = "relu",
    dropout: float = 0.0,
    init: WeightInit = "fan-in",
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> nn.Sequential:
    """Build a multilayer perceptron that maps inputs of shape [batch, input] to logits of shape [batch, output].

    Args:
        sizes: Number of units in each layer: the input, any hidden layers, and the output.
        activation: Activation function of the hidden layers.
        dropout: Dropout probability after each hidden layer (Srivastava et al. 2014).
        init: Initialization scheme, see `WeightInit`. Default: "fan-in", which draws weights uniformly from
            ±1/√fan_in and sets biases to zero.
        generator: RNG for the initial weights. Default: torch's global RNG.
        dtype: Data type of the parameters.

    Example:
        >>> import torch
        >>> from anabranch.models import mlp
        >>> network = mlp([64, 32, 10], dropout=0.2)
        >>> [type(layer).__name__ for layer in network]
        ['Linear', 'ReLU', 'Dropout', 'Linear']
        >>> network(torch.rand(8, 64)).shape
        torch.Size([8, 10])
    """
    modules = iter_mlp_layers(
        sizes, activation=activation, dropout=dropout, init=init, generator=generator, dtype=dtype
    )
    network = nn.Sequential(*modules)
    flat_parameters(network)
    return network


def iter_mlp_layers(
    sizes: Sequence[int],
    *,
    activation: Activation = "relu",
    dropout: float = 0.0,
    init: WeightInit = "fan-in",
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> Iterator[nn.Module]:
    """Yield the modules of an MLP one at a time, so that the whole network need not fit in memory."""
    if len(sizes) < 2 or min(sizes) < 1:
        raise UsageError(f"An MLP needs at least two layer sizes (input and output), all positive. Got {list(sizes)}.")
    if not 0 <= dropout < 1:
        raise UsageError(f"The dropout probability must be in [0, 1), but got {dropout}.")
    for number, (fan_in, fan_out) in enumerate(itertools.pairwise(sizes), 2):
        layer = _empty_linear(fan_in, fan_out, dtype)
        low, high = _init_range(init, fan_in, fan_out)
        if not layer.weight.is_meta:  # There, torch would import SymPy for a draw.
            layer.weight.detach().uniform_(low, high, generator=generator)
            if init == "fan-in":
                layer.bias.detach().zero_()
            else:
                layer.bias.detach().uniform_(low, high, generator=generator)
        yield layer
        if number < len(sizes):
            yield ACTIVATION_MODULES[activation]()
            if dropout:
                yield nn.Dropout(dropout)


def _empty_linear(fan_in: int, fan_out: int, dtype: torch.dtype) -> nn.Linear:
    """Return a linear layer with uninitialized parameters.

    This avoids `torch.nn.utils.skip_init`, which spends a second importing the compiler.
    """
    layer = nn.Linear.__new__(nn.Linear)
    nn.Module.__init__(layer)  # Its own constructor would draw weights, which on the meta device imports SymPy.
    layer.in_features = fan_in
    layer.out_features = fan_out
    layer.weight = nn.Parameter(torch.empty(fan_out, fan_in, dtype=dtype))
    layer.bias = nn.Parameter(torch.empty(fan_out, dtype=dtype))
    return layer


def _init_range(init: WeightInit, fan_in: int, fan_out: int) -> tuple[float, float]:
    if init == "unit-interval":
        return 0.0, 1.0
    bound = 1 / math.sqrt(fan_in) if init == "fan-in" else math.sqrt(6 / (fan_in + fan_out))
    return -bound, bound
