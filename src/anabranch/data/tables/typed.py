"""Reading of a table by column types, which are inferred from the training table and applied to all later ones."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pandas as pd

from anabranch.data.formats.content import Content, Schema
from anabranch.data.holdout.columns import SideColumn
from anabranch.data.holdout.hashing import hash_categories
from anabranch.data.labels import MAX_AUTO_CLASSES, PLAUSIBLE_CLASSES, find_name_indices, weight_tensor
from anabranch.data.tables import matching, roles
from anabranch.data.tables.cells import parse_cell, read_categories, read_numbers
from anabranch.data.tables.exclusion import check_identifiers, find_identifiers, find_label_copies, has_totals
from anabranch.data.tables.inference import MAX_PADDED_COLUMNS, PADDED, Override, TypeInference
from anabranch.data.tables.numerals import is_missing
from anabranch.data.tables.schema import FEATURE_TYPES, ColumnSchema, ColumnType, TableSchema
from anabranch.data.tables.table import Table
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import format_count

_REQUESTED, _WEIGHTS = "as requested", "sample weights"
_IDENTIFIERS, _COPIES = "row numbers or IDs", "same information as the labels"


class Target(NamedTuple):
    """The column that holds the labels, which may be in another table than the features."""

    table: Table
    position: int


def extract_typed(
    table: Table, labels: str | None, schema: Schema, target: Target | Array | None = None, weights: Array | None = None
) -> Content:
    """Read the features and labels of a table with the types in `schema.table`, or else with inferred ones.

    Rows whose target is missing are dropped, except for prediction.

    Args:
        table: Parsed table, which is empty afterwards.
        labels: Label column; see `extraction.extract_content`.
        schema: Stored types, or the user's choices for a training table.
        target: Labels that are not in the table: a column of another one, or an array with several values per row.
        weights: Sample weights that are not in the table.
    """
    roles.check_has_rows(table, schema)
    if target is not None and (count := len(target.table if isinstance(target, Target) else target)) != len(table):
        raise DataError(
            f"Found {count:,} labels for the {len(table):,} rows of {table.path}. Provide one for each row."
        )
    may_have_totals = target is None and weights is None and not (schema.width or schema.is_verbatim)
    if may_have_totals and has_totals(table):
        note = f"Skipping {table.locate_row(len(table) - 1)} of {table.path}, which holds the totals of the other rows."
        rows = np.arange(len(table) - 1)
        table = table.with_text(_find_padded(table)).take(rows)
        content = extract_typed(table, labels, schema)
        return replace(content, notes=(note, *content.notes), rows=rows if content.rows is None else content.rows)
    if schema.table is None:
        return _read_training_table(table, labels, schema, target, weights)
    return _read_new_table(table, labels, schema, schema.table, target, weights)


def _read_training_table(
    table: Table, labels: str | None, schema: Schema, target: Target | Array | None, weights: Array | None
) -> Content:
    roles.check_several_columns(table, labels)
    notes, overrides = list[str](), _resolve_overrides(table, schema)
    unused = {roles.resolve_column(table, name, "ignore"): _REQUESTED for name in schema.ignored}
    if conflicts := sorted(index for index in overrides if index in unused):
        option = flag(str(overrides[conflicts[0]]))
        raise UsageError(
            f"Both {flag('ignore')} and {option} name {table.describe_column(conflicts[0])}. Remove one of them."
        )
    table = table.with_text(
        [*_find_padded(table), *(index for index in overrides if overrides[index] == "categorical")]
    )
    if schema.weights and (index := roles.resolve_column(table, schema.weights, "sample_weight")) is not None:
        unused[index], weights = _WEIGHTS, _read_weights(table, index)
    counted = None if weights is None or weights.all() else np.flatnonzero(weights)
    label_index = None if labels is None else roles.resolve_column(table, labels)
    if labels is None:
        candidates = [index for index in table.columns if index not in unused]
        label_index, note = _guess_label_column(_take(table, counted), candidates, overrides)
        notes += [note] if note else []
    if label_index is not None:
        target = Target(table, label_index)
    column = None
    if isinstance(target, Target):
        target, column = _infer_target(
            target, None if label_index is None else overrides.get(label_index), counted, notes, schema
        )
        column = replace(column, position=-1 if label_index is None else label_index)
    y, rows = _read_labeled_rows(table, target, column, notes, keep=schema.keep_unlabeled)
    y, rows, unlabeled = _add_unlabeled(table, y, rows, weights, schema)
    if rows is not None:
        table, weights = table.take(rows), None if weights is None else weights[rows]
    counted = None if weights is None or weights.all() or not weights.any() else np.flatnonzero(weights)
    sample, indices = _take(table, counted), [index for index in range(table.width) if index != label_index]
    sample_y = y if y is None or counted is None else y[counted]
    if sample_y is not None and unlabeled:
        sample_y = sample_y[:-unlabeled]
    columns = _infer_columns(sample, indices, unused, overrides, sample_y, notes, schema)
    if counted is not None:
        columns = [_with_all_strays(table, column) for column in columns]
    known = TableSchema(tuple(columns), column)
    features = {column.position: column for column in known.features}
    roles.check_has_features(table, list(features))
    side_columns = _read_side_columns(table, known)
    content = _build_content(table, features, known, label_index, notes, unify_spaces=True)
    return replace(content, y=y, rows=rows, weights=weights, unlabeled=unlabeled, side_columns=side_columns)


def _read_side_columns(table: Table, known: TableSchema) -> tuple[SideColumn, ...]:
    """Return the columns that the user has ignored or that are named like IDs, if `table` has them."""
    side_columns = []
    for column in known.columns:
        is_ignored = column.type == "ignored" and column.reason == _REQUESTED
        if not (is_ignored or (column.type == "identifier" and roles.has_id_name(column.name))):
            continue
        index = find_name_indices([column.name], table.names)[0] if column.name and table.names else column.position
        if index is None or index not in table.columns:
            continue
        with suppress(DataError):  # It may be ignored because it cannot be read.
            inferred = TypeInference(table, []).infer(index)
            if inferred.type == "date" or table.is_parsed(index):
                values = read_numbers(table, index, inferred).astype(np.float64)
            else:
                names, codes = table.factorize(index)
                values = hash_categories(names)[codes]
            side_columns.append(SideColumn(column.title, values, inferred.type == "date"))
    return tuple(side_columns)


def _add_unlabeled(
    table: Table, y: Array | None, rows: Array | None, weights: Array | None, schema: Schema
) -> tuple[Array | None, Array | None, int]:
    """Append the rows without a label to the labeled `rows` and `y`, if they are kept. Also return their number."""
    if rows is None or y is None or not schema.keep_unlabeled:
        return y, rows, 0
    others = np.setdiff1d(np.arange(len(table)) if weights is None else np.flatnonzero(weights), rows)
    return np.concatenate([y, y[:1].repeat(len(others), axis=0)]), np.concatenate([rows, others]), len(others)


def _take(table: Table, rows: Array | None) -> Table:
    return table if rows is None else table.take(rows)


def _resolve_overrides(table: Table, schema: Schema) -> dict[int, Override]:
    """Return the types that the user has set, by column index."""
    overrides = dict[int, Override]()
    options: tuple[tuple[Override, Sequence[str]], ...] = (
        ("categorical", schema.categorical),
        ("numeric", schema.numeric),
    )
    for option, names in options:
        for name in names:
            index = roles.resolve_column(table, name, str(option))
            if index is not None and overrides.setdefault(index, option) != option:
                raise UsageError(
                    f"Both {flag('categorical')} and {flag('numeric')} name {table.describe_column(index)}. Remove one "
                    "of them."
                )
    return overrides


def _find_padded(table: Table) -> list[int]:
    """Return the integer columns of a text file in which pandas has removed leading zeros."""
    integers, padded = [index for index in table.columns if table.kind(index) in "iu"], set[int]()
    if not (table.padded and integers and table.read_text):
        return []
    for text in table.read_text(integers):
        padded |= {index for index in integers if any(PADDED.fullmatch(cell.strip()) for cell in text[index].unique())}
        if len(padded) > MAX_PADDED_COLUMNS:
            return []
    return sorted(padded)


def _read_weights(table: Table, index: int) -> Array:
    column = TypeInference(table, []).infer(index, "numeric")
    weights = read_numbers(table, index, replace(column, type="numeric", missing_words=()))
    table.check_finite(weights[:, None], [index])
    return weight_tensor(weights, len(table)).numpy()


def _guess_label_column(table: Table, columns: list[int], overrides: dict[int, Override]) -> tuple[int | None, str]:
    identifiers = find_identifiers(table, [index for index in columns if not roles.has_label_name(table, index)])
    inference = TypeInference(table, [])
    types = {
        index: inference.infer(index, overrides.get(index)).type
        if index in overrides or not table.is_parsed(index)
        else "numeric"
        for index in columns
        if index not in identifiers
    }
    names = {index: roles.normalize_column_name(table.names[index]) for index in types} if table.names else {}
    coordinate = [index for index in names if names[index] == "y"] if {"x", "z"} <= set(names.values()) else []
    candidates = [
        index
        for index, kind in types.items()
        if index not in coordinate and (kind in ("numeric", "categorical") or roles.has_label_name(table, index))
    ]
    texts = [index for index in candidates if types[index] != "numeric"]

    def recodes(index: int, label: int) -> bool:
        return roles.is_one_to_one(table.strings(index)[1], table.strings(label)[1])

    chosen = roles.find_label_by_name_or_text(table, candidates, texts, recodes)
    return chosen or roles.find_label_by_values(table, sorted(candidates + coordinate))


def _infer_target(
    target: Target, override: Override, counted: Array | None, notes: list[str], schema: Schema
) -> tuple[Target, ColumnSchema]:
    """Infer the type of the target from the `counted` rows, and return it with a table that has its spelling."""
    table, index = target
    if table.kind(index) == "b" or (table.padded and table.kind(index) in "iu"):
        table = table.with_text([index])
    column = TypeInference(_take(table, counted), notes, schema).infer(index, override, is_target=True)
    if column.type == "ignored":
        raise DataError(f"Found no labels in {table.describe_column(index)} of {table.path}. Select another column.")
    if counted is not None:
        column = _with_all_strays(table, column)
    if column.type == "numeric" and table.dtypes is None:
        column = replace(column, spellings=_find_spellings(table, column))
    return Target(table, index), column


def _find_spellings(table: Table, column: ColumnSchema) -> tuple[str, ...]:
    """Return the labels of a text file as they are first written, if they could be classes and are not plain."""
    index = column.position
    if table.kind(index) in "iu":
        return ()
    numbers = read_numbers(table, index, column)
    values, first_rows = np.unique(numbers, return_index=True)
    first_rows, values = first_rows[np.isfinite(values)], values[np.isfinite(values)]
    if len(values) > PLAUSIBLE_CLASSES or (values % 1).any():
        return ()
    chunks = table.read_text([index]) if table.is_parsed(index) and table.read_text else table.frames
    cells = list[str]()
    for chunk in chunks:
        cells += chunk[index].tolist()
        if len(cells) > first_rows.max(initial=0):
            break
    written = [str(cells[row]).strip() for row in first_rows]
    return tuple(text for text, value in zip(written, values, strict=True) if text != str(int(value)))


def _with_all_strays(table: Table, column: ColumnSchema) -> ColumnSchema:
    """Return `column` with all its invalid cells as missing, including those in rows of weight zero."""
    if column.type not in ("numeric", "date") or table.kind(column.position) != "O":
        return column
    ignored = np.array(table.strings(column.position)[0], object)
    return replace(
        column,
        missing_words=tuple(text for text in ignored if not is_missing(text) and parse_cell(text, column) is None),
    )


def _read_labeled_rows(
    table: Table, target: Target | Array | None, column: ColumnSchema | None, notes: list[str], *, keep: bool = False
) -> tuple[Array | None, Array | None]:
    """Return the labels that are not missing, and the indices of their rows or None if that is all rows.

    A note says that the other rows are dropped or, with `keep`, used for pretraining.
    """
    if target is None:
        return None, None
    if isinstance(target, Target):
        assert column is not None
        y, subject = _read_labels(target, column), target.table.describe_column(target.position)
        missing = y == "" if y.dtype.kind == "U" else np.isnan(y)
    else:
        y, missing, subject = target, pd.isna(target).reshape(len(target), -1).any(axis=1), "the targets"
    if not missing.any():
        return y, None
    table.check_rows()
    if missing.all():
        raise DataError(f"Found no labels for {table.path}: all values of {subject} are missing. Fill them in.")
    where = f" in {subject}" if not isinstance(target, Target) or target.table.names else ""
    notes.append(
        f"{'Only pretraining uses' if keep else 'Dropping'} {format_count(int(missing.sum()), 'row')} of {table.path} "
        f"with a missing target{where}, starting with {table.locate_row(int(missing.argmax()))}"
    )
    return y[~missing], np.flatnonzero(~missing)


def _read_labels(target: Target, column: ColumnSchema) -> Array:
    """Return the labels as strings with "" if missing, or as 64-bit numbers with NaN if missing."""
    table, index = target
    if column.type == "categorical":
        values, codes = table.factorize(index)
        return np.array(values, np.str_)[codes]
    y = read_numbers(table, index, column)
    table.check_finite(y[:, None], [index], allow_missing=True)
    return y.astype({"f": np.float64}.get(y.dtype.kind, np.uint64 if y.dtype == np.uint64 else np.int64))


def _infer_columns(
    table: Table,
    indices: list[int],
    unused: dict[int | None, str],
    overrides: dict[int, Override],
    y: Array | None,
    notes: list[str],
    schema: Schema,
) -> list[ColumnSchema]:
    """Return the schema of each of the columns `indices`, and add a note for each kind of column that is excluded.

    `y` has the labels of the first rows. Any other rows have none.
    """
    labeled = table if y is None or len(y) == len(table) else table.take(np.arange(len(y)))
    excluded: dict[int | None, tuple[ColumnType, str]] = {
        index: ("ignored", reason) for index, reason in unused.items()
    }
    open_ = [index for index in indices if index in table.columns and index not in unused and index not in overrides]
    inference, is_regression = TypeInference(table, notes, schema), _holds_amounts(y, schema.problem)
    undated = [index for index in open_ if table.kind(index) not in "mM" and not inference.has_compact_dates(index)]
    if y is not None and y.ndim == 1:
        identifiers, counters = check_identifiers(labeled, undated, y, is_regression=is_regression)
    else:
        identifiers, counters = find_identifiers(table, undated), []
    excluded |= dict.fromkeys(identifiers, ("identifier", _IDENTIFIERS))
    if counters:
        notes.append(
            f"Using {roles.describe_columns(table, counters)} of {table.path}, which may number the rows but predicts "
            f"the target. If it is no feature, exclude it with {flag('ignore')}"
        )
    columns = {index: inference.infer(index, overrides.get(index)) for index in indices if index not in excluded}
    usable = [index for index in open_ if index in columns and columns[index].type in FEATURE_TYPES]
    if y is not None and y.ndim == 1:
        copies = find_label_copies(labeled, usable, y, is_regression=is_regression)
        if len(copies) < sum(column.type in FEATURE_TYPES for column in columns.values()):
            excluded |= dict.fromkeys(copies, ("ignored", _COPIES))
    if y is not None and not schema.keep_constant and len(table) > 1:
        constant = [
            index for index in usable if columns[index].type == "categorical" and len(table.strings(index)[0]) == 1
        ]
        excluded |= dict.fromkeys(constant, ("ignored", "same text in every row"))
    for index in indices:
        if index in excluded:
            columns[index] = ColumnSchema(table.names[index] if table.names else "", index, *excluded[index])
    by_reason = dict[str, list[int]]()
    for index, column in sorted(columns.items()):
        if column.type not in FEATURE_TYPES and index not in unused and (column.name or index in table.columns):
            by_reason.setdefault(column.reason, []).append(index)
    remedies = dict.fromkeys(
        (_IDENTIFIERS, _COPIES), f". To train on it, use {flag('numeric')} or {flag('categorical')}"
    )
    notes[:0] = [
        f"Ignoring {roles.describe_columns(table, group)} of {table.path}: {reason}{remedies.get(reason, '')}"
        for reason, group in by_reason.items()
    ]
    return [columns[index] for index in indices]


def _holds_amounts(y: Array | None, problem: str | None) -> bool:
    """Return whether the targets are those of a regression, before `labels.is_regression` reports that."""
    if y is None or y.dtype.kind not in "iuf":
        return False
    return (
        problem == "regression" or bool((y % 1).any()) or (problem == "auto" and len(np.unique(y)) > MAX_AUTO_CLASSES)
    )


def _read_new_table(
    table: Table,
    labels: str | None,
    schema: Schema,
    known: TableSchema,
    target: Target | Array | None,
    weights: Array | None,
) -> Content:
    predicting = schema.width is not None
    weights_index = None if predicting or not schema.weights else _find_weights_column(table, known)
    if weights_index is None and schema.weights and not predicting and table.names:  # Only one site may have it.
        weights_index = find_name_indices([schema.weights], table.names)[0]
    if weights_index is not None:
        schema = replace(schema, keep=(*schema.keep, str(schema.weights)))  # It is not reported as unused.
    indices, label_index, notes = _match_columns(table, labels, schema, known)
    columns = dict(zip(indices, known.features, strict=True))
    if label_index is not None and known.target and not predicting:
        columns[label_index] = known.target
    columns = matching.adopt_decimal_mark(table, columns)
    for index in indices:
        columns[index] = matching.adopt_day_order(table, index, columns[index], notes)
    features = {index: columns[index] for index in indices}
    adopted = {column.position: column for column in features.values()}
    known = replace(known, columns=tuple(adopted.get(column.position, column) for column in known.columns))
    notes += [
        note for index, column in features.items() for note in matching.describe_differences(table, index, column)
    ]
    if target is None and label_index is not None:
        target = Target(table, label_index)
    y: Array | None
    if predicting and isinstance(target, Target):
        texts, codes = target.table.factorize(target.position)
        y, rows = np.array(texts, object)[codes], None
    else:
        column = known.target if label_index is None else columns.get(label_index)
        if isinstance(target, Target) and (column is None or target.table is not table):
            override: Override = None if column is None else "numeric" if column.type == "numeric" else "categorical"
            target, inferred = _infer_target(target, override, None, notes, schema)
            column = column if column and column.type == "categorical" else inferred
        if column and known.target is None and schema.width is None:  # A pretrained stack gets its first labels.
            known = replace(known, target=replace(column, position=_place_target(table, known, indices, label_index)))
        y, rows = _read_labeled_rows(table, target, column, notes, keep=schema.keep_unlabeled)
    if weights_index is not None and schema.keep_unlabeled:
        weights = _read_weights(table, weights_index)
    y, rows, unlabeled = _add_unlabeled(table, y, rows, weights, schema)
    table = _take(table, rows)
    if weights_index is not None:
        weights = _read_weights(table, weights_index)
    elif weights is not None and rows is not None:
        weights = weights[rows]
    unify_spaces = schema.is_training and not schema.is_verbatim
    side_columns = () if predicting else _read_side_columns(table, known)
    content = _build_content(table, features, known, label_index, notes, unify_spaces=unify_spaces)
    return replace(content, y=y, rows=rows, weights=weights, unlabeled=unlabeled, side_columns=side_columns)


def _place_target(table: Table, known: TableSchema, indices: Sequence[int], label_index: int | None) -> int:
    """Return the position of a new target among the `known` columns, whose features have these `indices` in `table`."""
    if label_index is None:
        return -1
    if label_index in indices:
        raise DataError(
            f"The target of {table.path} is {table.describe_column(label_index)}, which the model takes as an input. "
            f"Pretrain without it, with {flag('ignore')}."
        )
    return min(set(range(len(known.columns) + 1)) - {column.position for column in known.columns})


def _find_weights_column(table: Table, known: TableSchema) -> int | None:
    """Return the index of the training table's weight column in a new table, which need not have it."""
    for column in (column for column in known.columns if column.reason == _WEIGHTS):
        if column.name and table.names:
            return find_name_indices([column.name], table.names)[0]
        if table.width == len(known.columns) + bool(known.target and known.target.position >= 0):
            return column.position
    return None


def _match_columns(
    table: Table, labels: str | None, schema: Schema, known: TableSchema
) -> tuple[list[int], int | None, list[str]]:
    """Return the indices of the training features and of the labels in a new table, and notes for the user."""
    named = matching.match_by_name(table.names, known)
    if named is None:
        if (matched := matching.match_by_position(table.width, known)) is not None:
            indices, label_index = matched
        elif (matched := matching.match_by_position(len(table.columns), known)) is not None:
            indices = [table.columns[index] for index in matched[0]]
            label_index = None if matched[1] is None else table.columns[matched[1]]
        else:
            indices, label_index = _match_unknown_columns(table, labels, schema, known)
        notes = roles.describe_positional_match(table, indices, schema)
        if known.target and known.target.position >= 0 and table.width == len(known.columns) == len(indices) + 1:
            notes.append(
                f"Reading {table.path} as the training table without its labels. If it lacks the unused column "
                "instead, add a header with the training column names"
            )
        return indices, label_index if label_index in table.columns else None, notes
    if None in named:
        absent = known.features[named.index(None)].name
        raise DataError(f"The model was trained on column '{absent}', which is missing from {table.path}. Add it.")
    indices = [index for index in named if index is not None]
    others = sorted(set(table.columns) - set(indices))
    if (
        labels is None
        or schema.width is not None
        or (known.target and known.target.name in (table.names or ()) and labels != "none")
    ):
        name = known.target.name if known.target and known.target.position >= 0 else schema.label_column
        label_index, note = roles.find_training_label(
            table, others, name, lambda columns: _guess_label_column(table, columns, {})
        )
    else:
        label_index, note = roles.resolve_column(table, labels), ""
    unused = roles.describe_unused(table, [index for index in others if index != label_index], schema)
    return indices, label_index, [note, *unused] if note else unused


def _match_unknown_columns(
    table: Table, labels: str | None, schema: Schema, known: TableSchema
) -> tuple[list[int], int | None]:
    """Match a table with extra columns and other names by position, after removing its IDs and its labels."""
    ignored = {roles.resolve_column(table, name, "ignore") for name in (*schema.ignored, *schema.keep)}
    columns = [index for index in table.columns if index not in ignored and not roles.is_id_column(table, index)]
    label_index = None
    if len(columns) == len(known.features) + 1:
        label_index = (
            _guess_label_column(table, columns, {})[0] if labels is None else roles.resolve_column(table, labels)
        )
    if len(indices := [index for index in columns if index != label_index]) != len(known.features):
        raise matching.mismatch_error(table, known)
    return indices, label_index


def _build_content(
    table: Table,
    features: dict[int, ColumnSchema],
    known: TableSchema,
    label_index: int | None,
    notes: list[str],
    *,
    unify_spaces: bool = False,
) -> Content:
    """Return the `features` (by column index) as one matrix in a `Content` without labels, emptying the table."""
    indices, converted, words = list(features), dict[int, Array](), dict[int, list[str]]()
    for position, (index, column) in enumerate(features.items()):
        if column.type == "categorical":
            words[position], converted[index] = read_categories(table, index, unify_spaces=unify_spaces)
        elif column.type == "date" or not table.is_parsed(index):
            converted[index] = read_numbers(table, index, column)
    incomplete = [index for index, values in converted.items() if np.isnan(values).any()]
    if indices[-1] in incomplete or "" in words.get(len(indices) - 1, ()):
        table.check_rows()
    has_dates = any(column.type == "date" for column in features.values())
    plain = not (words or incomplete or has_dates or table.has_nan(indices))
    x = table.pack(indices, converted, allow_missing=not plain)
    return Content(
        x,
        notes=tuple(f"{note}." for note in (*notes, *roles.describe_sentinels(table, x, indices))),
        columns=tuple(table.names[index] for index in indices) if table.names else (),
        label_column=table.names[label_index] if table.names and label_index is not None else "",
        words=None if plain else words,
        table=known,
    )
