"""Small networks by chance, of all layers that a network in parts may have, whatever their order and options."""

import random
from collections.abc import Callable

import torch
from torch import nn

from anabranch.models.convolutional.modules import LocallyConnected

CLASSES = 5
Shape = tuple[int, ...]
ACTIVATIONS = nn.Tanh, nn.Sigmoid, nn.Softplus, nn.Identity  # smooth, so that rounding stays rounding


def network(chance: random.Random) -> tuple[nn.Sequential, Shape]:
    """One with a few layers, and the shape of its examples."""
    inputs = chance.choice([(6,), (3, 4), (2, 7, 6), (4, 6, 7)])
    layers, shape = list[nn.Module](), inputs
    for _ in range(chance.randint(2, 7)):
        known = [layer for layer in layers if chance.random() < 0.1 and _gives(layer, shape)]
        layer = known[0] if known else chance.choice(_fitting(shape))(chance, shape)
        if found := _gives(layer, shape):
            layers.append(layer)
            shape = found
    if len(shape) == 3 and chance.random() < 0.3:
        layers += [nn.Conv2d(shape[0], CLASSES, shape[1:]), nn.Flatten()]
    else:
        layers += [nn.Flatten(), nn.Linear(int(torch.Size(shape).numel()), CLASSES)]
    if chance.random() < 0.1:
        chance.choice(layers).requires_grad_(False)
    if chance.random() < 0.2:
        layers = [layers[0], nn.Sequential(*layers[1:])]
    return nn.Sequential(*layers).double(), inputs


def _gives(layer: nn.Module, shape: Shape) -> Shape | None:
    """What `layer` makes of an example; None where it does not fit."""
    try:
        with torch.no_grad():
            return tuple(layer.to(torch.float32)(torch.zeros(11, *shape)).shape[1:])
    except (RuntimeError, ValueError, IndexError):
        return None


def _fitting(shape: Shape) -> list[Callable[[random.Random, Shape], nn.Module]]:
    everywhere = [_activation, _activation, _linear, _flatten]
    return {1: [*everywhere, _unflatten, _normalisation], 2: everywhere}.get(
        len(shape), [*everywhere, _convolution, _convolution, _convolution, _pooling, _pooling, _local, _normalisation]
    )


def _activation(chance: random.Random, _: Shape) -> nn.Module:
    return chance.choice(ACTIVATIONS)()


def _linear(chance: random.Random, shape: Shape) -> nn.Module:
    return nn.Linear(shape[-1], chance.randint(2, 8), bias=chance.random() < 0.8)


def _flatten(chance: random.Random, shape: Shape) -> nn.Module:
    return nn.Flatten(chance.randint(1, len(shape)))


def _unflatten(chance: random.Random, shape: Shape) -> nn.Module:
    return nn.Unflatten(1, chance.choice([(1, -1), (2, -1), (1, 2, -1), (2, 2, -1)]))


def _convolution(chance: random.Random, shape: Shape) -> nn.Module:
    groups = chance.choice([1, 1, 1, shape[0], 2])
    return nn.Conv2d(
        shape[0],
        groups * chance.randint(1, 4),
        (chance.randint(1, 3), chance.randint(1, 3)),
        (1, 1) if (same := chance.random() < 0.1) else (chance.randint(1, 3), chance.randint(1, 3)),
        "same" if same else (chance.randint(0, 3), chance.randint(0, 3)),
        (chance.randint(1, 2), chance.randint(1, 2)),
        groups if shape[0] % groups == 0 else 1,
        bias=chance.random() < 0.8,
        padding_mode=chance.choice(["zeros", "zeros", "zeros", "reflect", "circular"]),
    )


def _pooling(chance: random.Random, _: Shape) -> nn.Module:
    size, stride, padding = chance.randint(1, 3), chance.choice([None, 1, 2, 3]), chance.choice([0, 0, 1])
    ceil = chance.random() < 0.5
    match chance.randrange(4):
        case 0:
            return nn.AvgPool2d(size, stride, min(padding, size // 2), ceil, chance.random() < 0.5)
        case 1:
            return nn.AdaptiveAvgPool2d((chance.randint(1, 3), 2))
        case _:
            return nn.MaxPool2d(size, stride, min(padding, size // 2), chance.randint(1, 2), ceil_mode=ceil)


def _local(chance: random.Random, shape: Shape) -> nn.Module:
    size, stride, padding = chance.randint(1, min(3, *shape[1:])), chance.randint(1, 2), chance.randint(0, 2)
    rows, columns = ((side + 2 * padding - size) // stride + 1 for side in shape[1:])
    layer = LocallyConnected(shape[0], 2, size, rows, columns, stride, padding)
    for parameter in layer.parameters():
        nn.init.normal_(parameter, std=0.3)
    return layer


def _normalisation(chance: random.Random, shape: Shape) -> nn.Module:
    if len(shape) == 1:
        return nn.BatchNorm1d(shape[0])
    return chance.choice([nn.LocalResponseNorm(3), nn.BatchNorm2d(shape[0])])
