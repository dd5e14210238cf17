"""Checks of the native allreduce on three real processes: `native_scenarios.py mpi|torch FOLDER`."""

import copy
import os
import sys
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch.comm.base import Communicator, start_allreduce
from anabranch.comm.native import using_allreduce
from anabranch.comm.processes import open_session
from anabranch.comm.tensors import all_gather_object
from anabranch.errors import RankFailed, UsageError
from anabranch.utils.notices import Notice


def draw(seed: int, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 200), nn.Tanh(), nn.Linear(200, 3))


def flatten(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def check_collectives(ordered: Communicator, library_sum: Callable[[Tensor], object]) -> None:
    x = draw(ordered.rank, 100_000)
    library_sum(expected := x.clone())
    ordered.allreduce(in_order := x.clone())
    assert not torch.equal(in_order, expected)  # Otherwise this test could not tell the two apart.
    with using_allreduce(ordered, "native", torch.device("cpu")) as comm:
        comm.allreduce(mean := x.clone(), "mean")
        assert torch.equal(mean, expected / 3)
        halves = x.clone().chunk(2)
        for request in [start_allreduce(comm, half, "mean") for half in halves]:
            request.wait()
        torch.testing.assert_close(torch.cat(halves), mean)
        comm.allreduce(half := torch.full((2,), 60_000.0, dtype=torch.float16), "mean")
        assert half.tolist() == [60_000.0] * 2  # The sum overflows in float16.
        for source in range(3):
            comm.allreduce(largest := torch.tensor([torch.nan if comm.rank == source else 1.0]), "max")
            assert largest.isnan()
        group = comm.split(comm.rank % 2)
        assert group is not None
        group.allreduce(total := torch.tensor([comm.rank + 1.0]))
        assert total == [4, 2, 4][comm.rank]


def fit(**options: Any) -> Tensor:
    data, model = (draw(9, 120, 16), torch.arange(120) % 3), make_model()
    options = {"strategy": "allreduce", "epochs": 2, "batch_size": 8, "learning_rate": 0.05} | options
    anabranch.fit(model, data, progress=False, **options)
    return flatten(model)


def check_fit(comm: Communicator, folder: Path) -> None:
    for options in ({}, {"overlap": True}):
        strategy = anabranch.Allreduce(anabranch.Rule("sgd", learning_rate=0.05), **options)
        native, reference = (fit(strategy=strategy, learning_rate=None, allreduce=mode) for mode in ("native", "auto"))
        torch.testing.assert_close(native, reference)
        assert not torch.equal(native, reference), options
        assert all_gather_object(comm, native.tolist()) == [native.tolist()] * 3

    def crash(epoch: Any) -> None:
        if epoch.number == 2:
            raise ZeroDivisionError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("anabranch.training.checkpoint.manager.CheckpointManager.is_due", lambda _: True)
        with pytest.raises((ZeroDivisionError, RankFailed)):
            fit(allreduce="native", out=folder / "run", on_epoch=crash)
    assert torch.equal(fit(out=folder / "run", resume=True), fit(allreduce="native"))
    with pytest.warns(Notice, match="share processes") if comm.rank == 0 else nullcontext():
        fit(allreduce="native", workers=4, epochs=1)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    for step in range(4):
        optimizer.zero_grad()
        model(draw(10 * step + rank, 8, 16)).square().mean().backward()
        optimizer.step()


def check_spread(group: Any) -> None:
    """Compare with DDP on the process group `group`, and count the collectives that the group runs."""
    counted = group or dist.group.WORLD
    reference = make_model()
    wrapped = DistributedDataParallel(copy.deepcopy(reference), process_group=group)
    train(wrapped, torch.optim.SGD(wrapped.parameters(), lr=0.1), counted.rank())
    for mode in ("native", "auto"):
        model, before = make_model(), counted._get_sequence_number_for_group()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with anabranch.spread(model, optimizer, allreduce=mode, process_group=group) as replica:
            assert (replica.rank, replica.size) == (counted.rank(), counted.size())
            train(model, optimizer, replica.rank)
        torch.testing.assert_close(flatten(model), flatten(wrapped))
        calls = counted._get_sequence_number_for_group() - before
        assert calls >= 4 if mode == "native" else calls == 0, calls


def main(backend: str, folder: str) -> None:
    warnings.simplefilter("error", Notice)
    warnings.filterwarnings("ignore", ".*guessing")
    if backend == "torch":
        dist.init_process_group("gloo", f"file://{folder}/store", rank=int(os.environ["RANK"]), world_size=3)
        library_sum: Callable[[Tensor], object] = dist.all_reduce
    else:
        from anabranch.comm.mpi.library import MPI

        def library_sum(x: Tensor) -> None:
            MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, x.numpy())

    with open_session(backend) as comm:
        check_collectives(comm, library_sum)
        check_fit(comm, Path(folder))
    if backend == "torch":
        check_spread(None)
        pair = dist.new_group([0, 2])
        if dist.get_rank() != 1:
            check_spread(pair)
        else:
            with pytest.raises(UsageError, match="contains this rank"):
                anabranch.spread(model := make_model(), torch.optim.SGD(model.parameters()), process_group=pair)
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
