"""`spread` on a part of the MPI ranks, which an mpi4py communicator selects. The ranks run this file."""

import sys
from pathlib import Path

import pytest
import torch

import anabranch
from anabranch.errors import UsageError


@pytest.mark.processes
def test_each_communicator_trains_its_own_model(tmp_path):
    from launching import run_mpi

    result = run_mpi(3, Path(__file__), [], tmp_path)
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("checked") == 3


@pytest.mark.processes
def test_exception_on_one_rank_ends_a_loop_that_has_no_with(tmp_path):
    from launching import run_mpi

    result = run_mpi(2, Path(__file__), ["fail"], tmp_path)
    assert result.returncode
    assert "a damaged picture (rank 1)" in result.stderr


def fail_on_one_rank():
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    replica = anabranch.spread(model, optimizer)
    for step in range(5):
        if (replica.rank, step) == (1, 2):
            raise OSError("a damaged picture")
        model(torch.ones(1)).backward()
        optimizer.step()
    replica.finish()


def train_on_communicator():
    from mpi4py import MPI

    rank = MPI.COMM_WORLD.Get_rank()
    group = MPI.COMM_WORLD.Split(rank > 0, key=-rank)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, 10 * rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    for options in ({"process_group": MPI.COMM_NULL}, {"backend": "torch"}, {"survive": True}):
        with pytest.raises(UsageError, match="communicator"):
            anabranch.spread(model, optimizer, **{"process_group": group} | options)
    with anabranch.spread(model, optimizer, process_group=group) as replica:
        model(torch.tensor([rank + 1.0])).backward()
        optimizer.step()
    assert (replica.rank, replica.size) == (group.Get_rank(), group.Get_size())
    assert model.weight.item() == (20 - 2.5 if rank else -1)
    print("checked")


if __name__ == "__main__":
    fail_on_one_rank() if "fail" in sys.argv else train_on_communicator()
