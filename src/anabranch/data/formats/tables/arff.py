"""Weka's `.arff`: a table of text below the names of its columns."""

import re
from itertools import chain
from pathlib import Path

from anabranch.data.behavior import CURRENT, Behavior
from anabranch.data.formats.content import Content, Schema
from anabranch.data.formats.tables.delimited import read_table
from anabranch.data.formats.tables.layout import lines_of
from anabranch.data.formats.tables.text import blocks, reading, uncompressed
from anabranch.errors import DataError

_DATA = re.compile(r"\s*@data\b", re.IGNORECASE)
_ROW = re.compile(r"\s*[^\s%]")


def read_arff(
    path: Path, labels: str | None = None, schema: Schema | None = None, /, *, behavior: Behavior = CURRENT
) -> Content:
    """Features and labels, as `read_table` reads them: SciPy's reader knows no quoted classes, and no lines.

    Raises:
        DataError: it is no ARFF file, one of the sparse kind, or one of the faults of any table.
        UsageError: it cannot be read, or it is not clear which column holds the labels.
    """
    with reading(path), uncompressed(path) as file:
        lines = chain.from_iterable(map(lines_of, blocks(file, "latin-1", path)))
        if not any(_DATA.match(line) for line in lines):
            raise DataError(f"{path} is no ARFF file, for it has no line @data: save it again, or as CSV.")
        if next((line for line in lines if _ROW.match(line)), "").lstrip().startswith("{"):
            raise DataError(f"{path} is a sparse ARFF file: save it with Weka's filter SparseToNonSparse, or as CSV.")
    return read_table(path, labels, schema, behavior=behavior)
