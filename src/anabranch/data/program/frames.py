"""Reading of pandas DataFrames, with the same rules as for table files."""

import sys
from dataclasses import replace
from typing import Any

import numpy as np

from anabranch.data.formats.content import Content, Schema
from anabranch.data.lazy.samples import array_of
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

    This holds for a single DataFrame, and for a pair whose features are a DataFrame with non-numeric, missing, ignored
    or weight columns.
    """
    x = features_of(data)
    if x is data or not is_frame(x):
        return is_frame(data)
    kinds = {kind.kind if isinstance(kind, np.dtype) else "O" for kind in x.dtypes}
    plain = kinds <= set("iuf") or kinds == {"b"}
    return bool(schema.ignored or schema.weights or not plain or x.isna().any(axis=None))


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

    See `roles.extract_content`.
    """
    from anabranch.data.formats.tables import roles, table

    return roles.extract_content(table.table_from_frame(frame), labels, schema)


def table_content(data: Any, test: Any, labels: str | None, schema: Schema) -> Content:
    """Convert the training DataFrame and the optional test DataFrame to feature and label arrays.

    Each may also be a pair (DataFrame, targets). Any notices for the user are emitted.
    """
    paired, frames = not is_frame(data), [features_of(part) for part in (data, test) if part is not None]
    if test is not None and (is_frame(test) == paired or not is_frame(frames[1]) or set(frames[0]) != set(frames[1])):
        raise UsageError(
            "The test data do not match the training data in type or columns. Pass both as DataFrames or both as "
            "pairs (DataFrame, targets), with the same columns."
        )
    if paired and labels is not None:
        raise UsageError(f"labels='{labels}' cannot be combined with a pair (features, targets). Remove one of them.")
    content = frame_content(sys.modules["pandas"].concat(frames), "none" if paired else labels, schema)
    for message in content.notes:
        notice(message)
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
