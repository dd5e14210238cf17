"""Choice of the feature and label arrays of a file: by name, or by shape if the shapes are unambiguous.

Names are compared without case, `_`, `-`, `.` and spaces, so `X_train`, `xTrain` and `train-x` are the same name.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import product
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from anabranch.data.formats.arrays.stored import Arrays, Stored, listed, shapes
from anabranch.data.ranges import is_square
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

Role = Literal["x", "y"]
Part = Literal["train", "test", "validation"]

_ROLES: dict[Role, tuple[str, ...]] = {
    "x": (
        *("x", "xs", "data", "images", "image", "imgs", "img", "pictures", "pixels", "digits", "faces"),
        *("features", "feature", "feats", "feat", "fea", "inputs", "input", "samples", "examples", "patterns"),
        "batchdata",  # of Hinton's programs, as batchtargets
    ),
    "y": (
        *("y", "ys", "labels", "label", "lab", "lbl", "targets", "target", "gnd", "gt", "groundtruth", "batchtargets"),
        *("classes", "class", "outputs", "output", "t"),
    ),
}
_PARTS: dict[Part, tuple[str, ...]] = {
    "train": ("train", "training", "tr", "trn", "trainset", "trainingset"),
    "test": ("test", "testing", "te", "ts", "tst", "testset", "t10k"),
    "validation": ("val", "valid", "validation", "dev", "valset", "validset", "validationset"),
}
# Often something else: the names of the classes, the time. They count where nothing better is there.
_WEAK = {"classes", "class", "outputs", "output", "t"}
_PICTURES = {"images", "image", "imgs", "img", "pictures", "pixels", "digits", "faces"}
# Weights of models, and the inner arrays of a table that pandas wrote.
_NO_DATA = re.compile(r"weights?|bias(es)?|kernel|gamma|beta|vars|optimizer|running|embeddings?|axis\d|block\d")


class Meaning(NamedTuple):
    """What a name means.

    Attributes:
        role: features or labels.
        part: of the data set.
        word: that tells the role, if there is one.
        strange: how many words before it say something else: 0 for a usual name, 1 for `fine_labels`.
        before: those words, written as one.
    """

    role: Role
    part: Part
    word: str = ""
    strange: int = 0
    before: str = ""

    @property
    def weak(self) -> bool:
        """Whether it often means something else; so does `test` alone, which may number the examples."""
        return not self.word or self.word in _WEAK

    @property
    def pictures(self) -> bool:
        """Whether these are pictures."""
        return self.word in _PICTURES


@cache
def _usual() -> dict[str, Meaning]:
    found: dict[str, Meaning] = {part: Meaning("x", key) for key, words in _PARTS.items() for part in words[:2]}
    for role, words in _ROLES.items():
        for word in words:
            found[word] = Meaning(role, "train", word)
        for (part, ways), word in product(_PARTS.items(), words):
            found |= {both: Meaning(role, part, word) for way in ways for both in (way + word, word + way)}
    return found


def plain(name: str) -> str:
    """A name as names are compared."""
    return "".join(words(name))


def words(name: str) -> list[str]:
    """The words of a name, in small letters."""
    return [word for word in re.split(r"[\W_]+", name.lower()) if word]


def meaning(name: str) -> Meaning | None:
    """What an array of this name is; None where the name does not tell."""
    parts = words(name)
    for start in range(len(parts)):
        found = _usual().get("".join(parts[start:]))
        if found is not None:
            return found._replace(strange=start, before="".join(parts[:start]))
        if any(parts[start] in ways for ways in _PARTS.values()):
            return None  # test_10_images are not for training
    return None


def says_labels(text: str) -> bool:
    """Whether these words, written as one, are a name of labels."""
    return text in _ROLES["y"]


def never_guessed(name: str) -> bool:
    """Whether an array of this name is a part of something else, whatever its shape."""
    return any(_NO_DATA.fullmatch(word) for word in words(name))


NO_LABELS = "none"  # as the option says it

_ORDERS = (
    ("x",),
    ("x", "y"),
    ("x", "x_test"),
    ("x", "y", "x_test", "y_test"),
    ("x", "x_test", "y", "y_test"),  # of scikit-learn's train_test_split
)

_ENDS = {"first": 0, "last": -1}
_LOOKED_AT = 10_000  # rows, spread over all
_FEW = 100  # classes at most, where nothing but the values tells that these are classes


@dataclass(frozen=True)
class Choice:
    """Names of arrays by their roles (x, y, x_test, y_test), and sentences about what was guessed or is not used."""

    names: dict[str, str]
    notes: list[str] = field(default_factory=list)


def choose(arrays: Arrays, path: Path, labels: str | None = None) -> Choice:
    """What the arrays of `path` are; `labels` is the name of its labels, or 'none'."""
    given = None if labels in (None, NO_LABELS) else _of_user(arrays, path, labels)
    others = {name: array for name, array in arrays.items() if name != given}
    x = _named(others, path, "x", "train")
    if x is None:
        return _guessed(arrays, others, path, labels, given)
    found = {"x": x, "x_test": _named(others, path, "x", "test")}
    if labels != NO_LABELS:
        found["y"] = given or _named(others, path, "y", "train", arrays[x])
        test = found["x_test"] and arrays[found["x_test"]]
        found["y_test"] = (given and _counterpart(arrays, given)) or _named(others, path, "y", "test", test or None)
    names = {role: name for role, name in found.items() if name is not None}
    if "x_test" not in names:
        names.pop("y_test", None)
    return Choice(names, _unused(arrays, names, path, labels))


def _of_user(arrays: Arrays, path: Path, labels: str) -> str:
    same = [name for name in arrays if name == labels] or [name for name in arrays if plain(name) == plain(labels)]
    if len(same) != 1:
        raise UsageError(
            f"{path} has no array '{labels}' for {flag('labels')}: choose one of {listed(arrays)}, or {NO_LABELS}."
        )
    return same[0]


def _counterpart(arrays: Arrays, labels: str) -> str | None:
    """The labels of the test part where those of the training part were named."""
    name = re.sub("train(ing)?", "test", labels, flags=re.IGNORECASE)
    return name if name in arrays and name != labels else None


def _named(arrays: Arrays, path: Path, role: Role, part: Part, of: Stored | None = None) -> str | None:
    """The array whose name says this role best; labels `of` features should be as many."""
    ranks: dict[tuple[bool, int, bool], list[str]] = {}
    for name, array in arrays.items():
        found = meaning(name)
        if found is None or (found.role, found.part) != (role, part) or not array.shape:
            continue
        fits = array.wide if role == "x" else of is None or _fits(array, of)
        if fits or not (found.strange or found.weak):
            ranks.setdefault((not fits, found.strange, found.weak), []).append(name)
    if not ranks:
        return None
    best = ranks[min(ranks)]
    if len(best) > 1:
        remedy = f"say which by {flag('labels')}" if role == "y" else "keep only one of them"
        raise DataError(f"{path} holds both '{best[0]}' and '{best[1]}': {remedy}.")
    return best[0]


def _fits(labels: Stored, x: Stored) -> bool:
    """Whether there may be a label for each example: these lie in the rows, or in the columns."""
    return any(size in x.shape[:1] + x.shape[-1:] for size in labels.shape)


def _guessed(arrays: Arrays, others: Arrays, path: Path, labels: str | None, given: str | None) -> Choice:
    """By the order of arrays without names, or by the shapes of those with strange ones."""
    unnamed = all(re.fullmatch(r"arr_\d+", name) for name in arrays)
    names = _in_order(arrays) if unnamed and given is None else _by_shape(others, labels)
    if names is None:
        found = f"it has {shapes(arrays)}" if arrays else "it has no arrays"
        raise DataError(
            f"{path} has no features under a usual name ({found}): name the features x and their labels y, or say "
            f"which are the labels by {flag('labels')}."
        )
    if given is not None:
        names["y"] = given
    if labels == NO_LABELS:
        names = {role: name for role, name in names.items() if role in ("x", "x_test")}
    return Choice(names, [_guess(arrays, names, path), *_unused(arrays, names, path, labels)])


def _guess(arrays: Arrays, names: dict[str, str], path: Path) -> str:
    says = {"x": "the features", "y": "their labels", "x_test": "the test part", "y_test": "its labels"}
    taken = [(names[role], what) for role, what in says.items() if role in names]
    told = [f"{name} {list(arrays[name].shape)} was taken for {what}" for name, what in taken]
    return f"{path} does not name its features x: {', '.join(told)}."


def _in_order(arrays: Arrays) -> dict[str, str] | None:
    order = in_order(list(arrays.values()))
    return None if order is None else dict(zip(order, arrays, strict=True))


def in_order(arrays: Sequence[Stored]) -> tuple[str, ...] | None:
    """The roles of arrays that have an order but no names; None where their shapes allow none, or several."""
    fitting = [
        order for order in _ORDERS if len(order) == len(arrays) and _in_roles(dict(zip(order, arrays, strict=True)))
    ]
    return fitting[0] if len(fitting) == 1 else None


def _in_roles(found: dict[str, Stored]) -> bool:
    x, x_test = found["x"], found.get("x_test")
    pairs = [(found[y], found[y.replace("y", "x")]) for y in ("y", "y_test") if y in found]
    return (
        x.kind == "numbers"
        and len(x.shape) > 1
        and (x_test is None or (x_test.kind == "numbers" and x_test.shape[1:] == x.shape[1:]))
        and all(y.kind != "objects" and rows_fit(y, of) for y, of in pairs)
    )


def rows_fit(y: Stored, x: Stored) -> bool:
    """Whether `y` may be labels of `x`: one for each row, or column, or one-hot rows."""
    return _fits(y, x) if y.lone else len(y.shape) == 2 and y.shape[:1] == x.shape[:1]


def _by_shape(arrays: Arrays, labels: str | None) -> dict[str, str] | None:
    """The only array that can be features, and the only one that can be its labels."""
    features = [name for name, array in arrays.items() if array.wide]
    if len(features) != 1 or any(map(never_guessed, arrays)):
        return None
    x = arrays[features[0]]
    if labels is not None:
        return {"x": features[0]}
    columns = {name: array for name, array in arrays.items() if array.lone and array.kind != "objects"}
    fitting = [name for name, array in columns.items() if max(array.shape) in (x.shape[0], x.shape[-1])]
    strange = [name for name, array in columns.items() if array.kind == "numbers" and max(array.shape) > 1]
    if len(fitting) > 1 or set(strange) - set(fitting):
        return None
    return dict(zip(("x", "y"), [*features, *fitting], strict=False))


def _unused(arrays: Arrays, names: dict[str, str], path: Path, labels: str | None) -> list[str]:
    left = [name for name, array in arrays.items() if name not in names.values() and max(array.shape, default=1) > 1]
    held = [name for name in left if (found := meaning(name)) is not None and found.part == "validation"]
    rest = [name for name in left if name not in held and not (labels == NO_LABELS and _says_labels(name))]
    notes = [f"'{name}' of {path} {array.unread}." for name, array in arrays.items() if array.unread]
    if held:
        notes.append(
            f"not used of {path}: {listed(held)}, a validation part. Join it to the training part if you want it used."
        )
    if rest:
        notes.append(
            f"not used of {path}: {listed(rest)}. Name what you want to be used x, y, x_test or y_test, or name the "
            "array of the labels by the option labels."
        )
    return notes


def _says_labels(name: str) -> bool:
    found = meaning(name)
    return found is not None and found.role == "y"


def says_features(names: Iterable[str]) -> bool:
    """Whether one of these is a name of features of a training part."""
    return any((found := meaning(name)) is not None and (found.role, found.part) == ("x", "train") for name in names)


def is_column(labels: str | None, names: Iterable[str]) -> bool:
    """Whether `labels` means a column, as of a table: first, last, or a number from 1, and none of these `names`."""
    said = labels is not None and (labels.lower() in _ENDS or labels.isdecimal())
    return said and plain(str(labels)) not in map(plain, names)


def parted(found: dict[str, Array], column: str, path: Path) -> dict[str, Array]:
    """Arrays by their roles, of which this column of the features has the labels."""
    shape = found["x"].shape
    width = shape[1] if len(shape) == 2 else 0
    at = _ENDS.get(column.lower(), int(column) - 1 if column.isdecimal() else 0) % max(width, 1)
    if width < 2 or (column.isdecimal() and at != int(column) - 1):
        has = f"{width} columns of features" if width else f"features of shape {list(shape)}, which have no columns"
        raise UsageError(f"{path} has {has}, and none for {flag('labels', column)}: name an array, or none.")
    whole = {role: array for role, array in found.items() if role in ("x", "x_test")}
    return {role: _without(array, at) for role, array in whole.items()} | {
        role.replace("x", "y"): array[:, at] for role, array in whole.items()
    }


def _without(table: Array, at: int) -> Array:
    ends = {0: table[:, 1:], table.shape[1] - 1: table[:, :-1]}  # which may stay in their file
    return ends[at] if at in ends else np.delete(table, at, axis=1)


def doubtful_column(x: Array, path: Path) -> list[str]:
    """A sentence where the first or the last column of features without labels looks like classes."""
    if x.ndim != 2 or x.shape[1] < 3 or is_square(x.shape[1]) or x.dtype.kind not in "biuf":
        return []
    rows = x[:: -(-len(x) // _LOOKED_AT) or 1]
    ends = [name for name, at in _ENDS.items() if _numbers_classes(rows[:, at])]
    if len(ends) != 1 or _numbers_classes(rows[:, 1 if ends == ["first"] else -2]):
        return []
    return [
        f"{path} has no labels, and the {ends[0]} of its {x.shape[1]} columns looks like classes: if these are the "
        f"labels, say so by the option labels, as {ends[0]}."
    ]


def _numbers_classes(values: Array) -> bool:
    """Whether these are the numbers of a few classes: all from 0 or 1 on, or -1 and 1."""
    different = np.unique(values).tolist()
    few = 1 < len(different) <= min(_FEW, len(values) // 2)
    return few and (different == [-1, 1] or different in [list(range(at, at + len(different))) for at in (0, 1)])
