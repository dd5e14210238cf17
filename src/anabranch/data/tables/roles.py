"""Recognition of the label and ID columns of a table, and selection of columns by name or number."""

import difflib
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import numpy as np
import pandas as pd

from anabranch.data.formats.content import Schema
from anabranch.data.labels import find_name_indices
from anabranch.data.tables.numerals import is_missing, parse_any_number
from anabranch.data.tables.table import Table
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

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
MAX_COLUMNS = 100_000
_MAX_LISTED = 12
_MISSING_SENTINELS = (-99, -999, -9999, -99999)


def describe_positional_match(table: Table, columns: list[int], schema: Schema) -> list[str]:
    """Return a warning that the columns are matched to the training data by position, as their names differ.

    There is no note if the number of columns differs too, because that raises an error later.
    """
    if not table.names or len(columns) != len(schema.columns):
        return []
    return [
        f"The column names in {table.path} differ from those of the training data. Matching columns by position: "
        f"'{table.names[columns[0]]}' as '{schema.columns[0]}', and so on"
    ]


def find_training_label(
    table: Table, others: list[int], name: str | None, guess: Callable[[list[int]], tuple[int | None, str]]
) -> tuple[int | None, str]:
    """Find the table column that corresponds to the label column of the training data.

    Only the non-feature columns `others` are searched. `name` is its name in the training data, and `guess`
    chooses among columns if there is none of that name.

    Returns the column index or None, and a note for the user, which may be empty.
    """
    names = [(table.names or [])[index] for index in others]
    if name == "":
        return None, ""
    if name is not None:
        if (position := find_name_indices([name], names)[0]) is not None:
            return others[position], ""
        others = [index for index, other in zip(others, names, strict=True) if normalize_column_name(other) in _LABELS]
    with suppress(UsageError, DataError):
        label_index, note = guess(others)
        if label_index is not None and name is not None:
            note = _describe_label_choice(table, label_index, f"in place of the training column '{name}'")
        return label_index, note if label_index is not None else ""
    return None, ""


def has_labels(table: Table) -> bool:
    """Return whether a table appears to contain a label column.

    It does if a column has a standard label name, or if it has a text column and the file name does not indicate
    unlabeled data.
    """
    if any(normalize_column_name(name) in _LABELS for name in table.names or []):
        return True
    return not _is_unlabeled(table, []) and any(_is_mostly_text(table, index) for index in table.columns)


def _is_mostly_text(table: Table, index: int) -> bool:
    if table.is_parsed(index):
        return False
    values, codes = table.strings(index)
    votes = [0 if is_missing(value) else 1 if parse_any_number(value) is None else -1 for value in values]
    return bool(np.array(votes)[codes].sum() > 0)


def has_label_name(table: Table, index: int) -> bool:
    """Return whether a column has a name that is common for labels, such as "class" or "target"."""
    return bool(table.names and normalize_column_name(table.names[index]) in _LABELS)


def is_one_to_one(codes: Array, labels: Array) -> bool:
    """Return whether two arrays of codes from 0 divide the rows into the same groups, of two rows on average."""
    distinct, classes = np.count_nonzero(np.bincount(codes)), int(labels.max()) + 1
    if not 1 < distinct == classes <= len(labels) // 2:
        return False
    return len(np.unique(codes.astype(np.int64) * classes + labels)) == classes


def check_has_rows(table: Table, schema: Schema) -> None:
    """Raise `DataError` if the table is empty. With stored column types, a row may consist of missing values."""
    check_width(table.width, table.path)
    if not len(table) or not (table.columns or (schema.table and table.width)):
        raise DataError(f"Found no data rows in {table.path}. Provide a table with at least one row.")


def check_width(columns: int, path: Path) -> None:
    """Raise `DataError` if a table has more than `MAX_COLUMNS` columns."""
    if columns > MAX_COLUMNS:
        raise DataError(
            f"{path} has about {columns:,} columns, but the limit is {MAX_COLUMNS:,}. If its rows are the features, "
            "transpose it. Otherwise save it as an array in a .npy file."
        )


def check_several_columns(table: Table, labels: str | None) -> None:
    """Raise `DataError` if the table has a single column, which suggests that its separator was not recognized."""
    if len(table.columns) == 1 and labels is None:
        raise DataError(
            f"Found only {table.describe_column(table.columns[0])} in {table.path}, but a table needs features and "
            "labels. Separate the columns with commas, semicolons, tabs or spaces."
        )


def check_has_features(table: Table, columns: list[int]) -> None:
    """Raise `DataError` if `columns`, the table's feature columns, is empty."""
    if not columns:
        raise DataError(
            f"Found no usable features in {table.path}, which has only {describe_columns(table, table.columns)}. "
            "Add a feature column."
        )


def describe_unused(table: Table, columns: list[int], schema: Schema) -> list[str]:
    """Return a note about the `columns` of new data that the model does not use, except those that the user keeps."""
    copied = {resolve_column(table, name, "keep") for name in schema.keep}
    if not (unused := [index for index in columns if index not in copied]):
        return []
    more = f" and {len(unused) - _MAX_LISTED} more" if len(unused) > _MAX_LISTED else ""
    return [f"Ignoring {describe_columns(table, unused[:_MAX_LISTED])}{more} of {table.path}: not used in training"]


def describe_sentinels(table: Table, x: Array, columns: list[int]) -> list[str]:
    """Return a note if the feature matrix `x` of the table's `columns` seems to mark missing values with a number."""
    notes = []
    if sentinels := _find_sentinels(x):
        values = " and ".join(map(str, sorted(set(sentinels.values()))))
        notes.append(
            f"Found {values} in {describe_columns(table, [columns[position] for position in sentinels])} of "
            f"{table.path}, far below all other values. If this marks missing values, fill them in or remove those rows"
        )
    return notes


def find_id_columns(table: Table) -> list[int]:
    """Return the indices of the columns that only contain row numbers or IDs."""
    return [index for index in table.columns if is_id_column(table, index)]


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


def resolve_column(table: Table, labels: str, option: str = "labels") -> int | None:
    """Return the index of the column that `labels` selects by name, number, "first" or "last".

    Return None if `labels` is "none".
    """
    names = list(table.names or [])
    normalizations: list[Callable[[str], str]] = [str, str.lower, lambda name: " ".join(name.lower().split())]
    for normalize in normalizations:
        matches = [index for index in table.columns if names and normalize(names[index]) == normalize(labels)]
        if len(matches) > 1:
            raise UsageError(
                f"Found {len(matches)} columns named '{labels}' in {table.path}. Select one by its number instead, "
                f"such as {matches[0] + 1}."
            )
        if matches:
            return matches[0]
    if option != "labels" and labels in names:  # The column is empty.
        return names.index(labels)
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


def find_label_by_name_or_text(
    table: Table, columns: list[int], texts: list[int], recodes: Callable[[int, int], bool]
) -> tuple[int, str] | None:
    """Return the column with a label's name or else the only text column, with a note for the user, if there is one.

    `texts` lists the text columns. `recodes` tells whether a column has the same information as a label column.
    """
    names = [normalize_column_name(name) for name in table.names or []]
    candidates = sorted(
        (index for index in columns if names and names[index] in _LABELS), key=lambda index: _LABELS.index(names[index])
    )
    if len(candidates) > 1:
        candidates = [
            index for index in candidates if names[index] != "y"
        ]  # Next to another label name, y is probably a coordinate.
    if candidates:
        best = next((index for index in candidates if index in texts), candidates[0])
        others = [index for index in candidates if index != best and not recodes(index, best)]
        if others:
            raise UsageError(
                f"Several columns of {table.path} could contain the labels: "
                f"{describe_columns(table, sorted([best, *others]))}. Select one with {flag('labels')}."
            )
        return best, ""
    if len(texts) == 1 and _has_repeated_values(table, texts[0]):
        return texts[0], _describe_label_choice(table, texts[0], "because it is the only text column")
    return None


def find_label_by_values(table: Table, columns: list[int]) -> tuple[int | None, str]:
    """Return the first or last column if only it looks like classes, or None for an unlabeled table, with a note.

    Raises `UsageError` if the user must select the label column.
    """
    names = [normalize_column_name(name) for name in table.names or []]
    if not any(re.search("[a-z]", name) for name in names) and len(columns) > 1:
        ends = [
            index
            for index in (columns[0], columns[-1])
            if table.kind(index) in "iuf" and _looks_like_classes(table.numbers(index).astype(np.float64))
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


def normalize_column_name(name: str) -> str:
    return re.sub(r"[ _.-]+", " ", name).strip().lower()


def _is_unlabeled(table: Table, names: list[str]) -> bool:
    stems = {re.sub(r"\d+", "0", name) for name in names}
    numbered = len(names) > 1 and len(stems) == 1 and bool(re.search("[a-z].*0", stems.pop()))
    return numbered or bool(_UNLABELED_WORDS & set(re.split(r"[^a-z]+", table.path.name.split(".")[0].lower())))


def has_id_name(name: str) -> bool:
    """Return whether `name` is usual for a column of IDs."""
    return bool(_ID_NAME.fullmatch(name.strip()) or _CAMEL_CASE_ID.fullmatch(name.strip()))


def is_id_column(table: Table, index: int) -> bool:
    """Return whether a column contains only row numbers or IDs.

    With a header, it must have an ID-like name and nearly unique values. Without one, only the first column qualifies.
    """
    if table.names:
        return has_id_name(table.names[index]) and distinct_fraction(table, index) > 0.9
    if index != table.columns[0] or len(table.columns) < 3 or table.kind(index) not in "iu" or len(table) < 3:
        return False
    values = table.numbers(index).astype(np.int64)
    is_consecutive = bool((np.diff(values) == 1).all())
    # IDs such as patient numbers are nearly unique integers, in a table that has no other such column.
    return is_consecutive or (
        len(table) > 20
        and distinct_fraction(table, index) > 0.9
        and not any(distinct_fraction(table, other) > 0.5 for other in table.columns[1:] if table.is_parsed(other))
    )


def distinct_fraction(table: Table, index: int) -> float:
    """Return the ratio of distinct values to rows in a column, or 0 if the column contains non-integer numbers."""
    if not table.is_parsed(index):
        return len(table.strings(index)[0]) / len(table)
    values = np.concatenate([frame[index].dropna().to_numpy() for frame in table.frames])
    all_integers = values.dtype.kind != "f" or (values == np.round(values)).all()
    return len(pd.unique(values)) / len(table) if all_integers else 0.0


def _has_repeated_values(table: Table, index: int) -> bool:
    distinct = len(table.strings(index)[0])
    return 1 < distinct <= max(len(table) // 2, 10)


def _looks_like_classes(values: Array) -> bool:
    """Return whether `values` look like class labels: a few distinct integers in a narrow range."""
    distinct = np.unique(values)
    if (distinct != np.round(distinct)).any():
        return False
    return 1 < len(distinct) <= min(_MAX_CLASSES, max(len(values) // 2, 2)) and np.ptp(distinct) < 2 * len(distinct)


def _describe_choices(table: Table) -> str:
    if table.names:
        shown: Callable[[int], str] = lambda index: (table.names or [])[index] or f"(column {index + 1})"  # noqa: E731
        listed = [shown(index) for index in table.columns]
        if len(listed) > _MAX_LISTED:
            listed = [*listed[:3], "...", *listed[-3:]]
        return f"The columns are {', '.join(listed)}. Pass 'none' if there are no labels"
    return f"Pass a number from 1 to {table.columns[-1] + 1}, 'first' or 'last', or 'none' if there are no labels"


def describe_columns(table: Table, columns: list[int]) -> str:
    """List columns for a message, as "column 'a', column 'b' and column 'c'"."""
    return " and ".join(
        [", ".join(map(table.describe_column, columns[:-1])), table.describe_column(columns[-1])][len(columns) == 1 :]
    )
