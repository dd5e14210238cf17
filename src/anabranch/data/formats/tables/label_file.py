"""Labels that lie in a file of their own beside a table of features: y_train.csv beside X_train.csv."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np

from anabranch.data.behavior import Behavior
from anabranch.data.formats.arrays.choice import NO_LABELS
from anabranch.data.formats.arrays.sidecars import labels_beside
from anabranch.data.formats.arrays.stored import Stored
from anabranch.data.formats.content import Content, Schema
from anabranch.data.formats.tables import roles
from anabranch.data.formats.tables.table import Table
from anabranch.data.tensors import Array
from anabranch.errors import AnabranchError, DataError

Opener = Callable[[Path], Table]


def content(table: Table, labels: str | None, schema: Schema | None, opened: Opener, behavior: Behavior) -> Content:
    """As `roles.content`; but where the labels are in another file, all columns of `table` are features.

    That is the file that `labels` names, or, beside a table without labels of its own, one with a usual name and as
    many rows.

    Raises:
        DataError, UsageError: as `roles.content`; or the two files number their rows otherwise.
    """
    opened, notes = cache(opened), list[str]()
    file = _file(table, labels, schema, opened, notes) if labels is not None or behavior.find_sidecars else None
    y = None if file is None else _labels(opened(file), table)
    if file is not None and labels is None:
        use, why = ("used", " as its labels") if y is not None else ("not used", ", which has several columns")
        notes.append(f"{use} beside {table.path}: {file.name}{why}.")
    elif file is not None and y is None:
        raise DataError(f"{file} has several columns: leave that of the labels of {table.path} alone.")
    found = roles.content(table, labels if y is None else NO_LABELS, schema)
    return replace(found, y=found.y if y is None else y, notes=(*found.notes, *notes))


def _labels(other: Table, table: Table) -> Array | None:
    """The only column of the `other` table, beside one that numbers the rows as in `table`.

    Raises:
        DataError: it numbers them otherwise.
    """
    numbers, others = roles.numbering(table), roles.numbering(other)
    if len(other.columns) != len(others) + 1:
        return None
    if numbers and others and not np.array_equal(table.values(numbers[0]), other.values(others[0])):
        raise DataError(f"{other.path} numbers its rows otherwise than {table.path}: bring both into one order.")
    return other.values(next(at for at in other.columns if at not in others))


def _file(table: Table, labels: str | None, schema: Schema | None, opened: Opener, notes: list[str]) -> Path | None:
    """The file of the labels, if they are in one of their own."""
    if labels is not None:
        file = table.path.parent / labels
        return file if file.is_file() and labels not in (table.names or ()) else None
    if (schema is not None and (schema.label_column or schema.width)) or roles.has_labels(table):
        return None

    def header(path: Path) -> Stored:
        try:
            return _size(opened(path))
        except AnabranchError:  # it is none of ours
            return Stored((0,), "objects", 0, lambda: np.empty(0))

    return labels_beside(table.path, _size(table), header, None, notes)


def _size(table: Table) -> Stored:
    """Its rows and columns, without those that number the rows."""
    width = len(table.columns) - len(roles.numbering(table))
    return Stored((len(table), width), "numbers", 0, lambda: np.empty(0))
