"""Reading of pandas DataFrames, with the same rules as for table files."""

import sys
from dataclasses import replace
from typing import Any

import numpy as np

from anabranch.data.formats.content import Content, Schema
from anabranch.data.labels import weight_tensor
from anabranch.data.lazy.samples import array_of
from anabranch.data.tensors import Array, Origin
from anabranch.errors import UsageError
from anabranch.utils.notices import notice


def is_frame(data: object) -> bool:
    """Return whether `data` is a pandas DataFrame, without importing pandas."""
    return "pandas" in sys.modules and isinstance(data, sys.modules["pandas"].DataFrame)


def features_of(data: object) -> Any:
    """Return the features of a pair (features, targets), or `data` itself if it is not a pair."""
    return data[0] if isinstance(data, tuple | list) and len(data) == 2 else data


def is_table(data: object, schema: Schema) -> bool:
    """Return whether `data` holds a DataFrame that must be parsed like a CSV file instead of used as an array.

    This holds for a single DataFrame, and for a pair whose features are a DataFrame with non-numeric or missing values,
    with columns that `schema` names, or with missing targets.
    """
    x = features_of(data)
    if x is data or not is_frame(x):
        return is_frame(data)
    kinds = {kind.kind if isinstance(kind, np.dtype) else "O" for kind in x.dtypes}
    plain = kinds <= set("iuf") or kinds == {"b"}
    named = schema.ignored or schema.weights or schema.categorical or schema.numeric
    return bool(named or not plain or x.isna().any(axis=None) or _has_missing_targets(data))


def _has_missing_targets(pair: Any) -> bool:
    pd, y = sys.modules["pandas"], pair[1]
    return isinstance(y, pd.Series | np.ndarray | list) and np.ndim(y) == 1 and bool(pd.isna(y).any())


def align_test_columns(test: Any, data: object) -> Any:
    """Reorder the test DataFrame's columns to match the training DataFrame in `data`.

    This applies only if both are pairs that hold DataFrames with the same columns.
    """
    x, train_x = features_of(test), features_of(data)
    same_columns = (
        x is not test and is_frame(x) and is_frame(train_x) and x.columns.is_unique and set(x) == set(train_x)
    )
    return (x[train_x.columns], test[1]) if same_columns else test


def frame_content(frame: Any, labels: str | None, schema: Schema) -> Content:
    """Split the columns of a DataFrame into features, labels and sample weights.

    See `extraction.extract_content`.
    """
    from anabranch.data.tables import extraction, table

    typed, frame = schema.is_typed, _with_date_index(frame, labels, schema)
    return extraction.extract_content(table.table_from_frame(frame, typed=typed), labels, schema)


def _with_date_index(frame: Any, labels: str | None, schema: Schema) -> Any:
    """Return `frame` with an index of dates as one more column, if training uses it. `labels` keeps its meaning."""
    pd, index = sys.modules["pandas"], frame.index
    name = str(index.name or "date index")
    is_wanted = schema.is_typed if schema.table is None else name in (column.name for column in schema.table.features)
    has_names = not isinstance(frame.columns, pd.RangeIndex)
    if not (is_wanted and has_names and isinstance(index, pd.DatetimeIndex | pd.PeriodIndex)) or name in frame.columns:
        return frame
    frame = frame.copy(deep=False)
    dates = index.to_timestamp() if isinstance(index, pd.PeriodIndex) else index
    frame.insert(0 if str(labels).lower() == "last" else frame.shape[1], name, dates)
    return frame


def table_content(data: Any, test: Any, labels: str | None, schema: Schema, weights: object = None) -> Content:
    """Convert the training DataFrame and the optional test DataFrame to feature and label arrays.

    Each may also be a pair (DataFrame, targets). `weights` are sample weights for the training rows, which are
    returned in `Content.weights` if the columns have types. Only a table without them takes a `test` here; see
    `separate_test.add_test_frame`. Any notices for the user are emitted.
    """
    paired, frames = not is_frame(data), [features_of(part) for part in (data, test) if part is not None]
    if test is not None and (is_frame(test) == paired or not is_frame(frames[1]) or set(frames[0]) != set(frames[1])):
        raise UsageError(
            "The test data do not match the training data in type or columns. Pass both as DataFrames or both as "
            "pairs (DataFrame, targets), with the same columns."
        )
    if paired and labels is not None:
        raise UsageError(f"labels='{labels}' cannot be combined with a pair (features, targets). Remove one of them.")
    if schema.is_typed:
        row_weights = None if weights is None else weight_tensor(weights, len(frames[0])).numpy()
        content = _typed_content(data, labels, schema, row_weights)
    else:
        content = _untyped_content(data, test, "none" if paired else labels, schema)
    for message in content.notes:
        notice(message)
    return content


def _typed_content(data: Any, labels: str | None, schema: Schema, weights: Array | None) -> Content:
    """Read a DataFrame or a pair (DataFrame, targets), without the rows whose target is missing."""
    from anabranch.data.tables import table, typed

    pd, frame = sys.modules["pandas"], features_of(data)
    y = None if frame is data else data[1]
    if y is not None and not isinstance(y, pd.Series):
        y = array_of(y)
        y = pd.Series(y) if y.ndim == 1 else y
    # An array remains for one-hot labels, and for several targets in each row.
    target = typed.Target(table.table_from_frame(y.to_frame(), typed=True), 0) if isinstance(y, pd.Series) else y
    rows = table.table_from_frame(_with_date_index(frame, labels, schema), typed=True)
    content = typed.extract_typed(rows, labels if frame is data else "none", schema, target, weights)
    if frame is not data:
        content = replace(content, label_column=str(getattr(data[1], "name", None) or ""))
    return replace(content, origin=None if content.rows is None else Origin("index", content.rows))


def _untyped_content(data: Any, test: Any, labels: str | None, schema: Schema) -> Content:
    """Read the training and test rows as one table, without column types."""
    paired, frames = not is_frame(data), [features_of(part) for part in (data, test) if part is not None]
    content = frame_content(sys.modules["pandas"].concat(frames), labels, schema)
    n = len(frames[0])
    if paired:
        y, y_test = (None if part is None or part[1] is None else array_of(part[1]) for part in (data, test))
        y, y_test = (
            values.astype(str) if values is not None and values.dtype == bool else values for values in (y, y_test)
        )
        content = replace(content, label_column=str(getattr(data[1], "name", None) or ""))
    else:
        y, y_test = (None, None) if content.y is None else (content.y[:n], content.y[n:])
    train_content = replace(
        content, x=content.x[:n], y=y, weights=None if content.weights is None else content.weights[:n]
    )
    return train_content if test is None else replace(train_content, x_test=content.x[n:], y_test=y_test)
