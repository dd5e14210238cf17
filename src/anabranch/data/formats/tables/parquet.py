"""Reader for Apache's binary table formats: `.parquet`, `.feather` and `.arrow`."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.content import Content, Schema
from anabranch.data.formats.tables.roles import extract_with_sidecar
from anabranch.data.formats.tables.table import Table, downcast_frame
from anabranch.data.formats.tables.text import translate_read_errors
from anabranch.errors import DataError, UsageError


def read_parquet(
    path: Path, labels: str | None = None, schema: Schema | None = None, /, *, behavior: Behavior = CURRENT
) -> Content:
    """Read features and labels from a Parquet or Feather file.

    See `roles.extract_with_sidecar` for how the columns are selected.
    """
    index = list[str]()
    content = extract_with_sidecar(_open_table(path, labels, index), labels, schema, _open_table, behavior)
    notes = [
        f"Ignoring the index '{name}' of {path}. To use it as a feature, save table.reset_index() instead."
        for name in index
        if not re.fullmatch(r"__index_level_\d+__", name)  # pandas stores an unnamed index under this name.
    ]
    return replace(content, notes=(*notes, *content.notes))


def _open_table(path: Path, labels: str | None = None, dropped: list[str] | None = None) -> Table:
    """Read a Parquet or Feather table, dropping the index columns saved by pandas.

    An index column is kept if `labels` names it.

    The names of the dropped columns are appended to `dropped`.
    """
    try:
        import pyarrow
        from pyarrow import feather, parquet
    except ImportError as error:
        raise UsageError(
            f"Reading {path} requires pyarrow. Install it with: pip install 'anabranch[parquet]'"
        ) from error
    with translate_read_errors(path):
        with path.open("rb") as file:
            is_parquet = file.read(4) == b"PAR1"
            file.seek(0)
            try:
                arrow_table = parquet.read_table(file) if is_parquet else feather.read_table(file)
            except (pyarrow.ArrowInvalid, pyarrow.ArrowNotImplementedError, OSError) as error:
                reason = str(error).strip().splitlines()[0].rstrip(".")
                raise DataError(f"{path} is corrupt ({reason}). Save or download it again.") from error
        saved = (arrow_table.schema.pandas_metadata or {}).get("index_columns", [])
        index = [
            name for name in saved if isinstance(name, str) and name in arrow_table.column_names and name != labels
        ]
        if dropped is not None:
            dropped += index
        return _from_arrow(path, arrow_table.drop_columns(index))


def _from_arrow(path: Path, arrow_table: Any) -> Table:
    """Convert a pyarrow table to a `Table`, rejecting nested and binary columns."""
    from pyarrow import types

    for column in arrow_table.schema:
        if types.is_nested(column.type) or types.is_binary(column.type):
            raise DataError(
                f"Column '{column.name}' of {path} has the unsupported type {column.type}. Save images as files, "
                "and lists as one column per element."
            )
    names = tuple(arrow_table.column_names)
    frame: pd.DataFrame = arrow_table.rename_columns([str(index) for index in range(len(names))]).to_pandas(
        ignore_metadata=True
    )
    frame.columns = range(len(names))
    return Table(path, [downcast_frame(frame, len(names))], names, lambda row: f"row {row + 1}", ".")
