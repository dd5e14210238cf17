"""The files of token ids that a run's data name."""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

import numpy as np
import torch

from anabranch.data.formats.catalogue import COMPRESSION_SUFFIXES, format_suffix
from anabranch.data.formats.json_text import JSON_SUFFIXES
from anabranch.data.formats.plain_text import Tokenizer, find_text_file
from anabranch.data.formats.token_files import (
    RAW_SUFFIXES,
    TOKEN_SUFFIXES,
    TokenFile,
    check_token_array,
    inspect_token_files,
    states_its_type,
)
from anabranch.data.formats.token_folders import TokenFolder, check_has_training_files, sort_token_folder
from anabranch.data.formats.token_samples import holds_text
from anabranch.data.lazy.samples import array_of
from anabranch.data.preparation import TextReading
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag
from anabranch.models.transformer import BYTES
from anabranch.training.config.schema import Config
from anabranch.training.language import get_vocabulary
from anabranch.utils.notices import notice


def find_token_ids(
    source: object, name: str, config: Config, tokenizer: Tokenizer, reading: TextReading
) -> Sequence[TokenFile | Array]:
    """Return the files or the array of token ids in `source`, or nothing if it is to be read as text."""
    if isinstance(source, np.ndarray | torch.Tensor):
        array = array_of(source)
        check_token_array(name, array.dtype, array.shape)
        return [array.reshape(-1) if 1 in array.shape else array]
    if isinstance(source, list):
        return _inspect(source, config)
    if path := as_folder(source):
        folder = _sort_folder(path, reading)
        if not (folder.held_out or folder.training):
            check_has_training_files(folder)
        folder.report_ignored()
        if folder.held_out and folder.training:
            notice(f"Reading only {folder.list_names(folder.held_out)} in {path}. The other files are for training.")
        return _inspect(folder.held_out or folder.training, config)
    path = find_text_file(name)
    if not _may_hold_ids(path, config, reading):
        return []
    suffix = format_suffix(path)
    if path.suffix.lower() != suffix:
        raise UsageError(f"{name} is compressed, but token ids are memory-mapped. Decompress it first.")
    if suffix in RAW_SUFFIXES and not config.data.token_dtype:
        if tokenizer.unit != "byte" and holds_text(path):
            notice(f"{name} is read as text, which a sample of it is. If it holds ids, set {flag('token_dtype')}.")
            return []
        if config.model.description.kind == "gpt":
            return _inspect_for_gpt(path, config)
    return _inspect([path], config)


def _may_hold_ids(path: Path, config: Config, reading: TextReading) -> bool:
    suffix = format_suffix(path)
    if suffix in (".bin", ".ds"):
        return reading.token_files
    if suffix in TOKEN_SUFFIXES:
        return True
    is_named_as_text = suffix in (".txt", *JSON_SUFFIXES) or path.suffix.lower() in COMPRESSION_SUFFIXES
    return bool(config.data.token_dtype) and not is_named_as_text and not holds_text(path)


def _inspect(paths: Sequence[Path], config: Config) -> list[TokenFile]:
    return inspect_token_files(paths, config.data.token_dtype, get_vocabulary(config.model.description))


def _inspect_for_gpt(path: Path, config: Config) -> list[TokenFile]:
    """Return the layout of a file of ids for `gpt`, or nothing if it holds something else and is read as bytes."""
    if states_its_type(path):
        return _inspect([path], config)
    try:
        files = _inspect([path], config)
    except DataError as error:
        notice(f"{path} is read as bytes, as it is. {error.marked}")
        return []
    sample = files[0].sample()
    if ((sample >= 0) & (sample < BYTES)).all():
        return files
    notice(
        f"{path} is read as bytes, because it does not hold ids below {BYTES}. For token ids, use a model with their "
        f"vocabulary, such as {flag('model', 'transformer:layers=4,hidden=128,vocabulary=50257')}."
    )
    return []


def _sort_folder(path: Path, reading: TextReading, test: object = None) -> TokenFolder:
    if reading.sort_folder:
        return cast(TokenFolder, reading.sort_folder(path))
    return sort_token_folder(path, Path(test).expanduser() if isinstance(test, str | os.PathLike) else None)


def sort_training_folder(path: Path, test: object, reading: TextReading) -> TokenFolder:
    """Return the roles of the files in the folder `path`, and report those that the run does not use."""
    folder = _sort_folder(path, reading, test)
    check_has_training_files(folder)
    folder.report_ignored()
    if test is None:
        return folder
    if folder.held_out and as_folder(test) != path:
        notice(f"Ignoring {folder.list_names(folder.held_out)} in {path}, because there are other test data.")
    return replace(folder, held_out=[])


def describe_roles(folder: TokenFolder, test_name: str, reading: TextReading) -> list[str]:
    """Return one line about the files that are trained on, and one about the test set."""
    is_each = not reading.sort_folder and len(folder.training) > 1
    held_out = test_name or ("the end of each training file" if is_each else "the end of the training data")
    return [f"trained on: {folder.list_names(folder.training)}", f"held out: {held_out}"]


def as_folder(source: object) -> Path | None:
    """Return `source` as a path if it names a folder."""
    if isinstance(source, str | os.PathLike) and os.path.isdir(path := os.path.expanduser(source)):  # noqa: PTH111, PTH112 - these never raise
        return Path(path)
    return None
