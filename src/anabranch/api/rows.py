"""Reading of new data for a trained model, in chunks of bounded size."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np

from anabranch.data.formats.catalogue import TABLE_SUFFIXES, TEXT_SUFFIXES, format_suffix, read_content
from anabranch.data.formats.content import Content, Header, Schema
from anabranch.data.formats.images.files import is_image_file
from anabranch.data.lazy.samples import array_of
from anabranch.data.sources import SOURCES, resolve_data_path
from anabranch.data.tables.frames import frame_content, is_frame
from anabranch.data.tensors import Origin
from anabranch.errors import DataError, UsageError, flag

_CHUNK_VALUES = 1 << 22
_ARROW_SUFFIXES = (".parquet", ".feather", ".arrow")


def iter_prediction_chunks(
    rows: Any, labels: str | None, schema: Schema, header: Header | None, values_per_row: int = 1
) -> Iterator[Content]:
    """Yield the rows to predict in chunks, with each row's line number, file name or index.

    If the source has a test set, its rows come last. Text tables, Parquet files and memory-mapped arrays need not fit
    in memory.

    Args:
        rows: Path, dataset name or in-memory data.
        labels: Column that held the labels in training.
        schema: Columns of the training data.
        header: Whether a text table has a header row. Default: detect it.
        values_per_row: Number of values that a row grows to, such as its one-hot inputs or its class probabilities.
    """
    contents = (
        _read_rows(os.fspath(rows), labels, schema, header)
        if isinstance(rows, str | os.PathLike)
        else [_convert_rows(rows, schema)]
    )
    count = 0
    for content in contents:
        if schema.keep and not content.raw_cells:
            raise UsageError(f"{flag('keep')} selects table columns, but the data is not a table. Remove the option.")
        for x, y, origin in (
            (content.x, content.y, content.origin),
            (content.x_test, content.y_test, content.origin_test),
        ):
            if x is None or not x.size:
                continue
            origin = origin or Origin("index", count + np.arange(len(x)))
            y = None if y is None or y.size != len(x) else y.reshape(-1)
            for part in _split_evenly(len(x), max(1, _CHUNK_VALUES // max(x[0].size, values_per_row))):
                yield replace(
                    content,
                    x=x[part],
                    y=None if y is None else y[part],
                    origin=replace(origin, places=origin.places[part]),
                    raw_cells={name: cells[part] for name, cells in content.raw_cells.items()},
                )
            count += len(x)
    if not count:
        raise DataError("The input has no rows to predict. Pass at least one row.")


def _split_evenly(count: int, limit: int) -> Iterator[slice]:
    """Split `count` rows into slices of at most `limit`, avoiding a single last row, which some modules reject."""
    parts = -(-count // limit)
    return (slice(*bounds) for bounds in pairwise(count * part // parts for part in range(parts + 1)))


def _read_rows(name: str, labels: str | None, schema: Schema, header: Header | None) -> Iterator[Content]:
    if name in SOURCES:
        parts = SOURCES[name]()
        for part in filter(None, (parts.train, parts.test)):
            yield Content(part.features.numpy(), None if part.labels is None else part.labels.numpy())
    elif format_suffix(path := resolve_data_path(name)) in TEXT_SUFFIXES and path.is_file():
        from anabranch.data.tables.delimited import read_table_chunks  # imports pandas

        yield from read_table_chunks(path, labels, schema, header)
    elif format_suffix(path) in _ARROW_SUFFIXES and path.is_file():
        from anabranch.data.tables.parquet import read_parquet_chunks  # imports pandas

        yield from read_parquet_chunks(path, labels, schema)
    elif is_image_file(path):
        from anabranch.data.formats.images.decode import read_images

        x, notes = read_images([path], path.parent)
        yield Content(x, origin=Origin("file", np.array([name])), notes=tuple(notes))
    else:
        yield read_content(path, labels if format_suffix(path) in TABLE_SUFFIXES else None, schema)


def _convert_rows(rows: Any, schema: Schema) -> Content:
    records = isinstance(rows, list) and any(isinstance(row, Mapping) for row in rows[:1])
    try:
        if not is_frame(rows) and (schema.encoding or records or isinstance(rows, Mapping)):
            import pandas as pd

            single = isinstance(rows, Mapping) and not any(map(np.ndim, rows.values()))
            rows = pd.DataFrame([rows] if single else rows)
        elif not is_frame(rows) and (rows := array_of(rows)).ndim < 2 and schema.width != 1:
            raise ValueError(f"Expected at least 2 dimensions, got shape {list(rows.shape)}")
    except (TypeError, ValueError) as error:
        raise UsageError(
            f"Cannot convert the data for prediction to rows of features ({error}). Pass an array with one row per "
            "example, a DataFrame or a path."
        ) from error
    return frame_content(rows, None, schema) if is_frame(rows) else Content(rows)
