"""Token ids in the column `input_ids` of Parquet and Arrow files.

Training reads windows in a random order, and these formats are compressed in large blocks. Each file is therefore
copied once, batch by batch, to a plain array in the user's cache, which can be memory-mapped.
"""

import hashlib
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np

from anabranch.data.formats.arrow_files import ARROW_MAGIC, PARQUET_MAGIC, open_arrow_file
from anabranch.data.tensors import Array
from anabranch.errors import DataError, StorageError, UsageError
from anabranch.utils.formatting import format_name_list
from anabranch.utils.platforms import rename
from anabranch.utils.status import logging_after

TABLE_SUFFIXES = (".parquet", ".arrow", ".feather")
IDS, PADDING = "input_ids", "attention_mask"
_BATCH_IDS = 1 << 20


def list_token_columns(path: Path) -> list[str]:
    """Return `input_ids` and the other columns of lists in the table at `path`, or nothing if it has no ids."""
    with _open_table(path) as (schema, _):
        import pyarrow

        if IDS not in schema.names:
            return []
        return [field.name for field in schema if field.name == IDS or pyarrow.types.is_nested(field.type)]


def cache_ids(path: Path, dtype: np.dtype[Any]) -> Path:
    """Return a file with the ids of all rows of the table at `path`, without padding. Write it if it is missing."""
    from platformdirs import user_cache_path

    folder, status = user_cache_path("anabranch") / "tokens", path.stat()
    key = f"{hashlib.sha256(os.fsencode(path.resolve())).hexdigest()[:32]}-{dtype.name}"
    cache = folder / f"{key}-{status.st_size}-{status.st_mtime_ns}.bin"
    if cache.is_file():
        return cache
    partial = folder / f".{cache.name}.{secrets.token_hex(8)}"  # Several ranks may copy the file at the same time.
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with partial.open("wb") as file, logging_after(1, lambda: f"Copying the ids of {path} to {folder} …"):
            for ids in _iter_ids(path):
                _check_range(path, ids, dtype)
                file.write(ids.astype(dtype).data)
            file.flush()
            os.fsync(file.fileno())
        rename(partial, cache)
    except OSError as error:
        raise StorageError(
            f"Cannot copy the ids of {path} to {folder} ({error.strerror}). Free some space there, set XDG_CACHE_HOME "
            "to another folder, or save the ids with numpy.save."
        ) from error
    finally:
        with suppress(OSError):
            partial.unlink()
    for outdated in set(folder.glob(f"{key}-*.bin")) - {cache}:
        with suppress(OSError):
            outdated.unlink()
    return cache


def _check_range(path: Path, ids: Array, dtype: np.dtype[Any]) -> None:
    if (invalid := ids[(ids < 0) | (ids > np.iinfo(dtype).max)]).size:
        raise DataError(
            f"{path} has the id {invalid[0]:,} in its column {IDS}, which is outside the model's vocabulary. Remove "
            "padding and masks, and use the model's tokenizer."
        )


def _iter_ids(path: Path) -> Iterator[Array]:
    with _open_table(path) as (schema, batches):
        if IDS not in schema.names:
            raise UsageError(
                f"A language model needs text or token ids, but {path} has no column {IDS}, only "
                f"{format_name_list(schema.names)}. Tokenize it, or save its text as a .txt or .jsonl file."
            )
        for batch in batches:
            ids = _flatten(path, batch, IDS)
            if PADDING not in schema.names:
                yield ids
                continue
            is_token = _flatten(path, batch, PADDING) != 0
            if len(is_token) != len(ids):
                raise DataError(f"The columns {IDS} and {PADDING} of {path} differ in length. Write the file again.")
            yield ids[is_token]


def _flatten(path: Path, batch: Any, name: str) -> Array:
    """Return the integers in the column `name`, whose rows are lists or single values."""
    from pyarrow import compute, types

    column = batch.column(name)
    values = compute.list_flatten(column) if hasattr(column.type, "value_field") else column
    if not (types.is_integer(values.type) or (name == PADDING and types.is_boolean(values.type))):
        raise DataError(
            f"The column {name} of {path} has the type {column.type}. Store a list of integers in each row."
        )
    if values.null_count:
        raise DataError(f"The column {name} of {path} has missing values. Remove them.")
    return np.asarray(values.to_numpy(zero_copy_only=False))


@contextmanager
def _open_table(path: Path) -> Iterator[tuple[Any, Iterator[Any]]]:
    """Yield the schema of a Parquet or Arrow file, and a lazy iterator over small batches of its rows."""
    with open_arrow_file(path) as (file, magic):
        import pyarrow
        from pyarrow import ipc, parquet

        if magic.startswith(PARQUET_MAGIC):
            reader = parquet.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
            yield reader.schema_arrow, _iter_parquet_batches(reader)
            return
        with pyarrow.memory_map(str(path)) as mapped:
            if magic == ARROW_MAGIC:
                reader = ipc.open_file(mapped)
                batches = map(reader.get_batch, range(reader.num_record_batches))
            else:  # The library datasets writes Arrow's streaming format.
                reader = batches = ipc.open_stream(mapped)
            yield reader.schema, (piece for batch in batches for piece in _slice_batch(batch))


def _iter_parquet_batches(reader: Any) -> Iterator[Any]:
    columns = [name for name in (IDS, PADDING) if name in reader.schema_arrow.names]
    for number in range(reader.num_row_groups):
        group = reader.metadata.row_group(number)
        values = max(group.column(index).num_values for index in range(group.num_columns))
        rows = max(1, group.num_rows * _BATCH_IDS // max(1, values))
        yield from reader.iter_batches(rows, [number], columns)


def _slice_batch(batch: Any) -> Iterator[Any]:
    rows = max(1, batch.num_rows * 4 * _BATCH_IDS // max(1, batch.nbytes))  # An id usually has four bytes.
    for start in range(0, batch.num_rows, rows):
        yield batch.slice(start, rows)
