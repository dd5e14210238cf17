"""Opening Parquet and Arrow files, which needs the optional library pyarrow."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from anabranch.data.tables.text import translate_read_errors
from anabranch.errors import DataError, UsageError

PARQUET_MAGIC, ARROW_MAGIC = b"PAR1", b"ARROW1"


@contextmanager
def open_arrow_file(path: Path) -> Iterator[tuple[BinaryIO, bytes]]:
    """Yield the open file and its first bytes, and translate pyarrow's errors while it is read."""
    try:
        import pyarrow
    except ImportError as error:
        raise UsageError(f"Reading {path} requires pyarrow. Install it with: pip install pyarrow") from error
    with translate_read_errors(path), path.open("rb") as file:
        magic = file.read(len(ARROW_MAGIC))
        file.seek(0)
        try:
            yield file, magic
        except (pyarrow.ArrowInvalid, pyarrow.ArrowNotImplementedError, OSError) as error:
            reason = str(error).strip().splitlines()[0].rstrip(".")
            raise DataError(f"{path} is corrupt ({reason}). Save or download it again.") from error
