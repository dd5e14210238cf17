"""Streaming of tables to CSV and Parquet files, one chunk of rows at a time."""

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, nullcontext
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, TextIO

import numpy as np

from anabranch.errors import UsageError
from anabranch.utils.files import make_folder, replacing
from anabranch.utils.formatting import quote_csv_field
from anabranch.utils.output import write_data_as_utf8

Chunk = Mapping[str, Any]
"""Consecutive rows of a table: a NumPy array or pandas Series for each column name. A DataFrame also works."""

STANDARD_OUTPUT = Path("-")
_PARQUET_SUFFIXES = (".parquet", ".pq")
_OTHER_SUFFIXES = (".feather", ".arrow", ".xlsx", ".xls", ".json", ".jsonl", ".npy", ".npz", ".gz", ".zip")
_NUMBER = re.compile(r"[-+][.,]?\d[\d.,]*(e[-+]?\d+)?%?", re.IGNORECASE)
_CSV_CELLS = 1 << 18  # Cells formatted at a time. Each becomes a Python object.


def is_parquet(path: Path) -> bool:
    """Return whether the name of `path` asks for a Parquet file."""
    return path.suffix.lower() in _PARQUET_SUFFIXES


def is_stream(path: Path) -> bool:
    """Return whether `path` is standard output, a pipe or a device, which cannot be replaced or read back."""
    return path == STANDARD_OUTPUT or (path.exists() and not path.is_file())


def check_table_path(path: Path) -> None:
    """Raise `UsageError` if a table cannot be written in the format that the name of `path` suggests."""
    if path.suffix.lower() in _OTHER_SUFFIXES:
        raise UsageError(f"Cannot write a table as {path.suffix} ({path}). Use a name that ends in .csv or .parquet.")
    if is_parquet(path):
        try:
            import pyarrow  # noqa: F401
        except ImportError as error:
            raise UsageError(f"Writing {path} requires pyarrow. Install it with: pip install pyarrow") from error


def write_table(chunks: Iterable[Chunk], path: Path, float_format: str = "%s") -> int:
    """Write a table to `path` as Parquet or CSV, depending on its suffix, and return the number of rows.

    An existing file is replaced only once the table is complete. None, NaN and NaT are written as missing values.

    Args:
        chunks: Rows of the table. All chunks must have the same columns and dtypes.
        path: Output file, or "-" for standard output.
        float_format: printf format of the floating-point columns in a CSV file.
    """
    check_table_path(path)
    if path == STANDARD_OUTPUT:
        write_data_as_utf8()
        return write_csv(chunks, sys.stdout, float_format)
    make_folder(path.parent)
    with nullcontext(path) if is_stream(path) else replacing(path) as target:
        if is_parquet(path):
            with target.open("wb") as binary:
                return _write_parquet(chunks, binary)
        with target.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
            return write_csv(chunks, file, float_format)


def escape_formulas(cells: Iterable[Any]) -> Any:
    """Return `cells` as an array, with an apostrophe before each text that a spreadsheet would take for a formula."""

    @cache
    def escape(cell: Any) -> Any:
        is_formula = isinstance(cell, str) and cell.lstrip().startswith(("=", "+", "-", "@"))
        return f"'{cell}" if is_formula and not _NUMBER.fullmatch(cell.strip()) else cell

    return np.array([escape(cell) for cell in cells], object)


def write_csv(chunks: Iterable[Chunk], file: TextIO, float_format: str = "%s") -> int:
    """Write a table to the open `file` as CSV with a header, and return the number of rows."""
    count = 0
    for number, chunk in enumerate(chunks):
        if not number:
            file.write(",".join(quote_csv_field(str(name)) for name in chunk) + "\n")
        for columns in _split_rows([_to_array(values) for _, values in chunk.items()]):
            formats, fields = zip(*(_format_column(values, float_format) for values in columns), strict=True)
            line = ",".join(formats) + "\n"  # several times faster than csv.writer, which inspects every field
            # An empty line would be skipped by readers.
            file.write("".join([text if (text := line % row) != "\n" else '""\n' for row in zip(*fields, strict=True)]))
            count += len(columns[0])
    return count


def _to_array(values: Any) -> Any:
    """Convert a column to a NumPy array. Dates and pandas' own dtypes become objects, with None if missing."""
    if isinstance(values.dtype, np.dtype) and values.dtype.kind in "biufU":
        return np.asarray(values)
    import pandas as pd

    column = pd.Series(values, dtype=values.dtype)
    objects = (column.astype(str) if column.dtype.kind == "M" else column).to_numpy(object)
    return np.where(column.isna(), np.array(None), objects)


def _split_rows(columns: list[Any]) -> Iterator[list[Any]]:
    step = max(1, _CSV_CELLS // len(columns))
    for start in range(0, len(columns[0]), step):
        yield [values[start : start + step] for values in columns]


def _format_column(values: Any, float_format: str) -> tuple[str, list[Any]]:
    """Return a printf format and the values to fill in."""
    if values.dtype.kind in "biu":
        return "%s", values.tolist()
    if values.dtype.kind != "f":
        quote = cache(quote_csv_field)
        return "%s", ["" if value is None else quote(str(value)) for value in values.tolist()]
    numbers = list(values) if float_format == "%s" else values.tolist()  # float32 prints shortest as a NumPy scalar
    if np.isnan(values).any():
        return "%s", ["" if value != value else float_format % value for value in numbers]
    return float_format, numbers


def _write_parquet(chunks: Iterable[Chunk], file: BinaryIO) -> int:
    import pyarrow
    from pyarrow import parquet

    count, writer = 0, None
    with ExitStack() as stack:
        for chunk in chunks:
            columns = {str(name): pyarrow.array(values, from_pandas=True) for name, values in chunk.items()}
            # A column of None has no type, which later chunks could not be cast to.
            table = pyarrow.table(
                {
                    name: array.cast("string") if array.type == pyarrow.null() else array
                    for name, array in columns.items()
                }
            )
            writer = writer or stack.enter_context(parquet.ParquetWriter(file, table.schema))
            writer.write_table(table.cast(writer.schema))
            count += len(table)
    return count
