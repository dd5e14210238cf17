"""Data frames of pandas, read as the table of a file is."""

import sys
from dataclasses import replace
from typing import Any

import numpy as np

from anabranch.data.formats.content import Content, Schema
from anabranch.data.lazy.samples import array_of
from anabranch.errors import UsageError
from anabranch.utils.notices import notice


def is_frame(data: object) -> bool:
    """Whether it is one; pandas is not imported for that."""
    return "pandas" in sys.modules and isinstance(data, sys.modules["pandas"].DataFrame)


def features_of(data: object) -> Any:
    """The first of a pair; else `data` itself."""
    return data[0] if isinstance(data, tuple | list) and len(data) == 2 else data


def is_table(data: object, schema: Schema) -> bool:
    """Whether it is a frame with its labels, or a pair with a frame that is more than an array of numbers."""
    x = features_of(data)
    if x is data or not is_frame(x):
        return is_frame(data)
    kinds = {kind.kind if isinstance(kind, np.dtype) else "O" for kind in x.dtypes}
    plain = kinds <= set("iuf") or kinds == {"b"}
    return bool(schema.ignored or schema.weights or not plain or x.isna().any(axis=None))


def aligned(test: Any, data: object) -> Any:
    """A `test` pair with its columns in the order of those of `data`, if both have frames with the same."""
    x, like = features_of(test), features_of(data)
    alike = x is not test and is_frame(x) and is_frame(like) and x.columns.is_unique and set(x) == set(like)
    return (x[like.columns], test[1]) if alike else test


def frame_content(frame: Any, labels: str | None, schema: Schema) -> Content:
    """As `roles.content`."""
    from anabranch.data.formats.tables import roles, table

    return roles.content(table.of_frame(frame), labels, schema)


def table_content(data: Any, test: Any, labels: str | None, schema: Schema) -> Content:
    """Of `data` that are a table, and of `test` data of the same kind, if there are any; its notes are said."""
    paired, frames = not is_frame(data), [features_of(part) for part in (data, test) if part is not None]
    if test is not None and (is_frame(test) == paired or not is_frame(frames[1]) or set(frames[0]) != set(frames[1])):
        raise UsageError(
            "test is not like the training data: give a data frame with the same columns, in the same way."
        )
    if paired and labels is not None:
        raise UsageError(f"the labels are named ('{labels}'), and given in a pair, too: leave one out.")
    found = frame_content(sys.modules["pandas"].concat(frames), "none" if paired else labels, schema)
    for sentence in found.notes:
        notice(sentence)
    n = len(frames[0])
    if paired:
        y, y_test = (None if part is None or part[1] is None else array_of(part[1]) for part in (data, test))
        y, y_test = (one.astype(str) if one is not None and one.dtype == bool else one for one in (y, y_test))
        found = replace(found, label_column=str(getattr(data[1], "name", None) or ""))
    else:
        y, y_test = (None, None) if found.y is None else (found.y[:n], found.y[n:])
    trained = replace(found, x=found.x[:n], y=y, weights=None if found.weights is None else found.weights[:n])
    return trained if test is None else replace(trained, x_test=found.x[n:], y_test=y_test)
