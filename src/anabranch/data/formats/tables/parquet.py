"""Tables in Apache's binary formats: `.parquet`, and `.feather` or `.arrow`."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.content import Content, Schema
from anabranch.data.formats.tables.roles import extract_with_sidecar
from anabranch.data.formats.tables.table import Table, shrunk
from anabranch.data.formats.tables.text import reading
from anabranch.errors import DataError, UsageError


def read_parquet(
    path: Path, labels: str | None = None, schema: Schema | None = None, /, *, behavior: Behavior = CURRENT
) -> Content:
    """Features and labels of a table; `roles.extract_with_sidecar` says where they are.

    Raises:
        DataError: a cell is missing, a column holds no numbers, or the file is damaged.
        UsageError: pyarrow is not installed, the file cannot be read, or it is not clear which column holds the labels.
    """
    index = list[str]()
    found = extract_with_sidecar(_opened(path, labels, index), labels, schema, _opened, behavior)
    notes = [
        f"{path} has '{name}' as the index of its rows, which is left out: save table.reset_index() if it is a feature."
        for name in index
        if not re.fullmatch(r"__index_level_\d+__", name)  # as pandas calls one without a name
    ]
    return replace(found, notes=(*notes, *found.notes))


def _opened(path: Path, labels: str | None = None, left_out: list[str] | None = None) -> Table:
    """The table without the index that pandas may have saved, unless that has the `labels`."""
    try:
        import pyarrow
        from pyarrow import feather, parquet
    except ImportError as error:
        raise UsageError(f"{path} needs pyarrow: install it with  pip install 'anabranch[parquet]'") from error
    with reading(path):
        with path.open("rb") as file:
            whole = file.read(4) == b"PAR1"
            file.seek(0)
            try:
                found = parquet.read_table(file) if whole else feather.read_table(file)
            except (pyarrow.ArrowInvalid, pyarrow.ArrowNotImplementedError, OSError) as error:
                reason = str(error).strip().splitlines()[0].rstrip(".")
                raise DataError(f"{path} is damaged ({reason}): save or fetch it again.") from error
        saved = (found.schema.pandas_metadata or {}).get("index_columns", [])
        index = [name for name in saved if isinstance(name, str) and name in found.column_names and name != labels]
        if left_out is not None:
            left_out += index
        return _table(path, found.drop_columns(index))


def _table(path: Path, found: Any) -> Table:
    """The columns as pandas has them."""
    from pyarrow import types

    for column in found.schema:
        if types.is_nested(column.type) or types.is_binary(column.type):
            raise DataError(
                f"{path} has values of the type {column.type} in column '{column.name}': save the pictures as files, "
                "or lists as one column for each of their numbers."
            )
    names = tuple(found.column_names)
    frame: pd.DataFrame = found.rename_columns([str(at) for at in range(len(names))]).to_pandas(ignore_metadata=True)
    frame.columns = range(len(names))
    return Table(path, [shrunk(frame, len(names))], names, lambda row: f"row {row + 1}", ".")
