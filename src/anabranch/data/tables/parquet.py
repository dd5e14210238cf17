"""Reader for Apache's binary table formats: `.parquet`, `.feather` and `.arrow`."""

import re
from collections.abc import Container, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pandas as pd

from anabranch.data.formats.arrow_files import PARQUET_MAGIC, open_arrow_file
from anabranch.data.formats.content import Content, Schema
from anabranch.data.tables.extraction import extract_content, extract_with_sidecar
from anabranch.data.tables.table import Table, downcast_frame, table_from_frame
from anabranch.data.tables.text import translate_read_errors
from anabranch.data.tensors import Origin
from anabranch.errors import DataError

_CHUNK_CELLS = 1 << 20


def read_parquet(path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content:
    """Read features and labels from a Parquet or Feather file.

    See `extraction.extract_with_sidecar` for how the columns are selected.
    """
    schema = schema or Schema(encoding=None)
    typed = schema.is_typed
    table, notes = next(_iter_tables(path, {labels, *schema.keep}, typed=typed))
    content = extract_with_sidecar(table, labels, schema, partial(_open_table, typed=typed))
    origin = None if content.rows is None else Origin("index", content.rows)
    return replace(content, notes=(*notes, *content.notes), origin=origin)


def read_parquet_chunks(path: Path, labels: str | None, schema: Schema) -> Iterator[Content]:
    """Read the rows to predict from a Parquet file in chunks, or from a Feather file at once."""
    if schema.table is None:  # Without stored types, the result depends on all rows.
        yield read_parquet(path, labels, schema)
        return
    for table, notes in _iter_tables(path, {labels, *schema.keep}, typed=True, chunked=True):
        content = extract_content(table, labels, schema)
        yield replace(content, notes=(*notes, *content.notes))


def _open_table(path: Path, *, typed: bool) -> Table:
    return next(_iter_tables(path, (), typed=typed))[0]


def _iter_tables(
    path: Path, wanted: Container[str | None], *, typed: bool, chunked: bool = False
) -> Iterator[tuple[Table, list[str]]]:
    """Yield a Parquet or Feather table, whole or in chunks, with notes for the user.

    The index columns saved by pandas are dropped unless they are `wanted`.
    """
    first = 0
    for arrow_table in _iter_arrow_tables(path, chunked=chunked):
        saved = (arrow_table.schema.pandas_metadata or {}).get("index_columns", [])
        index = [
            name for name in saved if isinstance(name, str) and name in arrow_table.column_names and name not in wanted
        ]
        notes = [
            f"Ignoring the index '{name}' of {path}. To use it as a feature, save table.reset_index() instead."
            for name in index
            if not re.fullmatch(r"__index_level_\d+__", name)  # pandas stores an unnamed index under this name.
        ]
        with translate_read_errors(path):
            table = _from_arrow(path, arrow_table.drop_columns(index), first, typed=typed)
        first += len(table)
        yield table, notes


def _iter_arrow_tables(path: Path, *, chunked: bool) -> Iterator[Any]:
    with open_arrow_file(path) as (file, magic):
        import pyarrow
        from pyarrow import feather, parquet

        if not magic.startswith(PARQUET_MAGIC):
            yield feather.read_table(file)
        elif chunked:
            reader = parquet.ParquetFile(file)
            for batch in reader.iter_batches(max(1, _CHUNK_CELLS // max(1, len(reader.schema_arrow)))):
                yield pyarrow.Table.from_batches([batch])
        else:
            yield parquet.read_table(file)


def _from_arrow(path: Path, arrow_table: Any, first: int, *, typed: bool) -> Table:
    """Convert a pyarrow table that starts at row `first` to a `Table`, rejecting nested and binary columns."""
    from pyarrow import types

    for column in arrow_table.schema:
        if types.is_nested(column.type) or types.is_binary(column.type):
            raise DataError(
                f"Column '{column.name}' of {path} has the unsupported type {column.type}. Save images as files, "
                "and lists as one column per element."
            )
    names = tuple(arrow_table.column_names)
    numbered = arrow_table.rename_columns([str(index) for index in range(len(names))])
    frame: pd.DataFrame = numbered.to_pandas(ignore_metadata=True, integer_object_nulls=True)
    frame.columns = range(len(names))
    # Parquet itself keeps only the categories of text columns.
    described = (arrow_table.schema.pandas_metadata or {}).get("columns", [])
    categorical = {column["field_name"] for column in described if column["pandas_type"] == "categorical"}
    for index in (index for index, name in enumerate(names) if name in categorical):
        frame[index] = frame[index].astype("category")
    table = table_from_frame(frame, typed=True)
    frame = table.frames[0] if typed else numbered.to_pandas(ignore_metadata=True).set_axis(frame.columns, axis=1)
    frames = [downcast_frame(frame, len(names))]
    return replace(table, path=path, frames=frames, names=names, locate_row=lambda row: f"row {first + row + 1}")
