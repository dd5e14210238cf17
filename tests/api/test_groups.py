"""`fit`, the estimators and `spread` among three processes that somebody else has started and connected."""

import copy
import json
from pathlib import Path

import in_a_group
import pytest
import torch
from launching import find_mpirun, run_mpi
from torch_ranks import run_torch

import anabranch
from anabranch.errors import UsageError


@pytest.mark.processes
@pytest.mark.parametrize("world", ["torch", "mpi"])
def test_all_scenarios_hold_on_every_rank(world, tmp_path):
    script, arguments = Path(in_a_group.__file__), [world, str(tmp_path)]
    if world == "torch":
        done = run_torch(3, [str(script), *arguments], tmp_path)
    elif find_mpirun():
        done = run_mpi(3, script, arguments, tmp_path, runner=())
    else:
        pytest.skip("no mpirun")
    ranks = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(3)]
    if failures := [result["failed"] for results in ranks for result in results.values() if "failed" in result]:
        pytest.fail("\n".join(dict.fromkeys(failures)))
    assert done.returncode == 0, (list(ranks[0]), done.stderr)
    assert ranks[0] == ranks[1] == ranks[2]


@pytest.mark.parametrize(
    ("strategy", "options", "sentence"),
    [
        ("downpour", {}, "needs the loop of anabranch.fit"),
        ("allreduce", {"overlap": True}, "without balance, overlap"),
        ("averaging", {}, "give every, or steps_per_epoch"),
        ("post-local", {}, "give local_after"),
        ("diloco", {"evry": 3}, "has no option evry"),
        (anabranch.DiLoCo(anabranch.Rule("adam")), {}, "no rule"),
    ],
)
def test_spread_refuses_what_it_would_ignore(strategy, options, sentence):
    module = in_a_group.network()
    with pytest.raises(UsageError, match=sentence):
        anabranch.spread(module, torch.optim.SGD(module.parameters()), strategy, **options)


def test_a_spread_module_may_be_copied_but_not_converted():
    module = in_a_group.network()
    anabranch.spread(module, optimizer := torch.optim.SGD(module.parameters()))
    assert torch.equal(copy.deepcopy(module)(in_a_group.X), module(in_a_group.X))
    module.double()
    with pytest.raises(UsageError, match="converted"):
        optimizer.step()


def test_processes_without_a_group_are_told(monkeypatch):
    for name, value in {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(UsageError, match="init_process_group"):
        in_a_group.fit("mlp", world="torch")
    with pytest.warns(UserWarning, match="each trains alone"):
        in_a_group.fit("mlp")


def test_the_worker_of_a_pool_trains_alone(monkeypatch):
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "1")
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "3")
    trained = eval("fit('mlp')", {"fit": in_a_group.fit, "__package__": "mpi4py.futures"})
    assert trained.summary["world"] == "single"


def test_spread_leaves_what_is_unused_alone_and_no_views_behind():
    module = torch.nn.ModuleList([torch.nn.Linear(2, 1), unused := torch.nn.Linear(2, 1)])
    before = unused.weight.clone()
    with anabranch.spread(module, optimizer := torch.optim.AdamW(module.parameters()), "allreduce"):
        module[0](torch.ones(2)).backward()
        optimizer.step()
    assert torch.equal(unused.weight, before)
    assert not any(p.storage_offset() for p in module.parameters())
