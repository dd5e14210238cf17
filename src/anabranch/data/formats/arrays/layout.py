"""Conversion of the arrays of a file to a `Content` in the standard layout.

Examples come first, [n, ...], and color images are [n, channels, height, width].
"""

import re
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import numpy as np

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.arrays.choice import (
    NO_LABELS,
    choose,
    doubtful_column,
    is_column,
    meaning,
    never_guessed,
    parted,
)
from anabranch.data.formats.arrays.sidecars import Header, beside
from anabranch.data.formats.arrays.stored import Arrays, Stored, fetch
from anabranch.data.formats.content import Content
from anabranch.data.ranges import is_square
from anabranch.data.tensors import Array
from anabranch.errors import DataError

_CHANNELS = (1, 3)
_LONGEST = 4  # times as high as wide, or the other way round, is a picture at most


def channels_first(x: Array) -> Array:
    """[n, h, w, 1] and [n, h, w, 3] as [n, 1, h, w] and [n, 3, h, w]; all else as it is.

    Pictures have more than 3 rows and columns: so no [n, 3, h, w] is taken for channels that come last.
    """
    last = x.ndim == 4 and x.shape[3] in _CHANNELS and min(x.shape[1:3]) > max(_CHANNELS)
    return np.moveaxis(x, 3, 1) if last else x


def examples_first(x: Array, y: Array | None, *, matlab: bool = False, like: Array | None = None) -> Array:
    """`x` with the axis of its examples in front.

    There are as many as labels `y`. Without labels they lie as those `like` which these are, and pictures from MATLAB
    come last: [h, w, n], [h, w, channels, n].
    """
    if y is not None:
        counts = {y.size} if y.ndim == 1 or 1 in y.shape else set(y.shape[:2])
        last = x.shape[0] not in counts and x.shape[-1] in counts
    elif like is not None:
        last = x.shape[1:] != like.shape[1:] and x.shape[:-1] == like.shape[1:]
    else:
        last = matlab and _pictures_last(x.shape)
    return np.moveaxis(x, -1, 0) if last else x


def doubtful_layout(shape: tuple[int, ...], path: Path, *, matlab: bool, behavior: Behavior) -> list[str]:
    """Return a note if unlabeled features may have their examples in columns, as is common in MATLAB."""
    if matlab and len(shape) == 3 and max(shape[1:]) > _LONGEST * min(shape[1:]) and behavior.reject_unclear_layout:
        raise DataError(
            f"it is not clear where {path} has its examples, for its array {list(shape)} is neither a table nor "
            "pictures: save it as [examples, features], with an array y of their labels."
        )
    if len(shape) != 2:
        return []
    rows, columns = shape
    wide = rows < columns and not is_square(columns)
    if matlab + wide + is_square(rows) < 2:  # each alone is chance
        return []
    return [
        f"{path} has no labels, and its {rows:,} rows are taken for the examples: if its {columns:,} columns are, "
        "save it transposed."
    ]


def _pictures_last(shape: tuple[int, ...]) -> bool:
    """Whether the first two are a picture's sides: alike, or not far from it and fewer than the examples would be."""
    if len(shape) == 4:
        return shape[2] in _CHANNELS and shape[3] not in _CHANNELS and shape[1] not in _CHANNELS
    if len(shape) != 3:
        return False
    low, high, last = *sorted(shape[:2]), shape[2]
    return last != high and (low == high or (high <= 2 * low and last > 2 * high))


def labels_first(y: Array, examples: int) -> Array:
    """Labels [1, n] or one-hot [classes, n] with their rows in front; all others as they are."""
    return y.T if y.ndim == 2 and y.shape[0] != examples == y.shape[1] else y


def unbatched(array: Array) -> Array:
    """Hinton's batches [examples, values, batches] as [n, values]; an array without batches as it is."""
    return array.transpose(2, 0, 1).reshape(-1, array.shape[1]) if array.ndim == 3 else array


def content_of(
    arrays: Arrays,
    path: Path,
    labels: str | None = None,
    /,
    *,
    matlab: bool = False,
    opened: Callable[[Path], Arrays] | None = None,
    behavior: Behavior = CURRENT,
) -> Content:
    """What the arrays of `path` say; only those that are used are read.

    Features that are alone in their file have labels and a test part beside it, in files that are `opened` likewise.
    """
    if opened is not None and _are_features(arrays) and behavior.find_sidecars:
        ((name, x),) = arrays.items()
        return with_others(x, path, _lone(opened), labels, matlab=matlab, images=_pictures(name), behavior=behavior)
    arrays, notes = joined(arrays, path)
    choice = choose(arrays, path, NO_LABELS if is_column(labels, arrays) else labels)
    read = {role: _read(arrays, name, path) for role, name in choice.names.items()}
    images = _pictures(choice.names["x"])
    return in_layout(read, path, notes + choice.notes, labels, matlab=matlab, images=images, behavior=behavior)


def with_others(
    x: Stored,
    path: Path,
    header: Header,
    labels: str | None,
    *,
    matlab: bool = False,
    images: bool = False,
    mapped: bool = False,
    behavior: Behavior = CURRENT,
) -> Content:
    """Read the only array of `path`, and the labels and test data in the files beside it."""
    others = beside(path, x, header, labels)
    read = {role: fetch(header(file), "", file) for role, file in others.files.items()}
    return in_layout(
        {"x": fetch(x, "", path)} | read,
        path,
        others.notes,
        labels,
        matlab=matlab,
        images=images,
        mapped=mapped,
        behavior=behavior,
    )


def _are_features(arrays: Arrays) -> bool:
    """Whether there is one array, which is neither labels nor a part of a model."""
    if len(arrays) != 1:
        return False
    ((name, only),) = arrays.items()
    named = meaning(name)
    return only.wide and not never_guessed(name) and (named is None or named.role == "x" != named.word[:5] == "batch")


def _lone(opened: Callable[[Path], Arrays]) -> Header:
    """What opens a file of one array; an array without examples stands for several."""

    def header(path: Path) -> Stored:
        arrays = list(opened(path).values())
        return arrays[0] if len(arrays) == 1 else Stored((0,), "objects", 0, lambda: np.empty(0))

    return cache(header)


def _pictures(name: str) -> bool:
    named = meaning(name)
    return named is not None and named.pictures


def _read(arrays: Arrays, name: str, path: Path) -> Array:
    array = fetch(arrays[name], name, path)
    named = meaning(name)
    return unbatched(array) if named is not None and named.word.startswith("batch") else array


def in_layout(
    found: dict[str, Array],
    path: Path,
    notes: list[str],
    labels: str | None = None,
    *,
    matlab: bool = False,
    images: bool = False,
    mapped: bool = False,
    behavior: Behavior = CURRENT,
) -> Content:
    """Arrays by their roles as content, examples and channels first; `labels` that are no array are a column of `x`."""
    if labels not in (None, NO_LABELS) and "y" not in found:
        found = parted(found, str(labels), path)
    x, x_test, y, y_test = (found.get(role) for role in ("x", "x_test", "y", "y_test"))
    assert x is not None  # for the type checker
    if x.ndim == 0:
        raise DataError(f"{path} holds a single number: features must be [n, features] or [n, height, width].")
    as_stored, x = x, examples_first(x, y, matlab=matlab)
    if x is not as_stored:
        notes = [*notes, f"{path} holds its examples along the last axis, {list(as_stored.shape)}: they were turned."]
    if y is None and labels is None:
        notes = [*notes, *doubtful_column(x, path), *doubtful_layout(x.shape, path, matlab=matlab, behavior=behavior)]
    if x_test is not None:
        x_test = examples_first(x_test, y_test, matlab=matlab, like=x)
    return Content(
        channels_first(x),
        None if y is None else labels_first(y, len(x)),
        None if x_test is None else channels_first(x_test),
        None if y_test is None or x_test is None else labels_first(y_test, len(x_test)),
        images=images,
        mapped=mapped,
        notes=tuple(notes),
    )


_NAME = re.compile(r"(train|test)_?(\d+)", re.IGNORECASE)


def joined(arrays: Arrays, path: Path) -> tuple[Arrays, list[str]]:
    """These arrays with those of the single classes as x_train, y_train, x_test and y_test; and a sentence about it."""
    parts: dict[str, dict[int, str]] = {}
    for name, array in arrays.items():
        if (found := _NAME.fullmatch(name)) and array.kind == "numbers" and len(array.shape) > 1:
            parts.setdefault(found[1].lower(), {})[int(found[2])] = name
    single = {name for names in parts.values() for name in names.values()}
    widths = sorted({arrays[name].shape[1:] for name in single})
    if len(parts.get("train", ())) < 2 or len(widths) != 1 or any(meaning(name) for name in arrays):
        return arrays, []
    found_parts: dict[str, Stored] = {name: array for name, array in arrays.items() if name not in single}
    for part, names in parts.items():
        of_classes = {number: arrays[name] for number, name in sorted(names.items())}
        rows = sum(array.shape[0] for array in of_classes.values())
        size = sum(array.size for array in of_classes.values())
        found_parts[f"x_{part}"] = Stored((rows, *widths[0]), "numbers", 2 * size, partial(_features, of_classes, path))
        found_parts[f"y_{part}"] = Stored((rows,), "numbers", 8 * rows, partial(_labels, of_classes))
    first, last = (parts["train"][number] for number in (min(parts["train"]), max(parts["train"])))
    return found_parts, [f"{path} has an array for each class: the numbers in {first} to {last} are the labels."]


def _features(of_classes: dict[int, Stored], path: Path) -> Array:
    return np.concatenate([fetch(array, f"class {number}", path) for number, array in of_classes.items()])


def _labels(of_classes: dict[int, Stored]) -> Array:
    return np.repeat(list(of_classes), [array.shape[0] for array in of_classes.values()])
