"""Conversion of the arrays in a data file to the standard axis order: examples first, then channels.

Examples come first, [n, ...], and color images are [n, channels, height, width].
"""

import re
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import numpy as np

from anabranch.data.formats.arrays.choice import (
    NO_LABELS,
    describe_possible_label_column,
    is_column_position,
    is_non_data_name,
    parse_array_name,
    select_arrays,
    split_label_column,
)
from anabranch.data.formats.arrays.sidecars import HeaderReader, find_sidecar_files
from anabranch.data.formats.arrays.stored import Arrays, StoredArray, read_array
from anabranch.data.formats.content import Content
from anabranch.data.ranges import is_square
from anabranch.data.tensors import Array
from anabranch.errors import DataError

_CHANNELS = (1, 3)
_MAX_ASPECT_RATIO = 4  # Maximum ratio of the longer to the shorter side of an image.


def channels_first(x: Array) -> Array:
    """Convert channels-last images [n, h, w, 1 or 3] to [n, channels, h, w], and return other arrays unchanged.

    Height and width must exceed 3, so that [n, 3, h, w] is never mistaken for channels-last.
    """
    last = x.ndim == 4 and x.shape[3] in _CHANNELS and min(x.shape[1:3]) > max(_CHANNELS)
    return np.moveaxis(x, 3, 1) if last else x


def examples_first(x: Array, y: Array | None, *, matlab: bool = False, like: Array | None = None) -> Array:
    """Return the features `x` with examples along the first axis, moving the last axis to the front if needed.

    The example axis is the one whose length matches the labels `y`. Without labels, the examples must have the same
    shape as those of the array `like`. Without either, MATLAB images are assumed to be [h, w, n] or [h, w, c, n].
    """
    if y is not None:
        counts = {y.size} if y.ndim == 1 or 1 in y.shape else set(y.shape[:2])
        last = x.shape[0] not in counts and x.shape[-1] in counts
    elif like is not None:
        last = x.shape[1:] != like.shape[1:] and x.shape[:-1] == like.shape[1:]
    else:
        last = matlab and _has_examples_last(x.shape)
    return np.moveaxis(x, -1, 0) if last else x


def describe_ambiguous_layout(shape: tuple[int, ...], path: Path, *, matlab: bool) -> list[str]:
    """Return a warning for the user if an unlabeled feature matrix may be transposed.

    MATLAB files often store one example per column.
    """
    if matlab and len(shape) == 3 and max(shape[1:]) > _MAX_ASPECT_RATIO * min(shape[1:]):
        raise DataError(
            f"Cannot determine which axis of the array {list(shape)} in {path} indexes the examples. Save it as "
            "[examples, features], with the labels in an array y."
        )
    if len(shape) != 2:
        return []
    rows, columns = shape
    wide = rows < columns and not is_square(columns)
    if matlab + wide + is_square(rows) < 2:  # One sign alone could be a coincidence.
        return []
    return [
        f"{path} has no labels, so its {rows:,} rows are assumed to be the examples. If its {columns:,} columns are "
        "the examples, save it transposed."
    ]


def _has_examples_last(shape: tuple[int, ...]) -> bool:
    """Return whether `shape` looks like images with the example axis last: [h, w, n] or [h, w, channels, n].

    In three dimensions, the images must be square, or nearly square with sides much smaller than n.
    """
    if len(shape) == 4:
        return shape[2] in _CHANNELS and shape[3] not in _CHANNELS and shape[1] not in _CHANNELS
    if len(shape) != 3:
        return False
    low, high, last = *sorted(shape[:2]), shape[2]
    return last != high and (low == high or (high <= 2 * low and last > 2 * high))


def labels_first(y: Array, examples: int) -> Array:
    """Transpose labels of shape [1, n] or [classes, n] so that each row belongs to one example.

    Other labels are returned unchanged.
    """
    return y.T if y.ndim == 2 and y.shape[0] != examples == y.shape[1] else y


def flatten_batches(array: Array) -> Array:
    """Reshape a pre-batched array of shape [batch size, features, batches] to [n, features].

    Hinton's MATLAB code uses this layout. Other arrays are returned unchanged.
    """
    return array.transpose(2, 0, 1).reshape(-1, array.shape[1]) if array.ndim == 3 else array


def content_from_arrays(
    arrays: Arrays,
    path: Path,
    labels: str | None = None,
    /,
    *,
    matlab: bool = False,
    open_arrays: Callable[[Path], Arrays] | None = None,
) -> Content:
    """Read the features, labels and test set from a file that contains named arrays.

    Arrays that are not selected are not read.
    If the file contains only features, the labels and test set are looked up in neighboring files, which are opened
    with `open_arrays`.
    """
    if open_arrays is not None and _has_only_features(arrays):
        ((name, x),) = arrays.items()
        return read_with_sidecars(
            x,
            path,
            _single_array_opener(open_arrays),
            labels,
            matlab=matlab,
            images=_indicates_images(name),
        )
    arrays, notes = merge_class_arrays(arrays, path)
    choice = select_arrays(arrays, path, NO_LABELS if is_column_position(labels, arrays) else labels)
    read = {role: _read(arrays, name, path) for role, name in choice.names.items()}
    images = _indicates_images(choice.names["x"])
    return to_standard_layout(read, path, notes + choice.notes, labels, matlab=matlab, images=images)


def read_with_sidecars(
    x: StoredArray,
    path: Path,
    read_header: HeaderReader,
    labels: str | None,
    *,
    matlab: bool = False,
    images: bool = False,
    mapped: bool = False,
) -> Content:
    """Read the feature array `x` from `path`, and its labels and test set from other files in the same folder."""
    sidecars = find_sidecar_files(path, x, read_header, labels)
    read = {role: read_array(read_header(file), "", file) for role, file in sidecars.files.items()}
    return to_standard_layout(
        {"x": read_array(x, "", path)} | read,
        path,
        sidecars.notes,
        labels,
        matlab=matlab,
        images=images,
        mapped=mapped,
    )


def _has_only_features(arrays: Arrays) -> bool:
    """Return whether a file contains a single array that could hold features.

    Labels and model weights do not count.
    """
    if len(arrays) != 1:
        return False
    ((name, array),) = arrays.items()
    info = parse_array_name(name)
    # Batches are joined by `_read`.
    fits = info is None or (info.role == "x" and not info.keyword.startswith("batch"))
    return array.could_be_features and not is_non_data_name(name) and fits


def _single_array_opener(opened: Callable[[Path], Arrays]) -> HeaderReader:
    """Return a cached function that opens a data file and returns a lazy handle to its only array.

    If the file does not contain exactly one array, the function returns an empty placeholder.
    """

    def header(path: Path) -> StoredArray:
        arrays = list(opened(path).values())
        return arrays[0] if len(arrays) == 1 else StoredArray((0,), "objects", 0, lambda: np.empty(0))

    return cache(header)


def _indicates_images(name: str) -> bool:
    info = parse_array_name(name)
    return info is not None and info.is_images


def _read(arrays: Arrays, name: str, path: Path) -> Array:
    array = read_array(arrays[name], name, path)
    info = parse_array_name(name)
    return flatten_batches(array) if info is not None and info.keyword.startswith("batch") else array


def to_standard_layout(
    arrays: dict[str, Array],
    path: Path,
    notes: list[str],
    labels: str | None = None,
    *,
    matlab: bool = False,
    images: bool = False,
    mapped: bool = False,
) -> Content:
    """Return the arrays of a data file with their axes in the standard order: examples first, then channels.

    If `labels` is given but there is no label array, it selects a column of the features.
    """
    if labels not in (None, NO_LABELS) and "y" not in arrays:
        arrays = split_label_column(arrays, str(labels), path)
    x, x_test, y, y_test = (arrays.get(role) for role in ("x", "x_test", "y", "y_test"))
    assert x is not None  # for the type checker
    if x.ndim == 0:
        raise DataError(f"{path} contains a single number. Save features of shape [n, features] or [n, height, width].")
    original, x = x, examples_first(x, y, matlab=matlab)
    if x is not original:
        notes = [*notes, f"{path} has shape {list(original.shape)}. Using the last axis as the example axis."]
    if y is None and labels is None:
        notes = [
            *notes,
            *describe_possible_label_column(x, path),
            *describe_ambiguous_layout(x.shape, path, matlab=matlab),
        ]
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


_CLASS_ARRAY_NAME = re.compile(r"(train|test)_?(\d+)", re.IGNORECASE)


def merge_class_arrays(arrays: Arrays, path: Path) -> tuple[Arrays, list[str]]:
    """Merge per-class arrays (train0, train1, ..., test0, ...) into x_train, y_train, x_test and y_test.

    Returns the new arrays and a note for the user, or the unchanged arrays and no note if there is nothing to merge.
    """
    splits: dict[str, dict[int, str]] = {}
    for name, array in arrays.items():
        if (match := _CLASS_ARRAY_NAME.fullmatch(name)) and array.kind == "numbers" and len(array.shape) > 1:
            splits.setdefault(match[1].lower(), {})[int(match[2])] = name
    per_class = {name for names in splits.values() for name in names.values()}
    widths = sorted({arrays[name].shape[1:] for name in per_class})
    if len(splits.get("train", ())) < 2 or len(widths) != 1 or any(parse_array_name(name) for name in arrays):
        return arrays, []
    merged: dict[str, StoredArray] = {name: array for name, array in arrays.items() if name not in per_class}
    for split, names in splits.items():
        class_arrays = {number: arrays[name] for number, name in sorted(names.items())}
        rows = sum(array.shape[0] for array in class_arrays.values())
        size = sum(array.size for array in class_arrays.values())
        merged[f"x_{split}"] = StoredArray(
            (rows, *widths[0]), "numbers", 2 * size, partial(_concatenate_classes, class_arrays, path)
        )
        merged[f"y_{split}"] = StoredArray((rows,), "numbers", 8 * rows, partial(_repeat_class_labels, class_arrays))
    first, last = (splits["train"][number] for number in (min(splits["train"]), max(splits["train"])))
    return merged, [f"{path} has one array per class, {first} to {last}. Using their numbers as labels."]


def _concatenate_classes(class_arrays: dict[int, StoredArray], path: Path) -> Array:
    return np.concatenate([read_array(array, f"class {number}", path) for number, array in class_arrays.items()])


def _repeat_class_labels(class_arrays: dict[int, StoredArray]) -> Array:
    return np.repeat(list(class_arrays), [array.shape[0] for array in class_arrays.values()])
