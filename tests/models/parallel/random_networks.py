"""Generate small random networks from all layers that model parallelism supports, in any order."""

import random
from collections.abc import Callable

import torch
from torch import nn

from anabranch.models.convolutional.modules import LocallyConnected

CLASSES = 5
Shape = tuple[int, ...]
ACTIVATIONS = nn.Tanh, nn.Sigmoid, nn.Softplus, nn.Identity  # smooth, so that rounding errors stay small


def network(rng: random.Random) -> tuple[nn.Sequential, Shape]:
    """Return a random network with a few layers, and the shape of one input."""
    inputs = rng.choice([(6,), (3, 4), (2, 7, 6), (4, 6, 7)])
    layers, shape = list[nn.Module](), inputs
    for _ in range(rng.randint(2, 7)):
        known = [layer for layer in layers if rng.random() < 0.1 and _output_shape(layer, shape)]
        layer = known[0] if known else rng.choice(_layer_factories(shape))(rng, shape)
        if output_shape := _output_shape(layer, shape):
            layers.append(layer)
            shape = output_shape
    if len(shape) == 3 and rng.random() < 0.3:
        layers += [nn.Conv2d(shape[0], CLASSES, shape[1:]), nn.Flatten()]
    else:
        layers += [nn.Flatten(), nn.Linear(int(torch.Size(shape).numel()), CLASSES)]
    if rng.random() < 0.1:
        rng.choice(layers).requires_grad_(False)
    if rng.random() < 0.2:
        layers = [layers[0], nn.Sequential(*layers[1:])]
    return nn.Sequential(*layers).double(), inputs


def _output_shape(layer: nn.Module, shape: Shape) -> Shape | None:
    """Return the output shape of `layer` for one example, or None if the layer rejects `shape`."""
    try:
        with torch.no_grad():
            return tuple(layer.to(torch.float32)(torch.zeros(11, *shape)).shape[1:])
    except (RuntimeError, ValueError, IndexError):
        return None


def _layer_factories(shape: Shape) -> list[Callable[[random.Random, Shape], nn.Module]]:
    everywhere = [_activation, _activation, _linear, _flatten]
    return {1: [*everywhere, _unflatten, _normalisation], 2: everywhere}.get(
        len(shape), [*everywhere, _convolution, _convolution, _convolution, _pooling, _pooling, _local, _normalisation]
    )


def _activation(rng: random.Random, _: Shape) -> nn.Module:
    return rng.choice(ACTIVATIONS)()


def _linear(rng: random.Random, shape: Shape) -> nn.Module:
    return nn.Linear(shape[-1], rng.randint(2, 8), bias=rng.random() < 0.8)


def _flatten(rng: random.Random, shape: Shape) -> nn.Module:
    return nn.Flatten(rng.randint(1, len(shape)))


def _unflatten(rng: random.Random, shape: Shape) -> nn.Module:
    return nn.Unflatten(1, rng.choice([(1, -1), (2, -1), (1, 2, -1), (2, 2, -1)]))


def _convolution(rng: random.Random, shape: Shape) -> nn.Module:
    groups = rng.choice([1, 1, 1, shape[0], 2])
    return nn.Conv2d(
        shape[0],
        groups * rng.randint(1, 4),
        (rng.randint(1, 3), rng.randint(1, 3)),
        (1, 1) if (same := rng.random() < 0.1) else (rng.randint(1, 3), rng.randint(1, 3)),
        "same" if same else (rng.randint(0, 3), rng.randint(0, 3)),
        (rng.randint(1, 2), rng.randint(1, 2)),
        groups if shape[0] % groups == 0 else 1,
        bias=rng.random() < 0.8,
        padding_mode=rng.choice(["zeros", "zeros", "zeros", "reflect", "circular"]),
    )


def _pooling(rng: random.Random, _: Shape) -> nn.Module:
    size, stride, padding = rng.randint(1, 3), rng.choice([None, 1, 2, 3]), rng.choice([0, 0, 1])
    ceil = rng.random() < 0.5
    match rng.randrange(4):
        case 0:
            return nn.AvgPool2d(size, stride, min(padding, size // 2), ceil, rng.random() < 0.5)
        case 1:
            return nn.AdaptiveAvgPool2d((rng.randint(1, 3), 2))
        case _:
            return nn.MaxPool2d(size, stride, min(padding, size // 2), rng.randint(1, 2), ceil_mode=ceil)


def _local(rng: random.Random, shape: Shape) -> nn.Module:
    size, stride, padding = rng.randint(1, min(3, *shape[1:])), rng.randint(1, 2), rng.randint(0, 2)
    rows, columns = ((side + 2 * padding - size) // stride + 1 for side in shape[1:])
    layer = LocallyConnected(shape[0], 2, size, rows, columns, stride, padding)
    for parameter in layer.parameters():
        nn.init.normal_(parameter, std=0.3)
    return layer


def _normalisation(rng: random.Random, shape: Shape) -> nn.Module:
    if len(shape) == 1:
        return nn.BatchNorm1d(shape[0])
    return rng.choice([nn.LocalResponseNorm(3), nn.BatchNorm2d(shape[0])])
