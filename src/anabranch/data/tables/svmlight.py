"""Reader for the sparse LIBSVM and SVMlight format, whose lines are `LABEL INDEX:VALUE INDEX:VALUE ...`."""

import re
from pathlib import Path
from typing import Any

import numpy as np

from anabranch.data.formats.content import Content, Schema
from anabranch.data.tables.schema import ColumnSchema, TableSchema
from anabranch.data.tables.text import open_decompressed, translate_read_errors
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.platforms import get_physical_memory

_NUMBER = rb"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_LINE = re.compile(rb"\s*(?:" + _NUMBER + rb"(?:\s+(?:qid:\d+|\d+:" + _NUMBER + rb"))*\s*)?(?:#.*)?", re.DOTALL)


def read_svmlight(path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content:
    """Read an SVMlight file as dense features, with zeros for omitted entries, and one label per line.

    The file does not state its width or its first index, so both are those of the training file if `schema` has them.
    """
    schema = schema or Schema(encoding=None)
    if labels not in (None, "first", "none"):
        raise UsageError(
            f"Cannot select a label column in the SVMlight file {path}, because the label is always first in each "
            f"line. Remove {flag('labels')}, or pass {flag('labels', 'none')} to ignore the labels."
        )
    from sklearn.datasets import load_svmlight_file  # scikit-learn is slow to import.

    with translate_read_errors(path):
        try:
            with open_decompressed(path) as file:
                sparse, y = load_svmlight_file(file, zero_based=True)
        except ValueError as error:
            raise DataError(_describe_parse_error(path, str(error))) from error
        if not sparse.shape[0]:
            raise DataError(f"Found no data rows in {path}. Provide a file with at least one row.")
        first = 1 if sparse.nnz and sparse.indices.min() > 0 else 0
        known = schema.table.features if schema.table else ()
        if known and known[0].name in (_name(0), _name(1)):
            first = int(known[0].name == _name(1))
        stored, sparse = sparse.count_nonzero(), sparse[:, first:]
        width = len(known) or max(schema.width or len(schema.encoding or ()), sparse.shape[1])
        sparse.resize(sparse.shape[0], width)
        sparse.data = _downcast(sparse.data)
        _check_memory(path, sparse.shape[0], width, sparse.dtype.itemsize)
        notes = []
        if sparse.count_nonzero() < stored:
            notes.append(
                f"Ignoring the features of {path} outside {first} to {first + width - 1}: not used in training."
            )
        table = schema.table
        if table is None and schema.is_typed:
            table = TableSchema(tuple(ColumnSchema(_name(first + index), index, "numeric") for index in range(width)))
        return Content(
            sparse.toarray(), None if labels == "none" else _downcast(y, np.int64), notes=tuple(notes), table=table
        )


def _name(index: int) -> str:
    return f"feature {index}"


def _downcast(values: Array, *dtypes: Any) -> Array:
    """Cast `values` to the first of the integer `dtypes` that represents them exactly, or return them unchanged."""
    for dtype in dtypes or (np.uint8, np.int16, np.int32):
        limits = np.iinfo(dtype)
        if (values == np.round(values)).all() and (values >= limits.min).all() and (values <= limits.max).all():
            return values.astype(dtype)
    return values


def _check_memory(path: Path, rows: int, columns: int, itemsize: int) -> None:
    total_memory = get_physical_memory()
    if (needed := rows * columns * itemsize) > total_memory:
        raise UsageError(
            f"Not enough memory for {path}: its {rows} rows of {columns} features need {needed / 2**30:.0f} GiB as a "
            f"dense array, but this machine has {total_memory / 2**30:.0f} GiB. Use a subset of the features."
        )


def _describe_parse_error(path: Path, reason: str) -> str:
    with open_decompressed(path) as file:
        for number, line in enumerate(file, 1):
            if not _LINE.fullmatch(line):
                shown = line.strip().decode("latin-1")
                if len(shown) > 40:
                    shown = f"{shown[:40]}..."
                return (
                    f"Line {number} of {path} is '{shown}', but the expected format is "
                    "LABEL INDEX:VALUE INDEX:VALUE and so on. Correct that line."
                )
    return f"{path} is corrupt ({reason.rstrip('.')}). Save it again."
