"""Sparse tables as LIBSVM and SVMlight write them: `LABEL INDEX:VALUE INDEX:VALUE ...` in each line."""

import os
import re
from pathlib import Path
from typing import Any

import numpy as np

from anabranch.data.formats.content import Content
from anabranch.data.formats.tables.text import reading, uncompressed
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

_NUMBER = rb"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_LINE = re.compile(rb"\s*(?:" + _NUMBER + rb"(?:\s+(?:qid:\d+|\d+:" + _NUMBER + rb"))*\s*)?(?:#.*)?", re.DOTALL)


def read_svmlight(path: Path, labels: str | None = None, /) -> Content:
    """Features, of which those that are not written are 0, and the labels at the beginning of the lines."""
    if labels not in (None, "first", "none"):
        raise UsageError(f"the labels of {path} begin its lines: leave {flag('labels')} out, or give none.")
    from sklearn.datasets import load_svmlight_file  # here: it takes its time to import

    with reading(path):
        try:
            with uncompressed(path) as file:
                sparse, y = load_svmlight_file(file)
        except ValueError as error:
            raise DataError(_fault(path, str(error))) from error
        if not sparse.shape[0]:
            raise DataError(f"{path} has no rows of values: save it again.")
        sparse.data = _smallest(sparse.data)
        rows, columns = sparse.shape
        _check_room(path, rows, columns, sparse.dtype.itemsize)
        return Content(sparse.toarray(), None if labels == "none" else _smallest(y, np.int64))


def _smallest(values: Array, *kinds: Any) -> Array:
    """The same numbers in the first type that holds them: whole ones, or as they are."""
    for kind in kinds or (np.uint8, np.int16, np.int32):
        limits = np.iinfo(kind)
        if (values == np.round(values)).all() and (values >= limits.min).all() and (values <= limits.max).all():
            return values.astype(kind)
    return values


def _check_room(path: Path, rows: int, columns: int, size: int) -> None:
    room = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if (needed := rows * columns * size) > room:
        raise UsageError(
            f"there is not enough memory for {path}: its {rows} rows of {columns} features take {needed / 2**30:.0f} "
            f"GiB with their zeros, and this machine has {room / 2**30:.0f}; choose some of the features."
        )


def _fault(path: Path, reason: str) -> str:
    with uncompressed(path) as file:
        for number, line in enumerate(file, 1):
            if not _LINE.fullmatch(line):
                shown = line.strip().decode("latin-1")
                return (
                    f"{path} has '{shown[:40]}{'...' * (len(shown) > 40)}' in line {number}, where LABEL INDEX:VALUE "
                    "INDEX:VALUE ... belongs: correct that line."
                )
    return f"{path} is damaged ({reason.rstrip('.')}): save it again."
