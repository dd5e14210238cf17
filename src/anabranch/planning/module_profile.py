"""The profile of a module, of a function that builds one, and of a model that is given by its name."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.errors import UsageError, flag
from anabranch.models.blocks import find_blocks
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.models.meta import has_meta_weights
from anabranch.models.pretrained import build_meta_model
from anabranch.objectives.numerics import FLOAT32
from anabranch.planning.transformer_profile import TransformerSizes, count_attended
from anabranch.simulation.profiles.profile import BYTES_PER_VALUE, LayerProfile, ModelProfile
from anabranch.simulation.profiles.tracing import StepTracer
from anabranch.training.build import build_unchecked_model, building_on_meta
from anabranch.training.config.model import LAYERED, ModelDescription
from anabranch.training.config.schema import ModelOptions
from anabranch.training.language import get_context
from anabranch.types import Batch
from anabranch.utils.imports import wrap_user_exception
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import set_attention, supports_custom_attention

_BATCH_SIZE = 2  # Batch normalization needs two examples.
_ATTENTION = "anabranch_planning"
_ADDED: tuple[str, ...] = (
    "parameters",
    "trainable_parameters",
    "forward_flops",
    "backward_flops",
    "traffic_bytes",
    "stored_bytes",
)
_ADDED += ("attention_flops", "key_value_bytes", "expert_parameters", "routed_bytes", "matmul_bytes")
_SIZES_TOLERANCE = 0.01  # Biases and position embeddings are not part of `TransformerSizes`.


def profile_module(model: Any, example: Any, sequence_length: int | None) -> ModelProfile:
    """Trace a module, a function that builds one, or a model name. `profile_model` describes the arguments."""
    if isinstance(model, str | Path):
        return _profile_named(str(model), example, sequence_length)
    if not callable(model):
        raise UsageError(
            f"Unsupported model type {type(model).__name__}. Pass a torch.nn.Module, a function that builds one, a "
            "parameter count, or a name such as 'hf:NAME' or 'transformer:layers=32,hidden=4096'."
        )
    name = getattr(model, "__name__", type(model).__name__)
    return _trace(name, model if isinstance(model, nn.Module) else _build(name, model), example, sequence_length)


def _build(name: str, function: Callable[[], object]) -> nn.Module:
    try:
        with torch.device("meta"):
            module = function()
    except Exception as error:  # User code may raise anything.
        failure = wrap_user_exception(f"{name}(), called on the meta device,", error)
        raise UsageError(f"{failure.marked} If it needs real weights, pass the module itself.") from error
    if not isinstance(module, nn.Module):
        raise UsageError(f"{name} returned {type(module).__name__}. It must return a torch.nn.Module.")
    return module


def _profile_named(name: str, example: Any, sequence_length: int | None) -> ModelProfile:
    if ":" not in name and name not in (*LAYERED, *ARCHITECTURES, "gpt") and not Path(name, "config.json").is_file():
        raise UsageError(
            f"Unknown model '{name}'. Pass a parameter count such as 7B, sizes such as "
            "transformer:layers=32,hidden=4096, hf:NAME, a folder with a config.json, or module:function."
        )
    description = ModelDescription.parse(f"hf:{name}" if Path(name, "config.json").is_file() else name)
    if description.kind == "hf":
        length = sequence_length or description.transformer.context
        return _profile_pretrained(name, build_meta_model(description.with_absolute_folder().name), example, length)
    if description.kind == "gpt":
        if sequence_length:
            description = replace(description, transformer=replace(description.transformer, context=sequence_length))
        sequence_length = get_context(description)
    elif description.is_built_in:
        shape = description.sizes[:1] or description.network.shape
        if description.kind == "dbn" or not (shape and description.outputs):
            raise UsageError(
                f"Cannot profile {name} without data. Pass an MLP or a CNN with all its sizes, such as mlp:784-500-10 "
                "or lenet5:28x28-10, or use `anabranch simulate`."
            )
        example = (_BATCH_SIZE, torch.Size(shape).numel()) if example is None else example
    with building_on_meta():
        module = build_unchecked_model(ModelOptions(str(description)), 0, FLOAT32)
    return _trace(name, module, example, sequence_length)


def _profile_pretrained(name: str, module: Any, example: Any, sequence_length: int | None) -> ModelProfile:
    """Describe a model of transformers by its sizes, or trace it if they do not explain its parameters."""
    config, notes = module.config.get_text_config(), tuple[str, ...]()
    limit = getattr(config, "max_position_embeddings", None)
    limit = limit if isinstance(limit, int) and limit > 0 else None
    if example is None and sequence_length is None:
        sequence_length = min(TransformerSizes.sequence_length, limit or TransformerSizes.sequence_length)
        notes = (f"{name} is assumed to train on sequences of {sequence_length:,} tokens.",)
    elif limit and sequence_length and sequence_length > limit:
        notes = (f"{name} is configured for at most {limit:,} tokens, not {sequence_length:,}.",)
    has_window = 0 < (getattr(config, "sliding_window", None) or 0) < (sequence_length or 0)  # in some of the blocks
    sizes = _find_sizes(module, config) if example is None and not has_window else None
    if sizes and sequence_length:
        profile = replace(sizes, sequence_length=sequence_length).to_profile()
        # The remainder, mostly position embeddings and biases, needs almost no FLOPs but has a gradient.
        embedding, rest = profile.layers[0], max(0, sum(p.numel() for p in module.parameters()) - profile.parameters)
        count, shapes = embedding.parameters + rest, embedding.shapes + (((rest,),) if rest > 0 else ())
        embedding = replace(embedding, parameters=count, trainable_parameters=count, shapes=shapes)
        return replace(profile, name=name, layers=(embedding, *profile.layers[1:]), notes=notes)
    if supports_custom_attention(module):
        from transformers import AttentionInterface

        AttentionInterface.register(_ATTENTION, _attend)
        set_attention(config, _ATTENTION)
    profile = _trace(name, module, example, sequence_length)
    return replace(profile, layers=tuple(map(_fuse_kernels, profile.layers)), notes=notes + profile.notes)


def _fuse_kernels(layer: LayerProfile) -> LayerProfile:
    """Return a block with the activations of `TransformerSizes`, which keeps about what its matmuls read and write."""
    if not (layer.is_block and layer.attention_flops):
        return layer
    traffic, stored = min(layer.traffic_bytes, 2 * layer.matmul_bytes), min(layer.stored_bytes, layer.matmul_bytes)
    return replace(layer, traffic_bytes=traffic, stored_bytes=stored)


def _attend(_module: nn.Module, query: Tensor, key: Tensor, value: Tensor, *_: Any, **options: Any) -> Any:
    """Stand in for the fused attention with which a model of transformers would train, with its sliding window."""
    attended = count_attended(key.shape[2], options.get("sliding_window"))
    output = F.scaled_dot_product_attention(query, key[:, :, :attended], value[:, :, :attended], enable_gqa=True)
    return output.transpose(1, 2), None


def _find_sizes(module: Any, config: Any) -> TransformerSizes | None:
    """Return the sizes of a dense transformer, or None if the matrices of `module` do not match any."""
    layers, hidden, heads, vocabulary = (
        getattr(config, key, None) for key in ("num_hidden_layers", "hidden_size", "num_attention_heads", "vocab_size")
    )
    if not (layers and hidden and heads and vocabulary):
        return None
    ffn = next(filter(None, (getattr(config, key, None) for key in ("intermediate_size", "ffn_dim", "n_inner"))), 0)
    tables = {id(part.weight) for part in module.modules() if isinstance(part, nn.Embedding)}
    output = getattr(module.get_output_embeddings(), "weight", None)
    in_blocks = sum(p.numel() for p in module.parameters() if p.ndim > 1 and id(p) not in tables and p is not output)
    for gated in (False, True):
        try:
            sizes = TransformerSizes(
                layers,
                hidden,
                heads,
                getattr(config, "num_key_value_heads", None) or 0,
                ffn,
                vocabulary,
                gated=gated,
                tied_embeddings=id(output) in tables,
                head_size=getattr(config, "head_dim", None) or 0,
            )
        except UsageError:  # Some architectures have other sizes in each layer.
            return None
        expected = layers * (sizes.to_profile().layers[1].parameters - 2 * hidden)
        if abs(expected - in_blocks) <= _SIZES_TOLERANCE * in_blocks:
            return sizes
    return None


def _trace(name: str, module: nn.Module, example: Any, sequence_length: int | None) -> ModelProfile:
    if not any(parameter.requires_grad for parameter in module.parameters()):
        raise UsageError(f"No parameter of {name} requires a gradient. Unfreeze at least one parameter to train it.")
    batch = _make_batch(name, module, example, sequence_length)
    trace, notes = StepTracer(name, module).trace(batch, saved=True), []
    if trace.used_weights:
        notes.append(f"{name} cannot run on the meta device. It ran on the example, and other data may cost more.")
    if warning := trace.describe_uncounted(name):
        notice(warning)
        notes.append(warning)
    if sequence_length is None and batch.x.ndim == 2 and not batch.x.is_floating_point():
        sequence_length = batch.x.shape[1]
    activations = 2 * trace.activations / len(batch)
    layers = _merge_blocks(trace.layers, module)
    if sequence_length and (values := layers[-1].output_bytes / BYTES_PER_VALUE) % sequence_length == 0:
        layers[-1] = replace(layers[-1], logits=values)
    return ModelProfile(name, tuple(layers), sequence_length, notes=tuple(notes), activations=activations)


def _merge_blocks(layers: Sequence[LayerProfile], module: nn.Module) -> list[LayerProfile]:
    """Return `layers` with one in place of all those in each repeated block of `module`."""
    blocks = {id(block) for block in find_blocks(module) if next(block.children(), None) is not None}
    owners = {
        path: name
        for name, block in module.named_modules()
        if id(block) in blocks
        for path, _ in block.named_modules(prefix=name)
    }
    merged: list[LayerProfile] = []
    for owner, group in groupby(layers, key=lambda layer: owners.get(layer.name)):
        parts = list(group)
        if owner is None:
            merged += parts
            continue
        sums: dict[str, Any] = {key: sum(getattr(part, key) for part in parts) for key in _ADDED}
        shapes, experts = tuple(shape for part in parts for shape in part.shapes), max(part.experts for part in parts)
        merged.append(replace(parts[-1], name=owner, is_block=True, shapes=shapes, experts=experts, **sums))
    return merged


def _make_batch(name: str, module: nn.Module, example: Any, sequence_length: int | None) -> Batch:
    if example is None:
        if sequence_length is None:
            raise UsageError(
                f"{name} needs an input to be traced. Pass {flag('sequence_length')} if it takes tokens, or else an "
                "example batch (on the command line, its shape as --input-shape)."
            )
        return Batch(torch.zeros(_BATCH_SIZE, sequence_length, dtype=torch.int64))
    if isinstance(example, Batch):
        return example
    if isinstance(example, tuple | list) and example and all(isinstance(size, int) and size > 0 for size in example):
        device = "meta" if has_meta_weights(module) else "cpu"
        return Batch(torch.zeros((), dtype=next(module.parameters()).dtype, device=device).expand(*example))
    kwargs = dict(example) if isinstance(example, Mapping) else {}
    args = () if kwargs else tuple(example) if isinstance(example, tuple | list) else (example,)
    first = next(iter((*args, *kwargs.values())), None)
    if not (isinstance(first, Tensor) and first.ndim and len(first)):
        raise UsageError(
            f"Unsupported example of type {type(example).__name__}. Pass a batch as a tensor, a tuple or a dict of "
            "tensors, or its shape, such as (8, 3, 224, 224)."
        )
    return Batch(first, None, (args, kwargs))
