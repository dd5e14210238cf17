"""The columns of a table: numbers as they are, and texts, which may be numbers in the dress of some country."""

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
import numpy.typing as npt
import pandas as pd

from anabranch.data.encoding import Words
from anabranch.data.formats.tables.numerals import (
    NO_CLASS,
    decimal_signs,
    is_date,
    is_measure,
    is_missing,
    is_number,
    number,
)
from anabranch.data.tensors import Array
from anabranch.errors import DataError, flag

_OF_DATES = f"such as the month or the days since the first, or leave it out by {flag('ignore')}."
_OF_SEVERAL = "in a column each, as table[column].str.split(expand=True) does in pandas."
_OF_WORDS = f"as pandas.get_dummies does, leave it out, or name it by {flag('labels')} if it holds the labels."
_TRUTHS = {"false": 0, "true": 1}
_SHOWN = 60  # letters of a cell, in a sentence
_WHOLE: tuple[type[np.integer[Any]], ...] = (np.uint8, np.int16, np.int32)


def shrunk(frame: pd.DataFrame, width: int) -> pd.DataFrame:
    """The first `width` columns, whole numbers in the smallest type that holds them."""
    if not len(frame):
        return frame[range(width)]
    is_whole = np.array([kind == np.int64 for kind in frame.dtypes.array[:width]])
    whole, others = np.flatnonzero(is_whole), np.flatnonzero(~is_whole)
    parts = [frame[others]] if len(others) else []
    if len(whole):
        values = frame[whole].to_numpy()
        least, most = values.min(axis=0), values.max(axis=0)
        left = np.ones(len(whole), dtype=bool)
        for kind in (*_WHOLE, np.int64):
            fits = left & (least >= np.iinfo(kind).min) & (most <= np.iinfo(kind).max)
            if fits.any():
                small = (values if fits.all() else values[:, fits]).astype(kind)
                parts.append(pd.DataFrame(small, columns=whole[fits], index=frame.index))
            left &= ~fits
    return pd.concat(parts, axis=1) if len(parts) > 1 else parts[0]


def kinds_of(frame: pd.DataFrame) -> dict[int, np.dtype[Any]]:
    """The type of each column; a frame that is asked for one after the other takes its time."""
    return dict(zip(frame.columns.tolist(), frame.dtypes.array, strict=True))


@dataclass
class Texts:
    """A column of texts: the different ones, the numbers that they are, and which of them each row has."""

    values: list[str]
    numbers: list[float | int | None]
    codes: npt.NDArray[np.int64]

    def first(self, wrong: Iterable[bool]) -> tuple[int, int]:
        """The first row whose text is `wrong`, -1 if there is none, and how many such rows there are."""
        rows = np.flatnonzero(np.asarray(list(wrong), dtype=bool)[self.codes])
        return (int(rows[0]) if rows.size else -1), int(rows.size)

    @cached_property
    def missing(self) -> tuple[int, int]:
        """The first row without a value, and how many there are."""
        return self.first(is_missing(value) for value in self.values)

    @cached_property
    def odd(self) -> tuple[int, int]:
        """The first row with something else than a number, and how many there are."""
        pairs = zip(self.values, self.numbers, strict=True)
        return self.first(each is None and not is_missing(value) for value, each in pairs)

    @property
    def words(self) -> bool:
        """Whether this is a column of words, not one of numbers with a few faults."""
        return 2 * self.odd[1] > len(self.codes) - self.missing[1]

    @property
    def one_word(self) -> bool:
        """Whether all rows have the same, which is no number in a strange dress."""
        return len(self.values) == 1 and not any(sign.isdigit() for sign in self.values[0])

    def array(self) -> Array:
        """The numbers, of which none is missing."""
        whole = all(isinstance(each, int) and abs(each) < 2**63 for each in self.numbers)
        return np.asarray(self.numbers, dtype=np.int64 if whole else np.float64)[self.codes]


@dataclass
class Table:
    """A table as it was parsed.

    Attributes:
        path: its file.
        frames: the rows, in pieces; the columns are numbered from 0.
        names: of the columns, None where there are none.
        place: says where a person finds a row: "line 7".
        decimal: the decimal sign, if it is known.
        check_rows: refuses rows that are too short, whose last cells look like gaps.
    """

    path: Path
    frames: list[pd.DataFrame]
    names: Sequence[str] | None
    place: Callable[[int], str]
    decimal: str | None = None
    check_rows: Callable[[], object] = tuple
    texts: dict[int, Texts] = field(init=False)
    columns: list[int] = field(init=False)

    def __post_init__(self) -> None:
        self._kinds = list(map(kinds_of, self.frames))
        every = sorted(self._kinds[0]) if self._kinds else []
        raw = {at: self._split(at) for at in every if self._kinds[0][at].kind not in "biuf"}
        decimal = self.decimal or self._decimal(raw)
        self.texts = {
            at: Texts(values, [number(value, decimal) for value in values], codes)
            for at, (values, codes) in raw.items()
            if any(values)  # a column without any value is there for a separator at the end of lines
        }
        self.columns = [at for at in every if at not in raw or at in self.texts]

    def __len__(self) -> int:
        return sum(map(len, self.frames))

    def _split(self, at: int) -> tuple[list[str], npt.NDArray[np.int64]]:
        column = pd.concat([frame[at] for frame in self.frames]).astype(object)
        codes, found = pd.factorize(column.where(column.notna(), ""))
        # Blanks, and letters that are put together of two signs, make no other word.
        same, values = pd.factorize(np.array([normalize("NFC", str(each)).strip() for each in found], dtype=object))
        return [str(value) for value in values], same[codes]

    def _decimal(self, raw: dict[int, tuple[list[str], npt.NDArray[np.int64]]]) -> str:
        """The sign that this table's numbers must have."""
        if any(kind.kind == "f" for kinds in self._kinds for kind in kinds.values()):
            return "."
        signs = decimal_signs(value for values, _ in raw.values() for value in values)
        for at, (values, codes) in raw.items():
            for code, value in enumerate(values):
                if not signs and "," in value and number(value, ".") != number(value, ","):
                    row = int(np.argmax(codes == code))
                    raise DataError(
                        f"{self.path} has '{value}' in {self.place(row)}, {self.called(at)}, which may be "
                        f"{number(value, '.')} or {number(value, ',')}: write it as one of these in the file."
                    )
        return "," if signs == {","} else "."

    def called(self, at: int) -> str:
        """A column as a sentence names it."""
        return f"column '{self.names[at]}'" if self.names and self.names[at] else f"column {at + 1}"

    def is_text(self, at: int) -> bool:
        """Whether a column holds words."""
        return at in self.texts and self.texts[at].words

    def values(self, at: int) -> Array:
        """A column as it is, for labels: numbers, or texts."""
        texts = self.texts.get(at)
        if texts is None:
            array = np.concatenate([frame[at].to_numpy() for frame in self.frames])
            self._check_finite(array[:, None], [at], 0)
            if array.dtype.kind == "b":
                return array.astype(np.str_)
            wide = {"f": np.float64, "i": np.int64, "u": np.uint64 if array.dtype == np.uint64 else np.int64}
            return array.astype(wide[array.dtype.kind])
        if texts.odd[1] == 0:
            self.check_texts([at])
            return texts.array()
        row, count = texts.first(value.lower() in NO_CLASS for value in texts.values)
        if count:
            raise self._missing(at, row, count)
        return np.asarray(texts.values, dtype=np.str_)[texts.codes]

    def features(self, columns: list[int]) -> Array:
        """Columns of numbers as one array [rows, columns] of the smallest type; the table is empty afterwards."""
        self.check_texts(columns)
        written = {at: self.texts[at].array() for at in columns if at in self.texts}
        native = {at: to for to, at in enumerate(columns) if at not in written}
        kinds = {array.dtype for array in written.values()}
        kinds |= {kind for kinds in self._kinds for at, kind in kinds.items() if at in native}
        dtype = np.result_type(*(np.uint8 if kind.kind == "b" else kind for kind in kinds))
        result = np.empty((len(self), len(columns)), dtype)
        for to, at in enumerate(columns):
            if at in written:
                result[:, to] = written[at]
        begin = 0
        while self.frames:  # one by one, so that they are not all there twice
            frame, kinds_here = self.frames.pop(0), self._kinds.pop(0)
            part = result[begin : begin + len(frame)]
            for kind in set(kinds_here.values()):  # pandas makes objects of numbers and truth values together
                same = [at for at in native if kinds_here[at] == kind]
                part[:, [native[at] for at in same]] = frame[same].to_numpy()
            self._check_finite(part, columns, begin)
            begin += len(frame)
        return _smallest(result) if written else result

    def has_gaps(self, columns: list[int]) -> bool:
        """Whether a value is missing in one of them."""
        wanted = set(columns)
        if not wanted <= set(self.columns) or any(self.texts[at].missing[1] for at in wanted & self.texts.keys()):
            return True
        floats = [at for at in columns if any(kinds[at].kind == "f" for kinds in self._kinds)]
        return bool(floats) and any(np.isnan(frame[floats].to_numpy()).any() for frame in self.frames)

    def has_categories(self, at: int) -> bool:
        """Whether a column holds words that are no dates, measures or lists of numbers."""
        if not self.is_text(at):
            return False
        texts = self.texts[at]
        odd = [
            value for value, n in zip(texts.values, texts.numbers, strict=True) if n is None and not is_missing(value)
        ]
        return not all(is_date(value) or is_measure(value) or all(map(is_number, value.split())) for value in odd)

    def written(self, at: int) -> tuple[list[str], npt.NDArray[np.int64]]:
        """The different texts of any column, all gaps being "", and which of them each row has."""
        values, codes = (self.texts[at].values, self.texts[at].codes) if at in self.texts else self._split(at)
        values = [value if at in self.texts else value.removesuffix(".0") for value in values]
        same, distinct = pd.factorize(
            np.array(["" if value.lower() in NO_CLASS else value for value in values], object)
        )
        return distinct.tolist(), same[codes]

    def coded(self, columns: list[int], of_words: Container[int]) -> tuple[Array, Words]:
        """Columns as one array in which gaps are NaN, and those `of_words` have the numbers of their words; and these.

        Raises:
            DataError: another one holds text or an infinite value, or a row is too short.
        """
        if self.has_gaps(self.columns[-1:]):
            self.check_rows()
        x, words = np.full((len(self), len(columns)), np.nan), dict[int, list[str]]()
        for to, at in enumerate(columns):
            if at in of_words:
                words[to], x[:, to] = self.written(at)
            elif texts := self.texts.get(at):
                truths = [_TRUTHS.get(value.lower()) for value in texts.values]
                logical = all(n is not None or is_missing(value) for value, n in zip(texts.values, truths, strict=True))
                if texts.odd[1] and not logical:
                    self.check_texts([at])
                x[:, to] = np.array(truths if logical else texts.numbers, np.float64)[texts.codes]
            elif at in self.columns:
                x[:, to] = np.concatenate([frame[at].to_numpy() for frame in self.frames])
        self._check_finite(np.where(np.isnan(x), 0, x), columns, 0)
        return x, words

    def _check_finite(self, part: Array, columns: list[int], begin: int) -> None:
        if part.dtype.kind == "f" and not (finite := np.isfinite(part)).all():
            row, to = np.argwhere(~finite)[0]
            if np.isnan(part[row, to]):
                raise self._missing(columns[to], begin + int(row), int(np.isnan(part).sum()))
            raise DataError(
                f"{self.path} has an infinite value in {self.place(begin + int(row))}, {self.called(columns[to])}: "
                "correct it, or leave that row out."
            )

    def check_texts(self, columns: list[int]) -> None:
        """Say what is wrong with columns that hold texts instead of numbers."""
        found = [at for at in columns if at in self.texts]
        for at in found:
            texts = self.texts[at]
            row, count = texts.odd
            value = texts.values[texts.codes[row]]
            if texts.words and not is_measure(value) and not is_number(value):
                several = len(parts := value.split()) > 1 and all(map(is_number, parts))
                remedy = _OF_SEVERAL if several else _OF_DATES if is_date(value) else _OF_WORDS
                shown = value if len(value) <= _SHOWN else f"{value[:_SHOWN]}…"
                raise DataError(
                    f"{self.path} has {'several numbers in each cell of' if several else 'text in'} {self.called(at)} "
                    f"('{shown}' in {self.place(row)}): {'put them' if several else 'make numbers of it,'} {remedy}"
                )
            if count:
                raise DataError(
                    f"{self.path} has '{value}' in {self.place(row)}, {self.called(at)}, where a number belongs: "
                    f"{_remedy(value)}."
                )
        lacking = [at for at in found if self.texts[at].missing[1]]
        if lacking:
            raise self._missing(
                lacking[0], self.texts[lacking[0]].missing[0], sum(self.texts[at].missing[1] for at in lacking)
            )

    def _missing(self, at: int, row: int, count: int) -> DataError:
        value = self.texts[at].values[self.texts[at].codes[row]] if at in self.texts else ""
        shown = f" ('{value}')" if value else ""
        more = f", and {count - 1} more such cell{'s' * (count > 2)}" if count > 1 else ""
        return DataError(
            f"{self.path} has no value{shown} in {self.place(row)}, {self.called(at)}{more}: fill it in, or leave such "
            "rows out."
        )


def of_frame(frame: pd.DataFrame) -> Table:
    """A table that a program has; its index is no column."""
    names = None if isinstance(frame.columns, pd.RangeIndex) else tuple(map(str, frame.columns))
    columns = {
        at: column.to_numpy(None if isinstance(column.dtype, np.dtype) and column.dtype.kind in "biuf" else object)
        for at, (_, column) in enumerate(frame.items())
    }
    return Table(Path("the table"), [pd.DataFrame(columns)], names, "row {}".format, ".")


def _remedy(value: str) -> str:
    if is_measure(value):
        return "leave out the unit, in the whole column"
    if is_number(value):
        return "use one decimal sign in the whole table"
    return "correct it, or leave that row out"


def _smallest(array: Array) -> Array:
    if array.dtype.kind != "i" or not array.size:
        return array
    least, most = array.min(), array.max()
    fitting = (kind for kind in _WHOLE if np.iinfo(kind).min <= least and most <= np.iinfo(kind).max)
    return array.astype(next(fitting, np.int64))
