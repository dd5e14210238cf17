"""Matching of the columns and conventions of a new table to those of the training table."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from anabranch.data.labels import find_name_indices
from anabranch.data.tables.cells import DURATION, MONTH_FIRST
from anabranch.data.tables.dates import find_day_orders, guess_day_first
from anabranch.data.tables.numerals import infer_decimal_marks, split_unit
from anabranch.data.tables.schema import ColumnSchema, TableSchema
from anabranch.data.tables.table import Table
from anabranch.data.tables.text import TableLayout
from anabranch.errors import DataError


def match_by_name(names: Sequence[str] | None, known: TableSchema) -> list[int | None] | None:
    """Return the index in `names` of each training feature, or None if no name matches."""
    wanted = [column.name for column in known.columns]
    if not names or not any(wanted):
        return None
    # All columns are matched, so that repeated names are counted as in training.
    index_of = dict(zip(known.columns, find_name_indices(wanted, names), strict=True))
    indices = [index_of[column] for column in known.features]
    return indices if any(index is not None for index in indices) else None


def match_by_position(width: int, known: TableSchema) -> tuple[list[int], int | None] | None:
    """Return the indices of the features and of the target in a table of `width` columns, or None if it cannot fit.

    The table may have all training columns or only the features, each with or without the target.
    """
    features = known.features
    target = [known.target] if known.target and known.target.position >= 0 else []
    for layout in (features, (*known.columns, *target), known.columns, (*features, *target)):
        if len(layout) == width:
            index_of = {position: index for index, position in enumerate(sorted(column.position for column in layout))}
            return [index_of[column.position] for column in features], index_of.get(
                target[0].position
            ) if target else None
    return None


def find_text_columns(layout: TableLayout, known: TableSchema) -> list[int]:
    """Return the columns of a new text file that pandas must not parse as numbers, because it would misread them."""
    indices: Sequence[int | None] | None = match_by_name(layout.names, known)
    if indices is None:
        indices = (match_by_position(layout.width, known) or ([], None))[0]
    plain = {
        index
        for index, column in zip(indices, known.features, strict=False)
        if column.type == "numeric" and column.decimal == layout.decimal == "." and not column.unit
    }
    unused = {column.name for column in known.columns} - {column.name for column in known.features}
    plain |= {index for index, name in enumerate(layout.names or ()) if name in unused and index not in indices}
    return [index for index in range(layout.width) if index not in plain]


def mismatch_error(table: Table, known: TableSchema) -> DataError:
    """Return the error for a table that has neither the names nor the number of the training columns."""
    return DataError(
        f"{table.path} has {table.width} columns, but the model was trained on {len(known.features)} columns. "
        "Provide the same columns as in training, or add a header with the training column names."
    )


def adopt_decimal_mark(table: Table, columns: dict[int, ColumnSchema]) -> dict[int, ColumnSchema]:
    """Return the `columns` (by index) with the other decimal mark if the numbers of the new table prove that one.

    Numbers such as 73.223 prove nothing, and are read as in training.
    """
    adopted = dict(columns)
    for mark, other in (".,", ",."):
        group = [index for index, column in columns.items() if column.type == "numeric" and column.decimal == mark]
        texts = [index for index in group if table.kind(index) == "O"]
        if infer_decimal_marks(split_unit(text)[0] for index in texts for text in table.strings(index)[0]) == {other}:
            if table.dtypes is None and any(table.kind(index) == "f" for index in group):
                continue  # The file mixes both marks, which is reported with the location of a cell.
            adopted |= {index: replace(columns[index], decimal=other, grouped=False) for index in group}
    return adopted


def adopt_day_order(table: Table, index: int, column: ColumnSchema, notes: list[str]) -> ColumnSchema:
    """Return `column` with the order of day and month that a new table has, and add a note if that is a guess.

    The order is that of the training table if its dates showed one.
    """
    if column.type != "date" or table.kind(index) != "O":
        return column
    orders, example = find_day_orders(table.strings(index)[0])
    is_known = column.day_first or column.notation == MONTH_FIRST
    if not is_known:
        column = replace(column, day_first=min(orders) if orders else guess_day_first(example, table.decimal or ""))
    if example and not orders:
        notes.append(
            f"The dates in {table.describe_column(index)} of {table.path}, such as '{example}', are ambiguous and are "
            f"read with the {'day' if column.day_first else 'month'} first{', as in training' if is_known else ''}. If "
            "that is wrong, write them as 2020-12-31"
        )
    return column


def describe_differences(table: Table, index: int, column: ColumnSchema) -> list[str]:
    """Return a note if a column of a new table may mean something else than it did in training."""
    if not (column.fragile_share or column.grouped or column.unit in ("%", DURATION)):
        return []
    subject = f"{table.describe_column(index)} of {table.path}"
    if column.fragile_share:
        values = table.strings(index)[0]
        if table.dtypes is None or "" not in values or "None" in values:
            return []
        return [
            f"Found missing values in {subject}, but not the category 'None', which {column.fragile_share:.0%} of the "
            "training rows had. If pandas.read_csv has turned it into missing values, pass keep_default_na=False to it"
        ]
    if column.grouped and table.kind(index) == "f" and (np.nan_to_num(table.numbers(index)) % 1).any():
        return [
            f"In training, points separated the thousands in {subject}. If pandas.read_csv has read them as decimal "
            "points, pass thousands='.' and decimal=',' to it"
        ]
    if column.unit == "%" and any(text[-1:].isdigit() for text in table.strings(index)[0]):
        return [f"In training, {subject} had percent signs. Numbers without one are read as percentages: 12 is 12%"]
    if column.unit == DURATION and table.is_parsed(index) and not np.isnan(table.numbers(index)).all():
        return [f"In training, {subject} had times. Its numbers are read as seconds"]
    return []
