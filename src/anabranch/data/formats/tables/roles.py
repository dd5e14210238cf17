"""The roles of a table's columns: labels, row numbers and features.

The labels may also be in a file of their own, such as `y_train.csv` beside `X_train.csv`.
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
from anabranch.data.formats.arrays.sidecars import labels_beside
from anabranch.data.formats.arrays.stored import Stored
from anabranch.data.formats.content import Content, Schema
from anabranch.data.formats.tables.numerals import is_date
from anabranch.data.formats.tables.table import Table
from anabranch.data.labels import places
from anabranch.data.tensors import Array
from anabranch.errors import AnabranchError, DataError, UsageError, flag

_LABELS = (
    *("label", "labels", "class", "classes", "target", "targets", "y", "species", "diagnosis", "variety", "outcome"),
    *("response", "category", "class label", "class name", "target name", "target names", "ground truth", "digit"),
)
_NUMBERING = re.compile(
    r"|#|unnamed: \d+|level_0|.*[ _]id|(?:row|index|idx|id|nr|no|s\.?no)\.?"
    r"|(?:row|sample|record|instance)[ _]?(?:id|names?|no|nr|number)",
    re.IGNORECASE,
)
_CAMEL = re.compile(r".*[a-z](?:Id|ID)")  # PassengerId
_UNLABELLED = {"test", "x", "features", "unlabeled", "unlabelled"}
_FEW = 100  # classes at most, where nothing but the values tells that these are classes
_LISTED = 12
_NO_VALUE = (-99, -999, -9999, -99999)


def content(table: Table, labels: str | None, schema: Schema | None = None) -> Content:
    """Features and labels of a table.

    The labels are the column that `labels` names: by its name, as `first` or `last`, or by its number from 1; `none`
    says that there are no labels. Without it they are, in this order: the column that is called label, class, target,
    y, species, diagnosis or the like; the only column of words, if these recur; in a table without names that column
    of the first and the last one whose values look like classes, if the other's do not.

    Where there is no such column, a table has no labels if its columns are all numbered (pixel0, pixel1, ...) or its
    file is called so: test, X, features or unlabelled is a word of its name. Of any other table one has to say it.

    Columns that only number the rows are left out, and so are those with a date for each row, and those that say the
    same as the labels.

    With the `schema` of a run, these columns are taken by their names, and no others; where all names are
    others, columns are found as above.
    """
    if not len(table) or not table.columns:
        raise DataError(f"{table.path} has no rows of values: save the table again.")
    known = schema or Schema()
    if any(place is not None for place in places(known.columns, table.names or [])):
        return _as_learnt(table, labels, known)
    if known.width and known.encoding and len(every := list(range(table.frames[0].shape[1]))) > len(table.columns):
        if len(every) != known.width:  # without names, an empty column may be any
            raise DataError(f"{table.path} has {len(every)} columns: give the run's {known.width}, or name them alike.")
        return _content(table, None, None, every, _in_order(table, every, known), known)
    if len(table.columns) == known.width:
        return _content(table, None, None, table.columns, _in_order(table, table.columns, known), known)
    if len(table.columns) == 1 and labels is None:
        raise DataError(
            f"{table.path} has a single column, {table.called(table.columns[0])}: a table has features beside its "
            "labels, with commas, semicolons, tabs or blanks between them."
        )
    notes: list[str] = []
    chosen = None if labels is None else _named(table, labels)
    filled = set(table.columns)
    if empty := [at for at, name in enumerate(table.names or []) if name and at not in filled]:
        notes.append(f"{_list(table, empty)} of {table.path} is empty, and left out")
    weights = None if known.weights is None else _named(table, known.weights, "sample_weight")
    ignored = {weights, *(_named(table, name, "ignore") for name in known.ignored)}
    columns = _telling(table, chosen, ignored, notes)
    if labels is None:
        chosen, why = _guessed(table, columns, plain=known.encoding == ())
        notes += [why] if why else []
    if chosen is None:
        y = None
    else:
        y = table.values(chosen)
        same = [at for at in columns if at != chosen and _says_the_same(table, at, y)]
        if same:
            notes.append(f"{_list(table, same)} of {table.path} says the same as the labels, and is left out")
        columns = [at for at in columns if at != chosen and at not in same]
    alike = [at for at in columns if table.is_text(at) and table.texts[at].one_word]
    if alike and len(table) > 1:
        notes.append(f"{_list(table, alike)} of {table.path} has the same word in every row, and is left out")
        columns = [at for at in columns if at not in alike]
    if known.encoding != () and (unique := [at for at in columns if _names_rows(table, at)]):
        notes.append(f"{_list(table, unique)} of {table.path} has another text in most rows, and is left out")
        columns = [at for at in columns if at not in unique]
    if not columns:
        raise DataError(f"{table.path} has no column of features beside {_list(table, table.columns)}: add some.")
    weighted = None if weights is None else table.values(weights)
    found = _content(table, chosen, y, columns, notes + _in_order(table, columns, known), known)
    return replace(found, weights=weighted)


def _in_order(table: Table, columns: list[int], schema: Schema) -> list[str]:
    """A note where names do not match; columns of another number are refused for that."""
    if not table.names or len(columns) != len(schema.columns):
        return []
    return [
        f"{table.path} calls its columns otherwise than the data from which the run has learnt: they are taken in "
        f"their order, '{table.names[columns[0]]}' for '{schema.columns[0]}', and so on"
    ]


def _as_learnt(table: Table, labels: str | None, schema: Schema) -> Content:
    """The columns from which a run has learnt, by their names, and its labels, if they are there."""
    names = table.names or []
    found = places(schema.columns, names)
    for at, name in zip(found, schema.columns, strict=True):
        if at is None or not (schema.encoding or at in table.columns):
            lacks, remedy = ("column", "add it") if at is None else ("value in column", "fill it in")
            raise DataError(f"{table.path} has no {lacks} '{name}', from which the run has learnt: {remedy}.")
    columns = [at for at in found if at is not None]
    others = [at for at in table.columns if at not in set(columns)]
    if labels is None or schema.width is not None:
        chosen, why = _labels_learnt(table, others, schema.label_column)
    else:
        chosen, why = _named(table, labels), ""
    notes = [why] if why else []
    if further := [at for at in others if at != chosen]:
        more = f" and {len(further) - _LISTED} more" if len(further) > _LISTED else ""
        notes.append(
            f"{_list(table, further[:_LISTED])}{more} of {table.path} is left out, for the run has not learnt from it"
        )
    if chosen is not None and schema.width is not None:
        texts, codes = table.written(chosen)
        return _content(table, chosen, np.array(texts, object)[codes], columns, notes, schema)
    return _content(table, chosen, None if chosen is None else table.values(chosen), columns, notes, schema)


def _labels_learnt(table: Table, others: list[int], name: str | None) -> tuple[int | None, str]:
    """Which column beside the features holds the labels, that the run calls `name`; and what to say about it."""
    names = [(table.names or [])[at] for at in others]
    if name == "":
        return None, ""
    if name is not None:
        if (place := places([name], names)[0]) is not None:
            return others[place], ""
        others = [at for at, other in zip(others, names, strict=True) if _spoken(other) in _LABELS]
    with suppress(UsageError, DataError):
        chosen, why = _guessed(table, others)
        if chosen is not None and name is not None:
            why = _taken(table, chosen, f"which the run calls '{name}'")
        return chosen, why if chosen is not None else ""
    return None, ""


def _content(
    table: Table, chosen: int | None, y: Array | None, columns: list[int], notes: list[str], schema: Schema
) -> Content:
    """The labels `y` of the `chosen` column, if there is one, and the features in `columns`."""
    names = tuple(table.names[at] for at in columns) if table.names else ()
    if schema.encoding is None:
        of_words = [at for at in columns if table.has_categories(at)]
        plain = not (of_words or table.has_gaps(columns))
    else:
        of_words = [at for at, column in zip(columns, schema.encoding, strict=False) if column.categories]
        plain = not schema.encoding
    x, words = (table.features(columns), None) if plain else table.coded(columns, of_words)
    if coded := _codes(x):
        codes = " and ".join(map(str, sorted(set(coded.values()))))
        notes.append(
            f"{_list(table, [columns[to] for to in coded])} of {table.path} has {codes}, far below all else: if that "
            "stands for no value, fill it in, or leave such rows out"
        )
    label_column = table.names[chosen] if table.names and chosen is not None else ""
    return Content(
        x, y, notes=tuple(f"{note}." for note in notes), columns=names, label_column=label_column, words=words
    )


def has_labels(table: Table) -> bool:
    """Whether a column is called as labels are; or one has words, in a file that is not called as features are."""
    called = any(_spoken(name) in _LABELS for name in table.names or [])
    return called or (any(map(table.is_text, table.columns)) and not _is_unlabelled(table, []))


def numbering(table: Table) -> list[int]:
    """The columns that only number the rows."""
    return [at for at in table.columns if _numbers_rows(table, at)]


def _telling(table: Table, chosen: int | None, ignored: set[int | None], notes: list[str]) -> list[int]:
    """The columns that say more of a row than its number or date, and the `chosen` one; `notes` names the others."""
    others = [at for at in table.columns if at != chosen and at not in ignored]
    numbering = [at for at in others if _numbers_rows(table, at)]
    dating = [at for at in others if at not in numbering and _dates_rows(table, at)]
    if numbering:
        notes.append(f"{_list(table, numbering)} of {table.path} only numbers the rows, and is left out")
    if dating:
        notes.append(
            f"{_list(table, dating)} of {table.path} has the dates of the rows, and is left out: add a column of "
            "numbers, such as the month, if they matter"
        )
    left_out = {*numbering, *dating, *ignored}
    return [at for at in table.columns if at not in left_out]


def _codes(x: Array) -> dict[int, int]:
    """The columns whose least value is one that instruments write where they have none, far below all others."""
    least = x.min(axis=0) if x.dtype.kind in "if" else np.zeros(0)
    found = {int(to): int(least[to]) for to in np.flatnonzero(np.isin(least, _NO_VALUE))}
    return {to: code for to, code in found.items() if (x[x[:, to] != code, to] > code / 10).all()}


def _named(table: Table, labels: str, option: str = "labels") -> int | None:
    """The column that a person names; None for `none`."""
    names = list(table.names or [])
    for alike in (str, str.lower):
        found = [at for at in table.columns if names and alike(names[at]) == alike(labels)]
        if len(found) > 1:
            raise UsageError(
                f"{table.path} has {len(found)} columns called '{labels}': choose one by its number, as in "
                f"{flag(option)} {found[0] + 1}."
            )
        if found:
            return found[0]
    word = labels.lower()
    if word in ("first", "last"):
        return table.columns[0 if word == "first" else -1]
    if word == "none":
        return None
    if word.isdecimal() and int(word) - 1 in table.columns:
        return int(word) - 1
    near = difflib.get_close_matches(word, [names[at].lower() for at in table.columns if names], n=1)
    hint = next((f"did you mean '{name}'?" for name in names if name.lower() in near), f"{_choices(table)}.")
    raise UsageError(f"{table.path} has no column '{labels}' for {flag(option)}: {hint}")


def _guessed(table: Table, columns: list[int], *, plain: bool = True) -> tuple[int | None, str]:
    """The column that must hold the labels, and what to say about it; `plain` features must be numbers."""
    names = [_spoken(name) for name in table.names or []]
    called = sorted((at for at in columns if names and names[at] in _LABELS), key=lambda at: _LABELS.index(names[at]))
    if len(called) > 1:
        called = [at for at in called if names[at] != "y"]  # a coordinate, beside x
    if called:
        words = next((at for at in called if table.is_text(at)), called[0])
        others = [at for at in called if at != words and not _says_the_same(table, at, table.values(words))]
        if others:
            raise UsageError(
                f"{_list(table, sorted([words, *others]))} of {table.path} may hold the labels: choose one by "
                f"{flag('labels')}."
            )
        return words, ""
    texts = [at for at in columns if table.is_text(at)]
    if len(texts) == 1 and _recurs(table, texts[0]):
        return texts[0], _taken(table, texts[0], "the only one of words")
    # Whichever holds the labels, others must become numbers first.
    table.check_texts([at for at in texts if plain or not table.has_categories(at)])
    if not any(re.search("[a-z]", name) for name in names) and len(columns) > 1:
        ends = [at for at in (columns[0], columns[-1]) if at not in table.texts and _like_classes(table.values(at))]
        if len(ends) == 1:
            return ends[0], _taken(table, ends[0], "whose values look like classes")
    if _is_unlabelled(table, [names[at] for at in columns if names]):
        return None, f"{table.path} is taken to have no labels: all its {len(columns)} columns are features"
    raise UsageError(
        f"it is not clear which column of {table.path} holds the labels: name it by {flag('labels')}; "
        f"{_choices(table)}."
    )


def _taken(table: Table, at: int, why: str) -> str:
    return f"{table.called(at)} of {table.path}, {why}, is taken for the labels"


def _spoken(name: str) -> str:
    return re.sub(r"[ _.-]+", " ", name).strip().lower()


def _is_unlabelled(table: Table, names: list[str]) -> bool:
    stems = {re.sub(r"\d+", "0", name) for name in names}
    numbered = len(names) > 1 and len(stems) == 1 and bool(re.search("[a-z].*0", stems.pop()))
    return numbered or bool(_UNLABELLED & set(re.split(r"[^a-z]+", table.path.name.split(".")[0].lower())))


def _numbers_rows(table: Table, at: int) -> bool:
    """Whether a column is called an index and nearly all its values differ; or counts, in a table without names."""
    if table.names:
        name = table.names[at].strip()
        if not _NUMBERING.fullmatch(name) and not _CAMEL.fullmatch(name):
            return False
        return _share_of_different(table, at) > 0.9
    if at != table.columns[0] or len(table.columns) < 3 or at in table.texts or len(table) < 3:
        return False
    values = table.values(at)
    if values.dtype.kind != "i":
        return False
    counts = bool((np.diff(values) == 1).all())
    # Numbers of patients and the like: whole, nearly all different, and the only such column.
    return counts or (
        len(table) > 20
        and _share_of_different(table, at) > 0.9
        and not any(_share_of_different(table, other) > 0.5 for other in table.columns[1:] if other not in table.texts)
    )


def _dates_rows(table: Table, at: int) -> bool:
    """Whether nearly every row has a date of its own there, as in a time series."""
    dates = at in table.texts and all(is_date(value) for value in table.texts[at].values if value)
    return dates and _share_of_different(table, at) > 0.9


def _names_rows(table: Table, at: int) -> bool:
    """Whether a column has names, tickets or free text, from which nothing general is learnt."""
    texts = table.texts.get(at)
    if (
        texts is None
        or 10 * texts.odd[1] < len(table) - texts.missing[1]
        or (texts.words and not table.has_categories(at))
    ):
        return False
    odd = sum(number is None for number in texts.numbers)
    return odd > max(_LISTED, texts.odd[1] // 2)


def _share_of_different(table: Table, at: int) -> float:
    """Of the rows; 0 for numbers with decimals, which number nothing."""
    if at in table.texts:
        return len(table.texts[at].values) / len(table)
    values = np.concatenate([frame[at].dropna().to_numpy() for frame in table.frames])
    whole = values.dtype.kind != "f" or (values == np.round(values)).all()
    return len(pd.unique(values)) / len(table) if whole else 0.0


def _recurs(table: Table, at: int) -> bool:
    different = len(table.texts[at].values)
    return 1 < different <= max(len(table) // 2, 10)


def _like_classes(values: Array) -> bool:
    """Whether these are whole numbers, few different ones, and close together."""
    different = np.unique(values)
    if (different != np.round(different)).any():
        return False
    return 1 < len(different) <= min(_FEW, max(len(values) // 2, 2)) and np.ptp(different) < 2 * len(different)


def _says_the_same(table: Table, at: int, y: Array) -> bool:
    """Whether a column is the labels once more, in other words: class 0 beside setosa."""
    named = bool(table.names) and _spoken((table.names or [])[at]) in _LABELS
    if not named and not table.is_text(at):
        return False
    codes = table.texts[at].codes if at in table.texts else pd.factorize(table.values(at))[0]
    labels = pd.factorize(y)[0]
    different = len(np.unique(codes))
    pairs = len(np.unique(codes.astype(np.int64) * (int(labels.max()) + 1) + labels))
    return 1 < different == int(labels.max()) + 1 == pairs <= len(y) // 2


def _choices(table: Table) -> str:
    if table.names:
        shown: Callable[[int], str] = lambda at: (table.names or [])[at] or f"(column {at + 1})"  # noqa: E731
        listed = [shown(at) for at in table.columns]
        if len(listed) > _LISTED:
            listed = [*listed[:3], "...", *listed[-3:]]
        return f"its columns are {', '.join(listed)}; none says that there are no labels"
    return f"a number from 1 to {table.columns[-1] + 1}, first or last; none says that there are no labels"


def _list(table: Table, columns: list[int]) -> str:
    return " and ".join([", ".join(map(table.called, columns[:-1])), table.called(columns[-1])][len(columns) == 1 :])


Opener = Callable[[Path], Table]


def extract_with_sidecar(
    table: Table, labels: str | None, schema: Schema | None, opened: Opener, behavior: Behavior
) -> Content:
    """Extract features and labels like `content`, but use all columns as features if another file has the labels.

    That is the file that `labels` names, or, beside a table without labels of its own, one with a usual name and as
    many rows.
    """
    opened, notes = cache(opened), list[str]()
    file = _find_sidecar(table, labels, schema, opened, notes) if labels is not None or behavior.find_sidecars else None
    y = None if file is None else _sidecar_labels(opened(file), table)
    if file is not None and labels is None:
        use, why = ("used", " as its labels") if y is not None else ("not used", ", which has several columns")
        notes.append(f"{use} beside {table.path}: {file.name}{why}.")
    elif file is not None and y is None:
        raise DataError(f"{file} has several columns: leave that of the labels of {table.path} alone.")
    extracted = content(table, labels if y is None else NO_LABELS, schema)
    return replace(extracted, y=extracted.y if y is None else y, notes=(*extracted.notes, *notes))


def _sidecar_labels(other: Table, table: Table) -> Array | None:
    """The only column of the `other` table, beside one that numbers the rows as in `table`."""
    numbers, others = numbering(table), numbering(other)
    if len(other.columns) != len(others) + 1:
        return None
    if numbers and others and not np.array_equal(table.values(numbers[0]), other.values(others[0])):
        raise DataError(f"{other.path} numbers its rows otherwise than {table.path}: bring both into one order.")
    return other.values(next(at for at in other.columns if at not in others))


def _find_sidecar(
    table: Table, labels: str | None, schema: Schema | None, opened: Opener, notes: list[str]
) -> Path | None:
    """The file of the labels, if they are in one of their own."""
    if labels is not None:
        file = table.path.parent / labels
        return file if file.is_file() and labels not in (table.names or ()) else None
    if (schema is not None and (schema.label_column or schema.width)) or has_labels(table):
        return None

    def header(path: Path) -> Stored:
        try:
            return _size(opened(path))
        except AnabranchError:  # it is none of ours
            return Stored((0,), "objects", 0, lambda: np.empty(0))

    return labels_beside(table.path, _size(table), header, None, notes)


def _size(table: Table) -> Stored:
    """Its rows and columns, without those that number the rows."""
    width = len(table.columns) - len(numbering(table))
    return Stored((len(table), width), "numbers", 0, lambda: np.empty(0))
