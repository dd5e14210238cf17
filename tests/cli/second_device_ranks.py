"""Checks of the native allreduce on the emulated device: `second_device_ranks.py LIBRARY mpi|torch`, on three ranks.

A real Gloo group takes the place of NCCL. It reads the device's memory directly, as NCCL reads a GPU's.
"""

import ctypes
import os
import sys
import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

sys.path.append(str(Path(__file__).parents[1] / "support"))  # Ranks do not inherit the paths that pytest adds.

import pytest
import second_device
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import Store

import anabranch
from anabranch.comm import nccl
from anabranch.comm.base import Communicator, is_native, start_allreduce
from anabranch.comm.native import using_allreduce
from anabranch.comm.processes import open_session
from anabranch.comm.staging import wrap_for_device
from anabranch.comm.torch.group import LOOPBACK, Rendezvous, find_store, make_group
from anabranch.models import flat
from anabranch.training.backend import ProcessBackend
from anabranch.training.config.schema import Config, Device
from anabranch.training.inputs.data import load_data
from anabranch.training.resolve import resolve
from anabranch.training.trainer import Trainer
from anabranch.utils.notices import Notice

EVENTS: list[str] = []


def view_on_cpu(x: Tensor) -> Tensor:
    assert x.device.type == second_device.NAME
    return torch.frombuffer((ctypes.c_char * x.nbytes).from_address(x.data_ptr()), dtype=x.dtype)


class GlooOnDevice(dist.ProcessGroup):
    def __init__(self, store: Store, rank: int, size: int, *_: object) -> None:
        super().__init__(rank, size)
        self._gloo: Any = make_group(Rendezvous(store, rank, size, LOOPBACK), "device", rank, size)
        EVENTS.append(f"connect {size}")

    def allreduce(self, tensors: Sequence[Tensor]) -> Any:
        EVENTS.append("sum")
        return self._gloo.allreduce([view_on_cpu(x) for x in tensors])

    def allgather(self, outputs: Sequence[Sequence[Tensor]], tensors: Sequence[Tensor]) -> Any:
        return self._gloo.allgather([[view_on_cpu(x) for x in outputs[0]]], [view_on_cpu(x) for x in tensors])

    def broadcast(self, tensor: Tensor, root: int) -> Any:
        return self._gloo.broadcast(view_on_cpu(tensor), root)

    def shutdown(self) -> None:
        EVENTS.append("shutdown")

    def abort(self) -> None:
        EVENTS.append("abort")


LIBRARY = nccl.DeviceLibrary("gloo", lambda: True, lambda _: str(os.getpid()), GlooOnDevice)


def check_dispatch(world: Communicator, device: torch.device, take_sync_count: Callable[[], int]) -> None:
    rank = world.rank
    values = [torch.full((4,), rank + 1.0, dtype=dtype) for dtype in (torch.float32, torch.bfloat16, torch.int64)]
    values += [torch.tensor([rank + 1.0, torch.nan if rank == 1 else 0.0]), torch.tensor([rank + 1.0])]
    total, mean, count, largest, part = (x.to(device) for x in values)
    with using_allreduce(world, "auto", device) as native:
        comm = wrap_for_device(native, device)
        group = comm.split(rank % 2)
        assert group is not None
        take_sync_count()
        comm.allreduce(total)
        start_allreduce(comm, mean, "mean").wait()
        comm.allreduce(count)
        comm.allreduce(largest, "max")
        group.allreduce(part)
        assert take_sync_count() == 0
    results = [x.cpu()[0].item() for x in (total, mean, count, largest, part)]
    assert results == [6, 2, 6, 3, [4, 2, 4][rank]]
    assert largest.cpu()[1].isnan()
    in_pair = [] if rank == 1 else ["connect 2", "sum", "shutdown"]
    assert ["connect 3", "sum", "sum", *in_pair, "shutdown"] == EVENTS

    def fail() -> None:
        with using_allreduce(world, "auto", device) as native:
            native.allreduce(total)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    assert EVENTS[-1] == "abort"


def check_fallbacks(world: Communicator, device: torch.device) -> None:
    cases = {
        "ranks 0 and 1 share a GPU": (LIBRARY._replace(identify=lambda _: "same"), device),
        "without GLOO on rank 2": (LIBRARY._replace(is_available=lambda: world.rank != 2), device),
        "different devices": (LIBRARY, device if world.rank else torch.device("cpu")),
    }
    EVENTS.clear()
    for reason, (library, own_device) in cases.items():
        nccl.LIBRARIES[device.type] = library
        with using_allreduce(world, "auto", own_device) as comm:
            assert not is_native(comm)
        with (
            warnings.catch_warnings(record=True, action="always") as caught,
            using_allreduce(world, "native", own_device) as comm,
        ):
            wrap_for_device(comm, own_device).allreduce(x := torch.ones(2).to(own_device))
        assert x.cpu().tolist() == [3, 3]
        assert [reason in str(each.message) for each in caught if each.category is Notice] == [True] * (not world.rank)
    assert not EVENTS


def train(world: Communicator, backend: str, allreduce: str) -> float:
    options = {"data": "digits", "model": "mlp:64-8-10", "strategy": "allreduce", "workers": 3, "epochs": 1}
    config = Config().with_options(**options, backend=backend, allreduce=allreduce, batch_size=100)
    config = replace(config, training=replace(config.training, device=cast(Device, second_device.NAME)))
    summary = Trainer(resolve(config, load_data(config), 1), ProcessBackend(world)).train()
    return summary["tasks"][0]["error"] if summary else 0.0  # Only rank 0 gets a summary.


def train_in_loop(device: torch.device, rank: int) -> Tensor:
    torch.manual_seed(0)
    model = nn.Linear(4, 2).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with anabranch.spread(model, optimizer):
        model(torch.full((2, 4), rank + 1.0).to(device)).square().mean().backward()
        optimizer.step()
    return model.weight.detach().cpu()


def main(library: str, backend: str) -> None:
    take_sync_count, device = second_device.start(Path(library)), torch.device(second_device.NAME)
    nccl.LIBRARIES[device.type] = LIBRARY
    flat.with_own_storage = lambda view: view  # The emulated device lacks `set_`. Only saving a module needs this.
    with open_session(backend) as world:
        check_dispatch(world, device, take_sync_count)
        check_fallbacks(world, device)
        ordered, on_cpu = train(world, backend, "ordered"), train_in_loop(torch.device("cpu"), world.rank)
        assert not EVENTS
        assert train(world, backend, "auto") == pytest.approx(ordered, rel=1e-4)
        assert EVENTS.count("connect 3") == EVENTS.count("shutdown") == 1 < EVENTS.count("sum")
        EVENTS.clear()
        torch.testing.assert_close(train_in_loop(device, world.rank), on_cpu)
        assert (EVENTS[:2], EVENTS[-1]) == (["connect 3", "sum"], "shutdown")

    if backend == "torch":  # The user's group is used for the device, and stays open.
        dist.Backend.register_backend("direct", GlooOnDevice, devices=[device.type])
        dist.init_process_group(
            "direct", store=dist.PrefixStore("user", find_store()[0]), rank=world.rank, world_size=3
        )
        EVENTS.clear()
        torch.testing.assert_close(train_in_loop(device, world.rank), on_cpu)
        assert set(EVENTS) == {"sum"}


if __name__ == "__main__":
    main(*sys.argv[1:])
