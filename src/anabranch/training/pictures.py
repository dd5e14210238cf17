"""Convolutional networks for the data at hand: the shape of their pictures, their outputs, and named ones' layers."""

import math
from dataclasses import replace

import torch
from torch import nn

from anabranch.data import Dataset
from anabranch.data.pictures import check_channels_first, check_taken, shape_of_pictures
from anabranch.errors import UsageError, flag
from anabranch.models import Activation
from anabranch.models.convolutional import Convolutional, FullyConnected, Shape, network
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.training.config.model import ModelDescription


def fitting_network(model: ModelDescription, dataset: Dataset) -> ModelDescription:
    """`model` with nothing left open, for the pictures and classes of `dataset`.

    Raises:
        UsageError: it does not fit them, or they are no pictures.
    """
    if not dataset.outputs:
        raise UsageError(f"a {model.kind} learns from labels, but {dataset.name} has none: give labels.")
    described = model.network
    if described.shape is None:
        described = replace(described, shape=_shape(model, dataset))
    described = (
        described.fitting(dataset.outputs) if model.kind == "cnn" else _named(model.kind, described, dataset.outputs)
    )
    fitted = replace(model, network=described)
    _check(fitted, dataset)
    convolutional(fitted, "relu", torch.Generator(), torch.float32)
    return fitted


def convolutional(
    model: ModelDescription, activation: Activation, chance: torch.Generator | None, dtype: torch.dtype
) -> nn.Sequential:
    """The network that `model`, with nothing left open, describes.

    Raises:
        UsageError: a layer does not fit what it gets.
    """
    described, shape, outputs = model.network, model.network.shape, model.network.outputs
    if shape is None or outputs is None:
        raise ValueError(f"{model} is still open: decide it first (fitting_network).")
    layers = ARCHITECTURES[model.kind].layers
    if not isinstance(layers, str):
        return layers(shape, outputs, generator=chance, dtype=dtype)
    described = replace(described, layers=(*Convolutional.parse(layers).layers, *described.layers))
    return network(described, activation=activation, generator=chance, dtype=dtype)


def _named(kind: str, described: Convolutional, classes: int) -> Convolutional:
    """Of a network that has layers of its own."""
    if len(described.layers) > 1:
        raise UsageError(f"the layers of {kind} are known: say its pictures and outputs alone, as in {kind}:28x28-10.")
    return replace(described, layers=described.layers or (FullyConnected(classes),))


def _shape(model: ModelDescription, dataset: Dataset) -> Shape:
    """(channels, height, width) of the pictures."""
    width, found = dataset.train.width, shape_of_pictures(dataset)
    if found is not None and len(found) == 3:
        check_channels_first(found, dataset.name)
        return found[0], found[1], found[2]
    raise UsageError(
        f"a {model.kind} takes pictures, but {dataset.name} has rows of {width:,} features, whose shape is not known: "
        f"say it as channels x height x width, as in {flag('model')} cnn:1x28x28, or use {flag('model')} mlp."
    )


def _check(model: ModelDescription, dataset: Dataset) -> None:
    shape, outputs, width = model.network.shape or (), model.network.outputs, dataset.train.width
    if math.prod(shape) != width:
        size = " x ".join(map(str, shape))
        raise UsageError(
            f"the model takes pictures of {size}, which are {math.prod(shape):,} numbers, but {dataset.name} has "
            f"{width:,} features: leave the shape out, or say that of the data."
        )
    check_taken(dataset.shape, shape, dataset.name)
    if outputs != dataset.outputs:
        *below, top = model.network.layers
        right = replace(model.network, layers=(*below, *[top] * (outputs is None), FullyConnected(dataset.outputs)))
        found = f"{outputs} outputs" if outputs else f"{top} at its end"
        raise UsageError(
            f"the model has {found}, but {dataset.name} has {dataset.predicted}: "
            f"use {flag('model')} {replace(model, network=right)}."
        )
