"""The ranks that shard one replica of the module with FSDP2 or tensor parallelism.

Torch communicates inside the site, and the strategy runs between the ranks that hold the same shard. But the shards
must take the same decisions, and fail together. So each dimension of the device meshes gets a session of its own.
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.constants import default_pg_timeout

from anabranch.comm.base import Communicator, Op, has_long_link
from anabranch.comm.compression import NONE
from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.comm.processes import open_session
from anabranch.comm.tensors import all_gather_object
from anabranch.comm.torch.group import get_timeout
from anabranch.errors import PeerLost, RankFailed, UsageError
from anabranch.models.state import FROZEN, UNTRAINED
from anabranch.strategies.sync.fragments import Block
from anabranch.utils.torch_compat import is_dtensor, to_local

_PIECES = 8
_MIN_PIECE_BYTES = 2**20
_EXAMPLE = 'process_group=mesh.get_group("site")'


def find_timeout(user_group: dist.ProcessGroup | None) -> timedelta:
    """Return the timeout of `user_group`, or torch's default."""
    return (None if user_group is None else get_timeout(user_group)) or default_pg_timeout


class ShardGroup:
    """A connection between the ranks that hold the shards of one copy of `module`. Construction is collective.

    Closing the exit stack `undo` ends the connection, and reports any exception to the other ranks.

    Attributes:
        mesh: The largest device mesh of any parameter.
    """

    def __init__(self, module: nn.Module, undo: ExitStack) -> None:
        self.module = module
        self._sharded: dict[str, Any] = {name: p for name, p in module.named_parameters() if is_dtensor(p)}
        self._meshes = list({id(p.device_mesh): p.device_mesh for p in self._sharded.values()}.values())
        self.mesh = max(self._meshes, key=lambda mesh: mesh.size())
        groups = [group for mesh in self._meshes for group in mesh.get_all_groups() if group.size() > 1]
        self._sessions: list[tuple[Communicator, ExitStack]] = []
        for group in {tuple(dist.get_process_group_ranks(group)): group for group in groups}.values():
            stack = undo.enter_context(ExitStack())
            stack.enter_context(_keeping_rank_label())
            session = open_session("torch", group, find_timeout(group).total_seconds())
            self._sessions.append((stack.enter_context(session), stack))
        undo.enter_context(_keeping_rank_label())

    def check_group(self, process_group: dist.ProcessGroup | None) -> None:
        """Raise a `UsageError` if `process_group` is None, or has several ranks that shard the same copy of the model.

        The group must connect different copies of the model, with one rank from each.
        """
        if process_group is None:
            raise UsageError(
                f"Parameter {next(iter(self._sharded))} is sharded, so spread needs to know which ranks hold the same "
                f"shard in the other sites. Pass their group, as in {_EXAMPLE}."
            )
        ranks = dist.get_process_group_ranks(process_group)
        for mesh in self._meshes:
            if len(set(members := mesh.mesh.flatten().tolist()) & set(ranks)) > 1:
                raise UsageError(
                    f"The module is sharded over the ranks {members}, which overlap with those of process_group, "
                    f'{ranks}. Shard it inside each site, as in fully_shard(module, mesh=mesh["shard"]), and give '
                    f"spread a group with one rank of each site, as in {_EXAMPLE}."
                )

    def describe_shards(self) -> dict[str, str]:
        """Return which part of each sharded parameter this rank holds, in words."""
        return {
            name: f"shard {list(p.device_mesh.get_coordinate())} of a mesh of shape {list(p.device_mesh.shape)} with "
            f"placements {list(p.placements)}"
            for name, p in self._sharded.items()
        }

    def allreduce(self, x: Tensor, op: Op) -> None:
        """Reduce the CPU tensor `x` in place over all ranks that hold a shard of the module. Collective."""
        for comm, stack in self._sessions:
            with _raising_cause(stack):
                comm.allreduce(x, op)

    def any(self, flag: bool) -> bool:
        """Return whether `flag` is true on any rank that holds a shard of the module. Collective."""
        self.allreduce(x := torch.tensor([int(flag)], device="cpu"), "max")
        return bool(x)

    def barrier(self) -> None:
        """Wait for the ranks that hold the other shards. If one of them has failed, raise its error."""
        self.any(flag=False)

    def share_text(self, text: str) -> str:
        """Return this rank's `text`, or if it is empty, the first non-empty text from another shard. Collective."""
        for comm, stack in self._sessions:
            with _raising_cause(stack):
                text = next(filter(None, [text, *all_gather_object(comm, text)]), "")
        return text

    def wrap(self, comm: Communicator, parameters: Mapping[str, Tensor], codec: str, *, is_alone: bool) -> Communicator:
        """Wrap `comm`, which connects the copies of the model, so that a strategy can run on sharded `parameters`.

        Raise a `UsageError` if the compression method `codec` does not work with the way they are sharded. The check is
        skipped if `is_alone` is true, which means that there is no other copy to send to.
        """
        wrapped = _ShardCommunicator(comm, self, parameters)
        if codec != NONE and not is_alone and not parse_powersgd_rank(codec):  # PowerSGD has an error of its own
            wrapped.check_equally_sharded(f"compress='{codec}' would make its copies differ", "Pass compress='none'")
        return cast(Communicator, wrapped)

    def distribute_state(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of the module's named state `tensors`, with each local shard converted to a DTensor."""
        owners = dict(self.module.named_parameters()) | dict(self.module.named_buffers(remove_duplicate=False))
        return {
            name: distribute_like(owners.get(name.removesuffix(FROZEN).removesuffix(UNTRAINED), x), x)
            for name, x in tensors.items()
        }


def distribute_like(like: Tensor, local: Tensor) -> Tensor:
    """Return a new tensor that is sharded as `like` is, with the values and the device of `local` on this rank."""
    if not is_dtensor(like):
        return local.clone()
    result = torch.empty_like(like, dtype=local.dtype, device=local.device)
    to_local(result).copy_(local)
    return result


class _ShardCommunicator:
    """A wrapper around `comm`, which connects the ranks that hold the same shard in different copies of a model.

    It can also sum a tensor over `shard_group`, the ranks that shard this copy, and locate this rank's shards within
    the full `parameters`.
    """

    def __init__(self, comm: Communicator, shard_group: ShardGroup, parameters: Mapping[str, Tensor]) -> None:
        self._comm = comm
        self._shard_group = shard_group
        self._parameters = parameters
        self._counts = {name: _count_shards(p) for name, p in parameters.items()}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._comm, name)

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` in place over the ranks. A large tensor is reduced in pieces, to limit the temporary memory."""
        is_whole = x.nbytes < _PIECES * _MIN_PIECE_BYTES or has_long_link(self._comm)  # that bounds its own buffers
        for piece in [x] if is_whole else x.view(-1).chunk(_PIECES):
            self._comm.allreduce(piece, op)

    def over_parts(self, sums: Tensor) -> Tensor:
        self.check_equally_sharded("a sum over the shards would count it more than once", "Use another strategy")
        total = torch.cat([sums.flatten().cpu().double(), torch.ones(1, dtype=torch.float64, device="cpu")])
        self._shard_group.allreduce(total, "sum")
        copies = total[-1] / max(self._counts.values())  # HSDP has several of each shard
        return sums.copy_((total[:-1] / copies).view(sums.shape))

    def locate_shards(self) -> Iterator[Block]:
        for p in self._parameters.values():
            offset = cast(Any, p).__create_chunk_list__()[0].offsets if is_dtensor(p) else [0] * p.dim()
            yield Block(p.shape, offset, to_local(p).shape)

    def check_equally_sharded(self, consequence: str, remedy: str) -> None:
        """Raise a `UsageError` if some parameters have fewer shards than others, as under tensor parallelism.

        `consequence` and `remedy` are phrases for the message that say what would go wrong and what to do.
        """
        name = min(self._counts, key=self._counts.__getitem__)
        if self._counts[name] < max(self._counts.values()):
            raise UsageError(
                f"Parameter {name} is replicated inside the site while others are sharded, as in tensor parallelism, "
                f"so {consequence}. {remedy}, or shard all parameters with fully_shard alone."
            )


def _count_shards(parameter: Any) -> int:
    if not is_dtensor(parameter):
        return 1
    pairs = zip(parameter.device_mesh.shape, parameter.placements, strict=True)
    return math.prod(size for size, placement in pairs if not placement.is_replicate())


@contextmanager
def _raising_cause(session: ExitStack) -> Iterator[None]:
    """If a peer rank fails inside the context, close the communication `session`, which raises the peer's error."""
    try:
        yield
    except (RankFailed, PeerLost):
        with session:
            raise


@contextmanager
def _keeping_rank_label() -> Iterator[None]:
    """Tag any exception raised inside the context with this process's global rank, for use in the error message.

    Otherwise the message would show the rank within a subgroup.
    """
    try:
        yield
    except Exception as error:
        vars(error).setdefault("of_rank", dist.get_rank())
        raise
