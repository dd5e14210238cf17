"""Two-level training in a framework's trainer: DDP inside each site (a group of ranks), and a strategy between them.

The user's process group joins the ranks at the same position in each site. So site k consists of the k-th rank of every
such group.
"""

import platform
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import all_gather_object, broadcast_named_tensors, find_differences
from anabranch.comm.torch.group import get_timeout
from anabranch.errors import UsageError
from anabranch.loop.ranks.connection import open_spread_session
from anabranch.models.frozen import compute_digest
from anabranch.models.state import ModuleState
from anabranch.objectives.sharing import share_module_tensors, share_state
from anabranch.utils.framework_compat import broadcast_ddp_buffers, has_comm_hook, set_ddp_group
from anabranch.utils.launch_info import count_process_group_ranks
from anabranch.utils.notices import notice
from anabranch.utils.status import logger

_REMEDY = (
    "Give every rank the group of the ranks at its position in each site, such as "
    "init_device_mesh(device_type, (sites, ranks_per_site)).get_group(0)."
)


@dataclass(frozen=True)
class DDPSite:
    """A site: a group of ranks that train one model copy together with DDP. All methods are collective.

    The distributed strategy, such as DiLoCo, treats each site as a single worker.

    Attributes:
        group: The process group of the site's ranks.
        layout: The ranks of every site, numbered as in torch's default process group.
        wrappers: The trainer's DDP wrappers.
    """

    group: dist.ProcessGroup
    layout: list[list[int]]
    wrappers: Sequence[DistributedDataParallel]

    @contextmanager
    def confining_ddp(self) -> Iterator[None]:
        """Inside the context, make DDP communicate only within this site's process group instead of over all ranks."""
        with ExitStack() as undo:
            wrapper: Any
            for wrapper in self.wrappers if len(self.layout) > 1 else ():
                # A hook has its own process group, by default the whole world, and DDP cannot replace a hook.
                if has_comm_hook(wrapper):
                    _reject_hook()
                wrapper.register_comm_hook = _reject_hook
                undo.callback(delattr, wrapper, "register_comm_hook")
                undo.callback(set_ddp_group, wrapper, wrapper.process_group)
                set_ddp_group(wrapper, self.group)
            yield

    def share_buffers(self) -> None:
        """Broadcast the buffers of the site's first rank now, instead of in DDP's next forward pass."""
        for wrapper in self.wrappers:
            if wrapper.broadcast_buffers and wrapper.modules_buffers:
                broadcast_ddp_buffers(wrapper)

    @torch.no_grad()
    def share_module(self, module: nn.Module) -> None:
        """Copy the buffers of `module` from the site's first rank to its other ranks.

        If their weights differ, copy those too, and warn the user.
        """
        with _connect(self.group) as comm:
            if differing := find_differences(comm, dict(module.named_parameters())):
                notice(
                    f"The ranks of a site had different values of {differing[0]} when training ended. All ranks now "
                    "use rank 0's weights. Check that all ranks have the same settings and change their weights alike."
                )
                share_module_tensors(comm, module)
            else:
                share_state(comm, ModuleState(module))

    def add(self, count: int) -> int:
        """Return the sum of `count` over the ranks of the site."""
        with _connect(self.group) as comm:
            return sum(all_gather_object(comm, count))

    def average(self, tensor: Tensor) -> Tensor:
        """Return the mean of `tensor` over the ranks of the site. It must be on the device that they train on."""
        dist.all_reduce(total := tensor.clone(), group=self.group)
        return total / self.group.size()

    def find_copies(self, tensors: Mapping[str, Tensor]) -> list[str]:
        """Return the names of the `tensors` that equal those of the site's first rank, and so need not be saved.

        The first rank itself gets an empty list.
        """
        digests = {name: compute_digest(tensor) for name, tensor in tensors.items()}
        with _connect(self.group) as comm:
            first = all_gather_object(comm, digests)[0]
        return [name for name, digest in digests.items() if self.group.rank() and first.get(name) == digest]

    def fetch_copies(self, tensors: Mapping[str, Tensor], names: Sequence[str]) -> dict[str, Tensor]:
        """Fetch the tensors with the given `names` from the site's first rank, and return them.

        `tensors` is what this rank has loaded from its checkpoint. `names` are the tensors that it did not save,
        because they were equal to the first rank's.
        """
        with _connect(self.group) as comm:
            first = broadcast_named_tensors(comm, tensors)
        return {name: first[name] for name in names}


def find_site(process_group: object, size: int, wrappers: Sequence[DistributedDataParallel]) -> DDPSite | None:
    """Split the trainer's ranks into sites, groups that each run DDP internally, and return this rank's. Collective.

    `process_group` has one rank of each site, `size` is the trainer's number of ranks, and `wrappers` are its DDP
    wrappers. Return None if every site would have only one rank.
    """
    if size == 1 or size != count_process_group_ranks():
        return None
    group = dist.group.WORLD if process_group is None else process_group
    ranks = dist.get_process_group_ranks(group) if isinstance(group, dist.ProcessGroup) else None
    with connect_all_sites() as comm:
        groups, hosts = zip(*all_gather_object(comm, [ranks, platform.node()]), strict=True)
    layout = arrange_sites(groups)
    if len(layout) == size:
        return None
    if not wrappers:
        raise UsageError(
            f"process_group has {len(layout)} of the trainer's {size} ranks, but the trainer does not use DDP, so "
            "nothing would average the gradients inside a site. Let the trainer use DDP, or remove process_group."
        )
    if dist.get_rank() == 0:
        logger.info(f"Training on {describe_sites(layout)}, with DDP inside each site.")
        if len(layout) > 1 and len(set(hosts)) > 1 and all(len({hosts[rank] for rank in x}) == 1 for x in groups):
            notice(
                "Each process_group lies inside one host, so DDP communicates between the hosts in every step, and "
                f"the strategy only inside them. {_REMEDY}"
            )
    assert dist.group.WORLD is not None
    timeout = get_timeout(dist.group.WORLD)
    site_groups = [dist.new_group(site, timeout) for site in layout]  # every rank must create every group
    return DDPSite(next(x for x in site_groups if isinstance(x, dist.ProcessGroup)), layout, wrappers)


def arrange_sites(groups: Sequence[Sequence[int] | None]) -> list[list[int]]:
    """Return the ranks of each site (a group that runs DDP). Site k has the k-th member of every process group.

    `groups[r]` lists the members of the process group that rank r has passed, or is None if it has no valid group.
    """
    for rank, members in enumerate(groups):
        if members is None:
            raise UsageError(f"The process_group of rank {rank} is not a process group that contains it. {_REMEDY}")
    known = [list(members or ()) for members in groups]
    for rank, members in enumerate(known):
        other = next((peer for peer in members if known[peer] != members), None)
        if other is not None or len(members) != len(known[0]):
            raise UsageError(
                f"The process groups do not form a grid: rank {rank} has the group {members}, but rank {other or 0} "
                f"has {known[other or 0]}. The groups must have the same size and must not overlap. {_REMEDY}"
            )
    return [sorted({members[index] for members in known}) for index in range(len(known[0]))]


def describe_sites(layout: Sequence[Sequence[int]] | None) -> str:
    """Describe `layout`, the ranks of each DDP group, as in "2 site(s) of 2 ranks (the first has [0, 1])"."""
    if layout is None:
        return "one worker per rank"
    return f"{len(layout)} site(s) of {len(layout[0])} ranks (the first has {list(layout[0])})"


def connect_all_sites() -> AbstractContextManager[Communicator]:
    """Return a context manager that yields a communicator over all ranks of the default process group. Collective.

    If one rank raises an error inside the context, the other ranks raise an error too.
    """
    return _connect(dist.group.WORLD)


def _connect(group: dist.ProcessGroup | None) -> AbstractContextManager[Communicator]:
    return open_spread_session("torch", "ordered", group)


def _reject_hook(*_: object, **__: object) -> None:
    raise UsageError(
        "SpreadCallback cannot limit a communication hook of DDP to one site. Remove the hook. To compress the "
        "messages between the sites, pass compress= to SpreadCallback."
    )
