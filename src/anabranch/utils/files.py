"""Files that are either whole or not there: written beside their place, flushed to the disk, then renamed into it."""

import contextlib
import errno
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from anabranch.errors import StorageError, flag


def write_bytes(path: Path, content: bytes) -> None:
    """Write a whole file atomically; into what is there and no file, such as a pipe or a device, directly.

    Raises:
        StorageError: the disk is full, or the place is not writable; the old file, if any, is untouched.
    """
    if path.exists() and not path.is_file() and not path.is_dir():
        _write_into(path, content)
        return
    with replacing(path) as partial, partial.open("wb") as file:
        file.write(content)


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Where to write a file that takes the place of `path` when it is whole."""
    path = path.resolve()  # of a link, what it leads to is replaced, and not the link
    partial = path.with_name(f".{path.name}.partial")
    try:
        yield partial
        with partial.open("rb+") as file:
            os.fsync(file.fileno())
        partial.replace(path)
        sync_folder(path.parent)
    except OSError as error:
        raise storage_error(path, error) from error
    finally:
        with contextlib.suppress(OSError):
            partial.unlink()


def _write_into(path: Path, content: bytes) -> None:
    try:
        with path.open("wb") as file:
            file.write(content)
    except OSError as error:
        raise storage_error(path, error) from error


def sync_folder(path: Path) -> None:
    """Bring the names in a folder to the disk: a renamed file may else have its old name after a power failure.

    Raises:
        OSError: the disk fails.
    """
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some file systems sync no folders
            raise
    finally:
        os.close(handle)


def write_text(path: Path, content: str) -> None:
    """As `write_bytes`, in UTF-8."""
    write_bytes(path, content.encode())


def write_json(path: Path, content: Any) -> None:
    """As `write_bytes`, indented for people."""
    write_text(path, json.dumps(content, indent=2, allow_nan=False) + "\n")


def make_folder(path: Path) -> None:
    """Create a folder and those above it, if they are not there."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise storage_error(path, error) from error


def make_writable_folder(path: Path) -> None:
    """As `make_folder`, and try whether files can be written there: before the work whose result they are to hold."""
    make_folder(path)
    try:
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise storage_error(path, error) from error


def storage_error(path: Path, error: OSError) -> StorageError:
    """The sentence for a failed write to `path`."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageError(
            f"no space left to write {path}: free some, then start again; a run goes on with {flag('resume')}."
        )
    return StorageError(f"cannot write {path}: {error.strerror}; choose a place that is writable.")


# Placement and space checks for the files behind shared memory.
#
# A mapped file gets its pages when they are first written. If its file system is full by then, the process dies of
# SIGBUS, so space is checked or reserved in advance.


DEV_SHM = Path("/dev/shm")
MPI_BYTES_PER_RANK = 20 << 20  # Open MPI's sparse segment of 16 MiB for messages, and a margin
_CHUNK = 1 << 20


def get_free_bytes(folder: Path) -> int:
    """Return the free space in `folder`, or 0 if it is missing or not writable."""
    try:
        return shutil.disk_usage(folder).free if os.access(folder, os.W_OK) else 0
    except OSError:
        return 0


def choose_mpi_folder(ranks: int) -> Path:
    """Return /dev/shm if it has room for the messages of `ranks` local ranks, and otherwise the temporary folder."""
    return DEV_SHM if get_free_bytes(DEV_SHM) >= ranks * MPI_BYTES_PER_RANK else Path(tempfile.gettempdir())


def reserve_space(descriptor: int, size: int) -> None:
    """Extend an empty file to `size` bytes and allocate all of its blocks.

    Raises:
        OSError: the file system is full.
    """
    if hasattr(os, "posix_fallocate"):  # not on macOS
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
                raise
    written = 0
    while written < size:
        written += os.pwrite(descriptor, bytes(min(_CHUNK, size - written)), written)
