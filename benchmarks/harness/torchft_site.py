"""torchft's DiLoCo with the outer optimizer of Anabranch's, for sites of one process each."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn

TIMEOUT = timedelta(minutes=10)  # A candidate pauses while the others take their turns.


@contextmanager
def torchft_diloco(model: nn.Module, optimizer: torch.optim.Optimizer, every: int) -> Iterator[None]:
    """Make each rank of torch's default group a site. Rank 0 also hosts torchft's lighthouse."""
    from torchft.coordination import LighthouseServer

    with ExitStack() as stack:
        addresses = [""]
        if dist.get_rank() == 0:
            lighthouse = LighthouseServer(bind="[::]:0", min_sites=dist.get_world_size())
            stack.callback(lighthouse.shutdown)
            addresses = [lighthouse.address()]
        dist.broadcast_object_list(addresses)
        with join_torchft(model, optimizer, every, addresses[0], str(dist.get_rank()), dist.get_world_size()):
            yield
            dist.barrier()


@contextmanager
def join_torchft(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    every: int,
    lighthouse: str,
    name: str,
    min_sites: int,
    timeout: timedelta = TIMEOUT,
    *,
    outer: tuple[float, float] = (0.7, 0.9),
    delay: int = 0,
) -> Iterator[object]:
    """Train as the site `name` of the job at the address `lighthouse`, and yield torchft's manager.

    `outer` is the outer learning rate and momentum. With a `delay`, the transfer overlaps that many steps.
    """
    from torchft.local_sgd import DiLoCo

    sgd = torch.optim.SGD(model.parameters(), *outer, nesterov=True)
    overlap = {"fragment_sync_delay": delay, "fragment_update_alpha": 0.5 if delay else 0.0}
    with (
        open_manager(model, lighthouse, name, min_sites, timeout) as manager,
        DiLoCo(manager, [model], optimizer, sgd, every, pin_memory=False, use_bucketization=True, **overlap),
    ):
        yield manager


@contextmanager
def open_manager(
    model: nn.Module,
    lighthouse: str,
    name: str,
    min_sites: int,
    timeout: timedelta = TIMEOUT,
    *,
    has_async_quorum: bool = False,
) -> Iterator[object]:
    """Yield torchft's manager for the site `name` of the job at the address `lighthouse`."""
    from torchft import Manager, ProcessGroupGloo

    store = dist.TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(timeout),
        model.load_state_dict,
        model.state_dict,
        min_sites,
        use_async_quorum=has_async_quorum,
        timeout=timeout,
        quorum_timeout=timeout,
        rank=0,
        world_size=1,
        store_addr=socket.gethostname(),
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=name,
        hostname=socket.gethostname(),
    )
    try:
        yield manager
    finally:
        manager.shutdown(wait=False)
