"""Class labels, regression targets and sample weights.

If integer labels start at 0 or 1, every integer up to the largest label is a class, whether it occurs or not. Otherwise
the classes are the labels that occur, in ascending order. Text labels are sorted alphabetically.
"""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal
from unicodedata import normalize

import numpy as np
import torch
from torch import Tensor

from anabranch.data.lazy.samples import array_of
from anabranch.data.tables.schema import ColumnSchema
from anabranch.data.tensors import Array, label_tensor
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.notices import notice


def normalize_name(text: str) -> str:
    """Normalize a name for fuzzy matching: lowercase it and keep only letters, digits and the signs `<>=+-`."""
    return "".join(letter for letter in normalize("NFKC", text).casefold() if letter.isalnum() or letter in "<>=+-")


def match_normalized_names(unknown: Sequence[str], names: Sequence[str]) -> dict[str, str]:
    """Match each `unknown` name to an entry of `names`, ignoring case and punctuation.

    Names with no match or with several matches are left out.
    """
    normalized = [normalize_name(name) for name in names]
    return {
        text: names[normalized.index(normalize_name(text))]
        for text in unknown
        if normalize_name(text) and normalized.count(normalize_name(text)) == 1
    }


def find_name_indices(wanted: Sequence[str], names: Sequence[str]) -> list[int | None]:
    """Return the index in `names` of each `wanted` name, or None for a name that is not found.

    Differences in case and punctuation are tolerated.
    """
    keys, others = _make_unique(wanted), _make_unique(names)
    index_by_name = {name: index for index, name in enumerate(others)}
    fuzzy_matches = match_normalized_names(
        [key for key in keys if key not in index_by_name], list(index_by_name.keys() - set(keys))
    )
    if len(set(fuzzy_matches.values())) == len(fuzzy_matches):
        index_by_name |= {key: index_by_name[other] for key, other in fuzzy_matches.items()}
    return [index_by_name.get(key) for key in keys]


def _make_unique(names: Sequence[str]) -> list[str]:
    """Make names unique by appending a counter to each repetition."""
    seen, unique = Counter[str](), list[str]()
    for name in names:
        unique.append(f"{name}\0{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return unique


PLAUSIBLE_CLASSES = 1000  # Up to ImageNet's number of classes is accepted, however few examples there are.
_NO_LABEL = ("", "nan", "<NA>", "NaT")  # Missing values as NumPy and pandas convert them to strings.
_INDEX = re.compile(r"0|[1-9]\d*")
_MAX_LISTED_CLASSES = 12
_MAX_CLASS_NAMES = 100_000


@dataclass(frozen=True, eq=False)
class EncodedLabels:
    """The int64 class indices of each dataset split, and the original name of each class."""

    parts: tuple[Tensor, ...]
    names: tuple[str, ...]


def encode_labels(
    parts: Sequence[Array],
    part_names: Sequence[str],
    name: str,
    classes: int | None = None,
    *,
    own_numbers: bool = False,
    column: ColumnSchema | None = None,
) -> EncodedLabels:
    """Convert the training and test labels to class indices, using the same numbering in every split.

    Args:
        parts: Labels of each split: [n], [n, 1], or one-hot [n, classes].
        part_names: Name of each split's label array in messages.
        name: Name of the dataset in messages.
        classes: Number of classes, if the user gave it. Labels that all lie in [0, classes) are then used unchanged.
        own_numbers: Whether non-negative integer labels are used unchanged, even if they do not start at 0.
        column: Table column that holds the labels. The classes are then named as the labels are written in it.
    """
    if own_numbers and column and all(_INDEX.fullmatch(str(label)) for part in parts for label in np.unique(part)):
        column = replace(column, type="numeric")  # They are the output indices of a module, whatever their dtype.
    parsed = [parse_labels(part, part_name, column) for part, part_name in zip(parts, part_names, strict=True)]
    if any(values.dtype.kind == "U" for values in parsed):
        names = tuple(sorted({str(text) for values in parsed for text in np.unique(values).tolist()}))
        if column and None not in map(_to_number, names):
            names = tuple(sorted(names, key=float))
        else:
            _warn_similar_classes(names, name)
        return EncodedLabels(tuple(to_class_indices(values, names, name) for values in parsed), names)
    encoded = _encode_integers(parsed, name, classes, own_numbers=own_numbers)
    written = {_to_number(text.replace(",", ".")): text for text in column.spellings} if column else {}
    return replace(encoded, names=tuple(written.get(int(text), text) for text in encoded.names))


def _to_number(text: str) -> float | None:
    with suppress(ValueError):
        return float(text)
    return None


def _encode_integers(parsed: Sequence[Array], name: str, classes: int | None, *, own_numbers: bool) -> EncodedLabels:
    all_labels = np.concatenate(parsed) if parsed else np.zeros(0, np.int64)
    if not len(all_labels):
        return EncodedLabels(tuple(map(torch.from_numpy, parsed)), ())
    low, high = int(all_labels.min()), int(all_labels.max())
    if classes is not None and low >= 0 and high < classes:
        return EncodedLabels(tuple(map(torch.from_numpy, parsed)), integer_class_names(0, classes))
    if low in (0, 1) or (own_numbers and low > 0):
        first = 0 if own_numbers else low
        return EncodedLabels(
            tuple(torch.from_numpy(x - first) for x in parsed), integer_class_names(first, high + 1 - first)
        )
    distinct = np.unique(all_labels)
    if len(distinct) > PLAUSIBLE_CLASSES and 2 * len(distinct) > len(all_labels):
        raise DataError(
            f"Found {len(distinct):,} distinct labels in the {len(all_labels):,} examples of {name}, which is too many "
            f"for classification. Select the label column or array with {flag('labels')}, or use "
            f"{flag('problem', 'regression')}."
        )
    return EncodedLabels(
        tuple(torch.from_numpy(np.searchsorted(distinct, x)) for x in parsed), tuple(map(str, distinct))
    )


def check_plausible_classes(classes: int, examples: int, high: int, name: str) -> None:
    """Raise `DataError` if the largest label, `high`, is implausibly large for a class index.

    Such labels are probably years or IDs, and the model would get one output per integer up to `high`.
    """
    if classes > max(examples, PLAUSIBLE_CLASSES):
        raise DataError(
            f"The labels of {name} go up to {high:,}, but there are only {examples:,} examples, so they are unlikely "
            f"to be class indices. Number the classes from 0, or set their count with {flag('classes')}. For a "
            f"regression, use {flag('problem', 'regression')}."
        )


def encode_known_labels(parts: Sequence[Array], names: Sequence[str], name: str) -> EncodedLabels:
    """Convert the labels of all splits to indices into `names`, the classes of a trained model."""
    return EncodedLabels(tuple(to_class_indices(part, names, name) for part in parts), tuple(names) if parts else ())


def to_class_indices(values: Array, names: Sequence[str], data_name: str) -> Tensor:
    """Convert labels from `parse_labels` to indices into `names`, the classes of a trained model."""
    distinct, inverse = np.unique(values, return_inverse=True)
    texts = [str(value) for value in distinct.tolist()]
    known = {text: number for number, text in enumerate(names)}
    if not set(texts) <= known.keys() and (shifted := _shifted_class_names(distinct, names)):
        notice(
            f"The labels of {data_name} start at {min(texts, key=int)}, but the training labels started at {names[0]}. "
            f"Label {shifted[0]} is treated as {names[0]}, and so on."
        )
        known = {text: number for number, text in enumerate(shifted)}
    known |= _match_equal_numbers([text for text in texts if text not in known], names)
    known |= _match_misspelled_labels([text for text in texts if text not in known], names, data_name)
    unknown = next((text for text in texts if text not in known), None)
    if unknown is not None:
        class_list = ", ".join(names) if len(names) <= _MAX_LISTED_CLASSES else f"{names[0]} to {names[-1]}"
        raise DataError(f"Unknown label '{unknown}' in {data_name}. The model was trained on the classes {class_list}.")
    return torch.from_numpy(np.array([known[text] for text in texts], np.int64)[inverse])


def find_class_indices(labels: Sequence[str], names: Sequence[str]) -> dict[str, int]:
    """Return the index in `names` of each of the `labels` that is the same text or number. Nothing is guessed."""
    indices = {normalize("NFC", name): index for index, name in enumerate(names)}  # macOS decomposes names of folders.
    exact = {label: indices[key] for label in labels if (key := normalize("NFC", label)) in indices}
    return exact | _match_equal_numbers([label for label in labels if label not in exact], names)


def _match_equal_numbers(unknown: Sequence[str], names: Sequence[str]) -> dict[str, int]:
    """Return the class index of each label that is another spelling of one class's number, such as 501 for "00501"."""
    numbers = [_to_number(name.replace(",", ".")) for name in names] if unknown else []
    values = {text: _to_number(text) for text in unknown}
    return {text: numbers.index(n) for text, n in values.items() if n is not None and numbers.count(n) == 1}


def _warn_similar_classes(names: Sequence[str], data_name: str) -> None:
    """Warn about class names that differ only in case, spacing or punctuation."""
    first = dict[str, str]()
    for name in names:
        if (other := first.setdefault(normalize_name(name), name)) != name and normalize_name(name):
            notice(
                f"Found similar classes '{other}' and '{name}' in {data_name}. If they are one class, use one spelling."
            )


def _match_misspelled_labels(unknown: Sequence[str], names: Sequence[str], data_name: str) -> dict[str, int]:
    """Match misspelled labels to the known class `names`, ignoring case and punctuation, and return their indices.

    Each match causes a warning.
    """
    matches = match_normalized_names(unknown, names)
    for text, name in matches.items():
        notice(f"The label '{text}' in {data_name} is treated as '{name}'.")
    return {text: names.index(name) for text, name in matches.items()}


def _shifted_class_names(values: Array, names: Sequence[str]) -> tuple[str, ...] | None:
    """Return the integer class `names` shifted by one if the new labels are off by one (0-based versus 1-based).

    Return None if no shift is needed.
    """
    first, count = names[0] if names else "", len(names)
    if values.dtype.kind == "U" or first not in ("0", "1") or tuple(names) != integer_class_names(int(first), count):
        return None
    other = 1 - int(first)
    edge = other * count  # 0 or K: the label that occurs only in the shifted numbering
    return (
        integer_class_names(other, count)
        if edge in values and other <= values.min() and values.max() < other + count
        else None
    )


def integer_class_names(first: int, count: int) -> tuple[str, ...]:
    """Return `count` consecutive integers from `first` as class names, or () if `count` is implausibly large."""
    return tuple(map(str, range(first, first + count))) if count <= _MAX_CLASS_NAMES else ()


def parse_labels(array: Array, data_name: str, column: ColumnSchema | None = None) -> Array:
    """Convert raw labels to a one-dimensional int64 array, or to a string array if they are not all integers.

    The labels of a categorical table `column` stay as they are written.
    """
    if column and column.type == "categorical":
        return array
    if array.dtype.kind in "OSU":
        return _parse_text_labels(array, data_name)
    if array.ndim == 2 and 1 not in array.shape and array.dtype.kind in "biuf":
        return _decode_one_hot(array, data_name)
    return np.asarray(label_tensor(array, data_name).numpy())


def _parse_text_labels(array: Array, data_name: str) -> Array:
    flat = array.reshape(-1) if array.ndim == 2 and 1 in array.shape else array
    if flat.ndim != 1:
        raise DataError(f"Labels must have shape [n], one per row, but {data_name} has shape {list(array.shape)}.")
    texts = np.array(["" if value is None else _to_str(value).strip() for value in flat.tolist()], dtype=np.str_)
    if (missing := np.flatnonzero(np.isin(texts, _NO_LABEL))).size:
        written = f" ('{text}')" if (text := texts[missing[0]]) else ""
        raise DataError(f"Row {missing[0]} of {data_name} has no label{written}. Add a label or remove the row.")
    try:
        return np.asarray(label_tensor(texts.astype(np.float64), data_name).numpy())
    except (ValueError, DataError):
        return texts


def _to_str(value: object) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _decode_one_hot(array: Array, data_name: str) -> Array:
    """Return the class index of each one-hot row. Any two values are accepted, and the larger one marks the class."""
    low, high = array.min(), array.max()
    hot = array == high
    if not (high > low and (hot.sum(1) == 1).all() and ((array == low) | hot).all()):
        raise DataError(
            f"Labels must be integers of shape [n] or one-hot rows of shape [n, classes], but {data_name} has "
            f"shape {list(array.shape)} and is not one-hot."
        )
    return np.asarray(hot.argmax(1).astype(np.int64))


def describe_classes(names: Sequence[str]) -> str:
    """Describe the classes in a line, such as "10 classes, labels 1 to 10" or "2 classes: cat, dog"."""
    count = "1 class" if len(names) == 1 else f"{len(names):,} classes"
    numbers = [int(name) for name in names if name.lstrip("-").isdecimal()]
    if len(numbers) == len(names) > 2 and numbers == list(range(numbers[0], numbers[0] + len(names))):
        return f"{count}, labels {names[0]} to {names[-1]}"
    if len(names) <= _MAX_LISTED_CLASSES:
        return f"{count}: {', '.join(names)}"
    return f"{count}, {names[0]} to {names[-1]}"


def check_classes(classes: int | None) -> None:
    """Raise `UsageError` if the number of classes is less than 1."""
    if classes is not None and classes < 1:
        raise UsageError(f"The number of classes must be at least 1, got {classes}.")


Problem = Literal["auto", "classification", "regression"]
"""The type of learning problem. "auto" means regression if the labels are fractional or many distinct integers."""

MAX_AUTO_CLASSES = 20  # With "auto", more distinct integer labels mean regression.
_MIN_FRACTIONAL_SHARE = (
    0.1  # If a smaller share of the labels is fractional, they count as classes with some bad values.
)


def is_regression(y: Array | None, problem: Problem | None, data_name: str) -> bool:
    """Return whether the labels `y` are regression targets rather than classes.

    If `problem` is None, only fractional labels count as targets. With "auto", many distinct integers also do, and a
    warning reports that guess.
    """
    if y is None or y.dtype.kind not in "biuf" or not y.size:
        if problem == "regression":
            if y is not None and y.size and all(_to_number(str(text)) is not None for text in y.flat):
                raise DataError(
                    f"Regression requires numeric targets, but those of {data_name}, such as '{y.flat[0]}', are text "
                    f"or categories. If they are amounts, name their column in {flag('numeric')}."
                )
            non_numeric = [] if y is None else [text for text in map(str, y.flat) if text.strip("+-.,0123456789")]
            has_text_or_no_targets = f"has the target '{non_numeric[0]}'" if non_numeric else "has no targets"
            raise DataError(
                f"Regression requires numeric targets, but {data_name} {has_text_or_no_targets}. Select the target "
                f"column with {flag('target')}."
            )
        return False
    if problem in ("classification", "regression"):
        return problem == "regression"
    distinct = len(np.unique(y))
    decimals = (
        y.dtype.kind == "f" and distinct > 2 and np.mean(np.isfinite(y) & (y != np.round(y))) > _MIN_FRACTIONAL_SHARE
    )
    if not (decimals or (problem == "auto" and distinct > MAX_AUTO_CLASSES)):
        return False
    if not decimals:
        notice(
            f"The labels of {data_name} are {distinct:,} distinct integers and are treated as regression targets. "
            "If they are classes, set the problem option to classification."
        )
    return True


def weight_tensor(weights: object, examples: int) -> Tensor:
    """Validate the sample weights, one per example, and return them as a one-dimensional float64 tensor."""
    try:
        values = torch.tensor(np.array(array_of(weights), np.float64))
    except (TypeError, ValueError):
        values = torch.empty(0)
    if values.shape != (examples,) or not bool(((values >= 0) & values.isfinite()).all() and values.any()):
        raise UsageError(
            f"{flag('sample_weight')} must have one finite number for each of the {examples:,} examples. The weights "
            "must be non-negative and not all zero."
        )
    return values
