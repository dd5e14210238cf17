"""The vocabulary of a language model that is named by its number of parameters."""

import sys
from contextlib import suppress
from dataclasses import replace

import numpy as np
import torch

from anabranch.data.formats.plain_text import ByteTokenizer
from anabranch.data.formats.token_files import TokenFile
from anabranch.data.preparation import TextReading
from anabranch.errors import AnabranchError
from anabranch.models.pretrained import PretrainedTokenizer
from anabranch.training.config.model import resolve_tokenizer_name
from anabranch.training.config.schema import Config
from anabranch.training.token_sources import as_folder, find_token_ids, sort_training_folder
from anabranch.utils.notices import hiding_notices, notice

# Each site sees only its own ids. With so few sizes, just above those of the usual tokenizers, all choose the same.
_SIZES = (51_200, 65_536, 131_072, 153_600, 204_800, 264_192)
_SAMPLED_IDS = 1 << 22


def fit_vocabulary(config: Config, data: object, test: object = None) -> Config:
    """Return `config` with the full name of its tokenizer, and a vocabulary that holds the ids in `data` and `test`.

    Only a vocabulary that a parameter count has chosen can grow.
    """
    if config.data.tokenizer:
        config = config.with_options(tokenizer=resolve_tokenizer_name(config.data.tokenizer))
    model = config.model.description
    if not (model.may_grow and (shape := model.shape)):
        return config
    sizes = [shape.vocabulary, *(size for size in _SIZES if size > shape.vocabulary)]
    candidates = [config.with_options(model=str(replace(shape, vocabulary=size))) for size in sizes]
    if config.data.tokenizer:
        tokens = len(PretrainedTokenizer(config.data.tokenizer, sys.maxsize))
        index = next((index for index, size in enumerate(sizes) if size >= tokens), 0)
    else:
        sources = [source for source in (data, config.data.test_data if test is None else test) if source is not None]
        index = next((index for index, each in enumerate(candidates) if _holds_ids(each, sources, sizes[index])), 0)
    if not index:  # If no size helps, reading the data reports why.
        return config
    notice(
        f"The token ids do not fit the vocabulary of {shape.vocabulary:,} that {config.model.model} has, so it grows "
        f"to {sizes[index]:,}. To keep the number of parameters, write {config.model.model},vocabulary=N."
    )
    return candidates[index]


def _holds_ids(config: Config, sources: list[object], vocabulary: int) -> bool:
    """Return whether a sample of the token ids in `sources` is below the `vocabulary` of `config`. A text has none."""
    reading = TextReading(token_files=True)
    with hiding_notices(), suppress(AnabranchError):  # They are given when the data are read.
        for source in sources:
            if path := as_folder(source):
                folder = sort_training_folder(path, None, reading)
                source = [*folder.training, *folder.held_out]
            name = "the data" if isinstance(source, np.ndarray | torch.Tensor | list) else str(source)
            for part in find_token_ids(source, name, config, ByteTokenizer(), reading):
                sample = part.sample() if isinstance(part, TokenFile) else part[:: 1 + part.size // _SAMPLED_IDS]
                if sample.size and sample.max() >= vocabulary:
                    return False
        return True
    return False
