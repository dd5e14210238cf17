"""The catalogue of named data sets, the file formats, and `load`, which reads either."""

import importlib.util
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np
import torch

from anabranch.data.dataset import Dataset
from anabranch.data.division import Division, FindIds, assemble, divide
from anabranch.data.downloads import coursera_digits, mnist_folder
from anabranch.data.formats.arrays.stored import NO_MEMORY
from anabranch.data.formats.catalogue import FORMATS, NAMED, content_of, ending
from anabranch.data.formats.content import Content, Header, Schema, read_earlier
from anabranch.data.formats.pictures.idx import read_idx_folder
from anabranch.data.former import ENDINGS, read_formerly
from anabranch.data.labels import Problem
from anabranch.data.parts import Parts, as_stored, from_arrays, from_content
from anabranch.data.preparation import Preparation
from anabranch.data.scaling import Binary, Scale
from anabranch.data.tensors import Array
from anabranch.errors import UsageError, flag, unknown_name
from anabranch.utils.formatting import quoted
from anabranch.utils.notices import notice
from anabranch.utils.torch_modes import with_default_modes

_OF_A_RUN = "config.toml", "steps.jsonl"  # files that every run has in its folder

Rules = Literal[1, 2, 3]
"""How files are read, their classes numbered and their features scaled: 2 as by this release, 1 as by release 0.1.0.

3 stands for what was between them: tables of text were judged line by line, whole numbers left to a program's module.
"""
TODAY: Rules = 2


@dataclass(frozen=True)
class Manner:
    """How a file is to be read; a named data set is always read alike.

    Attributes:
        labels: the column or the array of the labels, where the file's own names do not tell.
        classes: how many there are, if the user knows.
        names: of the classes that a run has learnt, by which the labels are read.
        schema: what is known of a table's columns.
        regression: as for `as_dataset`.
        own_module: as for `as_dataset`.
        rules: of which release.
        header: whether a table of text has names, where its rows do not tell.
        problem: as of `targets.is_regression`.
    """

    labels: str | None = None
    classes: int | None = None
    names: Sequence[str] | None = None
    schema: Schema | None = None
    regression: bool = False
    own_module: bool = False
    rules: Rules = TODAY
    header: Header | None = None
    problem: Problem | None = "classification"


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
    left alone: to choose options by. `scale` is described at `scaling.fit`; the others at `Manner`. Values are kept in
    `dtype`, but for bytes, which stay bytes; so do, if `narrow`, pictures of whole numbers of any type, which take a
    quarter of the memory then. Else they are scaled as those that a program gives, by their largest.
    `categorical` whole numbers are encoded as words are; `binarise` is described at `scaling.Binary`.
    `ignore` and `sample_weight` name columns of a table; `subsample` is the part of the training examples that is used.
    `find_ids` decides whether the features are ids, which are not scaled.

    Raises:
        UsageError: the name is unknown, the path does not exist, or an option is wrong.
        DataError: the content is damaged or does not fit together, or its labels are years or keys.
    """
    schema = Schema(encoding=None, ignored=tuple(ignore), weights=sample_weight)
    manner = Manner(labels, classes, None, schema, regression, rules=rules, header=header, problem=problem)
    with in_memory(name_or_path):
        parts = read(name_or_path, manner)
        return assemble(
            name_or_path,
            parts if narrow else as_stored(parts),
            seed=seed,
            test_fraction=test_fraction,
            scale=scale,
            classes=classes,
            validation_fraction=validation_fraction,
            regression=regression,
            dtype=dtype,
            binarise=binarise,
            subsample=subsample,
            categorical=categorical,
            find_ids=find_ids,
        )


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
    """As `load`, for those who scale by themselves. With no `test_fraction` nothing is held out as a test part.

    `names` are those of the classes that a run has learnt, `columns` and `label_column` as of `Schema`,
    `known` as of `divide`.

    Raises:
        UsageError, DataError: as `load`; or there is a label that is none of `names`.
    """
    encoding = known.encoding if known else () if columns else None
    schema = Schema(tuple(columns), label_column, encoding, tuple(ignore), sample_weight)
    manner = Manner(labels, classes, names, schema, rules=rules, header=header, problem=problem)
    with in_memory(name_or_path):
        return divide(
            name_or_path,
            read(name_or_path, manner),
            seed=seed,
            test_fraction=test_fraction,
            classes=classes,
            validation_fraction=validation_fraction,
            subsample=subsample,
            categorical=categorical,
            known=known,
        )


@contextmanager
def in_memory(name: str) -> Iterator[None]:
    """Say that the data are too large, where they are: no model has been made yet, which could be smaller.

    Raises:
        UsageError: there is not enough memory.
    """
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and not any(words in str(error) for words in NO_MEMORY):
            raise
        raise UsageError(
            f"there is not enough memory to read {name}: use a machine with more, or a part of the data."
        ) from error


def read(name_or_path: str, manner: Manner) -> Parts:
    """All that a named data set, or a file, holds.

    Raises:
        UsageError, DataError: as `load`.
    """
    if manner.schema and (manner.schema.ignored or manner.schema.weights) and ending(Path(name_or_path)) not in NAMED:
        option = flag("ignore" if manner.schema.ignored else "sample_weight")
        raise UsageError(f"{option} names a column of a table, which {name_or_path} is not: leave it out.")
    if name_or_path in SOURCES:
        if manner.problem == "regression":
            raise UsageError(f"{name_or_path} has classes, and no numbers to predict: give a regression other data.")
        if manner.labels is not None:
            notice(f"{name_or_path} has labels of its own: '{manner.labels}' is not used.")
        if manner.header is not None:
            notice(f"{name_or_path} is no table of text: header '{manner.header}' is not used.")
        return SOURCES[name_or_path]()
    path = existing(name_or_path)
    if manner.rules == 1 and path.suffix.lower() in ENDINGS:
        return read_formerly(path, regression=manner.regression)
    with read_earlier(manner.rules != TODAY):
        content = content_of(path, manner.labels, manner.schema, former=manner.rules != TODAY, header=manner.header)
    for sentence in content.notes:
        notice(sentence)
    if manner.rules == 1:
        if content.words is not None:
            raise UsageError(f"{path} has words or gaps, which {flag('rules')} 1 does not read: leave that out.")
        return from_arrays(content.x, content.y, content.x_test, content.y_test, str(path))
    return from_content(
        content,
        str(path),
        classes=manner.classes,
        names=manner.names,
        regression=manner.regression,
        given=manner.own_module,
        # MATLAB alone counts from 1; in all other files a program's own module finds the numbers of its outputs.
        own_numbers=manner.own_module and path.suffix.lower() != ".mat",
        former=manner.rules != TODAY,
        problem=manner.problem,
    )


def existing(name: str) -> Path:
    """The file or folder that this names.

    Raises:
        UsageError: there is none; perhaps it was meant to be a data set's name.
    """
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
