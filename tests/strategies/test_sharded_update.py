"""Tests that a sharded update gives the bits and the checkpoints of a whole one, on simulated and real ranks."""

import json
from pathlib import Path

import pytest
import sharded_cases
import torch
from launching import find_mpirun, run_mpi
from sharded_cases import CASES, WORKERS, leave_unfinished_run, train
from torch_ranks import run_torch

import anabranch
from anabranch.comm.simulated import SimulatedWorld
from anabranch.optim import Rule
from anabranch.optim.partition import Partition, divide_weights


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_sharded_update_gives_the_bits_of_a_whole_update(name):
    expected_way = "whole" if CASES[name][2] == "whole" else "messages"
    assert train(name) == (train(name, sharded=False)[0], expected_way)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 16])
def test_balanced_workers_shard_the_update(workers):
    options = {"workers": workers, "batch_size": 2, "epochs": 1, "strategy": anabranch.Allreduce(balance=True)}
    assert train("nesterov", **options) == (train("nesterov", sharded=False, **options)[0], "messages")


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("name", ["adamw", "skipped", "skipped by function"])
@pytest.mark.parametrize("sharded", [True, False])
def test_checkpoint_of_a_sharded_update_resumes_with_a_whole_one_and_the_reverse(name, sharded, tmp_path):
    leave_unfinished_run(name, tmp_path / "run", sharded=sharded)
    resumed = train(name, sharded=not sharded, out=tmp_path / "run", resume=True)
    assert resumed == train(name, sharded=not sharded)


@pytest.mark.slow
def test_user_code_between_steps_sees_whole_updates():
    class Watcher(anabranch.Callback):
        def on_step(self, task, step):
            pass

    class Delegating(anabranch.Allreduce):
        def run(self, task, comm):
            yield from super().run(task, comm)

    assert train("nesterov", epochs=1)[1] == "messages"
    assert train("nesterov", epochs=1, callbacks=[Watcher()])[1] == "whole"
    assert train("nesterov", epochs=1, strategy=Delegating())[1] == "whole"


def test_each_rank_keeps_only_the_state_of_its_slice():
    def program(comm):
        optimizer = Rule("adam").build(torch.zeros(1000))
        optimizer.shard(Partition(comm, optimizer.plan_slices(comm.size, skips=False)))
        optimizer.step(torch.ones(1000))
        (state,) = optimizer._optimizer.state.values()
        return state["exp_avg"].untyped_storage().nbytes() // 4, len(optimizer.state()["exp_avg"])

    assert SimulatedWorld(2).run(program) == [(496, 1000), (504, 1000)]


@pytest.mark.parametrize(
    ("cuts", "counts"),
    [
        ("aligned", [496, 504]),
        ("in aligned parameters", [400, 600]),
        ("between aligned parameters", [400, 600]),
        ("between parameters", [410, 590]),
    ],
)
def test_slices_begin_only_where_the_bits_allow_it(cuts, counts):
    assert divide_weights([400, 10, 590], 2, cuts) == counts


def test_very_unequal_slices_are_refused():
    assert divide_weights([900, 100], 2, "between parameters") is None


@pytest.mark.processes
@pytest.mark.parametrize("backend", ["mpi", "torch"])
def test_real_ranks_share_the_weights_and_give_the_same_bits(backend, tmp_path):
    script = Path(sharded_cases.__file__)
    if backend == "torch":
        names = ["momentum", "skipped"]
        process = run_torch(WORKERS, [str(script), str(tmp_path), *names], tmp_path)
    elif find_mpirun():
        names = list(CASES)
        process = run_mpi(WORKERS, script, [str(tmp_path), *names], tmp_path)
    else:
        pytest.skip("no mpirun beside this Python or on the path")
    assert process.returncode == 0, process.stderr
    expected = {name: [train(name, sharded=False)[0], CASES[name][2]] for name in names}
    expected["full"] = [expected["momentum"][0], "messages"]  # /dev/shm has no room
    assert json.loads((tmp_path / "results.json").read_text()) == expected
    assert train("adamw", sharded=False, out=tmp_path / "run", resume=True) == train("adamw", sharded=False)
