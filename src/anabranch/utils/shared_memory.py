"""Placement and space checks for the files behind shared memory.

A mapped file gets its pages when they are first written. If its file system is full by then, the process dies of
SIGBUS, so space is checked or reserved in advance.
"""

import errno
import os
import shutil
import tempfile
from pathlib import Path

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
