"""Memory that the processes of one machine share: a file that all of them map, and that loses its name at once.

So nothing is left behind when they end, however they do; and who still lives when another one dies keeps the memory.
"""

import mmap
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.checks import describe
from anabranch.errors import CommunicationError
from anabranch.utils.files import DEV_SHM, MPI_BYTES_PER_RANK, get_free_bytes, reserve_space

_BOOT = Path("/proc/sys/kernel/random/boot_id")
_WIDTH = 256  # bytes for a path, and for the words that describe a tensor


class NoRoom(CommunicationError):
    """For shared memory; all ranks raise it."""


def machine() -> str:
    """The same for processes that can share memory: those of one running system that see the same folder."""
    boot = _BOOT.read_text().strip() if _BOOT.exists() else os.uname().nodename
    return f"{boot} {_folders()[0].stat().st_dev}"


@contextmanager
def open_shared(comm: Communicator, local: Tensor) -> Iterator[Tensor]:
    """Memory of all ranks of `comm`, on one machine, that starts with rank 0's `local`. See `Communicator.shared`.

    Raises:
        CommunicationError: the ranks' `local` differ in size or dtype, or there is no room.
    """
    _agree(comm, local)
    memory = share(comm, local) if local.nbytes else local.clone()
    yield memory
    # Not reached when the body fails: closing is collective, and the others may never come.
    comm.barrier()


def share(comm: Communicator, local: Tensor) -> Tensor:
    """As `open_shared`, for as long as the tensor lives."""
    leads = comm.rank == 0
    words = _words(_make(local.nbytes, comm.size) if leads else "")
    comm.broadcast(words, 0)
    path = _text(words)
    try:
        memory = _mapped(path, local)
        if leads and memory is not None:
            memory.copy_(local)
        all_have = torch.tensor(int(memory is not None))
        comm.allreduce(all_have, "min")
    finally:
        if leads and path:
            Path(path).unlink()
    if memory is None or not int(all_have):
        folders = " or ".join(map(str, _folders()))
        raise NoRoom(
            f"no {local.nbytes:,} bytes could be had that all {comm.size} ranks share: see that {folders} has room for "
            "them, and is the same folder for all ranks of a machine."
        )
    return memory


def _folders() -> list[Path]:
    """Where the file may be."""
    return [folder for folder in (DEV_SHM, Path(tempfile.gettempdir())) if folder.is_dir()]


def _make(size: int, ranks: int) -> str:
    """Create a file with `size` allocated bytes and return its path, or "" if no folder has room."""
    # Prefer a folder that keeps room for MPI, whose sparse files would otherwise end the ranks with SIGBUS.
    for folder in sorted(_folders(), key=lambda folder: get_free_bytes(folder) < size + ranks * MPI_BYTES_PER_RANK):
        with suppress(OSError):
            handle, path = tempfile.mkstemp(prefix="anabranch-", dir=folder)
            try:
                reserve_space(handle, size)
            except OSError:
                Path(path).unlink()
                continue
            finally:
                os.close(handle)
            return path
    return ""


def _mapped(path: str, like: Tensor) -> Tensor | None:
    """The file as a tensor of that size and dtype; None where this process cannot open it."""
    try:
        with Path(path).open("r+b") as file:
            return torch.frombuffer(mmap.mmap(file.fileno(), like.nbytes), dtype=like.dtype)
    except OSError:
        return None


def _agree(comm: Communicator, local: Tensor) -> None:
    """See that all ranks ask for one size and dtype."""
    everyone = torch.empty(comm.size, _WIDTH, dtype=torch.uint8)
    comm.allgather(_words(describe(local)), everyone)
    for rank, row in enumerate(everyone):
        if (other := _text(row)) != describe(local):
            raise CommunicationError(
                f"the shared memory is {describe(local)} on rank {comm.rank} but {other} on rank {rank}: "
                "make all ranks give one size and dtype."
            )


def _words(text: str) -> Tensor:
    return torch.frombuffer(bytearray(text.encode().ljust(_WIDTH)), dtype=torch.uint8)


def _text(words: Tensor) -> str:
    return bytes(words.tolist()).decode().rstrip()
