"""Class labels, regression targets and sample weights.

Where whole numbers begin with 0 or 1 the classes are all numbers up to the highest, whether each occurs or not; else
they are those that occur, in ascending order. Classes that are text are in alphabetical order.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal
from unicodedata import normalize

import numpy as np
import torch
from torch import Tensor

from anabranch.data.lazy.samples import array_of
from anabranch.data.tensors import Array, label_tensor
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.notices import notice


def bare(text: str) -> str:
    """A name without capitals, blanks and full stops, in which files differ that mean the same."""
    return "".join(letter for letter in normalize("NFKC", text).casefold() if letter.isalnum() or letter in "<>=+-")


def written_otherwise(strange: Sequence[str], names: Sequence[str]) -> dict[str, str]:
    """For each strange text the only one of `names` that it must be, if there is one."""
    found = [bare(name) for name in names]
    return {text: names[found.index(bare(text))] for text in strange if bare(text) and found.count(bare(text)) == 1}


def places(wanted: Sequence[str], names: Sequence[str]) -> list[int | None]:
    """Where each `wanted` name is among `names`, however it is written there; None where it is not."""
    keys, others = _told_apart(wanted), _told_apart(names)
    found = {name: place for place, name in enumerate(others)}
    otherwise = written_otherwise([key for key in keys if key not in found], list(found.keys() - set(keys)))
    if len(set(otherwise.values())) == len(otherwise):
        found |= {key: found[other] for key, other in otherwise.items()}
    return [found.get(key) for key in keys]


def _told_apart(names: Sequence[str]) -> list[str]:
    """The second and later ones of the same name with their number."""
    seen, apart = Counter[str](), list[str]()
    for name in names:
        apart.append(f"{name}\0{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return apart


SURE_CLASSES = 1000  # as many as ImageNet has: so many are believed, however few the examples
_NO_LABEL = ("", "nan", "<NA>", "NaT")  # what NumPy and pandas make a text of where there is none
_NAMED = 12  # classes that a sentence lists
_MOST_NAMED = 100_000


@dataclass(frozen=True, eq=False)
class Numbered:
    """Labels [n] int64 of each part, and what the data call the classes 0, 1, 2, …"""

    parts: tuple[Tensor, ...]
    names: tuple[str, ...]


def number(
    parts: Sequence[Array],
    whats: Sequence[str],
    name: str,
    classes: int | None = None,
    *,
    own_numbers: bool = False,
) -> Numbered:
    """Number the classes of all parts alike.

    Args:
        parts: labels, each [n], [n, 1], or one-hot [n, classes].
        whats: what they are, for messages.
        name: of the data.
        classes: how many there are, if the user knows: then labels below that are the classes' own numbers.
        own_numbers: so are all that are whole and not below zero, whether there are such as 0 or not.
    """
    found = [plain(part, what) for part, what in zip(parts, whats, strict=True)]
    if any(values.dtype.kind == "U" for values in found):
        names = tuple(sorted({str(text) for values in found for text in np.unique(values).tolist()}))
        _tell_alike(names, name)
        return Numbered(tuple(as_learnt(values, names, name) for values in found), names)
    every = np.concatenate(found) if found else np.zeros(0, np.int64)
    if not len(every):
        return Numbered(tuple(map(torch.from_numpy, found)), ())
    low, high = int(every.min()), int(every.max())
    if classes is not None and low >= 0 and high < classes:
        return Numbered(tuple(map(torch.from_numpy, found)), numbers(0, classes))
    if low in (0, 1) or (own_numbers and low > 0):
        first = 0 if own_numbers else low
        return Numbered(tuple(torch.from_numpy(x - first) for x in found), numbers(first, high + 1 - first))
    distinct = np.unique(every)
    if len(distinct) > SURE_CLASSES and 2 * len(distinct) > len(every):
        raise DataError(
            f"{name} has {len(every):,} examples with {len(distinct):,} different labels: these are no classes; say "
            f"which column or array has the labels by {flag('labels')}; for a regression, use "
            f"{flag('problem', 'regression')}."
        )
    return Numbered(tuple(torch.from_numpy(np.searchsorted(distinct, x)) for x in found), tuple(map(str, distinct)))


def check_number(classes: int, examples: int, high: int, name: str) -> None:
    """Refuse labels that are years or keys: a model gets an output for every number up to the highest."""
    if classes > max(examples, SURE_CLASSES):
        raise DataError(
            f"{name} has labels up to {high:,}, but only {examples:,} examples: number the classes from 0, "
            f"or say how many there are: {flag('classes')}, or anabranch.data.load(…, classes=…); for a regression, "
            f"use {flag('problem', 'regression')}."
        )


def known(parts: Sequence[Array], names: Sequence[str], name: str) -> Numbered:
    """Plain labels of all parts, numbered as a run has learnt its classes."""
    return Numbered(tuple(as_learnt(part, names, name) for part in parts), tuple(names) if parts else ())


def as_learnt(values: Array, names: Sequence[str], what: str) -> Tensor:
    """Plain labels as the numbers of the classes of these `names`."""
    distinct, inverse = np.unique(values, return_inverse=True)
    texts = [str(value) for value in distinct.tolist()]
    known = {text: number for number, text in enumerate(names)}
    if not set(texts) <= known.keys() and (moved := _counted_otherwise(distinct, names)):
        notice(
            f"{what} counts its classes from {min(texts, key=int)}, but they were learnt from {names[0]} on: "
            f"{moved[0]} is taken for {names[0]}, and so on."
        )
        known = {text: number for number, text in enumerate(moved)}
    known |= _differently_written([text for text in texts if text not in known], names, what)
    strange = next((text for text in texts if text not in known), None)
    if strange is not None:
        all_of_them = ", ".join(names) if len(names) <= _NAMED else f"{names[0]} to {names[-1]}"
        raise DataError(f"{what} has the label '{strange}', which is no class that was learnt: {all_of_them}.")
    return torch.from_numpy(np.array([known[text] for text in texts], np.int64)[inverse])


def _tell_alike(names: Sequence[str], what: str) -> None:
    """Say so where two classes may be one."""
    first = dict[str, str]()
    for name in names:
        if (other := first.setdefault(bare(name), name)) != name and bare(name):
            notice(f"{what} has the classes '{other}' and '{name}': write them alike, if they are one.")


def _differently_written(strange: Sequence[str], names: Sequence[str], what: str) -> dict[str, int]:
    """Which class each label that is none must be."""
    found = written_otherwise(strange, names)
    for text, name in found.items():
        notice(f"{what}: the label '{text}' is taken for '{name}'.")
    return {text: names.index(name) for text, name in found.items()}


def _counted_otherwise(values: Array, names: Sequence[str]) -> tuple[str, ...] | None:
    """The classes 0 to K-1 as another file calls them that counts from 1, or the classes 1 to K, from 0."""
    first, count = names[0] if names else "", len(names)
    if values.dtype.kind == "U" or first not in ("0", "1") or tuple(names) != numbers(int(first), count):
        return None
    other = 1 - int(first)
    edge = other * count  # a label that only this way of counting has: 0, or K
    return numbers(other, count) if edge in values and other <= values.min() and values.max() < other + count else None


def numbers(first: int, count: int) -> tuple[str, ...]:
    """Names of classes that are numbers; none where there are more than any network has."""
    return tuple(map(str, range(first, first + count))) if count <= _MOST_NAMED else ()


def plain(array: Array, what: str) -> Array:
    """Labels as they are stored, [n]: int64, or text that is no whole number."""
    if array.dtype.kind in "OSU":
        return _plain_text(array, what)
    if array.ndim == 2 and 1 not in array.shape and array.dtype.kind in "biuf":
        return _hottest(array, what)
    return np.asarray(label_tensor(array, what).numpy())


def _plain_text(array: Array, what: str) -> Array:
    flat = array.reshape(-1) if array.ndim == 2 and 1 in array.shape else array
    if flat.ndim != 1:
        raise DataError(f"{what} has shape {list(array.shape)}: labels must be [n], one for each row.")
    texts = np.array(["" if value is None else _decoded(value).strip() for value in flat.tolist()], dtype=np.str_)
    if (missing := np.flatnonzero(np.isin(texts, _NO_LABEL))).size:
        written = f" ('{text}')" if (text := texts[missing[0]]) else ""
        raise DataError(f"row {missing[0]} of {what} is empty{written}: label every row, or leave it out.")
    try:
        return np.asarray(label_tensor(texts.astype(np.float64), what).numpy())
    except (ValueError, DataError):
        return texts


def _decoded(value: object) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _hottest(array: Array, what: str) -> Array:
    """The class of each one-hot row: one value is larger, all others are alike."""
    low, high = array.min(), array.max()
    hot = array == high
    if not (high > low and (hot.sum(1) == 1).all() and ((array == low) | hot).all()):
        raise DataError(
            f"{what} has shape {list(array.shape)}: labels must be [n], one whole number for each row, or one-hot "
            "[n, classes]."
        )
    return np.asarray(hot.argmax(1).astype(np.int64))


def named(names: Sequence[str]) -> str:
    """The classes as a line tells them: '10 classes, labels 1 to 10'; '3 classes: setosa, versicolor, virginica'."""
    count = "1 class" if len(names) == 1 else f"{len(names):,} classes"
    numbers = [int(name) for name in names if name.lstrip("-").isdecimal()]
    if len(numbers) == len(names) > 2 and numbers == list(range(numbers[0], numbers[0] + len(names))):
        return f"{count}, labels {names[0]} to {names[-1]}"
    if len(names) <= _NAMED:
        return f"{count}: {', '.join(names)}"
    return f"{count}, {names[0]} to {names[-1]}"


def check_classes(classes: int | None) -> None:
    """Refuse a number of classes that is none."""
    if classes is not None and classes < 1:
        raise UsageError(f"the number of classes is {classes}: it must be 1 or more.")


Problem = Literal["auto", "classification", "regression"]
"""What labels are. auto: a regression's if they have decimals, or are many different whole numbers."""

_MOST_CLASSES = 20  # of whole numbers, under auto
_FAULTY = 0.1  # of all labels: with fewer decimals they are classes, some of them wrong


def is_regression(y: Array | None, problem: Problem | None, what: str) -> bool:
    """Whether the labels `y` are amounts; a guess is said. Without a `problem` only decimals are."""
    if y is None or y.dtype.kind not in "biuf" or not y.size:
        if problem == "regression":
            odd = [] if y is None else [text for text in map(str, y.flat) if text.strip("+-.,0123456789")]
            found = f"has the target '{odd[0]}'" if odd else "has no targets"
            raise DataError(f"{what} {found}, but a regression needs numbers: name their column by {flag('target')}.")
        return False
    if problem in ("classification", "regression"):
        return problem == "regression"
    different = len(np.unique(y))
    decimals = y.dtype.kind == "f" and different > 2 and np.mean(np.isfinite(y) & (y != np.round(y))) > _FAULTY
    if not (decimals or (problem == "auto" and different > _MOST_CLASSES)):
        return False
    if not decimals:
        notice(
            f"the {different:,} different whole numbers of {what} are taken for a regression: if they are classes, "
            "give the option problem as classification."
        )
    return True


def weight_tensor(weights: object, examples: int) -> Tensor:
    """[examples] float64."""
    try:
        values = torch.tensor(np.array(array_of(weights), np.float64))
    except (TypeError, ValueError):
        values = torch.empty(0)
    if values.shape != (examples,) or not bool(((values >= 0) & values.isfinite()).all() and values.any()):
        raise UsageError(
            f"{flag('sample_weight')} needs a number for each of the {examples:,} examples: give weights that are not "
            "negative, nor all zero."
        )
    return values
