"""Model construction from a description such as `dbn:784-500-500-2000`, `mlp:784-500-10` or `module:function`."""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

import torch
from torch import nn

from anabranch.data import Dataset
from anabranch.data.dataset import check_channels_first, infer_image_shape, warn_if_reshaped
from anabranch.data.ranges import is_square
from anabranch.data.sources import has_column_types
from anabranch.data.tables.encoding import Encoding
from anabranch.errors import UsageError, flag
from anabranch.models import DBN, Activation, mlp
from anabranch.models.convolutional import Convolutional, FullyConnected, Shape, build_cnn
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.models.convolutional.network import iter_cnn_layers as cnn_layers
from anabranch.models.dbn import iter_rbms
from anabranch.models.file_backed import allocating_in_files
from anabranch.models.frozen import share_frozen
from anabranch.models.meta import has_meta_weights
from anabranch.models.mlp import iter_mlp_layers as mlp_layers
from anabranch.objectives.model_loss import ModelLoss
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.seeding import derive_seed, generator, private_generators
from anabranch.training.config.defaults import TABLE_MLP_SIZES
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import ModelOptions
from anabranch.training.inspection.model_checks import (
    MetaModuleError,
    check_not_sharded,
    check_user_module,
    reshape_for_module,
)
from anabranch.training.language import build_language_model, resolve_language_model
from anabranch.training.units import get_unit_groups
from anabranch.utils.imports import ImportOption, import_callable, wrap_user_exception
from anabranch.utils.status import logger
from anabranch.utils.torch_modes import default_modes


def resolve_cnn(model: ModelDescription, dataset: Dataset) -> ModelDescription:
    """Complete the CNN description `model` with the input shape and number of outputs of `dataset`, and validate it."""
    if not dataset.outputs:
        raise UsageError(f"The model {model.kind} needs labels, but {dataset.name} has none. Provide labeled data.")
    architecture = model.network
    if architecture.shape is None:
        architecture = replace(architecture, shape=_get_image_shape(model, dataset))
    architecture = (
        architecture.with_default_layers(dataset.outputs)
        if model.kind == "cnn"
        else _add_output_layer(model.kind, architecture, dataset.outputs)
    )
    resolved = replace(model, network=architecture)
    _check_cnn(resolved, dataset)
    build_cnn_model(resolved, "relu", torch.Generator(), torch.float32)
    return resolved


def build_cnn_model(
    model: ModelDescription, activation: Activation, rng: torch.Generator | None, dtype: torch.dtype
) -> nn.Sequential:
    """Build a convolutional network from a description that includes its input shape and number of outputs."""
    architecture, shape, outputs = model.network, model.network.shape, model.network.outputs
    if shape is None or outputs is None:
        raise ValueError(
            f"Cannot build the CNN {model}, because its input shape or number of outputs is unknown. Call "
            "`resolve_cnn` first to infer them from the dataset."
        )
    layers = ARCHITECTURES[model.kind].layers
    if not isinstance(layers, str):
        return layers(shape, outputs, generator=rng, dtype=dtype)
    architecture = replace(architecture, layers=(*Convolutional.parse(layers).layers, *architecture.layers))
    return build_cnn(architecture, activation=activation, generator=rng, dtype=dtype)


def _add_output_layer(kind: str, architecture: Convolutional, classes: int) -> Convolutional:
    """Complete a predefined CNN, such as LeNet-5, with an output layer of `classes` units if it has none.

    Raise if the user specified hidden layers, because those of the model `kind` are predefined.
    """
    if len(architecture.layers) > 1:
        raise UsageError(
            f"The layers of {kind} are predefined. Specify only the image shape and the number of outputs, as in "
            f"{kind}:28x28-10."
        )
    return replace(architecture, layers=architecture.layers or (FullyConnected(classes),))


def _get_image_shape(model: ModelDescription, dataset: Dataset) -> Shape:
    """Return the (channels, height, width) of the images in `dataset`, or raise if the shape is unknown."""
    width, shape = dataset.train.width, infer_image_shape(dataset)
    if shape is not None and len(shape) == 3:
        check_channels_first(shape, dataset.name)
        return shape[0], shape[1], shape[2]
    raise UsageError(
        f"The model {model.kind} needs images, but {dataset.name} has rows of {width:,} features with no known shape. "
        f"Specify channels x height x width, as in {flag('model')} cnn:1x28x28, or use {flag('model')} mlp."
    )


def _check_cnn(model: ModelDescription, dataset: Dataset) -> None:
    shape, outputs, width = model.network.shape or (), model.network.outputs, dataset.train.width
    if math.prod(shape) != width:
        size = " x ".join(map(str, shape))
        raise UsageError(
            f"The model expects images of shape {size} ({math.prod(shape):,} values), but {dataset.name} has "
            f"{width:,} features. Remove the shape from the model, or change it to match the data."
        )
    warn_if_reshaped(dataset.shape, shape, dataset.name)
    if outputs != dataset.outputs:
        *lower_layers, last_layer = model.network.layers
        corrected = replace(
            model.network,
            layers=(*lower_layers, *([last_layer] if outputs is None else []), FullyConnected(dataset.outputs)),
        )
        mismatch = f"has {outputs} outputs" if outputs else f"ends with the layer {last_layer}"
        raise UsageError(
            f"The model {mismatch}, but {dataset.name} has {dataset.target_description}. "
            f"Use {flag('model')} {replace(model, network=corrected)}."
        )


TABULAR_HIDDEN_SIZES = (100,)
"""Default hidden sizes of a DBN on tabular data. A second layer would get almost the same input for every example."""

_MODEL_SEED, _HEAD_SEED = int.from_bytes(b"model"), int.from_bytes(b"head")
ModelBuilder = Callable[[ModelOptions, Dataset, int, Numerics], nn.Module]
"""A function that builds a rank's model, with the signature of `build_model`."""
_MODEL_OPTION = ImportOption("model", "function", "Use dbn:…, mlp:…, or a module in the working directory.")
_meta_sizes: ContextVar[list[int] | None] = ContextVar("meta_sizes", default=None)
_allocation: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar("allocation", default=nullcontext)
_SMALL_MODEL_BYTES = 2**30


@contextmanager
def building_on_meta() -> Iterator[list[int]]:
    """Build all named models on the meta device in this block. Yield a list that receives their sizes in bytes."""
    sizes: list[int] = []
    token = _meta_sizes.set(sizes)
    try:
        yield sizes
    finally:
        _meta_sizes.reset(token)


@contextmanager
def building_in_files(folder: Path | None) -> Iterator[None]:
    """Keep the weights of the named models that are built in this block in temporary files in `folder`."""
    token = _allocation.set(partial(allocating_in_files, folder))
    try:
        yield
    finally:
        _allocation.reset(token)


def is_building_on_meta() -> bool:
    """Return whether the caller is within `building_on_meta`, where runs are prepared that compute nothing."""
    return _meta_sizes.get() is not None


def call_without_weights[T](function: Callable[[], T]) -> T:
    """Call `function` with named models built on the meta device, and again with weights if a model needs them."""
    try:
        with building_on_meta() as sizes:
            return function()
    except UsageError as error:
        needs_values = "meta" in str(error).lower()
        # Any other error is probably the user's mistake, which is not worth allocating a large model to confirm.
        if not (needs_values or 0 < max(sizes, default=0) <= _SMALL_MODEL_BYTES):
            raise
        try:
            result = function()
        except MetaModuleError:
            raise error from None
    logger.info("The model cannot run on the meta device, so its weights were allocated.")
    return result


def resolve_model(model: ModelDescription, dataset: Dataset) -> ModelDescription:
    """Check that the model's sizes fit `dataset`, and return its description with any missing sizes filled in."""
    if model.is_convolutional:
        return resolve_cnn(model, dataset)
    if model.is_language_model:
        return resolve_language_model(model)
    if not model.is_built_in:
        return model
    model = replace(model, sizes=model.sizes or _default_sizes(model, dataset))
    _check_sizes(model, dataset)
    return model


def build_model(options: ModelOptions, dataset: Dataset, seed: int, numerics: Numerics) -> nn.Module:
    """Build the model that `options` describes, with initial weights drawn from `seed`.

    The description must have been completed by `resolve_model`. A user-defined module is moved to the training device
    and checked with a trial forward pass on `dataset`.
    """
    model = build_unchecked_model(options, seed, numerics, dataset.preparation.encoding if dataset.preparation else ())
    if not options.description.is_built_in:
        check_not_sharded(model)
        model = _move_to_device(model, numerics.device)
        share_frozen(model)  # Each rank in this process builds its own model.
        dataset = reshape_for_module(model, dataset, numerics)
        loss = ModelLoss() if options.description.is_language_model else None
        if is_building_on_meta() and has_meta_weights(model):
            numerics = replace(numerics, device=torch.device("meta"))
        check_user_module(options.model, model, dataset, numerics, loss)
    return model


def _move_to_device(model: nn.Module, device: torch.device) -> nn.Module:
    """Move a user-defined model to `device`, unless the model is on the meta device.

    A later check rejects models on the meta device.
    """
    device_types = {tensor.device.type for tensor in (*model.parameters(), *model.buffers())}
    return model if device_types <= {device.type} or "meta" in device_types else model.to(device)


def build_for_shapes(
    build: ModelBuilder, options: ModelOptions, dataset: Dataset, seed: int = 0, numerics: Numerics = FLOAT32
) -> nn.Module:
    """Call `build` to create a throwaway model whose parameter shapes can be inspected.

    Built-in models are created on the meta device and use no memory. User-defined modules are created on the CPU,
    except within `building_on_meta`.
    """
    if not options.description.is_built_in:
        return build(options, dataset, seed, replace(numerics, device=FLOAT32.device))
    with torch.device("meta"):
        return build(options, dataset, seed, numerics)


def build_unchecked_model(options: ModelOptions, seed: int, numerics: Numerics, encoding: Encoding = ()) -> nn.Module:
    """Build the model that `options` describes, without needing a dataset.

    A user-defined module is not checked with a trial forward pass.
    """
    if not (math.isfinite(options.initial_std) and options.initial_std >= 0):
        raise UsageError(
            f"The standard deviation of the initial weights must be finite and at least 0, got {options.initial_std}. "
            "Try 0.01."
        )
    on_meta = (sizes := _meta_sizes.get()) is not None
    if options.description.is_built_in:
        with torch.device("meta") if on_meta else _allocation.get()():
            return build_network(options, seed, numerics, encoding)
    with drawing_initial_weights(seed), nullcontext() if on_meta else _allocation.get()():
        if options.description.is_language_model:
            model = build_language_model(options.description, on_meta=on_meta).to(numerics.weight_dtype)
        else:
            model = _call_model_factory(options.model, on_meta=on_meta).to(numerics.weight_dtype)
    if sizes is not None:
        sizes.append(sum(p.nbytes for p in model.parameters() if not isinstance(p, nn.UninitializedParameter)))
    return model


@contextmanager
def drawing_initial_weights(seed: int) -> Iterator[None]:
    """Seed the global RNGs in this block, as for the initial weights of a language model or a user's function."""
    with private_generators(derive_seed(_MODEL_SEED, seed)), default_modes():
        yield


def build_network(options: ModelOptions, seed: int, numerics: Numerics, encoding: Encoding = ()) -> nn.Module:
    """Build the built-in DBN, MLP or CNN that `options` fully describes, with initial weights drawn from `seed`."""
    sizes, rng, dtype = options.description.sizes, generator(_MODEL_SEED, seed), numerics.weight_dtype
    if options.description.is_convolutional:
        return build_cnn_model(options.description, options.activation, rng, dtype)
    if options.description.kind == "dbn":
        return DBN(
            sizes,
            units=options.units,
            groups=get_unit_groups(options, encoding),
            std=options.initial_std,
            generator=rng,
            dtype=dtype,
        )
    return mlp(sizes, activation=options.activation, init=options.mlp_start, generator=rng, dtype=dtype)


def iter_model_layers(options: ModelOptions, seed: int, numerics: Numerics) -> Iterator[nn.Module]:
    """Yield the layers of a built-in model one at a time, for ranks that cannot hold the full model in memory.

    The weights are identical to those from `build_network`.
    """
    description, rng, dtype = options.description, generator(_MODEL_SEED, seed), numerics.weight_dtype
    if description.kind == "dbn":
        return iter_rbms(
            description.sizes, units=options.units, std=options.initial_std, generator=rng, dtype=numerics.weight_dtype
        )
    if description.kind == "mlp":
        return mlp_layers(
            description.sizes, activation=options.activation, init=options.mlp_start, generator=rng, dtype=dtype
        )
    if description.kind == "cnn":
        return cnn_layers(description.network, activation=options.activation, generator=rng, dtype=dtype)
    return iter(cast(nn.Sequential, build_network(options, seed, numerics)))


def iter_classifier_layers(dbn: DBN, classes: int, dropout: float, seed: int) -> Iterator[nn.Module]:
    """Yield the layers of the classifier that fine-tunes `dbn`, one at a time.

    The hidden layers are newly initialized: they do not have the weights of `dbn`.
    """
    sizes, dtype = [*dbn.sizes, classes], dbn.layers[0].weight.dtype
    return mlp_layers(sizes, activation="sigmoid", dropout=dropout, generator=generator(_HEAD_SEED, seed), dtype=dtype)


def build_dbn_classifier(dbn: DBN, classes: int, dropout: float, seed: int) -> nn.Sequential:
    """Return a classifier with the weights of `dbn` and an output layer initialized from `seed`."""
    return dbn.classifier(classes, dropout=dropout, generator=generator(_HEAD_SEED, seed))


def _default_sizes(model: ModelDescription, dataset: Dataset) -> tuple[int, ...]:
    width = dataset.train.width
    small = width < 256
    if model.kind == "mlp" and has_column_types(dataset):
        return width, *TABLE_MLP_SIZES, max(dataset.outputs, 1)
    if model.kind == "mlp":
        return width, 200 if small else 500, max(dataset.outputs, 1)
    if not _has_images(dataset):
        return width, *TABULAR_HIDDEN_SIZES
    return (width, 200, 200, 500) if small else (width, 500, 500, 2000)


def _has_images(dataset: Dataset) -> bool:
    """Return whether the examples in `dataset` are images.

    If the data reader does not know, examples whose number of features is a perfect square count as images.
    """
    kind = dataset.preparation.kind if dataset.preparation else "given"
    known = dataset.shape is not None or dataset.image_shape is not None or kind == "pictures"
    return known or (kind == "given" and is_square(dataset.train.width))


def _check_sizes(model: ModelDescription, dataset: Dataset) -> None:
    width, sizes = dataset.train.width, model.sizes
    if sizes[0] != width:
        raise UsageError(
            f"The model has {sizes[0]} input units, but {dataset.name} has {width} features. "
            f"Use {flag('model')} {replace(model, sizes=(width, *sizes[1:]))}."
        )
    if model.kind == "mlp" and dataset.outputs == 0:
        raise UsageError(
            f"An MLP needs labels, but {dataset.name} has none. Provide labeled data, or use {flag('model')} dbn."
        )
    if model.kind == "mlp" and sizes[-1] != dataset.outputs:
        raise UsageError(
            f"The model has {sizes[-1]} output units, but {dataset.name} has {dataset.target_description}. "
            f"Use {flag('model')} {replace(model, sizes=(*sizes[:-1], dataset.outputs))}."
        )


def _call_model_factory(path: str, *, on_meta: bool) -> nn.Module:
    function = import_callable(path, _MODEL_OPTION)
    try:
        with torch.device("meta") if on_meta else nullcontext():
            network = function()
    except (Exception, SystemExit) as error:  # User code may raise anything.
        raise wrap_user_exception(f"{path}()", error) from error
    if not isinstance(network, nn.Module):
        raise UsageError(f"{path} returned {type(network).__name__}. It must return a torch.nn.Module.")
    return network
