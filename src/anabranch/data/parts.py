"""What a reader found, as tensors: features of one type, labels numbered from 0."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch

from anabranch.data.encoding import Words
from anabranch.data.examples import FLOAT32_LIMIT_BYTES, Examples
from anabranch.data.formats.content import Content
from anabranch.data.labels import Problem, is_regression, known, number, plain, weight_tensor
from anabranch.data.lazy.lazy_dataset import Unread
from anabranch.data.ranges import Kind, Ranges, kind_of, ranges
from anabranch.data.scaling import BRIGHT
from anabranch.data.tensors import (
    Array,
    ImageShape,
    feature_tensor,
    image_of,
    label_tensor,
    number_classes,
    target_tensor,
)
from anabranch.errors import DataError


@dataclass(frozen=True, eq=False)
class Parts:
    """Unscaled examples as they were stored; `test` is None where the source has no test part of its own.

    Attributes:
        train: all examples where there is no other part.
        test: those of the test part.
        image_shape: (height, width) in pixels where a row is a grey image.
        class_names: what the source calls the classes 0, 1, 2, …; empty where they are their numbers.
        kind: what `scaling.fit` takes the examples for.
        notes: as of `Content`.
        shape: of an example, if it is an image: see `image_of`.
        columns: as of `Content`.
        label_column: as of `Content`.
        narrowed: whether whole numbers were stored in a wider type than bytes.
        words: as of `Content`.
        regressed: whether the labels are amounts [n, outputs], which are to be scaled.
        stored: the dtype of the features in their source, if `alike` may have changed it.
    """

    train: Examples
    test: Examples | None = None
    image_shape: ImageShape = None
    class_names: tuple[str, ...] = ()
    kind: Kind = "given"
    notes: tuple[str, ...] = ()
    shape: tuple[int, ...] | None = None
    columns: tuple[str, ...] = ()
    label_column: str = ""
    narrowed: bool = False
    words: Words | None = None
    regressed: bool = False
    stored: torch.dtype | None = None


def from_arrays(
    x: Array,
    y: Array | None,
    x_test: Array | None,
    y_test: Array | None,
    what: str,
    *,
    mapped: bool = False,
    regression: bool = False,
) -> Parts:
    """Parts from arrays x [n, ...], y [n], x_test [m, ...], y_test [m]; `what` names their origin in messages.

    Labels are the classes' own numbers, from 0. In a `regression` y may be [n, ...]; it keeps its values, unless they
    could be classes: see `number_classes`.

    Raises:
        DataError: an array holds no real numbers, has a wrong shape or count, or belongs to a missing one.
    """
    regression = regression and not all(number_classes(labels) for labels in (y, y_test) if labels is not None)
    if regression and y is not None and y_test is not None and "f" in (y.dtype.kind, y_test.dtype.kind):
        kind = np.result_type(y, y_test)  # whole numbers in one part alone are chance
        y, y_test = y.astype(kind, copy=False), y_test.astype(kind, copy=False)
    train, image_shape = _part(x, y, what, "", mapped, regression)
    if x_test is None:
        _check_paired(y_test, what)
        return Parts(train, None, image_shape, shape=image_of(x))
    test, _ = _part(x_test, y_test, what, "test ", mapped, regression)
    return Parts(train, test, image_shape, shape=image_of(x))


def _check_paired(y_test: Array | None, what: str) -> None:
    if y_test is not None:
        raise DataError(f"{what} has test labels but no test features: add x_test or remove y_test.")


def _part(
    x: Array, y: Array | None, what: str, part: str, mapped: bool, regression: bool
) -> tuple[Examples, ImageShape]:
    features, image_shape = feature_tensor(x[:0] if isinstance(x, Unread) else x, f"the {part}feature array of {what}")
    labels_of = target_tensor if regression else label_tensor
    labels = None if y is None else labels_of(y, f"the {part}label array of {what}")
    if isinstance(x, Unread):
        return replace(x.examples(features, labels), uncounted=regression), image_shape
    return Examples(features, labels, mapped=mapped, uncounted=regression), image_shape


def from_content(
    content: Content,
    what: str,
    *,
    classes: int | None = None,
    names: Sequence[str] | None = None,
    regression: bool = False,
    given: bool = False,
    own_numbers: bool = False,
    former: bool = False,
    problem: Problem | None = "classification",
) -> Parts:
    """Parts from what a reader found, with labels of any kind.

    Args:
        content: of a file.
        what: names it in messages.
        classes: as of `labels.number`.
        names: of the classes that a run has learnt; unless given, the labels tell their classes themselves.
        regression: as of `from_arrays`.
        given: whether features are to be scaled as those that a program gives.
        own_numbers: as of `labels.number`.
        former: whether columns' names say nothing about pictures, as by earlier rules.
        problem: as of `is_regression`, where no loss makes it a `regression`.

    Raises:
        DataError: as `from_arrays`; or there is a label that is none of `names`.
    """
    regressed = not regression and is_regression(content.y, problem, what)
    if regression or regressed:
        y, y_test = (None if one is None else _upright(one, of) for one, of in _pairs(content))
        if regressed:
            y, y_test = (None if one is None else one.reshape(len(one), -1).astype(np.float64) for one in (y, y_test))
        bare = from_arrays(content.x, y, content.x_test, y_test, what, mapped=content.mapped, regression=True)
        train, test, class_names = bare.train, bare.test, tuple[str, ...]()
    else:
        _check_paired(content.y_test if content.x_test is None else None, what)
        bare = from_arrays(content.x, None, content.x_test, None, what, mapped=content.mapped)
        labels = {part: y for part, (y, _) in zip(("", "test "), _pairs(content), strict=True) if y is not None}
        whats = [f"the {part}label array of {what}" for part in labels]
        if names is None:
            found = number(list(labels.values()), whats, what, classes, own_numbers=own_numbers)
        else:
            found = known([plain(y, of) for y, of in zip(labels.values(), whats, strict=True)], names, what)
        numbers = dict(zip(labels, found.parts, strict=True))
        train = replace(bare.train, labels=numbers.get(""))
        test = bare.test and replace(bare.test, labels=numbers.get("test "))
        class_names = found.names
    weights = None if content.weights is None else weight_tensor(content.weights, len(train))
    train = replace(train, origin=content.origin, weights=weights)
    test = test and replace(test, origin=content.origin_test)
    kind = (
        "table"
        if content.words is not None
        else "given"
        if given
        else kind_of(train, pictures=content.images or content.x.ndim > 2, names=() if former else content.columns)
    )
    parts = (train, test) if given else alike(train, test, kind, what)
    narrowed = parts[0].features.dtype == torch.uint8 != train.features.dtype
    called = content.columns, content.label_column
    return Parts(
        *parts,
        bare.image_shape,
        class_names,
        kind,
        content.notes,
        bare.shape,
        *called,
        narrowed,
        content.words,
        regressed,
        train.features.dtype,
    )


def as_stored(parts: Parts) -> Parts:
    """With whole numbers in a wider type than bytes, where they were stored so."""
    if not parts.narrowed:
        return parts
    test = parts.test and _as_type(parts.test, torch.int16)
    return replace(parts, train=_as_type(parts.train, torch.int16), test=test, kind="given")


def _pairs(content: Content) -> tuple[tuple[Array | None, Array | None], tuple[Array | None, Array | None]]:
    """Labels and features of both parts."""
    return (content.y, content.x), (content.y_test, content.x_test)


def _upright(targets: Array, features: Array | None) -> Array:
    """With one target for each row, where they are a row vector: MATLAB has nothing of less than two dimensions."""
    lying = targets.ndim == 2 and len(targets) == 1 and features is not None and len(features) == targets.shape[1]
    return targets.T if lying else targets


def alike(train: Examples, test: Examples | None, kind: Kind, what: str) -> tuple[Examples, Examples | None]:
    """The same numbers in one type, whatever type they came in, for networks differ by the last bits of their inputs.

    Pictures of whole numbers from 0 to 255 become bytes, which take the least memory; bytes of a table become numbers.

    Raises:
        DataError: only one of the parts is scaled already.
    """
    both = [part for part in (train, test) if part is not None and len(part)]
    if any(part.mapped for part in both):
        return train, test
    if len({part.features.dtype for part in both}) > 1:
        _check_scaled_alike([ranges(part) for part in both], what)
    if kind == "table":
        narrow = train.features.dtype == torch.uint8 and 4 * train.features.numel() <= FLOAT32_LIMIT_BYTES
        dtype = torch.float32 if narrow else None
    else:
        found = [ranges(part) for part in both if part.features.dtype != torch.uint8]
        whole = all(one.whole and one.least >= 0 and one.largest <= 255 for one in found)
        dtype = torch.uint8 if found and whole else None
    if dtype is None:
        return train, test
    return _as_type(train, dtype), test and _as_type(test, dtype)


def _as_type(part: Examples, dtype: torch.dtype) -> Examples:
    return replace(part, features=part.features.to(dtype))


def _check_scaled_alike(found: Sequence[Ranges], what: str) -> None:
    """Refuse a part that was scaled to [0, 1] beside one that was not: a network would see other pictures."""
    if any(one.scaled for one in found) and max(one.largest for one in found) >= BRIGHT:
        spans = [f"{one.least:g} to {one.largest:g}" for one in found]
        raise DataError(
            f"{what} has a training part of {spans[0]}, but a test part of {spans[1]}: store both alike, scaled or not."
        )
