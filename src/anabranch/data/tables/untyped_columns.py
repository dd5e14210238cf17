"""Selection of a table's features for a model without a `TableSchema`, such as one that was trained on arrays."""

from dataclasses import replace
from functools import partial

import numpy as np
import pandas as pd

from anabranch.data.formats.content import Content, Schema
from anabranch.data.labels import find_name_indices
from anabranch.data.tables.numerals import is_date
from anabranch.data.tables.roles import (
    check_has_features,
    check_several_columns,
    describe_columns,
    describe_positional_match,
    describe_sentinels,
    describe_unused,
    distinct_fraction,
    find_label_by_name_or_text,
    find_label_by_values,
    find_training_label,
    has_label_name,
    is_id_column,
    is_one_to_one,
    resolve_column,
)
from anabranch.data.tables.table import Table
from anabranch.data.tables.untyped_table import UntypedTable
from anabranch.data.tensors import Array
from anabranch.errors import DataError

_MAX_ALWAYS_CATEGORIES = 12  # A column with at most this many distinct texts is never free text.


def extract_untyped(table: UntypedTable, labels: str | None, expected: Schema) -> Content:
    """Split a parsed table into features and labels.

    ID columns, date columns and columns that duplicate the labels are dropped.

    If `expected` names the training columns, exactly those are selected by name. If none of the names match, the
    table is treated like a training table.
    """
    if any(position is not None for position in find_name_indices(expected.columns, table.names or [])):
        return _select_training_columns(table, labels, expected)
    if (
        expected.width
        and expected.encoding
        and len(all_columns := list(range(table.frames[0].shape[1]))) > len(table.columns)
    ):
        if (
            len(all_columns) != expected.width
        ):  # Without names, there is no way to tell which empty columns are features.
            raise DataError(
                f"{table.path} has {len(all_columns)} columns, but the model was trained on {expected.width} columns. "
                "Provide the same columns as in training, or add a header with the training column names."
            )
        return _build_content(
            table, None, None, all_columns, describe_positional_match(table, all_columns, expected), expected
        )
    if len(table.columns) == expected.width:
        return _build_content(
            table, None, None, table.columns, describe_positional_match(table, table.columns, expected), expected
        )
    check_several_columns(table, labels)
    notes: list[str] = []
    label_index = None if labels is None else resolve_column(table, labels)
    filled = set(table.columns)
    if empty := [index for index, name in enumerate(table.names or []) if name and index not in filled]:
        notes.append(f"Ignoring {describe_columns(table, empty)} of {table.path}: no values")
    weights = None if expected.weights is None else resolve_column(table, expected.weights, "sample_weight")
    ignored = {weights, *(resolve_column(table, name, "ignore") for name in expected.ignored)}
    columns = _drop_ids_and_dates(table, label_index, ignored, notes)
    if labels is None:
        label_index, note = _guess_label_column(table, columns, numeric_only=expected.encoding == ())
        notes += [note] if note else []
    if label_index is None:
        y = None
    else:
        y = table.values(label_index)
        duplicates = [index for index in columns if index != label_index and _duplicates_labels(table, index, y)]
        if duplicates:
            notes.append(
                f"Ignoring {describe_columns(table, duplicates)} of {table.path}: same information as the labels"
            )
        columns = [index for index in columns if index != label_index and index not in duplicates]
    constant = [index for index in columns if table.is_text(index) and table.texts[index].is_constant_text]
    if constant and len(table) > 1:
        notes.append(f"Ignoring {describe_columns(table, constant)} of {table.path}: same text in every row")
        columns = [index for index in columns if index not in constant]
    if expected.encoding != () and (unique := [index for index in columns if _is_free_text(table, index)]):
        notes.append(f"Ignoring {describe_columns(table, unique)} of {table.path}: different text in most rows")
        columns = [index for index in columns if index not in unique]
    check_has_features(table, columns)
    sample_weights = None if weights is None else table.values(weights)
    extracted = _build_content(
        table, label_index, y, columns, notes + describe_positional_match(table, columns, expected), expected
    )
    return replace(extracted, weights=sample_weights)


def _select_training_columns(table: UntypedTable, labels: str | None, schema: Schema) -> Content:
    """Select the table columns whose names match the model's training features, and the label column if any."""
    names = table.names or []
    indices = find_name_indices(schema.columns, names)
    for index, name in zip(indices, schema.columns, strict=True):
        if index is None or not (schema.encoding or index in table.columns):
            missing_or_empty, remedy = (
                ("missing from", "Add it") if index is None else ("empty in", "Fill in its values")
            )
            raise DataError(
                f"The model was trained on column '{name}', which is {missing_or_empty} {table.path}. {remedy}."
            )
    columns = [index for index in indices if index is not None]
    others = [index for index in table.columns if index not in set(columns)]
    if labels is None or schema.width is not None:
        label_index, note = find_training_label(table, others, schema.label_column, partial(_guess_label_column, table))
    else:
        label_index, note = resolve_column(table, labels), ""
    notes = [note] if note else []
    notes += describe_unused(table, [index for index in others if index != label_index], schema)
    if label_index is not None and schema.width is not None:
        texts, codes = table.factorize(label_index)
        return _build_content(table, label_index, np.array(texts, object)[codes], columns, notes, schema)
    return _build_content(
        table, label_index, None if label_index is None else table.values(label_index), columns, notes, schema
    )


def _build_content(
    table: UntypedTable, label_index: int | None, y: Array | None, columns: list[int], notes: list[str], schema: Schema
) -> Content:
    """Return the table's feature `columns` as one array, packaged with the labels `y` in a `Content`."""
    names = tuple(table.names[index] for index in columns) if table.names else ()
    categorical = [index for index, column in zip(columns, schema.encoding or (), strict=False) if column.categories]
    x, categories = (
        (table.features(columns), None) if not schema.encoding else table.encode_features(columns, categorical)
    )
    notes += describe_sentinels(table, x, columns)
    label_column = table.names[label_index] if table.names and label_index is not None else ""
    return Content(
        x, y, notes=tuple(f"{note}." for note in notes), columns=names, label_column=label_column, words=categories
    )


def _guess_label_column(
    table: UntypedTable, columns: list[int], *, numeric_only: bool = True
) -> tuple[int | None, str]:
    """Guess the label column. If `numeric_only` is set and no column stands out, text columns are rejected."""
    texts = [index for index in columns if table.is_text(index)]
    if chosen := find_label_by_name_or_text(
        table, columns, texts, lambda index, label: _duplicates_labels(table, index, table.values(label))
    ):
        return chosen
    # Report invalid text columns first, because they must be fixed whichever column holds the labels.
    table.check_numeric([index for index in texts if numeric_only or not table.has_categories(index)])
    return find_label_by_values(table, columns)


def _drop_ids_and_dates(
    table: UntypedTable, label_index: int | None, ignored: set[int | None], notes: list[str]
) -> list[int]:
    """Return the columns that remain after dropping ID, date and `ignored` columns.

    The dropped ID and date columns are reported in `notes`.
    """
    others = [index for index in table.columns if index != label_index and index not in ignored]
    id_indices = [index for index in others if is_id_column(table, index)]
    date_indices = [index for index in others if index not in id_indices and _is_date_column(table, index)]
    if id_indices:
        notes.append(f"Ignoring {describe_columns(table, id_indices)} of {table.path}: row numbers or IDs")
    if date_indices:
        notes.append(
            f"Ignoring {describe_columns(table, date_indices)} of {table.path}: dates. If they matter, add a numeric "
            "column, such as the month"
        )
    dropped = {*id_indices, *date_indices, *ignored}
    return [index for index in table.columns if index not in dropped]


def _is_date_column(table: UntypedTable, index: int) -> bool:
    """Return whether a column has a different date in nearly every row, as in a time series."""
    dates = index in table.texts and all(is_date(value) for value in table.texts[index].values if value)
    return dates and distinct_fraction(table, index) > 0.9


def _is_free_text(table: UntypedTable, index: int) -> bool:
    """Return whether a column has mostly unique text, such as names or ticket codes, which is useless as a feature."""
    texts = table.texts.get(index)
    if (
        texts is None
        or 10 * texts.non_numeric[1] < len(table) - texts.missing[1]
        or (texts.is_mostly_text and not table.has_categories(index))
    ):
        return False
    distinct_texts = sum(number is None for number in texts.numbers)
    return distinct_texts > max(_MAX_ALWAYS_CATEGORIES, texts.non_numeric[1] // 2)


def _duplicates_labels(table: UntypedTable, index: int, y: Array) -> bool:
    """Return whether a column is a one-to-one recoding of the labels `y`, such as class numbers next to class names."""
    if not has_label_name(table, index) and not table.is_text(index):
        return False
    codes = table.texts[index].codes if index in table.texts else pd.factorize(table.values(index))[0]
    return is_one_to_one(codes, pd.factorize(y)[0])


def read_label_column(table: Table, index: int) -> Array:
    """Return the labels in one column of a separate label file."""
    return UntypedTable(table).values(index)
