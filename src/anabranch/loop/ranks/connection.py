"""The communicator of `spread`: which ranks it connects, and which allreduce it uses."""

import sys
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeGuard, get_args

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.constants import default_pg_nccl_timeout, default_pg_timeout

from anabranch.comm.base import Communicator
from anabranch.comm.launchers import BackendName, detect_launched_ranks
from anabranch.comm.native import AllreduceMode, using_allreduce
from anabranch.comm.processes import open_session
from anabranch.comm.tensors import find_differences
from anabranch.errors import UsageError, unknown_name
from anabranch.loop.shard_group import ShardGroup
from anabranch.loop.shard_group import find_timeout as find_timeout
from anabranch.models.flat import trained_parameters
from anabranch.strategies import Strategy
from anabranch.strategies.sync.native_allreduce import explain_strategy, report_unused
from anabranch.utils.launch_info import count_process_group_ranks

if TYPE_CHECKING:
    from mpi4py.MPI import Comm


@dataclass(frozen=True)
class Replicas:
    """The ranks that hold a copy of the module, or of this rank's shard of it. All methods are collective.

    Attributes:
        comm: Communicator of the ranks that hold the copies.
        shard_group: The ranks that hold the other shards of the module, or None if it is not sharded.
    """

    comm: Communicator
    shard_group: ShardGroup | None

    def any_shard(self, flag: bool) -> bool:
        """Return whether `flag` is true on any rank that holds a shard of this copy of the module."""
        return self.shard_group.any(flag) if self.shard_group else flag

    def differ(self, tensor: Tensor) -> bool:
        """Return whether `tensor` differs between the replicas, in any of its shards."""
        return self.any_shard(bool(find_differences(self.comm, {"": tensor})))

    def average(self, tensor: Tensor, dtype: torch.dtype) -> None:
        """Replace `tensor` by its mean over the replicas, computed in `dtype`, unless it is already equal on all."""
        if self.differ(tensor):
            mean = tensor.detach().to(dtype).flatten()
            self.comm.allreduce(mean, "mean")
            tensor.copy_(mean.view(tensor.shape))


def is_mpi_communicator(group: object) -> "TypeGuard[Comm]":
    """Return whether `group` is a communicator of mpi4py. This does not import that, which would start MPI."""
    return isinstance(group, getattr(sys.modules.get("mpi4py.MPI"), "Comm", ()))


def open_spread_session(
    backend: BackendName, allreduce: AllreduceMode, process_group: object
) -> AbstractContextManager[Communicator]:
    """Return a context manager that yields a communicator over the ranks that train together. Collective.

    Those are the ranks of `process_group`, or if it is None, all that were launched. `backend` selects MPI or
    torch.distributed. With "auto" under mpirun, `allreduce="native"` prefers an initialized process group to MPI.
    """
    if allreduce not in get_args(AllreduceMode):
        raise unknown_name("allreduce", allreduce, get_args(AllreduceMode))
    if is_mpi_communicator(process_group):
        return open_session("mpi", process_group)
    if process_group is not None:
        if not isinstance(process_group, dist.ProcessGroup):  # Ranks outside a new group get a number instead.
            raise UsageError(
                f"process_group must be a process group that contains this rank, but got {process_group!r}. Call "
                "spread only on the members of the group."
            )
        if backend not in ("auto", "torch"):
            raise UsageError(f"process_group cannot be combined with backend='{backend}'. Remove one of them.")
        return open_session("torch", process_group, find_timeout(process_group).total_seconds())
    default_group = _get_default_group(backend)
    detected, ranks = detect_launched_ranks(backend)
    timeout = find_timeout(default_group)
    # Under mpirun, MPI is preferred to the default group, unless the user has asked for that group's allreduce or has
    # set its timeout. MPI's operations cannot time out.
    needs_group = allreduce == "native" or timeout not in (default_pg_timeout, default_pg_nccl_timeout)
    if detected == "mpi" and ranks and not (default_group is not None and needs_group):
        return open_session("mpi")
    return open_session("torch", default_group, timeout.total_seconds())


def open_spread_allreduce(
    comm: Communicator,
    backend: BackendName,
    allreduce: AllreduceMode,
    process_group: dist.ProcessGroup | None,
    strategy: Strategy,
    module: nn.Module,
) -> AbstractContextManager[Communicator]:
    """Return a context that yields the communicator on which `strategy` runs. Collective.

    If the mode `allreduce` and the strategy allow it, `comm` is wrapped to use the backend's native allreduce, such as
    NCCL's. Otherwise the context yields `comm` itself.
    """
    device = trained_parameters(module)[0].device
    reason = (
        "the loop has only one rank" if comm.size == 1 else explain_strategy(strategy, on_gpu=device.type == "cuda")
    )
    if reason is None:
        user_group = _get_default_group(backend) if process_group is None else process_group
        return using_allreduce(comm, allreduce, device, user_group)
    if allreduce == "native" and comm.rank == 0:
        report_unused(reason)
    return nullcontext(comm)


def get_torch_ranks(comm: Communicator, process_group: object) -> list[int]:
    """Return the ranks of `comm`, numbered as in torch's default process group. Collective for a group of mpi4py."""
    if is_mpi_communicator(process_group):
        return process_group.allgather(dist.get_rank() if count_process_group_ranks() else comm.rank)
    if isinstance(process_group, dist.ProcessGroup):
        return dist.get_process_group_ranks(process_group)
    return [dist.get_rank()] if comm.size == 1 and count_process_group_ranks() else list(range(comm.size))


def _get_default_group(backend: BackendName) -> dist.ProcessGroup | None:
    return dist.group.WORLD if backend != "mpi" and count_process_group_ranks() else None
