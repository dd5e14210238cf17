"""The language models that a run can name: `gpt`, `transformer:SIZES` or a parameter count, and `hf:NAME`."""

from contextlib import nullcontext
from dataclasses import replace

import torch
from torch import Tensor, nn

from anabranch.data.formats.plain_text import ByteTokenizer, Tokenizer
from anabranch.errors import UsageError, flag
from anabranch.models.llama import Transformer
from anabranch.models.pretrained import (
    PretrainedTokenizer,
    build_meta_model,
    build_random_model,
    get_max_context,
    has_tokenizer,
    load_causal_model,
    load_config,
    make_missing_tokenizer_error,
)
from anabranch.models.transformer import BYTES, GPT
from anabranch.training.config.model import ModelDescription, SpecifiedSizes, resolve_tokenizer_name
from anabranch.utils.cores import get_machine_memory
from anabranch.utils.formatting import format_bytes
from anabranch.utils.notices import notice

_CONTEXT = 128
_GPT_SIZES = SpecifiedSizes(layers=4, width=128, heads=4, context=_CONTEXT)


def resolve_language_model(model: ModelDescription) -> ModelDescription:
    """Return the description of a language model with its missing sizes filled in, and validate them."""
    if model.shape:
        if model.shape.sequence_length == 1:
            raise UsageError(f"{model} leaves no next token to predict. Use a sequence_length of 2 or more.")
        return model
    if model.kind == "gpt":
        sizes = model.transformer.with_defaults(_GPT_SIZES)
        if sizes.specified["width"] % sizes.specified["heads"]:
            raise UsageError(
                f"The width {sizes.width} of {model} is not divisible by its {sizes.heads} heads. Change one of them."
            )
        return replace(model, transformer=sizes)
    model = model.with_absolute_folder()  # A finished run must find the folder from any working directory.
    limit = get_max_context(model.name)
    context = model.transformer.context or min(_CONTEXT, limit or _CONTEXT)
    if limit and context > limit:
        raise UsageError(
            f"hf:{model.name} takes at most {limit:,} tokens, not {context:,}. Use context={limit} or less."
        )
    return replace(model, transformer=SpecifiedSizes(context=context))


def get_context(model: ModelDescription) -> int:
    """Return the number of tokens in each window of text that the language model trains on."""
    model = resolve_language_model(model)
    return model.shape.sequence_length if model.shape else model.transformer.specified["context"]


def get_vocabulary(model: ModelDescription) -> int:
    """Return the number of distinct tokens that the language model takes."""
    if model.kind == "hf":
        return int(load_config(model.with_absolute_folder().name).get_text_config().vocab_size)
    return model.shape.vocabulary if model.shape else BYTES


def build_language_model(model: ModelDescription, *, on_meta: bool = False) -> nn.Module:
    """Build a model with weights from the global RNG, or load a pretrained one. `on_meta` leaves the weights out."""
    model = resolve_language_model(model)
    if model.kind == "hf":
        build = build_random_model if model.has_random_weights else load_causal_model
        return build_meta_model(model.name) if on_meta else build(model.name)
    if model.shape and not on_meta:
        check_model_fits(model)
    sizes = model.transformer.specified
    with torch.device("meta") if on_meta else nullcontext():
        if model.shape:
            return Transformer(model.shape)
        return GPT(sizes["width"], sizes["layers"], sizes["heads"], sizes["context"])


def check_model_fits(model: ModelDescription, parts: int = 1, copies: int = 1) -> None:
    """Raise if a language model cannot fit in this machine's memory, even without its activations.

    Args:
        model: The language model. Its weights are not allocated.
        parts: Number of processes that shard the model.
        copies: Number of float32 values that this machine holds for each parameter of one shard.
    """
    parameters = sum(parameter.numel() for parameter in build_language_model(model, on_meta=True).parameters())
    needed, memory = parameters * torch.float32.itemsize * copies / parts, get_machine_memory()
    if needed > memory:
        split = f" when split into {parts} shards" if parts > 1 else ""
        raise UsageError(
            f"{model} has {parameters:,} parameters and needs at least {format_bytes(needed)} of memory"
            f"{split}, but this machine has {format_bytes(memory)}. "
            f"Use a smaller model, or shard it over {'more' if parts > 1 else 'several'} machines with "
            f"{flag('model_parallel')} N {flag('parallelism')} fsdp."
        )


def load_tokenizer(model: ModelDescription, name: str | None = None) -> Tokenizer:
    """Return the tokenizer with which a language model reads text: the one with that `name`, or else its own."""
    if name is not None:
        tokenizer = PretrainedTokenizer(resolve_tokenizer_name(name), vocabulary := get_vocabulary(model))
        if len(tokenizer) > vocabulary:
            raise UsageError(
                f"The tokenizer {name} has {len(tokenizer):,} tokens, but {model} has only {vocabulary:,}. Use a "
                f"model with a larger vocabulary, such as {flag('model', f'125M,vocabulary={len(tokenizer)}')}."
            )
        return tokenizer
    if model.kind == "hf":
        folder = model.with_absolute_folder().name
        return PretrainedTokenizer(folder) if has_tokenizer(folder) else _MissingTokenizer(folder)
    return ByteTokenizer() if (vocabulary := get_vocabulary(model)) == BYTES else _MismatchedBytes(vocabulary)


class _MissingTokenizer(ByteTokenizer):
    """The stand-in for the tokenizer that the Hugging Face model `name` lacks. Token ids need none."""

    def __init__(self, name: str) -> None:
        self._name = name

    def encode(self, content: bytes, name: str) -> Tensor:  # noqa: ARG002
        raise make_missing_tokenizer_error(self._name)


class _MismatchedBytes(ByteTokenizer):
    """The bytes of a text, for a model with another vocabulary. Only reading text is affected, not token files."""

    def __init__(self, vocabulary: int) -> None:
        self._vocabulary = vocabulary

    def encode(self, content: bytes, name: str) -> Tensor:
        remedy = f"Set vocabulary={BYTES} in the model's sizes, or pass {flag('tokenizer')} or a file of token ids."
        if self._vocabulary < BYTES:
            raise UsageError(f"{name} is read as bytes, but the model has only {self._vocabulary} tokens. {remedy}")
        notice(f"{name} is read as bytes, which use only {BYTES} of the model's {self._vocabulary:,} tokens. {remedy}")
        return super().encode(content, name)
