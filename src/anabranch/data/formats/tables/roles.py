"""Selection of the label and feature columns of a table, and removal of ID and date columns.

The labels may also be in a separate file, such as `y_train.csv` next to `X_train.csv`.
"""

import difflib
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd

from anabranch.data.config import Behavior
from anabranch.data.formats.arrays.choice import NO_LABELS
from anabranch.data.formats.arrays.sidecars import find_label_file
from anabranch.data.formats.arrays.stored import StoredArray
from anabranch.data.formats.content import Content, Schema
from anabranch.data.formats.tables.numerals import is_date
from anabranch.data.formats.tables.table import Table
from anabranch.data.labels import find_name_indices
from anabranch.data.tensors import Array
from anabranch.errors import AnabranchError, DataError, UsageError, flag

_LABELS = (
    *("label", "labels", "class", "classes", "target", "targets", "y", "species", "diagnosis", "variety", "outcome"),
    *("response", "category", "class label", "class name", "target name", "target names", "ground truth", "digit"),
)
_ID_NAME = re.compile(
    r"|#|unnamed: \d+|level_0|.*[ _]id|(?:row|index|idx|id|nr|no|s\.?no)\.?"
    r"|(?:row|sample|record|instance)[ _]?(?:id|names?|no|nr|number)",
    re.IGNORECASE,
)
_CAMEL_CASE_ID = re.compile(r".*[a-z](?:Id|ID)")  # PassengerId
_UNLABELED_WORDS = {"test", "x", "features", "unlabeled", "unlabelled"}
_MAX_CLASSES = 100  # Maximum number of classes in a column that is recognized as labels by its values alone.
_MAX_LISTED = 12
_MISSING_SENTINELS = (-99, -999, -9999, -99999)


def extract_content(table: Table, labels: str | None, schema: Schema | None = None) -> Content:
    """Split a parsed table into features and labels.

    `labels` selects the label column by name, by 1-based number, or as "first" or "last". "none" means that the table
    has no labels. By default, the first of these rules that applies selects the column:

    1. The column named label, class, target, y, species, diagnosis or similar.
    2. The only text column, if its values repeat.
    3. In a table without column names, the first or last column, if only one of the two looks like class labels.

    If no rule applies, the table is unlabeled if all its columns are numbered (pixel0, pixel1, ...) or its file name
    contains the word test, X, features or unlabeled. Otherwise the user must specify `labels`.

    ID columns, date columns and columns that duplicate the labels are dropped.

    If `schema` names the training columns, exactly those are selected by name. If none of the names match, the rules
    above apply.
    """
    if not len(table) or not table.columns:
        raise DataError(f"Found no data rows in {table.path}. Provide a table with at least one row.")
    expected = schema or Schema()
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
            table, None, None, all_columns, _describe_positional_match(table, all_columns, expected), expected
        )
    if len(table.columns) == expected.width:
        return _build_content(
            table, None, None, table.columns, _describe_positional_match(table, table.columns, expected), expected
        )
    if len(table.columns) == 1 and labels is None:
        raise DataError(
            f"Found only {table.describe_column(table.columns[0])} in {table.path}, but a table needs features and "
            "labels. Separate the columns with commas, semicolons, tabs or spaces."
        )
    notes: list[str] = []
    label_index = None if labels is None else _resolve_column(table, labels)
    filled = set(table.columns)
    if empty := [index for index, name in enumerate(table.names or []) if name and index not in filled]:
        notes.append(f"Ignoring {_describe_columns(table, empty)} of {table.path}: no values")
    weights = None if expected.weights is None else _resolve_column(table, expected.weights, "sample_weight")
    ignored = {weights, *(_resolve_column(table, name, "ignore") for name in expected.ignored)}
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
                f"Ignoring {_describe_columns(table, duplicates)} of {table.path}: same information as the labels"
            )
        columns = [index for index in columns if index != label_index and index not in duplicates]
    constant = [index for index in columns if table.is_text(index) and table.texts[index].is_constant_text]
    if constant and len(table) > 1:
        notes.append(f"Ignoring {_describe_columns(table, constant)} of {table.path}: same text in every row")
        columns = [index for index in columns if index not in constant]
    if expected.encoding != () and (unique := [index for index in columns if _is_free_text(table, index)]):
        notes.append(f"Ignoring {_describe_columns(table, unique)} of {table.path}: different text in most rows")
        columns = [index for index in columns if index not in unique]
    if not columns:
        raise DataError(
            f"Found no usable features in {table.path}, which has only {_describe_columns(table, table.columns)}. "
            "Add a feature column."
        )
    sample_weights = None if weights is None else table.values(weights)
    extracted = _build_content(
        table, label_index, y, columns, notes + _describe_positional_match(table, columns, expected), expected
    )
    return replace(extracted, weights=sample_weights)


def _describe_positional_match(table: Table, columns: list[int], schema: Schema) -> list[str]:
    """Return a warning that the columns are matched to the training data by position, as their names differ.

    There is no note if the number of columns differs too, because that raises an error later.
    """
    if not table.names or len(columns) != len(schema.columns):
        return []
    return [
        f"The column names in {table.path} differ from those of the training data. Matching columns by position: "
        f"'{table.names[columns[0]]}' as '{schema.columns[0]}', and so on"
    ]


def _select_training_columns(table: Table, labels: str | None, schema: Schema) -> Content:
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
        label_index, note = _find_training_label(table, others, schema.label_column)
    else:
        label_index, note = _resolve_column(table, labels), ""
    notes = [note] if note else []
    if unused := [index for index in others if index != label_index]:
        more = f" and {len(unused) - _MAX_LISTED} more" if len(unused) > _MAX_LISTED else ""
        notes.append(
            f"Ignoring {_describe_columns(table, unused[:_MAX_LISTED])}{more} of {table.path}: not used in training"
        )
    if label_index is not None and schema.width is not None:
        texts, codes = table.factorize(label_index)
        return _build_content(table, label_index, np.array(texts, object)[codes], columns, notes, schema)
    return _build_content(
        table, label_index, None if label_index is None else table.values(label_index), columns, notes, schema
    )


def _find_training_label(table: Table, others: list[int], name: str | None) -> tuple[int | None, str]:
    """Find the table column that corresponds to the label column of the training data.

    Only the non-feature columns `others` are searched.

    `name` is its name in the training data.

    Returns the column index or None, and a note for the user, which may be empty.
    """
    names = [(table.names or [])[index] for index in others]
    if name == "":
        return None, ""
    if name is not None:
        if (position := find_name_indices([name], names)[0]) is not None:
            return others[position], ""
        others = [index for index, other in zip(others, names, strict=True) if _normalize_column_name(other) in _LABELS]
    with suppress(UsageError, DataError):
        label_index, note = _guess_label_column(table, others)
        if label_index is not None and name is not None:
            note = _describe_label_choice(table, label_index, f"in place of the training column '{name}'")
        return label_index, note if label_index is not None else ""
    return None, ""


def _build_content(
    table: Table, label_index: int | None, y: Array | None, columns: list[int], notes: list[str], schema: Schema
) -> Content:
    """Return the table's feature `columns` as one array, packaged with the labels `y` in a `Content`."""
    names = tuple(table.names[index] for index in columns) if table.names else ()
    if schema.encoding is None:
        categorical = [index for index in columns if table.has_categories(index)]
        numeric_only = not (categorical or table.has_missing_values(columns))
    else:
        categorical = [index for index, column in zip(columns, schema.encoding, strict=False) if column.categories]
        numeric_only = not schema.encoding
    x, categories = (table.features(columns), None) if numeric_only else table.encode_features(columns, categorical)
    if sentinels := _find_sentinels(x):
        values = " and ".join(map(str, sorted(set(sentinels.values()))))
        notes.append(
            f"Found {values} in {_describe_columns(table, [columns[position] for position in sentinels])} of "
            f"{table.path}, far below all other values. If this marks missing values, fill them in or remove those rows"
        )
    label_column = table.names[label_index] if table.names and label_index is not None else ""
    return Content(
        x, y, notes=tuple(f"{note}." for note in notes), columns=names, label_column=label_column, words=categories
    )


def has_labels(table: Table) -> bool:
    """Return whether a table appears to contain a label column.

    It does if a column has a standard label name, or if it has a text column and the file name does not indicate
    unlabeled data.
    """
    has_label_name = any(_normalize_column_name(name) in _LABELS for name in table.names or [])
    return has_label_name or (any(map(table.is_text, table.columns)) and not _is_unlabeled(table, []))


def find_id_columns(table: Table) -> list[int]:
    """Return the indices of the columns that only contain row numbers or IDs."""
    return [index for index in table.columns if _is_id_column(table, index)]


def _drop_ids_and_dates(table: Table, label_index: int | None, ignored: set[int | None], notes: list[str]) -> list[int]:
    """Return the columns that remain after dropping ID, date and `ignored` columns.

    The dropped ID and date columns are reported in `notes`.
    """
    others = [index for index in table.columns if index != label_index and index not in ignored]
    id_indices = [index for index in others if _is_id_column(table, index)]
    date_indices = [index for index in others if index not in id_indices and _is_date_column(table, index)]
    if id_indices:
        notes.append(f"Ignoring {_describe_columns(table, id_indices)} of {table.path}: row numbers or IDs")
    if date_indices:
        notes.append(
            f"Ignoring {_describe_columns(table, date_indices)} of {table.path}: dates. If they matter, add a numeric "
            "column, such as the month"
        )
    dropped = {*id_indices, *date_indices, *ignored}
    return [index for index in table.columns if index not in dropped]


def _find_sentinels(x: Array) -> dict[int, int]:
    """Find the columns that seem to mark missing values with a number such as -999, and return those numbers.

    Only the minimum of each column is considered.
    """
    minima = x.min(axis=0) if x.dtype.kind in "if" else np.zeros(0)
    candidates = {int(index): int(minima[index]) for index in np.flatnonzero(np.isin(minima, _MISSING_SENTINELS))}
    return {
        index: sentinel
        for index, sentinel in candidates.items()
        if (x[x[:, index] != sentinel, index] > sentinel / 10).all()
    }


def _resolve_column(table: Table, labels: str, option: str = "labels") -> int | None:
    """Return the index of the column that `labels` selects by name, number, "first" or "last".

    Return None if `labels` is "none".
    """
    names = list(table.names or [])
    for normalize in (str, str.lower):
        matches = [index for index in table.columns if names and normalize(names[index]) == normalize(labels)]
        if len(matches) > 1:
            raise UsageError(
                f"Found {len(matches)} columns named '{labels}' in {table.path}. Select one by its number instead, "
                f"such as {matches[0] + 1}."
            )
        if matches:
            return matches[0]
    word = labels.lower()
    if word in ("first", "last"):
        return table.columns[0 if word == "first" else -1]
    if word == "none":
        return None
    if word.isdecimal() and int(word) - 1 in table.columns:
        return int(word) - 1
    close_matches = difflib.get_close_matches(word, [names[index].lower() for index in table.columns if names], n=1)
    hint = next(
        (f"Did you mean '{name}'?" for name in names if name.lower() in close_matches), f"{_describe_choices(table)}."
    )
    raise UsageError(f"Found no column '{labels}' in {table.path} for {flag(option)}. {hint}")


def _guess_label_column(table: Table, columns: list[int], *, numeric_only: bool = True) -> tuple[int | None, str]:
    """Guess the label column, and return its index (None for an unlabeled table) and a note for the user.

    If `numeric_only` is set, categorical features are rejected.
    """
    names = [_normalize_column_name(name) for name in table.names or []]
    candidates = sorted(
        (index for index in columns if names and names[index] in _LABELS), key=lambda index: _LABELS.index(names[index])
    )
    if len(candidates) > 1:
        candidates = [
            index for index in candidates if names[index] != "y"
        ]  # Next to another label name, y is probably a coordinate.
    if candidates:
        best = next((index for index in candidates if table.is_text(index)), candidates[0])
        others = [
            index for index in candidates if index != best and not _duplicates_labels(table, index, table.values(best))
        ]
        if others:
            raise UsageError(
                f"Several columns of {table.path} could contain the labels: "
                f"{_describe_columns(table, sorted([best, *others]))}. Select one with {flag('labels')}."
            )
        return best, ""
    texts = [index for index in columns if table.is_text(index)]
    if len(texts) == 1 and _has_repeated_values(table, texts[0]):
        return texts[0], _describe_label_choice(table, texts[0], "because it is the only text column")
    # Report invalid text columns first, because they must be fixed whichever column holds the labels.
    table.check_numeric([index for index in texts if numeric_only or not table.has_categories(index)])
    if not any(re.search("[a-z]", name) for name in names) and len(columns) > 1:
        ends = [
            index
            for index in (columns[0], columns[-1])
            if index not in table.texts and _looks_like_classes(table.values(index))
        ]
        if len(ends) == 1:
            return ends[0], _describe_label_choice(table, ends[0], "because its values look like classes")
    if _is_unlabeled(table, [names[index] for index in columns if names]):
        return None, f"Assuming that {table.path} has no labels. All {len(columns)} columns are used as features"
    raise UsageError(
        f"Cannot determine which column of {table.path} contains the labels. Select it with {flag('labels')}. "
        f"{_describe_choices(table)}."
    )


def _describe_label_choice(table: Table, index: int, reason: str) -> str:
    return f"Using {table.describe_column(index)} of {table.path} as the labels, {reason}"


def _normalize_column_name(name: str) -> str:
    return re.sub(r"[ _.-]+", " ", name).strip().lower()


def _is_unlabeled(table: Table, names: list[str]) -> bool:
    stems = {re.sub(r"\d+", "0", name) for name in names}
    numbered = len(names) > 1 and len(stems) == 1 and bool(re.search("[a-z].*0", stems.pop()))
    return numbered or bool(_UNLABELED_WORDS & set(re.split(r"[^a-z]+", table.path.name.split(".")[0].lower())))


def _is_id_column(table: Table, index: int) -> bool:
    """Return whether a column contains only row numbers or IDs.

    With a header, it must have an ID-like name and nearly unique values. Without one, only the first column qualifies.
    """
    if table.names:
        name = table.names[index].strip()
        if not _ID_NAME.fullmatch(name) and not _CAMEL_CASE_ID.fullmatch(name):
            return False
        return _distinct_fraction(table, index) > 0.9
    if index != table.columns[0] or len(table.columns) < 3 or index in table.texts or len(table) < 3:
        return False
    values = table.values(index)
    if values.dtype.kind != "i":
        return False
    is_consecutive = bool((np.diff(values) == 1).all())
    # IDs such as patient numbers are nearly unique integers, in a table that has no other such column.
    return is_consecutive or (
        len(table) > 20
        and _distinct_fraction(table, index) > 0.9
        and not any(_distinct_fraction(table, other) > 0.5 for other in table.columns[1:] if other not in table.texts)
    )


def _is_date_column(table: Table, index: int) -> bool:
    """Return whether a column has a different date in nearly every row, as in a time series."""
    dates = index in table.texts and all(is_date(value) for value in table.texts[index].values if value)
    return dates and _distinct_fraction(table, index) > 0.9


def _is_free_text(table: Table, index: int) -> bool:
    """Return whether a column has mostly unique text, such as names or ticket codes, which is useless as a feature."""
    texts = table.texts.get(index)
    if (
        texts is None
        or 10 * texts.non_numeric[1] < len(table) - texts.missing[1]
        or (texts.is_mostly_text and not table.has_categories(index))
    ):
        return False
    distinct_texts = sum(number is None for number in texts.numbers)
    return distinct_texts > max(_MAX_LISTED, texts.non_numeric[1] // 2)


def _distinct_fraction(table: Table, index: int) -> float:
    """Return the ratio of distinct values to rows in a column, or 0 if the column contains non-integer numbers."""
    if index in table.texts:
        return len(table.texts[index].values) / len(table)
    values = np.concatenate([frame[index].dropna().to_numpy() for frame in table.frames])
    all_integers = values.dtype.kind != "f" or (values == np.round(values)).all()
    return len(pd.unique(values)) / len(table) if all_integers else 0.0


def _has_repeated_values(table: Table, index: int) -> bool:
    distinct = len(table.texts[index].values)
    return 1 < distinct <= max(len(table) // 2, 10)


def _looks_like_classes(values: Array) -> bool:
    """Return whether `values` look like class labels: a few distinct integers in a narrow range."""
    distinct = np.unique(values)
    if (distinct != np.round(distinct)).any():
        return False
    return 1 < len(distinct) <= min(_MAX_CLASSES, max(len(values) // 2, 2)) and np.ptp(distinct) < 2 * len(distinct)


def _duplicates_labels(table: Table, index: int, y: Array) -> bool:
    """Return whether a column is a one-to-one recoding of the labels `y`, such as class numbers next to class names."""
    has_label_name = bool(table.names) and _normalize_column_name((table.names or [])[index]) in _LABELS
    if not has_label_name and not table.is_text(index):
        return False
    codes = table.texts[index].codes if index in table.texts else pd.factorize(table.values(index))[0]
    labels = pd.factorize(y)[0]
    distinct = len(np.unique(codes))
    pairs = len(np.unique(codes.astype(np.int64) * (int(labels.max()) + 1) + labels))
    return 1 < distinct == int(labels.max()) + 1 == pairs <= len(y) // 2


def _describe_choices(table: Table) -> str:
    if table.names:
        shown: Callable[[int], str] = lambda index: (table.names or [])[index] or f"(column {index + 1})"  # noqa: E731
        listed = [shown(index) for index in table.columns]
        if len(listed) > _MAX_LISTED:
            listed = [*listed[:3], "...", *listed[-3:]]
        return f"The columns are {', '.join(listed)}. Pass 'none' if there are no labels"
    return f"Pass a number from 1 to {table.columns[-1] + 1}, 'first' or 'last', or 'none' if there are no labels"


def _describe_columns(table: Table, columns: list[int]) -> str:
    return " and ".join(
        [", ".join(map(table.describe_column, columns[:-1])), table.describe_column(columns[-1])][len(columns) == 1 :]
    )


Opener = Callable[[Path], Table]


def extract_with_sidecar(
    table: Table, labels: str | None, schema: Schema | None, open_table: Opener, behavior: Behavior
) -> Content:
    """Split a table into features and labels, taking the labels from a separate file if there is one.

    The label file is the one that `labels` names or, if the table has no label column, a neighboring file with a
    standard name and the same number of rows. Without a label file, this is equivalent to `extract_content`.
    """
    open_table, notes = cache(open_table), list[str]()
    file = (
        _find_sidecar(table, labels, schema, open_table, notes)
        if labels is not None or behavior.find_sidecars
        else None
    )
    y = None if file is None else _sidecar_labels(open_table(file), table)
    if file is not None and labels is None:
        verb, reason = ("Using", "") if y is not None else ("Not using", ", because it has several columns")
        notes.append(f"{verb} {file.name} as the labels for {table.path}{reason}.")
    elif file is not None and y is None:
        raise DataError(
            f"Label file {file} has several columns. Keep only the column with the labels for {table.path}."
        )
    extracted = extract_content(table, labels if y is None else NO_LABELS, schema)
    return replace(extracted, y=extracted.y if y is None else y, notes=(*extracted.notes, *notes))


def _sidecar_labels(label_table: Table, table: Table) -> Array | None:
    """Return the labels for `table` from a separate label file, which must have one column besides row IDs.

    Return None if `label_table` does not have exactly one such column.

    Raises `DataError` if both tables have row IDs and these differ.
    """
    table_ids, label_ids = find_id_columns(table), find_id_columns(label_table)
    if len(label_table.columns) != len(label_ids) + 1:
        return None
    if table_ids and label_ids and not np.array_equal(table.values(table_ids[0]), label_table.values(label_ids[0])):
        raise DataError(
            f"The row IDs in {label_table.path} differ from those in {table.path}. Sort both in the same order."
        )
    return label_table.values(next(index for index in label_table.columns if index not in label_ids))


def _find_sidecar(
    table: Table, labels: str | None, schema: Schema | None, open_table: Opener, notes: list[str]
) -> Path | None:
    """Return the separate file that contains the labels of `table`, or None if there is none."""
    if labels is not None:
        file = table.path.parent / labels
        return file if file.is_file() and labels not in (table.names or ()) else None
    if (schema is not None and (schema.label_column or schema.width)) or has_labels(table):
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
