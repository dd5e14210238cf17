"""From a model's description to the model: `dbn:784-500-500-2000`, `mlp:784-500-10`, or `module:function`."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import cast

import torch
from torch import nn

from anabranch.data import Dataset
from anabranch.data.config import CURRENT, Behavior
from anabranch.data.dataset import check_channels_first, check_taken, shape_of_pictures
from anabranch.data.encoding import Encoding
from anabranch.data.ranges import is_square
from anabranch.errors import UsageError, flag
from anabranch.models import DBN, Activation, mlp
from anabranch.models.convolutional import Convolutional, FullyConnected, Shape, network
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.models.convolutional.network import layers as cnn_layers
from anabranch.models.dbn import rbms
from anabranch.models.mlp import layers as mlp_layers
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.seeding import derive_seed, generator, private_generators
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import ModelOptions
from anabranch.training.model_checks import as_taken, try_out
from anabranch.utils.imports import Named, imported, raised
from anabranch.utils.torch_modes import default_modes

# Convolutional networks for the data at hand: the shape of their pictures, their outputs, and named ones' layers.


def fitting_network(model: ModelDescription, dataset: Dataset) -> ModelDescription:
    """`model` with nothing left open, for the pictures and classes of `dataset`."""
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
    """The network that `model`, with nothing left open, describes."""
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


TABLE_LAYERS = (100,)
"""Of a DBN: columns of a table hardly excite a second layer, which then tells all examples alike."""

_STREAM, _HEAD = int.from_bytes(b"model"), int.from_bytes(b"head")
Build = Callable[[ModelOptions, Dataset, int, Numerics], nn.Module]
"""What makes each rank's model, as `build_model` does."""
_NAMED = Named("model", "function", "use dbn:…, mlp:…, or a module in this folder.")


def fitting_model(model: ModelDescription, dataset: Dataset, behavior: Behavior = CURRENT) -> ModelDescription:
    """Return `model` with its sizes. A plain 'dbn' or 'mlp' gets default sizes that fit the data."""
    if model.of_pictures:
        return fitting_network(model, dataset)
    if not model.layered:
        return model
    model = replace(model, sizes=model.sizes or _default_sizes(model, dataset, behavior))
    _check_sizes(model, dataset)
    return model


def build_model(options: ModelOptions, dataset: Dataset, seed: int, numerics: Numerics) -> nn.Module:
    """The model that `options.model` (as `fitting_model` left it) describes, with weights from `seed`.

    Raises:
        UsageError: the initial standard deviation is none, or a Python path leads to no function or no module, or to
            a module that does not fit the data.
    """
    model = untried_model(options, seed, numerics, dataset.preparation.encoding if dataset.preparation else ())
    if not options.description.layered:
        model = _brought(model, numerics.device)
        dataset = as_taken(model, dataset, numerics)
        try_out(options.model, model, dataset, numerics)
    return model


def _brought(model: nn.Module, device: torch.device) -> nn.Module:
    """`model` on `device`, wherever a function has made it; one without values stays, to be refused."""
    places = {tensor.device.type for tensor in (*model.parameters(), *model.buffers())}
    return model if places <= {device.type} or "meta" in places else model.to(device)


def outlined(
    build: Build, options: ModelOptions, dataset: Dataset, seed: int = 0, numerics: Numerics = FLOAT32
) -> nn.Module:
    """As `build` makes it, on the CPU, where only its shapes are asked for: a DBN or MLP of ours then takes no memory.

    Raises:
        UsageError: as `build`.
    """
    if not options.description.layered:
        return build(options, dataset, seed, replace(numerics, device=FLOAT32.device))
    with torch.device("meta"):
        return build(options, dataset, seed, numerics)


def untried_model(options: ModelOptions, seed: int, numerics: Numerics, encoding: Encoding = ()) -> nn.Module:
    """As `build_model`, where there are no data that a module of the user's own could be tried out on."""
    if not (math.isfinite(options.initial_std) and options.initial_std >= 0):
        raise UsageError(f"the weights' standard deviation must be 0 or more, not {options.initial_std}: try 0.01.")
    if options.description.layered:
        return build_network(options, seed, numerics, encoding)
    with private_generators(derive_seed(_STREAM, seed)), default_modes():
        return _call(options.model).to(numerics.weights)


def build_network(options: ModelOptions, seed: int, numerics: Numerics, encoding: Encoding = ()) -> nn.Module:
    """The network of ours that `options.model` describes, sizes and all, with weights from `seed`."""
    sizes, chance, dtype = options.description.sizes, generator(_STREAM, seed), numerics.weights
    if options.description.of_pictures:
        return convolutional(options.description, options.activation, chance, dtype)
    if options.description.kind == "dbn":
        return DBN(
            sizes,
            units=options.units,
            groups=_groups(options, encoding),
            std=options.initial_std,
            generator=chance,
            dtype=dtype,
        )
    return mlp(sizes, activation=options.activation, start=options.mlp_start, generator=chance, dtype=dtype)


def _groups(options: ModelOptions, encoding: Encoding) -> list[int]:
    """Of Potts units: as they are given, or as the data's columns were encoded."""
    if options.groups is None:
        return [size for column in encoding for size in column.groups] if options.units == "potts" else []
    sizes = [int(word) if word.isdecimal() else 0 for word in options.groups.split(",")]
    if options.units != "potts" or not all(sizes):
        raise UsageError(f"{flag('groups')} goes with {flag('units', 'potts')}, and has sizes: such as 21, or 3,2,5.")
    return sizes if sizes[1:] else sizes * (options.description.sizes[0] // sizes[0])


def layers(options: ModelOptions, seed: int, numerics: Numerics) -> Iterator[nn.Module]:
    """Those of `build_network`, with the same weights, one after another, for whoever has no room for all."""
    description, chance, dtype = options.description, generator(_STREAM, seed), numerics.weights
    if description.kind == "dbn":
        return rbms(
            description.sizes, units=options.units, std=options.initial_std, generator=chance, dtype=numerics.weights
        )
    if description.kind == "mlp":
        return mlp_layers(
            description.sizes, activation=options.activation, start=options.mlp_start, generator=chance, dtype=dtype
        )
    if description.kind == "cnn":
        return cnn_layers(description.network, activation=options.activation, generator=chance, dtype=dtype)
    return iter(cast(nn.Sequential, build_network(options, seed, numerics)))


def classifier_layers(dbn: DBN, classes: int, dropout: float, seed: int) -> Iterator[nn.Module]:
    """Those of `with_classes`, likewise; the lower ones have weights of their own, not those of `dbn`."""
    sizes, dtype = [*dbn.sizes, classes], dbn.layers[0].weight.dtype
    return mlp_layers(sizes, activation="sigmoid", dropout=dropout, generator=generator(_HEAD, seed), dtype=dtype)


def with_classes(dbn: DBN, classes: int, dropout: float, seed: int) -> nn.Sequential:
    """The classifier with the weights of `dbn`, and those of its top layer from `seed`."""
    return dbn.classifier(classes, dropout=dropout, generator=generator(_HEAD, seed))


def _default_sizes(model: ModelDescription, dataset: Dataset, behavior: Behavior) -> tuple[int, ...]:
    width = dataset.train.width
    small = width < 256
    if model.kind == "mlp":
        return width, 200 if small else 500, max(dataset.outputs, 1)
    if behavior.table_layers and not _shows_pictures(dataset):
        return width, *TABLE_LAYERS
    return (width, 200, 200, 500) if small else (width, 500, 500, 2000)


def _shows_pictures(dataset: Dataset) -> bool:
    """Whether rows are pictures: as their reader found, or else by their width."""
    kind = dataset.preparation.kind if dataset.preparation else "given"
    known = dataset.shape is not None or dataset.image_shape is not None or kind == "pictures"
    return known or (kind == "given" and is_square(dataset.train.width))


def _check_sizes(model: ModelDescription, dataset: Dataset) -> None:
    width, sizes = dataset.train.width, model.sizes
    if sizes[0] != width:
        raise UsageError(
            f"the model has {sizes[0]} input units, but {dataset.name} has {width} features: "
            f"use {flag('model')} {replace(model, sizes=(width, *sizes[1:]))}."
        )
    if model.kind == "mlp" and dataset.outputs == 0:
        raise UsageError(
            f"an mlp learns from labels, but {dataset.name} has none: use {flag('model')} dbn, or give labels."
        )
    if model.kind == "mlp" and sizes[-1] != dataset.outputs:
        raise UsageError(
            f"the model has {sizes[-1]} output units, but {dataset.name} has {dataset.predicted}: "
            f"use {flag('model')} {replace(model, sizes=(*sizes[:-1], dataset.outputs))}."
        )


def _call(path: str) -> nn.Module:
    function = imported(path, _NAMED)
    try:
        network = function()
    except (Exception, SystemExit) as error:  # a user's code may raise anything
        raise raised(f"{path}()", error) from error
    if not isinstance(network, nn.Module):
        raise UsageError(f"{path} returned {type(network).__name__}: it must return a torch.nn.Module.")
    return network
