"""Reading of a separate test file or DataFrame with the column types and conventions of the training data."""

from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from anabranch.data.config import DataConfig
from anabranch.data.formats.catalogue import (
    FORMATS,
    TEXT_SUFFIXES,
    UNSUPPORTED_FORMATS,
    format_suffix,
    read_content,
)
from anabranch.data.formats.content import Content, Schema
from anabranch.data.parts import drop_weightless_rows
from anabranch.data.tables.frames import features_of, is_frame, table_content
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.notices import notice

T = TypeVar("T")


def add_test_file(train: Content, train_path: Path, path: Path, config: DataConfig) -> Content:
    """Return `train`, which was read from `train_path`, with the file or directory `path` as its test set."""
    suffix, notes = format_suffix(path), []
    is_text = path.is_file() and (suffix in TEXT_SUFFIXES or suffix not in FORMATS)
    schema, labels = _like_training(train, config)
    header = config.header if is_text else None
    is_unknown = is_text and suffix not in (*FORMATS, *UNSUPPORTED_FORMATS)
    if is_unknown and header is None and format_suffix(train_path) in TEXT_SUFFIXES:  # As in adult.data and adult.test.
        from anabranch.data.tables.delimited import read_table  # imports pandas

        test = read_table(path, labels, schema)
    else:
        test = read_content(path, labels, schema, header=header)
    if test.x_test is not None:
        notes.append(f"{path} has a training and a test set. Only its test set is used.")
        test = replace(test, x=test.x_test, y=test.y_test, origin=test.origin_test)
    if train.x_test is not None:
        notes.append(f"The test set that comes with {train_path} is replaced by {path}.")
    if config.test_fraction not in (None, DataConfig.test_fraction):
        notes.append(f"Ignoring {flag('test_fraction', config.test_fraction)}, because {path} is the test set.")
    if path.samefile(train_path) and train.x_test is None:
        notes.append(f"{path} is both the training and the test set, so the test error will be too optimistic.")
    return _join(train, drop_weightless_rows(replace(test, notes=(*test.notes, *notes))), str(path))


def add_test_frame(train: Content, data: Any, test: Any, config: DataConfig) -> Content:
    """Return `train`, which was read from `data`, with `test` as its test set.

    Both are DataFrames, or pairs (DataFrame, targets).
    """
    if is_frame(test) != is_frame(data) or not is_frame(features_of(test)):
        raise UsageError(
            "The test data do not match the training data in type or columns. Pass both as DataFrames or both as "
            "pairs (DataFrame, targets), with the same columns."
        )
    schema, labels = _like_training(train, config)
    content = table_content(test, None, labels if is_frame(test) else None, schema)
    weighted = drop_weightless_rows(content)
    for message in weighted.notes[len(content.notes) :]:  # `table_content` has issued the others.
        notice(message)
    return _join(train, weighted, "the test data")


def _like_training(train: Content, config: DataConfig) -> tuple[Schema, str | None]:
    """Return the schema and the label column with which to read more data like `train`."""
    schema = Schema(
        columns=train.columns,
        label_column=train.label_column,
        encoding=None,
        ignored=() if train.columns else config.schema.ignored,
        weights=config.schema.weights,
        table=train.table,
        is_verbatim=config.schema.is_verbatim,
    )
    # The label column may have another position in the test set.
    return schema, train.label_column if train.label_column and config.labels else config.labels


def _join(train: Content, test: Content, name: str) -> Content:
    """Return `train` with the rows of `test` as its test set, and with one numbering of the categories of both."""
    if train.x.shape[1:] != test.x.shape[1:] and (
        train.x[0].size != test.x[0].size or min(train.x.ndim, test.x.ndim) > 2
    ):
        raise DataError(
            f"The training examples have the shape {list(train.x.shape[1:])}, but those in {name} have "
            f"{list(test.x.shape[1:])}. Provide the same features in both."
        )
    if set(train.words or ()) != set(test.words or ()):
        raise DataError(
            f"The training set and {name} do not have the same categorical columns. Save both as tables with the same "
            "columns."
        )
    x, x_test, words = train.x, test.x.reshape(len(test.x), *train.x.shape[1:]), train.words
    if train.words is not None or test.words is not None:
        x, x_test, words = x.astype(np.float64, copy=False), x_test.astype(np.float64), dict(train.words or {})
        for position, names in (test.words or {}).items():
            words[position], x_test[:, position] = _merge_categories([*words[position]], [*names], x_test[:, position])
    notes = tuple(dict.fromkeys((*train.notes, *test.notes)))
    return replace(train, x=x, x_test=x_test, y_test=test.y, origin_test=test.origin, words=words, notes=notes)


def _merge_categories(known: list[str], names: list[str], codes: Array) -> tuple[list[str], Array]:
    """Append the new `names` to the `known` ones. Return all of them, and `codes` as indices into that list."""
    numbers = {name: number for number, name in enumerate(dict.fromkeys(known + names))}
    return list(numbers), np.array([numbers[name] for name in names])[codes.astype(np.int64)]
