"""Conversion of the arrays read from a data file to feature tensors and 0-based label tensors."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from anabranch.data.config import DataConfig
from anabranch.data.examples import FLOAT32_LIMIT_BYTES, Examples
from anabranch.data.formats.content import Content
from anabranch.data.labels import encode_known_labels, encode_labels, is_regression, parse_labels, weight_tensor
from anabranch.data.lazy.lazy_dataset import LazyArray
from anabranch.data.ranges import Kind, Ranges, compute_ranges, infer_data_kind
from anabranch.data.scaling import BRIGHT_PIXEL
from anabranch.data.splits import RawSplits
from anabranch.data.tensors import (
    Array,
    ImageShape,
    example_shape_of,
    feature_tensor,
    index_origin,
    label_tensor,
    looks_like_classes,
    target_tensor,
)
from anabranch.errors import DataError
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice


def from_arrays(
    x: Array,
    y: Array | None,
    x_test: Array | None,
    y_test: Array | None,
    data_name: str,
    *,
    mapped: bool = False,
    regression: bool = False,
) -> RawSplits:
    """Convert the NumPy arrays x, y, x_test and y_test to training and test examples.

    Their shapes are [n, ...], [n], [m, ...] and [m].

    Labels are used as class indices, starting at 0. With `regression`, y may be [n, ...] and keeps its values, unless
    they look like class indices (see `looks_like_classes`). `data_name` names the data in messages.
    """
    regression = regression and not all(looks_like_classes(labels) for labels in (y, y_test) if labels is not None)
    if regression and y is not None and y_test is not None and "f" in (y.dtype.kind, y_test.dtype.kind):
        kind = np.result_type(y, y_test)  # One split may hold only integers by coincidence.
        y, y_test = y.astype(kind, copy=False), y_test.astype(kind, copy=False)
    train, image_shape = _convert_split(x, y, data_name, "", mapped, regression)
    if x_test is None:
        _reject_test_labels(y_test, data_name)
    test = None if x_test is None else _convert_split(x_test, y_test, data_name, "test ", mapped, regression)[0]
    return RawSplits(
        data_name, train, test, validation=None, classes=0, image_shape=image_shape, shape=example_shape_of(x)
    )


def _reject_test_labels(y_test: Array | None, data_name: str) -> None:
    if y_test is not None:
        raise DataError(f"Found test labels but no test features in {data_name}. Add x_test or remove y_test.")


def _convert_split(
    x: Array, y: Array | None, data_name: str, part: str, mapped: bool, regression: bool
) -> tuple[Examples, ImageShape]:
    features, image_shape = feature_tensor(
        x[:0] if isinstance(x, LazyArray) else x, f"the {part}feature array of {data_name}"
    )
    convert_labels = target_tensor if regression else label_tensor
    label_name = f"the {part}label array of {data_name}"
    if y is not None and regression and isinstance(x, LazyArray) and x.is_corpus:
        labels: Tensor | None = target_tensor(y[:1], label_name).expand(y.shape)
    else:
        labels = None if y is None else convert_labels(y, label_name)
    if isinstance(x, LazyArray):
        return replace(x.examples(features, labels), uncounted=regression), image_shape
    return Examples(features, labels, mapped=mapped, uncounted=regression), image_shape


def from_content(
    content: Content, data_name: str, config: DataConfig, *, keep_features: bool, own_numbers: bool
) -> RawSplits:
    """Convert the arrays read from a data file to training and test examples.

    The labels become class indices or regression targets.

    Args:
        content: Arrays to convert.
        data_name: Name of the source in messages.
        config: Options that determine how the labels are interpreted.
        keep_features: Whether features keep their dtype and are scaled like arrays passed from Python.
        own_numbers: Whether integer labels are used as class indices; see `labels.encode_labels`.
    """
    notes, content = content.notes, drop_weightless_rows(content)
    for message in content.notes[len(notes) :]:
        notice(message)
    regressed = not config.regression and is_regression(content.y, config.problem, data_name)
    if config.regression or regressed:
        parts = _with_targets(content, data_name, as_matrix=regressed)
    else:
        parts = _with_classes(content, data_name, config, own_numbers=own_numbers)
    weights = None if content.weights is None else weight_tensor(content.weights, len(parts.train))
    train = replace(parts.train, origin=content.origin, weights=weights)
    test = parts.test and replace(parts.test, origin=content.origin_test)
    stored = train.features.dtype
    kind: Kind = "given" if content.words is None else "table"
    found = kind
    if content.words is None and not (keep_features and (config.holdout == "random" or train.mapped)):
        found = infer_data_kind(train, pictures=content.images or content.x.ndim > 2, names=content.columns)
    if not keep_features:
        kind = found
        train, test = normalize_dtypes(train, test, kind, data_name)
    is_large = train.mapped or (stored == torch.uint8 and 4 * train.features.numel() > FLOAT32_LIMIT_BYTES)
    return replace(
        parts,
        train=train,
        test=test,
        kind=kind,
        notes=content.notes,
        columns=content.columns,
        label_column=content.label_column,
        narrowed=train.features.dtype == torch.uint8 and stored != torch.uint8,
        categories=content.words,
        is_regression=regressed,
        stored_dtype=stored,
        table=content.table,
        unlabeled_rows=content.unlabeled,
        side_columns=content.side_columns,
        is_table=found == "table" and not is_large,
    )


def drop_weightless_rows(content: Content) -> Content:
    """Return a table without its rows of weight 0, so that they affect no statistic, class, split or score.

    A note that says so is appended to its notes. Data without column types are returned unchanged.
    """
    if content.table is None or content.weights is None:
        return content
    rows = weight_tensor(content.weights, len(content.x)).nonzero().view(-1)
    if len(rows) == len(content.x):
        return content
    message = f"Ignoring {format_count(len(content.x) - len(rows), 'row')} with a sample weight of 0."
    indices = rows.numpy()
    return replace(
        content,
        x=content.x[indices],
        y=None if content.y is None else content.y[indices],
        weights=np.asarray(content.weights)[indices],
        origin=(content.origin or index_origin(len(content.x))).select(rows),
        side_columns=tuple(column._replace(values=column.values[indices]) for column in content.side_columns),
        notes=(*content.notes, message),
    )


def _with_targets(content: Content, data_name: str, *, as_matrix: bool) -> RawSplits:
    """Convert the arrays of a regression dataset to training and test examples.

    With `as_matrix`, the targets become a float64 array of shape [n, outputs].
    """
    y, y_test = (None if targets is None else _as_column_vector(targets, x) for targets, x in _pairs(content))
    if as_matrix:
        y, y_test = (
            None if values is None else values.reshape(len(values), -1).astype(np.float64) for values in (y, y_test)
        )
    return from_arrays(content.x, y, content.x_test, y_test, data_name, mapped=content.mapped, regression=True)


def _with_classes(content: Content, data_name: str, config: DataConfig, *, own_numbers: bool) -> RawSplits:
    """Convert the arrays of a classification dataset to training and test examples, with classes numbered from 0."""
    _reject_test_labels(content.y_test if content.x_test is None else None, data_name)
    unlabeled = from_arrays(content.x, None, content.x_test, None, data_name, mapped=content.mapped)
    labels = {part: y for part, y in (("", content.y), ("test ", content.y_test)) if y is not None}
    array_names = [f"the {part}label array of {data_name}" for part in labels]
    column = content.table.target if content.table else None
    if config.class_names is None:
        numbered = encode_labels(
            list(labels.values()), array_names, data_name, config.classes, own_numbers=own_numbers, column=column
        )
    else:
        numbered = encode_known_labels(
            [parse_labels(y, array_name, column) for y, array_name in zip(labels.values(), array_names, strict=True)],
            config.class_names,
            data_name,
        )
    class_indices = dict(zip(labels, numbered.parts, strict=True))
    train = replace(unlabeled.train, labels=class_indices.get(""))
    test = unlabeled.test and replace(unlabeled.test, labels=class_indices.get("test "))
    return replace(unlabeled, train=train, test=test, class_names=numbered.names)


def widen_integers(parts: RawSplits) -> RawSplits:
    """Widen uint8 features to int16 if they were only downcast on loading, so they are not scaled like pixels."""
    if not parts.narrowed:
        return parts
    test = parts.test and _as_type(parts.test, torch.int16)
    return replace(parts, train=_as_type(parts.train, torch.int16), test=test, kind="given")


def _pairs(content: Content) -> tuple[tuple[Array | None, Array | None], tuple[Array | None, Array | None]]:
    return (content.y, content.x), (content.y_test, content.x_test)


def _as_column_vector(targets: Array, features: Array | None) -> Array:
    """Transpose targets of shape [1, n] to [n, 1], and return other targets unchanged.

    MATLAB files have such row vectors, because MATLAB has no one-dimensional arrays.
    """
    is_row_vector = (
        targets.ndim == 2 and len(targets) == 1 and features is not None and len(features) == targets.shape[1]
    )
    return targets.T if is_row_vector else targets


def normalize_dtypes(
    train: Examples, test: Examples | None, kind: Kind, data_name: str
) -> tuple[Examples, Examples | None]:
    """Choose the dtype of the training and test features from their values, so the file format does not matter.

    Equal values must give bitwise identical inputs, because rounding differences change the trained model. Images with
    integers from 0 to 255 become uint8, which takes the least memory. Tables stored as uint8 become float32.
    """
    both = [part for part in (train, test) if part is not None and len(part)]
    if any(part.mapped for part in both):
        return train, test
    if len({part.features.dtype for part in both}) > 1:
        _check_same_scale([compute_ranges(part) for part in both], data_name)
    if kind == "table":
        narrow = train.features.dtype == torch.uint8 and 4 * train.features.numel() <= FLOAT32_LIMIT_BYTES
        dtype = torch.float32 if narrow else None
    else:
        all_bounds = [compute_ranges(part) for part in both if part.features.dtype != torch.uint8]
        fits_uint8 = all(bounds.all_integers and bounds.minimum >= 0 and bounds.maximum <= 255 for bounds in all_bounds)
        dtype = torch.uint8 if all_bounds and fits_uint8 else None
    if dtype is None:
        return train, test
    return _as_type(train, dtype), test and _as_type(test, dtype)


def _as_type(part: Examples, dtype: torch.dtype) -> Examples:
    return replace(part, features=part.features.to(dtype))


def _check_same_scale(all_bounds: Sequence[Ranges], data_name: str) -> None:
    """Raise `DataError` if the training set is scaled to [0, 1] and the test set is not, or vice versa."""
    if (
        any(bounds.in_unit_interval for bounds in all_bounds)
        and max(bounds.maximum for bounds in all_bounds) >= BRIGHT_PIXEL
    ):
        train_range, test_range = [f"{bounds.minimum:g} to {bounds.maximum:g}" for bounds in all_bounds]
        raise DataError(
            f"The training features of {data_name} range from {train_range}, but the test features range from "
            f"{test_range}. Store the features of both sets on the same scale."
        )
