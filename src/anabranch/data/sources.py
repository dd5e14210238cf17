"""Reading of named data sets, files and folders: whole for training, and in chunks for prediction."""

import importlib.util
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from anabranch.data.config import DataConfig
from anabranch.data.dataset import Dataset
from anabranch.data.division import Division, FindIds, Parts, assemble, divide
from anabranch.data.downloads import coursera_digits, mnist_folder
from anabranch.data.formats.arrays.stored import NO_MEMORY
from anabranch.data.formats.catalogue import FORMATS, NAMED, OF_TEXT, content_of, ending
from anabranch.data.formats.content import Content, Header, Schema
from anabranch.data.formats.pictures.files import is_picture
from anabranch.data.formats.pictures.idx import read_idx_folder
from anabranch.data.labels import Problem
from anabranch.data.lazy.samples import array_of
from anabranch.data.legacy.arrays import SUFFIXES, read_legacy_arrays
from anabranch.data.legacy.rules import TODAY, Rules, translate_rules
from anabranch.data.parts import as_stored, from_arrays, from_content
from anabranch.data.preparation import Preparation
from anabranch.data.program.frames import frame_content, is_frame
from anabranch.data.scaling import Binary, Scale
from anabranch.data.tensors import Array, Origin
from anabranch.errors import DataError, UsageError, flag, unknown_name
from anabranch.utils.formatting import quoted
from anabranch.utils.notices import notice
from anabranch.utils.torch_modes import with_default_modes

_OF_A_RUN = "config.toml", "steps.jsonl"  # files that every run has in its folder


@with_default_modes
def load(
    name_or_path: str,
    *,
    seed: int = 0,
    test_fraction: float = 0.2,
    scale: Scale = "auto",
    classes: int | None = None,
    validation_fraction: float = 0.0,
    regression: bool = False,
    labels: str | None = None,
    header: Header | None = None,
    rules: Rules = TODAY,
    dtype: torch.dtype = torch.float32,
    narrow: bool = False,
    problem: Problem | None = "classification",
    ignore: Sequence[str] = (),
    sample_weight: str | None = None,
    subsample: float = 1.0,
    categorical: bool = False,
    binarise: Binary | None = None,
    find_ids: FindIds | None = None,
) -> Dataset:
    """Load a data set by its name in `SOURCES`, or from a path: a file of one of `FORMATS`, or a folder of images.

    Data without a test part of its own is split at random: `test_fraction` of it, chosen by `seed`, is held out.
    With `validation_fraction` such a part of the training examples is held out in place of the test part, which is
    left alone: to choose options by. `scale` is described at `scaling.fit`. Values are kept in
    `dtype`, but for bytes, which stay bytes; so do, if `narrow`, pictures of whole numbers of any type, which take a
    quarter of the memory then. Else they are scaled as those that a program gives, by their largest.
    `categorical` whole numbers are encoded as words are; `binarise` is described at `scaling.Binary`.
    `ignore` and `sample_weight` name columns of a table; `subsample` is the part of the training examples that is used.
    `find_ids` decides whether the features are ids, which are not scaled.
    `labels` names the column or array of the labels, and `header` says whether a text table has a header row.
    `classes` is the number of classes, and `problem` says whether the labels are classes or regression targets.
    `regression` is described at `as_dataset`. `rules` selects the behavior of an earlier release.

    Raises:
        UsageError: the name is unknown, the path does not exist, or an option is wrong.
        DataError: the content is damaged or does not fit together, or its labels are years or keys.
    """
    config = build_config(locals())
    with in_memory(name_or_path):
        parts = read(name_or_path, config)
        return assemble(name_or_path, parts if narrow else as_stored(parts), config, find_ids=find_ids)


def load_unscaled(
    name_or_path: str,
    *,
    seed: int = 0,
    test_fraction: float | None = None,
    classes: int | None = None,
    validation_fraction: float = 0.0,
    labels: str | None = None,
    header: Header | None = None,
    rules: Rules = TODAY,
    names: Sequence[str] | None = None,
    columns: Sequence[str] = (),
    label_column: str | None = None,
    known: Preparation | None = None,
    problem: Problem | None = "classification",
    ignore: Sequence[str] = (),
    sample_weight: str | None = None,
    subsample: float = 1.0,
    categorical: bool = False,
) -> Division:
    """Load and split data like `load`, but leave the features unscaled.

    Without a `test_fraction` no test examples are held out. To read data for a trained model, pass its class `names`,
    the names of its feature `columns` and its `label_column`, and its preprocessing as `known`.

    Raises:
        UsageError, DataError: as `load`; or there is a label that is none of `names`.
    """
    config = build_config(locals())
    encoding = known.encoding if known else () if columns else None
    schema = replace(config.schema, columns=tuple(columns), label_column=label_column, encoding=encoding)
    config = replace(config, schema=schema, class_names=names)
    with in_memory(name_or_path):
        return divide(name_or_path, read(name_or_path, config), config, known)


def build_config(arguments: Mapping[str, Any]) -> DataConfig:
    """Build a `DataConfig` from the arguments of `load`, `load_unscaled` or `as_dataset`.

    An argument sets the field of the same name. `ignore` and `sample_weight` become the schema, and `rules` becomes the
    behavior. All other arguments are left to the caller.
    """
    options = {field.name: arguments[field.name] for field in fields(DataConfig) if field.name in arguments}
    schema = Schema(encoding=None, ignored=tuple(arguments["ignore"]), weights=arguments["sample_weight"])
    return DataConfig(**options, schema=schema, behavior=translate_rules(arguments["rules"]))


@contextmanager
def in_memory(name: str) -> Iterator[None]:
    """Say that the data are too large, where they are: no model has been made yet, which could be smaller."""
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and not any(words in str(error) for words in NO_MEMORY):
            raise
        raise UsageError(
            f"there is not enough memory to read {name}: use a machine with more, or a part of the data."
        ) from error


def read(name_or_path: str, config: DataConfig) -> Parts:
    """Read all examples of a named data set, a file or a folder."""
    if (config.schema.ignored or config.schema.weights) and ending(Path(name_or_path)) not in NAMED:
        option = flag("ignore" if config.schema.ignored else "sample_weight")
        raise UsageError(f"{option} names a column of a table, which {name_or_path} is not: leave it out.")
    if name_or_path in SOURCES:
        return _read_named(name_or_path, config)
    return _read_path(existing(name_or_path), config)


def _read_named(name: str, config: DataConfig) -> Parts:
    if config.problem == "regression":
        raise UsageError(f"{name} has classes, and no numbers to predict: give a regression other data.")
    if config.labels is not None:
        notice(f"{name} has labels of its own: '{config.labels}' is not used.")
    if config.header is not None:
        notice(f"{name} is no table of text: header '{config.header}' is not used.")
    return SOURCES[name]()


def _read_path(path: Path, config: DataConfig) -> Parts:
    behavior, suffix = config.behavior, path.suffix.lower()
    if behavior.fixed_array_names and suffix in SUFFIXES:
        return read_legacy_arrays(path, regression=config.regression)
    content = content_of(path, config.labels, config.schema, header=config.header, behavior=behavior)
    for sentence in content.notes:
        notice(sentence)
    if behavior.raw_labels:
        if content.words is not None:
            raise UsageError(f"{path} has words or gaps, which {flag('rules')} 1 does not read: leave that out.")
        return from_arrays(content.x, content.y, content.x_test, content.y_test, str(path))
    # Only MATLAB counts from 1. In all other files the labels are the output indices of a user's module.
    own_numbers = config.own_module and suffix != ".mat"
    return from_content(content, str(path), config, keep_features=config.own_module, own_numbers=own_numbers)


def existing(name: str) -> Path:
    """The file or folder that this names."""
    path = _expanded(name)
    separators = {os.sep, os.altsep} - {None}
    looks_like_path = path.suffix.lower() in FORMATS or any(sign in name for sign in separators if sign)
    if not name or not (looks_like_path or path.exists()):
        raise unknown_name("data set", name, SOURCES)
    if not path.exists():
        raise UsageError(f"there is no data at {path}: give the path of an existing file or folder.")
    if all((path / name).is_file() for name in _OF_A_RUN):
        raise UsageError(
            f"{path} is the folder of a run, which holds no data: name a data set, or a file. "
            f"How a program loads the run's network is told by  anabranch export {quoted(path)}"
        )
    return path


def _expanded(name: str) -> Path:
    try:
        return Path(name).expanduser()
    except RuntimeError as error:  # there is no such user
        raise UsageError(f"there is no home folder for {name}: give the path without ~.") from error


def _digits() -> Parts:
    table = _digits_table()  # whole numbers from 0 to 16: as integers they follow the rule for integers
    return from_arrays(table[:, :-1].reshape(-1, 8, 8), table[:, -1], None, None, "digits")


def _digits_table() -> Array:
    """Pixels and label of each of scikit-learn's digits: [1797, 65] int16.

    Importing scikit-learn takes as long as importing torch; so its file is read without that, where it is found.
    """
    found = importlib.util.find_spec("sklearn")
    for place in (found and found.submodule_search_locations) or []:
        file = Path(place) / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            return np.loadtxt(file, np.int16, delimiter=",")
    from sklearn.datasets import load_digits

    digits = load_digits()
    return np.column_stack([digits.data, digits.target]).astype(np.int16)


def _named(content: Content, name: str) -> Parts:
    """Scaled by its type, as ever."""
    return from_arrays(content.x, content.y, content.x_test, content.y_test, name)


SOURCES: dict[str, Callable[[], Parts]] = {
    "digits": _digits,
    "mnist": lambda: _named(read_idx_folder(mnist_folder()), "mnist"),
    "coursera-digits": lambda: _named(coursera_digits(), "coursera-digits"),
}


# Rows for prediction are read in chunks, so that text tables and memory-mapped arrays need not fit in memory.

_CHUNK_VALUES = 1 << 22


def in_parts(rows: Any, labels: str | None, schema: Schema, header: Header | None) -> Iterator[Content]:
    """All `rows`, each with its origin; those of a test part come last."""
    wholes = (
        _read_rows(os.fspath(rows), labels, schema, header)
        if isinstance(rows, str | os.PathLike)
        else [_convert_rows(rows, schema)]
    )
    count = 0
    for whole in wholes:
        for x, y, origin in ((whole.x, whole.y, whole.origin), (whole.x_test, whole.y_test, whole.origin_test)):
            if x is None or not x.size:
                continue
            origin, step = origin or Origin("index", count + np.arange(len(x))), max(1, _CHUNK_VALUES // x[0].size)
            y = None if y is None or y.size != len(x) else y.reshape(-1)
            for part in (slice(start, start + step) for start in range(0, len(x), step)):
                here = replace(origin, places=origin.places[part])
                yield replace(whole, x=x[part], y=None if y is None else y[part], origin=here)
            count += len(x)
    if not count:
        raise DataError("there are no rows to predict: give some.")


def _read_rows(name: str, labels: str | None, schema: Schema, header: Header | None) -> Iterator[Content]:
    if name in SOURCES:
        parts = SOURCES[name]()
        for part in filter(None, (parts.train, parts.test)):
            yield Content(part.features.numpy(), None if part.labels is None else part.labels.numpy())
    elif ending(path := existing(name)) in OF_TEXT and path.is_file():
        from anabranch.data.formats.tables.delimited import read_in_parts  # imports pandas

        yield from read_in_parts(path, labels, schema, header)
    elif is_picture(path):
        from anabranch.data.formats.pictures.decode import read_pictures

        x, notes = read_pictures([path], path.parent)
        yield Content(x, origin=Origin("file", np.array([name])), notes=tuple(notes))
    else:
        yield content_of(path, labels if ending(path) in NAMED else None, schema)


def _convert_rows(rows: Any, schema: Schema) -> Content:
    records = isinstance(rows, list) and any(isinstance(row, Mapping) for row in rows[:1])
    try:
        if not is_frame(rows) and (schema.encoding or records or isinstance(rows, Mapping)):
            import pandas as pd

            single = isinstance(rows, Mapping) and not any(map(np.ndim, rows.values()))
            rows = pd.DataFrame([rows] if single else rows)
        elif not is_frame(rows) and (rows := array_of(rows)).ndim < 2 and schema.width != 1:
            raise ValueError(f"their shape is {list(rows.shape)}")
    except (TypeError, ValueError) as error:
        raise UsageError(f"these are no rows ({error}): give an array [n, …], a data frame or a path.") from error
    return frame_content(rows, None, schema) if is_frame(rows) else Content(rows)
