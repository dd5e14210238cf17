"""Shared memory for the processes of one machine, backed by a memory-mapped file.

The file is unlinked before it gets any space. No memory is left behind however the processes exit, and surviving
processes keep the memory when another one fails.
"""

import mmap
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.checks import describe_tensor
from anabranch.errors import CommunicationError
from anabranch.utils.files import MPI_BYTES_PER_RANK, get_free_bytes
from anabranch.utils.formatting import format_count
from anabranch.utils.platforms import DEV_SHM, get_boot_id, reserve_space

_TEXT_BYTES = 256  # Fixed message size for a path or a tensor description.


class SharedMemoryUnavailable(CommunicationError):
    """The error that all ranks raise when shared memory cannot be allocated."""


def get_machine_id() -> str:
    """Return an ID of this machine. Processes with the same ID can share memory.

    It identifies the running kernel and the file system of the shared-memory directory.
    """
    return f"{get_boot_id()} {_list_directories()[0].stat().st_dev}"


@contextmanager
def open_shared(comm: Communicator, local: Tensor) -> Iterator[Tensor]:
    """Open a tensor that all ranks of `comm` share, initialized from rank 0's `local`.

    This implements `Communicator.shared` for ranks on one machine.
    """
    _check_same_layout(comm, local)
    memory = allocate_shared(comm, local) if local.nbytes else local.clone()
    yield memory
    # The barrier is skipped if the body raises, because the other ranks may never reach it.
    comm.barrier()


def allocate_shared(comm: Communicator, local: Tensor) -> Tensor:
    """Return a tensor that all ranks share, initialized from rank 0's `local`. Collective.

    The memory stays mapped for the lifetime of the tensor.
    """
    return _allocate(comm, local, has_room=True)


def allocate_shared_in_ram(comm: Communicator, length: int, dtype: torch.dtype) -> Tensor:
    """Return `length` zeros that all ranks share, in /dev/shm and only if that keeps room for MPI. Collective.

    Use it for memory that is rewritten all the time, which a file on a disk would slow down.
    """
    like = torch.empty(length, dtype=dtype, device="meta")
    has_room = DEV_SHM.is_dir() and _has_room(DEV_SHM, like.nbytes, comm.size)
    return _allocate(comm, like, has_room=has_room)


def _allocate(comm: Communicator, local: Tensor, *, has_room: bool) -> Tensor:
    # Prefer a folder that keeps room for MPI, whose sparse files would otherwise end the ranks with SIGBUS.
    folders = sorted(_list_directories(), key=lambda folder: not _has_room(folder, local.nbytes, comm.size))
    candidates = iter(folders if has_room else ())
    while True:
        with ExitStack() as stack:
            if (file := _open_together(comm, candidates, stack)) is None:
                break
            # The file has no name from here on, so a rank that is killed for lack of memory leaves nothing behind.
            if _holds_on_all(comm, comm.rank > 0 or _try_reserving(file, local.nbytes)):
                memory = _map_file(file, local)
                if comm.rank == 0 and memory is not None and not local.is_meta:
                    memory.copy_(local)
                if _holds_on_all(comm, memory is not None) and memory is not None:
                    return memory
    raise SharedMemoryUnavailable(
        f"Could not allocate {local.nbytes:,} bytes of shared memory for {format_count(comm.size, 'rank')}. "
        f"Check that {' or '.join(map(str, _list_directories()))} has enough free space and is the same directory for "
        "all ranks on the machine."
    )


def _has_room(folder: Path, size: int, ranks: int) -> bool:
    """Return whether `folder` has `size` free bytes, beside those that MPI may need later if it is in use."""
    return get_free_bytes(folder) >= size + ranks * MPI_BYTES_PER_RANK * ("mpi4py.MPI" in sys.modules)


def _holds_on_all(comm: Communicator, condition: bool) -> bool:
    comm.allreduce(vote := torch.tensor(int(condition)), "min")
    return bool(vote)


def _list_directories() -> list[Path]:
    """Return the candidate directories for the shared-memory file, in order of preference."""
    return [folder for folder in (DEV_SHM, Path(tempfile.gettempdir())) if folder.is_dir()]


def _open_together(comm: Communicator, folders: Iterator[Path], stack: ExitStack) -> BinaryIO | None:
    """Return an empty, unlinked file that all ranks have opened, in the next of rank 0's `folders`. Collective."""
    path, file = _create_file(folders) if comm.rank == 0 else "", None
    try:
        comm.broadcast(encoded := _encode_text(path), 0)
        with suppress(OSError):
            file = stack.enter_context(Path(_decode_text(encoded)).open("r+b"))  # noqa: SIM115
        return file if _holds_on_all(comm, file is not None) else None
    finally:
        if path:
            Path(path).unlink()


def _create_file(folders: Iterator[Path]) -> str:
    """Create an empty file in the next of `folders` that allows it, and return its path, or ""."""
    for folder in folders:
        with suppress(OSError):
            handle, path = tempfile.mkstemp(prefix="anabranch-", dir=folder)
            os.close(handle)
            return path
    return ""


def _try_reserving(file: BinaryIO, size: int) -> bool:
    try:
        reserve_space(file.fileno(), size)
    except OSError:
        return False
    return True


def _map_file(file: BinaryIO, like: Tensor) -> Tensor | None:
    """Map `file` as a tensor with the size and dtype of `like`, or return None if that fails."""
    try:
        return torch.frombuffer(mmap.mmap(file.fileno(), like.nbytes), dtype=like.dtype)
    except OSError:
        return None


def _check_same_layout(comm: Communicator, local: Tensor) -> None:
    """Raise CommunicationError unless `local` has the same shape and dtype on all ranks. Collective."""
    descriptions = torch.empty(comm.size, _TEXT_BYTES, dtype=torch.uint8)
    comm.allgather(_encode_text(describe_tensor(local)), descriptions)
    for rank, row in enumerate(descriptions):
        if (other := _decode_text(row)) != describe_tensor(local):
            raise CommunicationError(
                f"shared() got {describe_tensor(local)} on rank {comm.rank}, but {other} on rank {rank}. "
                "Pass the same size and dtype on all ranks."
            )


def _encode_text(text: str) -> Tensor:
    return torch.frombuffer(bytearray(text.encode().ljust(_TEXT_BYTES)), dtype=torch.uint8)


def _decode_text(encoded: Tensor) -> str:
    return bytes(encoded.tolist()).decode().rstrip()
