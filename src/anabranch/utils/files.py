"""Atomic file writes, checks of paths, and free-space checks for the files that back shared memory."""

import contextlib
import errno
import json
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from anabranch.errors import StorageError, UsageError, flag
from anabranch.utils.platforms import DEV_SHM, delete_file, rename, sync_folder

_URL = re.compile(r"([a-zA-Z][\w+.:-]+)://")  # One letter would be a drive of Windows.
_SCHEME = re.compile(r"([a-zA-Z][\w+.:-]+):")


def is_url(text: str) -> bool:
    """Return whether `text` begins with a protocol, such as s3://."""
    return bool(_URL.match(text))


def check_local_path(path: str | os.PathLike[str], subject: str = "The path") -> None:
    """Raise `UsageError` if `path` is a URL, which the system would take for a relative path.

    `subject` names the option in the message. The message leaves out the rest of the URL, which may hold a password.
    """
    if isinstance(path, str):
        match = _URL.match(path)
    else:
        # `Path` has turned "s3://bucket" into "s3:/bucket". That is also how it spells a folder that is named "s3:".
        first = next(iter(Path(path).parts), "")
        match = _SCHEME.fullmatch(first)
        if match and Path(first).is_dir():
            return
    if match:
        raise UsageError(
            f"{subject} is a URL ({match[1]}://…), but only local files can be read and written. Pass a local path, "
            "and copy the files from or to that address yourself."
        )


def write_bytes(path: Path, content: bytes) -> None:
    """Write a file atomically. A pipe or a device at `path` is written to directly.

    If the write fails, raise `StorageError` and leave any existing file untouched.
    """
    if path.exists() and not path.is_file() and not path.is_dir():
        _write_into(path, content)
        return
    with replacing(path) as partial, partial.open("wb") as file:
        file.write(content)


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Replace the file at `path` atomically: yield a temporary path to write, and rename it on success.

    The file is synced to disk before the rename.
    """
    check_local_path(path)
    path = path.resolve()  # replace the target of a symlink, not the link
    partial = path.with_name(f".{path.name}.partial")
    try:
        yield partial
        with partial.open("rb+") as file:
            os.fsync(file.fileno())
        rename(partial, path)
        sync_folder(path.parent)
    except OSError as error:
        raise storage_error(path, error) from error
    finally:
        with contextlib.suppress(OSError):
            delete_file(partial)


def _write_into(path: Path, content: bytes) -> None:
    try:
        with path.open("wb") as file:
            file.write(content)
    except OSError as error:
        raise storage_error(path, error) from error


def write_text(path: Path, content: str) -> None:
    """Write `content` to `path` atomically, encoded as UTF-8."""
    write_bytes(path, content.encode())


def write_json(path: Path, content: Any) -> None:
    """Write `content` to `path` atomically as indented JSON."""
    write_text(path, json.dumps(content, indent=2, allow_nan=False) + "\n")


def make_folder(path: Path) -> None:
    """Create a directory and any missing parents. Raise `StorageError` on failure."""
    check_local_path(path)
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise storage_error(path, error) from error


def make_writable_folder(path: Path) -> None:
    """Create a directory and check that it is writable, so that a command fails before its work and not after it."""
    make_folder(path)
    try:
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise storage_error(path, error) from error


def storage_error(path: Path, error: OSError) -> StorageError:
    """Return the `StorageError` that explains a failed write to `path`."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageError(
            f"No space left to write {path}. Free some disk space and try again; a training run can continue with "
            f"{flag('resume')}."
        )
    return StorageError(f"Cannot write {path}: {error.strerror}. Choose a writable location.")


MPI_BYTES_PER_RANK = 20 << 20  # Open MPI's sparse segment of 16 MiB for messages, and a margin


def get_free_bytes(folder: Path) -> int:
    """Return the free space in `folder`, or 0 if it is missing or not writable."""
    try:
        return shutil.disk_usage(folder).free if os.access(folder, os.W_OK) else 0
    except OSError:
        return 0


def choose_mpi_folder(ranks: int) -> Path:
    """Return the directory for MPI's shared-memory files: /dev/shm if it has room, or else the temporary directory.

    `ranks` is the number of ranks on this machine.
    """
    return DEV_SHM if get_free_bytes(DEV_SHM) >= ranks * MPI_BYTES_PER_RANK else Path(tempfile.gettempdir())


def path_exists(path: Path) -> bool:
    """Return whether `path` exists, or raise the OSError that hides the answer, such as a denied permission.

    Since Python 3.14, `Path.exists` returns False instead, and an error message would name the wrong cause.
    """
    try:
        path.stat()
    except (OSError, ValueError) as error:
        if getattr(error, "errno", None) in (errno.EACCES, errno.EPERM, errno.ENAMETOOLONG, errno.EIO):
            raise
        return False
    return True
