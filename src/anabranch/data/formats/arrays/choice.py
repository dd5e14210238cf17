"""Selection of the feature and label arrays in a file, by their names or shapes.

Shapes are used only if they are unambiguous.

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

from anabranch.data.formats.arrays.stored import Arrays, StoredArray, format_shapes, join_names
from anabranch.data.ranges import is_square
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

Role = Literal["x", "y"]
SplitName = Literal["train", "test", "validation"]

_ROLES: dict[Role, tuple[str, ...]] = {
    "x": (
        *("x", "xs", "data", "images", "image", "imgs", "img", "pictures", "pixels", "digits", "faces"),
        *("features", "feature", "feats", "feat", "fea", "inputs", "input", "samples", "examples", "patterns"),
        "batchdata",  # Hinton's MATLAB code uses batchdata and batchtargets.
    ),
    "y": (
        *("y", "ys", "labels", "label", "lab", "lbl", "targets", "target", "gnd", "gt", "groundtruth", "batchtargets"),
        *("classes", "class", "outputs", "output", "t"),
    ),
}
_SPLITS: dict[SplitName, tuple[str, ...]] = {
    "train": ("train", "training", "tr", "trn", "trainset", "trainingset"),
    "test": ("test", "testing", "te", "ts", "tst", "testset", "t10k"),
    "validation": ("val", "valid", "validation", "dev", "valset", "validset", "validationset"),
}
# These often mean something else, such as class names or time, so they are used only if no better name exists.
_AMBIGUOUS_KEYWORDS = {"classes", "class", "outputs", "output", "t"}
_IMAGE_KEYWORDS = {"images", "image", "imgs", "img", "pictures", "pixels", "digits", "faces"}
# Model weights, and the internal arrays of a DataFrame that pandas saved.
_NON_DATA_WORD = re.compile(r"weights?|bias(es)?|kernel|gamma|beta|vars|optimizer|running|embeddings?|axis\d|block\d")


class NameInfo(NamedTuple):
    """The role (features or labels) and the dataset split that an array or file name suggests.

    For example, `y_test` suggests the labels of the test set.

    Attributes:
        role: "x" for features or "y" for labels.
        split: Dataset split to which the array belongs.
        keyword: Word that indicates the role, or "" if the name only indicates a split.
        prefix_length: Number of unrecognized leading words: 0 for a standard name, 1 for `fine_labels`.
        prefix: The unrecognized leading words, concatenated.
    """

    role: Role
    split: SplitName
    keyword: str = ""
    prefix_length: int = 0
    prefix: str = ""

    @property
    def is_ambiguous(self) -> bool:
        """Whether the array name could mean something other than features or labels.

        For example, `t` may mean time instead of targets, and `test` may hold indices.
        """
        return not self.keyword or self.keyword in _AMBIGUOUS_KEYWORDS

    @property
    def is_images(self) -> bool:
        """Whether the name indicates that the array contains images."""
        return self.keyword in _IMAGE_KEYWORDS


@cache
def _known_names() -> dict[str, NameInfo]:
    """Return a map from each recognized array name, normalized, to its role (features or labels) and split."""
    known_names: dict[str, NameInfo] = {
        part: NameInfo("x", key) for key, words in _SPLITS.items() for part in words[:2]
    }
    for role, words in _ROLES.items():
        for word in words:
            known_names[word] = NameInfo(role, "train", word)
        for (part, spellings), word in product(_SPLITS.items(), words):
            known_names |= {
                name: NameInfo(role, part, word)
                for spelling in spellings
                for name in (spelling + word, word + spelling)
            }
    return known_names


def normalize_array_name(name: str) -> str:
    """Return `name` in lowercase and without separators, for comparison with other names."""
    return "".join(split_words(name))


def split_words(name: str) -> list[str]:
    """Split an array or file name into lowercase words."""
    return [word for word in re.split(r"[\W_]+", name.lower()) if word]


def parse_array_name(name: str) -> NameInfo | None:
    """Return the role (features or labels) and the split that an array name indicates, or None if unrecognized."""
    tokens = split_words(name)
    for start in range(len(tokens)):
        info = _known_names().get("".join(tokens[start:]))
        if info is not None:
            return info._replace(prefix_length=start, prefix="".join(tokens[:start]))
        if any(tokens[start] in spellings for spellings in _SPLITS.values()):
            return None  # Otherwise `test_10_images` would be treated as training data.
    return None


def is_label_keyword(text: str) -> bool:
    """Return whether `text` is a conventional name for a label array.

    `text` must be in lowercase and without separators.
    """
    return text in _ROLES["y"]


def is_non_data_name(name: str) -> bool:
    """Return whether an array name indicates model weights or pandas internals, which are never used as data."""
    return any(_NON_DATA_WORD.fullmatch(word) for word in split_words(name))


NO_LABELS = "none"  # The value of the labels option for unlabeled data.

_ORDERS = (
    ("x",),
    ("x", "y"),
    ("x", "x_test"),
    ("x", "y", "x_test", "y_test"),
    ("x", "x_test", "y", "y_test"),  # The order of scikit-learn's train_test_split.
)

_ENDS = {"first": 0, "last": -1}
_SAMPLE_ROWS = 10_000  # Number of evenly spaced rows that are checked for a label column.
_MAX_CLASSES = 100  # Maximum number of classes in a column that is recognized as labels by its values alone.


@dataclass(frozen=True)
class ArraySelection:
    """The names of the arrays chosen as x, y, x_test and y_test, with notes for the user.

    The notes report guesses and unused arrays.
    """

    names: dict[str, str]
    notes: list[str] = field(default_factory=list)


def select_arrays(arrays: Arrays, path: Path, labels: str | None = None) -> ArraySelection:
    """Select the feature and label arrays of a file.

    `labels` is the name of the label array, or "none" for unlabeled data.
    """
    label_name = None if labels in (None, NO_LABELS) else _resolve_label_name(arrays, path, labels)
    others = {name: array for name, array in arrays.items() if name != label_name}
    x = _find_by_name(others, path, "x", "train")
    if x is None:
        return _guess_arrays(arrays, others, path, labels, label_name)
    selected = {"x": x, "x_test": _find_by_name(others, path, "x", "test")}
    if labels != NO_LABELS:
        selected["y"] = label_name or _find_by_name(others, path, "y", "train", arrays[x])
        test = selected["x_test"] and arrays[selected["x_test"]]
        selected["y_test"] = (label_name and _find_test_labels(arrays, label_name)) or _find_by_name(
            others, path, "y", "test", test or None
        )
    names = {role: name for role, name in selected.items() if name is not None}
    if "x_test" not in names:
        names.pop("y_test", None)
    return ArraySelection(names, _describe_unused(arrays, names, path, labels))


def _resolve_label_name(arrays: Arrays, path: Path, labels: str) -> str:
    """Return the name of the array that the user specified as `labels`, preferring an exact match."""
    matches = [name for name in arrays if name == labels] or [
        name for name in arrays if normalize_array_name(name) == normalize_array_name(labels)
    ]
    if len(matches) != 1:
        raise UsageError(
            f"{path} has no array '{labels}' to use as labels or targets. Choose one of {join_names(arrays)}, or pass "
            f"{flag('labels', NO_LABELS)} for unlabeled data."
        )
    return matches[0]


def _find_test_labels(arrays: Arrays, labels: str) -> str | None:
    """Return the name of the test label array that corresponds to the training label array `labels`, if any."""
    name = re.sub("train(ing)?", "test", labels, flags=re.IGNORECASE)
    return name if name in arrays and name != labels else None


def _find_by_name(
    arrays: Arrays, path: Path, role: Role, part: SplitName, features: StoredArray | None = None
) -> str | None:
    """Return the name of the array that holds a split's features or labels, judging by the array names.

    `role` is "x" for features or "y" for labels, and `part` is the split.

    Return its name, or None. Label arrays that match `features` in length are preferred.
    """
    candidates: dict[tuple[bool, int, bool], list[str]] = {}
    for name, array in arrays.items():
        info = parse_array_name(name)
        if info is None or (info.role, info.split) != (role, part) or not array.shape:
            continue
        fits = array.could_be_features if role == "x" else features is None or _has_matching_length(array, features)
        if fits or not (info.prefix_length or info.is_ambiguous):
            candidates.setdefault((not fits, info.prefix_length, info.is_ambiguous), []).append(name)
    if not candidates:
        return None
    best = candidates[min(candidates)]
    if len(best) > 1:
        remedy = f"Select the labels with {flag('labels')}" if role == "y" else "Keep only one of them as the features"
        features_or_labels = "labels" if role == "y" else "features"
        raise DataError(f"Both '{best[0]}' and '{best[1]}' in {path} could be the {features_or_labels}. {remedy}.")
    return best[0]


def _has_matching_length(labels: StoredArray, x: StoredArray) -> bool:
    """Return whether `labels` could have one entry per example of `x`, judging by their shapes.

    The examples may be along the first or the last axis of `x`.
    """
    return any(size in x.shape[:1] + x.shape[-1:] for size in labels.shape)


def _guess_arrays(
    arrays: Arrays, others: Arrays, path: Path, labels: str | None, label_name: str | None
) -> ArraySelection:
    """Guess which arrays are features and labels: by order if they are unnamed, and by shape otherwise."""
    unnamed = all(re.fullmatch(r"arr_\d+", name) for name in arrays)
    names = _assign_by_order(arrays) if unnamed and label_name is None else _assign_by_shape(others, labels)
    if names is None:
        contents = f"found {format_shapes(arrays)}" if arrays else "found no arrays"
        raise DataError(
            f"Cannot identify the features in {path} ({contents}). Name the features x and the labels y, or select the "
            f"labels with {flag('labels')}."
        )
    if label_name is not None:
        names["y"] = label_name
    if labels == NO_LABELS:
        names = {role: name for role, name in names.items() if role in ("x", "x_test")}
    return ArraySelection(names, [_describe_guess(arrays, names, path), *_describe_unused(arrays, names, path, labels)])


def _describe_guess(arrays: Arrays, names: dict[str, str], path: Path) -> str:
    descriptions = {"x": "features", "y": "labels", "x_test": "test features", "y_test": "test labels"}
    selected = [(names[role], description) for role, description in descriptions.items() if role in names]
    phrases = [f"{name} {list(arrays[name].shape)} as {description}" for name, description in selected]
    return f"{path} has no array named x. Using {', '.join(phrases)}."


def _assign_by_order(arrays: Arrays) -> dict[str, str] | None:
    order = infer_roles_by_order(list(arrays.values()))
    return None if order is None else dict(zip(order, arrays, strict=True))


def infer_roles_by_order(arrays: Sequence[StoredArray]) -> tuple[str, ...] | None:
    """Infer from their order and shapes which unnamed arrays are x, y, x_test and y_test.

    Return None if no assignment fits, or if several do.
    """
    matching = [
        order
        for order in _ORDERS
        if len(order) == len(arrays) and _shapes_match_roles(dict(zip(order, arrays, strict=True)))
    ]
    return matching[0] if len(matching) == 1 else None


def _shapes_match_roles(arrays: dict[str, StoredArray]) -> bool:
    """Return whether the arrays assigned to x, y, x_test and y_test have plausible shapes and types."""
    x, x_test = arrays["x"], arrays.get("x_test")
    pairs = [(arrays[y], arrays[y.replace("y", "x")]) for y in ("y", "y_test") if y in arrays]
    return (
        x.kind == "numbers"
        and len(x.shape) > 1
        and (x_test is None or (x_test.kind == "numbers" and x_test.shape[1:] == x.shape[1:]))
        and all(y.kind != "objects" and labels_match_features(y, features) for y, features in pairs)
    )


def labels_match_features(y: StoredArray, x: StoredArray) -> bool:
    """Return whether `y` has a plausible shape for the labels of the features `x`.

    That requires one label per row or column of `x`, or one one-hot row per row of `x`.
    """
    return _has_matching_length(y, x) if y.is_vector else len(y.shape) == 2 and y.shape[:1] == x.shape[:1]


def _assign_by_shape(arrays: Arrays, labels: str | None) -> dict[str, str] | None:
    """Return the names of the feature and label arrays if their shapes identify them uniquely, and None otherwise."""
    features = [name for name, array in arrays.items() if array.could_be_features]
    if len(features) != 1 or any(map(is_non_data_name, arrays)):
        return None
    x = arrays[features[0]]
    if labels is not None:
        return {"x": features[0]}
    vectors = {name: array for name, array in arrays.items() if array.is_vector and array.kind != "objects"}
    matching = [name for name, array in vectors.items() if max(array.shape) in (x.shape[0], x.shape[-1])]
    numeric_vectors = [name for name, array in vectors.items() if array.kind == "numbers" and max(array.shape) > 1]
    if len(matching) > 1 or set(numeric_vectors) - set(matching):
        return None
    return dict(zip(("x", "y"), [*features, *matching], strict=False))


def _describe_unused(arrays: Arrays, names: dict[str, str], path: Path, labels: str | None) -> list[str]:
    unused = [name for name, array in arrays.items() if name not in names.values() and max(array.shape, default=1) > 1]
    validation = [
        name for name in unused if (info := parse_array_name(name)) is not None and info.split == "validation"
    ]
    rest = [name for name in unused if name not in validation and not (labels == NO_LABELS and _indicates_labels(name))]
    notes = [
        f"Array '{name}' in {path} {array.unreadable_reason}."
        for name, array in arrays.items()
        if array.unreadable_reason
    ]
    if validation:
        notes.append(
            f"Ignoring the validation set in {path} ({join_names(validation)}). To use it, merge it into the training "
            "set."
        )
    if rest:
        notes.append(
            f"Ignoring unused arrays in {path}: {join_names(rest)}. To use one, name it x, y, x_test or y_test, or "
            "select it with the labels option."
        )
    return notes


def _indicates_labels(name: str) -> bool:
    info = parse_array_name(name)
    return info is not None and info.role == "y"


def has_feature_name(names: Iterable[str]) -> bool:
    """Return whether any of the array names indicates training features."""
    return any(
        (info := parse_array_name(name)) is not None and (info.role, info.split) == ("x", "train") for name in names
    )


def is_column_position(labels: str | None, names: Iterable[str]) -> bool:
    """Return whether `labels` selects a column by position: "first", "last" or a 1-based number.

    A value that is one of `names` is not a position.
    """
    is_position = labels is not None and (labels.lower() in _ENDS or labels.isdecimal())
    return is_position and normalize_array_name(str(labels)) not in map(normalize_array_name, names)


def split_label_column(arrays: dict[str, Array], column: str, path: Path) -> dict[str, Array]:
    """Extract the labels from one `column` of the feature arrays.

    Return the remaining features and the labels under the keys x, y, x_test and y_test.
    """
    shape = arrays["x"].shape
    width = shape[1] if len(shape) == 2 else 0
    index = _ENDS.get(column.lower(), int(column) - 1 if column.isdecimal() else 0) % max(width, 1)
    if width < 2 or (column.isdecimal() and index != int(column) - 1):
        size = f"{width} column{'s' if width != 1 else ''}" if width else f"shape {list(shape)}"
        raise UsageError(
            f"Cannot select a label column with {flag('labels', column)}, because the features in {path} have {size}. "
            f"Pass the name of the label array instead, or {flag('labels', NO_LABELS)} for unlabeled data."
        )
    features = {role: array for role, array in arrays.items() if role in ("x", "x_test")}
    return {role: _drop_column(array, index) for role, array in features.items()} | {
        role.replace("x", "y"): array[:, index] for role, array in features.items()
    }


def _drop_column(table: Array, index: int) -> Array:
    ends = {0: table[:, 1:], table.shape[1] - 1: table[:, :-1]}  # Slices keep a memory-mapped array on disk.
    return ends[index] if index in ends else np.delete(table, index, axis=1)


def describe_possible_label_column(x: Array, path: Path) -> list[str]:
    """Return a hint for the user if the first or last column of the features `x` looks like class labels."""
    if x.ndim != 2 or x.shape[1] < 3 or is_square(x.shape[1]) or x.dtype.kind not in "biuf":
        return []
    rows = x[:: -(-len(x) // _SAMPLE_ROWS) or 1]
    ends = [name for name, index in _ENDS.items() if _looks_like_classes(rows[:, index])]
    if len(ends) != 1 or _looks_like_classes(rows[:, 1 if ends == ["first"] else -2]):
        return []
    return [
        f"{path} has no labels, but the {ends[0]} of its {x.shape[1]} columns looks like class labels. To use that "
        f"column, set the labels option to '{ends[0]}'."
    ]


def _looks_like_classes(values: Array) -> bool:
    """Return whether `values` look like class labels: a few consecutive integers from 0 or 1, or -1 and 1."""
    distinct = np.unique(values).tolist()
    few = 1 < len(distinct) <= min(_MAX_CLASSES, len(values) // 2)
    return few and (distinct == [-1, 1] or distinct in [list(range(start, start + len(distinct))) for start in (0, 1)])
