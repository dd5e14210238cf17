"""The column types and writing conventions of a training table, which are stored with a run.

This module does not import pandas, so that opening a run stays fast.
"""

from dataclasses import asdict, dataclass
from typing import Any, Literal

ColumnType = Literal["numeric", "categorical", "date", "identifier", "ignored"]
"""How a table column is used. Identifiers and ignored columns are not features."""

FEATURE_TYPES: tuple[ColumnType, ...] = ("numeric", "categorical", "date")


@dataclass(frozen=True)
class ColumnSchema:
    """The type of one table column, and how its cells are written.

    Attributes:
        name: Name in the header, or "" if the column has none.
        position: Index of the column in the training table, counted from 0. It is -1 for labels that were given
            separately.
        type: How the column is used.
        reason: Why the column has this type, such as "row numbers". Empty if that is obvious.
        dtype: pandas dtype of the column if the table declared one, as DataFrames and Parquet files do, such as
            "int64", "bool" or "str". For a `category` column, this is the dtype of its categories. "" for text files.
        decimal: Decimal mark of a numeric column. The other mark separates thousands.
        grouped: Whether the numbers have thousands separators.
        unit: Percent sign, currency or unit that is removed from the numbers, so that "12%" is read as 12. It is
            "duration" for time spans and times of day, which are read as seconds.
        day_first: Whether the date 01/02/2020 is in February.
        zone: Time zone of the dates, whose local time is used. Empty if the dates are taken as written.
        missing_words: Words that stand for a missing number or date, besides the usual ones such as "NA".
        fragile_share: Share of the rows whose category, such as "None", `pandas.read_csv` would read as missing.
        spellings: Numeric labels as they are written, such as "1.0", if that is not as plain integers.
        notation: "marked" if numbers may be written as (5) or 5- for -5, or as limits such as <5. "compact" for dates
            such as 20240131, and "month first" for dates such as 01/31/2024.
    """

    name: str
    position: int
    type: ColumnType
    reason: str = ""
    dtype: str = ""
    decimal: str = "."
    grouped: bool = False
    unit: str = ""
    day_first: bool = False
    zone: str = ""
    missing_words: tuple[str, ...] = ()
    fragile_share: float = 0.0
    spellings: tuple[str, ...] = ()
    notation: str = ""

    @property
    def title(self) -> str:
        """The column's name, or "column 3" if it has none."""
        return self.name or f"column {self.position + 1}"


@dataclass(frozen=True)
class TableSchema:
    """The types of a table's columns, inferred once from the training data and applied to all later data.

    Attributes:
        columns: All columns except the target, in the order of the table.
        target: Column of the labels or regression targets, if the table has one. It is "categorical" if its labels
            are kept exactly as written, and "numeric" if they are numbers, which may still be classes.
    """

    columns: tuple[ColumnSchema, ...]
    target: ColumnSchema | None = None

    @property
    def features(self) -> tuple[ColumnSchema, ...]:
        """The columns that are model inputs, one for each column of `Content.x`."""
        return tuple(column for column in self.columns if column.type in FEATURE_TYPES)

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict from which `from_json` restores the schema."""
        return {"columns": list(map(_as_json, self.columns)), "target": self.target and _as_json(self.target)}

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "TableSchema":
        """Restore the schema from the dict that `as_json` returned."""
        return cls(tuple(map(_from_json, content["columns"])), content["target"] and _from_json(content["target"]))


def _as_json(column: ColumnSchema) -> dict[str, Any]:
    """Return the fields of `column` that differ from their defaults, which keeps the files of wide tables small."""
    return {name: value for name, value in asdict(column).items() if value != getattr(ColumnSchema, name, None)}


def _from_json(content: dict[str, Any]) -> ColumnSchema:
    words: dict[str, Any] = {name: tuple(content.get(name, ())) for name in ("missing_words", "spellings")}
    return ColumnSchema(**content | words)
