"""Rows that a trained model is asked about, some at a time: tables of text and mapped arrays need not fit in memory."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from anabranch.data.formats.catalogue import NAMED, OF_TEXT, content_of, ending
from anabranch.data.formats.content import Content, Header, Schema
from anabranch.data.formats.pictures.files import is_picture
from anabranch.data.lazy.samples import array_of
from anabranch.data.program.frames import frame_content, is_frame
from anabranch.data.sources import SOURCES, existing
from anabranch.data.tensors import Origin
from anabranch.errors import DataError, UsageError

_VALUES = 1 << 22  # of a part


def in_parts(rows: Any, labels: str | None, schema: Schema, header: Header | None) -> Iterator[Content]:
    """All `rows`, each with its origin; those of a test part come last."""
    wholes = (
        _stored(os.fspath(rows), labels, schema, header)
        if isinstance(rows, str | os.PathLike)
        else [_given(rows, schema)]
    )
    count = 0
    for whole in wholes:
        for x, y, origin in ((whole.x, whole.y, whole.origin), (whole.x_test, whole.y_test, whole.origin_test)):
            if x is None or not x.size:
                continue
            origin, step = origin or Origin("index", count + np.arange(len(x))), max(1, _VALUES // x[0].size)
            y = None if y is None or y.size != len(x) else y.reshape(-1)
            for part in (slice(start, start + step) for start in range(0, len(x), step)):
                here = replace(origin, places=origin.places[part])
                yield replace(whole, x=x[part], y=None if y is None else y[part], origin=here)
            count += len(x)
    if not count:
        raise DataError("there are no rows to predict: give some.")


def _stored(name: str, labels: str | None, schema: Schema, header: Header | None) -> Iterator[Content]:
    if name in SOURCES:
        parts = SOURCES[name]()
        for part in filter(None, (parts.train, parts.test)):
            yield Content(part.features.numpy(), None if part.labels is None else part.labels.numpy())
    elif ending(path := existing(name)) in OF_TEXT and path.is_file():
        from anabranch.data.formats.tables.delimited import read_in_parts  # imports pandas

        yield from read_in_parts(path, labels, schema, header)
    elif is_picture(path):
        from anabranch.data.formats.pictures.decode import read_pictures

        x, notes = read_pictures([path], path.parent)
        yield Content(x, origin=Origin("file", np.array([name])), notes=tuple(notes))
    else:
        yield content_of(path, labels if ending(path) in NAMED else None, schema)


def _given(rows: Any, schema: Schema) -> Content:
    records = isinstance(rows, list) and any(isinstance(row, Mapping) for row in rows[:1])
    try:
        if not is_frame(rows) and (schema.encoding or records or isinstance(rows, Mapping)):
            import pandas as pd

            single = isinstance(rows, Mapping) and not any(map(np.ndim, rows.values()))
            rows = pd.DataFrame([rows] if single else rows)
        elif not is_frame(rows) and (rows := array_of(rows)).ndim < 2 and schema.width != 1:
            raise ValueError(f"their shape is {list(rows.shape)}")
    except (TypeError, ValueError) as error:
        raise UsageError(f"these are no rows ({error}): give an array [n, …], a data frame or a path.") from error
    return frame_content(rows, None, schema) if is_frame(rows) else Content(rows)
