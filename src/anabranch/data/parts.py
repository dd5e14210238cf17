"""Conversion of the arrays that a reader returns to tensors: features of one type, and labels numbered from 0."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch

from anabranch.data.config import DataConfig
from anabranch.data.division import Parts
from anabranch.data.examples import FLOAT32_LIMIT_BYTES, Examples
from anabranch.data.formats.content import Content
from anabranch.data.labels import is_regression, known, number, plain, weight_tensor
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
    """
    regression = regression and not all(number_classes(labels) for labels in (y, y_test) if labels is not None)
    if regression and y is not None and y_test is not None and "f" in (y.dtype.kind, y_test.dtype.kind):
        kind = np.result_type(y, y_test)  # whole numbers in one part alone are chance
        y, y_test = y.astype(kind, copy=False), y_test.astype(kind, copy=False)
    train, image_shape = _part(x, y, what, "", mapped, regression)
    if x_test is None:
        _check_paired(y_test, what)
    test = None if x_test is None else _part(x_test, y_test, what, "test ", mapped, regression)[0]
    return Parts(what, train, test, validation=None, classes=0, image_shape=image_shape, shape=image_of(x))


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


def from_content(content: Content, what: str, config: DataConfig, *, keep_features: bool, own_numbers: bool) -> Parts:
    """Convert the result of a reader, whose labels may be of any kind.

    Args:
        content: Arrays to convert.
        what: Name of the source in messages.
        config: Says how to interpret the labels.
        keep_features: Whether features keep their type, and are scaled like the arrays that a program passes.
        own_numbers: Whether integer labels are used as class indices; see `labels.number`.
    """
    regressed = not config.regression and is_regression(content.y, config.problem, what)
    if config.regression or regressed:
        parts = _with_targets(content, what, as_matrix=regressed)
    else:
        parts = _with_classes(content, what, config, own_numbers=own_numbers)
    weights = None if content.weights is None else weight_tensor(content.weights, len(parts.train))
    train = replace(parts.train, origin=content.origin, weights=weights)
    test = parts.test and replace(parts.test, origin=content.origin_test)
    stored = train.features.dtype
    kind: Kind = "given" if content.words is None else "table"
    if not keep_features:
        if content.words is None:
            names = content.columns if config.behavior.use_column_names else ()
            kind = kind_of(train, pictures=content.images or content.x.ndim > 2, names=names)
        train, test = alike(train, test, kind, what)
    return replace(
        parts,
        train=train,
        test=test,
        kind=kind,
        notes=content.notes,
        columns=content.columns,
        label_column=content.label_column,
        narrowed=train.features.dtype == torch.uint8 and stored != torch.uint8,
        words=content.words,
        regressed=regressed,
        stored=stored,
    )


def _with_targets(content: Content, what: str, *, as_matrix: bool) -> Parts:
    """Convert content with regression targets, which become float64 [n, outputs] if `as_matrix` is set."""
    y, y_test = (None if targets is None else _upright(targets, x) for targets, x in _pairs(content))
    if as_matrix:
        y, y_test = (None if one is None else one.reshape(len(one), -1).astype(np.float64) for one in (y, y_test))
    return from_arrays(content.x, y, content.x_test, y_test, what, mapped=content.mapped, regression=True)


def _with_classes(content: Content, what: str, config: DataConfig, *, own_numbers: bool) -> Parts:
    """Convert content with class labels, which are numbered from 0."""
    _check_paired(content.y_test if content.x_test is None else None, what)
    unlabeled = from_arrays(content.x, None, content.x_test, None, what, mapped=content.mapped)
    labels = {part: y for part, y in (("", content.y), ("test ", content.y_test)) if y is not None}
    whats = [f"the {part}label array of {what}" for part in labels]
    if config.class_names is None:
        numbered = number(list(labels.values()), whats, what, config.classes, own_numbers=own_numbers)
    else:
        numbered = known([plain(y, of) for y, of in zip(labels.values(), whats, strict=True)], config.class_names, what)
    class_indices = dict(zip(labels, numbered.parts, strict=True))
    train = replace(unlabeled.train, labels=class_indices.get(""))
    test = unlabeled.test and replace(unlabeled.test, labels=class_indices.get("test "))
    return replace(unlabeled, train=train, test=test, class_names=numbered.names)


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
