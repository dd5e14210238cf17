"""Text whose name does not tell its format, as files of UCI (.tra), LIBSVM (.t, or no ending) and the UCR archive."""

import re
from functools import partial
from itertools import islice
from pathlib import Path

from anabranch.data.behavior import CURRENT, Behavior
from anabranch.data.formats.content import Content, Reader
from anabranch.data.formats.tables.delimited import read_table
from anabranch.data.formats.tables.detection import detect
from anabranch.data.formats.tables.layout import lines_of
from anabranch.data.formats.tables.svmlight import read_svmlight
from anabranch.data.formats.tables.text import blocks, encoding_of, uncompressed
from anabranch.errors import DataError

_SPARSE = re.compile(r"\s*[-+\d.,eE]+(?:\s+\d+:[-+\d.eE]+)+\s*(?:#.*)?")
_ROWS = 20


def read_unnamed(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content | None:
    """What is stored in `path`; None if it is no table of text.

    Raises:
        DataError, UsageError: as `read_table`.
    """
    if (reader := _reader(path, behavior)) is None:
        return None
    of_ucr = labels is None and path.name.upper().endswith(("_TRAIN", "_TEST"))  # time series, behind their class
    return reader(path, "first" if of_ucr else labels)


def _reader(path: Path, behavior: Behavior) -> Reader | None:
    try:
        with uncompressed(path) as file:
            first = next(blocks(file, encoding_of(file, path), path), "")
    except (DataError, UnicodeDecodeError):
        return None
    lines = list(islice((line for line in lines_of(first) if line.strip()), _ROWS))
    if lines and all(map(_SPARSE.fullmatch, map(str.rstrip, lines))):
        return read_svmlight
    layout = detect("".join(lines))
    return partial(read_table, behavior=behavior) if len(lines) > 2 and layout.width > 1 and layout.numeric else None
