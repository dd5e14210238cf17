"""The language models that a run can name: `gpt` and `hf:NAME`."""

from contextlib import nullcontext
from dataclasses import replace

import torch
from torch import nn

from anabranch.data.formats.plain_text import ByteTokenizer, Tokenizer
from anabranch.errors import UsageError
from anabranch.models.pretrained import (
    PretrainedTokenizer,
    build_meta_model,
    get_max_context,
    load_causal_model,
    load_config,
)
from anabranch.models.transformer import BYTES, GPT
from anabranch.training.config.model import ModelDescription, TransformerSizes

_CONTEXT = 128
_GPT_SIZES = TransformerSizes(layers=4, width=128, heads=4, context=_CONTEXT)


def resolve_language_model(model: ModelDescription) -> ModelDescription:
    """Return the description of a language model with its missing sizes filled in, and validate them."""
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
    return replace(model, transformer=TransformerSizes(context=context))


def get_context(model: ModelDescription) -> int:
    """Return the number of tokens in each window of text that the language model trains on."""
    return resolve_language_model(model).transformer.specified["context"]


def get_vocabulary(model: ModelDescription) -> int:
    """Return the number of distinct tokens that the language model takes."""
    if model.kind == "hf":
        return int(load_config(model.with_absolute_folder().name).get_text_config().vocab_size)
    return BYTES


def build_language_model(model: ModelDescription, *, on_meta: bool = False) -> nn.Module:
    """Build `gpt` with weights from the global RNG, or load a pretrained model. `on_meta` leaves the weights out."""
    model = resolve_language_model(model)
    if model.kind == "hf":
        return build_meta_model(model.name) if on_meta else load_causal_model(model.name)
    sizes = model.transformer.specified
    with torch.device("meta") if on_meta else nullcontext():
        return GPT(sizes["width"], sizes["layers"], sizes["heads"], sizes["context"])


def load_tokenizer(model: ModelDescription) -> Tokenizer:
    """Return the tokenizer of a language model."""
    return PretrainedTokenizer(model.with_absolute_folder().name) if model.kind == "hf" else ByteTokenizer()
