"""Setup of the MPI backend for `torch.distributed`: registration, rendezvous, and aborting on uncaught exceptions."""

import os
import socket
import sys
import zlib
from types import TracebackType
from typing import Any

from mpi4py.run import set_abort_status
from torch.distributed import Backend, ProcessGroup, TCPStore

from anabranch.comm.mpi.library import MPI
from anabranch.errors import UsageError

NAME = "anabranch"
_TAGS = 32768  # Every MPI library supports at least this many tags.


def register() -> None:
    """Register the "anabranch" backend with torch.distributed."""
    Backend.register_backend(NAME, _make_group, extended_api=True, devices=["cpu"])


def _make_group(options: Any, _backend_options: object) -> ProcessGroup:
    """Create the MPI process group for `init_process_group` or `new_group`. Only the group's members call this."""
    from anabranch.comm.mpi.library import MPI
    from anabranch.distributed.group import MpiProcessGroup

    world = MPI.COMM_WORLD
    ranks = list(options.global_ranks_in_group) or list(range(options.group_size))
    rank = ranks[options.group_rank]
    if max(ranks) >= world.Get_size() or rank != world.Get_rank():
        raise UsageError(
            "torch.distributed and MPI disagree: torch.distributed considers this process "
            f"rank {rank} of at least {max(ranks) + 1}, but in MPI it is rank {world.Get_rank()} of "
            f"{world.Get_size()}. Launch with mpirun or srun instead of torchrun, "
            "and do not set the rank or world size yourself."
        )
    tag = zlib.crc32(options.group_id.encode()) % _TAGS  # The tag separates groups that are created concurrently.
    members = world.Get_group().Incl(ranks)
    return MpiProcessGroup(world.Create_group(members, tag), options.store, options.timeout.total_seconds())


def install_abort_hook() -> None:
    """Install an exception hook that aborts the whole job on an uncaught exception, as `python -m mpi4py` does."""
    previous_hook = sys.excepthook

    def print_and_abort(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        previous_hook(kind, error, trace)
        set_abort_status(error)

    sys.excepthook = print_and_abort


_USE_AGENT_STORE = "TORCHELASTIC_USE_AGENT_STORE"  # If this is set, torch connects to an existing store.
_STORES: list[TCPStore] = []  # These references keep the stores running until the process exits.


def provide_rendezvous() -> None:
    """Set the environment variables from which `init_process_group` reads the rank and store address. Collective.

    Rank 0 starts the store immediately, as torchrun does, so that no other program can take its port. If the user has
    set MASTER_ADDR, it is kept and torch starts the store there. An address inherited from a parent process that called
    this function is replaced.
    """
    world = MPI.COMM_WORLD
    if "TORCHELASTIC_RUN_ID" in os.environ:  # Keep torchrun's ranks. `_make_group` reports any mismatch with MPI.
        return
    node = world.Split_type(MPI.COMM_TYPE_SHARED)
    for prefix, comm in (("", world), ("LOCAL_", node)):
        os.environ[f"{prefix}RANK"] = str(comm.Get_rank())
        os.environ[f"{prefix}WORLD_SIZE"] = str(comm.Get_size())
    if "MASTER_ADDR" not in os.environ or _USE_AGENT_STORE in os.environ:
        on_one_node = node.Get_size() == world.Get_size()
        address = _serve_store(on_one_node) if world.Get_rank() == 0 else ""
        os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = _broadcast_text(address).split()
        os.environ[_USE_AGENT_STORE] = "True"
    node.Free()


def _serve_store(on_one_node: bool) -> str:
    """Start a TCPStore on a free port and return its address as "host port"."""
    host = "127.0.0.1" if on_one_node else socket.gethostname()
    listener = socket.create_server(("127.0.0.1" if on_one_node else "", 0))
    port = listener.getsockname()[1]
    _STORES.append(TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()))
    return f"{host} {port}"


def _broadcast_text(text: str) -> str:
    """Broadcast `text` from rank 0 and return it on every rank."""
    memory = bytearray(text.encode().ljust(300))  # A host name has at most 255 characters.
    MPI.COMM_WORLD.Bcast(memory)
    return memory.decode().rstrip()
