"""Extraction of the features and labels from a parsed table.

The labels may also be in a separate file, such as `y_train.csv` next to `X_train.csv`.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd

from anabranch.data.formats.arrays.choice import NO_LABELS
from anabranch.data.formats.arrays.sidecars import find_label_file
from anabranch.data.formats.arrays.stored import StoredArray
from anabranch.data.formats.content import Content, Schema
from anabranch.data.tables.roles import check_has_rows, find_id_columns, has_labels, resolve_column
from anabranch.data.tables.table import Table
from anabranch.data.tables.typed import Target, extract_typed
from anabranch.data.tables.untyped_columns import extract_untyped, read_label_column
from anabranch.data.tables.untyped_table import UntypedTable
from anabranch.data.tensors import Array
from anabranch.errors import AnabranchError, DataError, UsageError, flag

Opener = Callable[[Path], Table]


def extract_content(table: Table, labels: str | None, schema: Schema, target: Target | None = None) -> Content:
    """Split a parsed table into features and labels.

    `labels` selects the label column by name, by 1-based number, or as "first" or "last". "none" means that the table
    has no labels. By default, the first of these rules that applies selects the column:

    1. The column named label, class, target, y, species, diagnosis or similar. Beside x and z, y is a coordinate.
    2. The only text column, if its values repeat.
    3. In a table without column names, the first or last column, if only one of the two looks like class labels.

    If no rule applies, the table is unlabeled if all its columns are numbered (pixel0, pixel1, ...) or its file name
    contains the word test, X, features or unlabeled. Otherwise the user must specify `labels`.

    If `schema` describes the training columns, they are selected by name, or by position if no name matches.

    `target` is a label column outside the table.
    """
    check_has_rows(table, schema)
    cells_by_name = dict(_read_cells(table, name) for name in schema.keep)
    if schema.is_typed:
        content = extract_typed(table, labels, schema, target)
    else:
        y = target and read_label_column(*target)
        content = extract_untyped(UntypedTable(table), labels, schema)
        content = content if y is None else replace(content, y=y)
    rows = slice(None) if content.rows is None else content.rows
    return replace(content, raw_cells={name: cells[rows] for name, cells in cells_by_name.items()})


def _read_cells(table: Table, name: str) -> tuple[str, Array]:
    """Return the header and the cells of the column that `name` selects, exactly as written, with "" for nulls."""
    if (index := resolve_column(table, name, "keep")) is None:
        raise UsageError(f"Found no column '{name}' in {table.path} for {flag('keep')}. Pass the name of a column.")
    if table.read_text:
        column = pd.concat([text[index] for text in table.read_text([index])])
    else:
        column = (table.originals[index] if index in table.originals else table.column(index)).astype(object)
    names = list(table.names or ())
    is_named = names and names[index] and names.count(names[index]) == 1
    return names[index] if is_named else f"column {index + 1}", np.array(
        list(map(str, column.where(column.notna(), ""))), object
    )


def extract_with_sidecar(table: Table, labels: str | None, schema: Schema, open_table: Opener) -> Content:
    """Split a table into features and labels, taking the labels from a separate file if there is one.

    The label file is the one that `labels` names or, if the table has no label column, a neighboring file with a
    standard name and the same number of rows. Without a label file, this is equivalent to `extract_content`.
    """
    open_table, notes = cache(open_table), list[str]()
    file = _find_sidecar(table, labels, schema, open_table, notes)
    target = None if file is None else _find_sidecar_column(open_table(file), table)
    if file is not None and labels is None:
        verb, reason = ("Using", "") if target else ("Not using", ", because it has several columns")
        notes.append(f"{verb} {file.name} as the labels for {table.path}{reason}.")
    elif file is not None and not target:
        raise DataError(
            f"Label file {file} has several columns. Keep only the column with the labels for {table.path}."
        )
    extracted = extract_content(table, NO_LABELS if target else labels, schema, target)
    return replace(extracted, notes=(*extracted.notes, *notes))


def _find_sidecar_column(label_table: Table, table: Table) -> Target | None:
    """Return the only column besides row IDs of a separate label file for `table`, or None if it has several.

    Raises `DataError` if both tables have row IDs and these differ.
    """
    table_ids, label_ids = find_id_columns(table), find_id_columns(label_table)
    if len(label_table.columns) != len(label_ids) + 1:
        return None
    if table_ids and label_ids:
        (names, codes), (label_names, label_codes) = table.factorize(table_ids[0]), label_table.factorize(label_ids[0])
        if names != label_names or not np.array_equal(codes, label_codes):
            raise DataError(
                f"The row IDs in {label_table.path} differ from those in {table.path}. Sort both in the same order."
            )
    return Target(label_table, next(index for index in label_table.columns if index not in label_ids))


def _find_sidecar(
    table: Table, labels: str | None, schema: Schema, open_table: Opener, notes: list[str]
) -> Path | None:
    """Return the separate file that contains the labels of `table`, or None if there is none."""
    if labels is not None:
        file = table.path.parent / labels
        return file if file.is_file() and labels not in (table.names or ()) else None
    if schema.label_column or schema.width or has_labels(table):
        return None

    def read_header(path: Path) -> StoredArray:
        try:
            return _shape_placeholder(open_table(path))
        except AnabranchError:  # The file is not a readable table, so it cannot be the label file.
            return StoredArray((0,), "objects", 0, lambda: np.empty(0))

    return find_label_file(table.path, _shape_placeholder(table), read_header, None, notes)


def _shape_placeholder(table: Table) -> StoredArray:
    """Return a placeholder array with the shape of `table`, excluding its ID columns."""
    width = len(table.columns) - len(find_id_columns(table))
    return StoredArray((len(table), width), "numbers", 0, lambda: np.empty(0))
