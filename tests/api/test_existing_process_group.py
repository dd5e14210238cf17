"""Tests of `fit`, the estimators and `spread` in a group of three externally launched processes."""

import copy
import json
from pathlib import Path

import process_group_scenarios as scenarios
import pytest
import torch
from launching import find_mpirun, run_mpi
from torch_ranks import run_torch

import anabranch
from anabranch.errors import UsageError


# A launch is long, because its scenarios must follow each other in the same processes.
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["torch", "mpi"])
def test_training_in_an_existing_process_group_gives_the_same_results_on_every_rank(backend, tmp_path):
    script, arguments = Path(scenarios.__file__), [backend, str(tmp_path)]
    if backend == "torch":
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
    ("strategy", "options", "message"),
    [
        ("downpour", {}, "does not support this strategy.* Use anabranch.fit"),
        ("allreduce", {"overlap": True, "compress": "int8"}, "'overlap' other than for allreduce without a codec"),
        ("averaging", {}, "Pass steps_per_epoch, or .* every"),
        ("post-local", {}, "Pass both local_after"),
        ("diloco", {"evry": 3}, "has no option evry"),
        (anabranch.DiLoCo(anabranch.Rule("adam")), {}, "does not accept a strategy object with its own optimizer"),
    ],
)
def test_spread_api_rejects_unsupported_strategies_and_options(strategy, options, message):
    module = scenarios.network()
    with pytest.raises(UsageError, match=message):
        anabranch.spread(module, torch.optim.SGD(module.parameters()), strategy, **options)


def test_optimizer_step_raises_if_module_is_cast_after_calling_the_spread_api():
    module = scenarios.network()
    anabranch.spread(module, optimizer := torch.optim.SGD(module.parameters()))
    assert torch.equal(copy.deepcopy(module)(scenarios.X), module(scenarios.X))
    module.double()
    with pytest.raises(UsageError, match="converted"):
        optimizer.step()


def test_fit_under_a_launcher_raises_or_warns_if_no_process_group_is_initialized(monkeypatch):
    for name, value in {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(UsageError, match="init_process_group"):
        scenarios.fit("mlp", backend="torch")
    with pytest.warns(UserWarning, match="each process trains separately"):
        scenarios.fit("mlp")


def test_fit_inside_an_mpi4py_futures_worker_uses_the_single_process_backend(monkeypatch):
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "1")
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "3")
    trained = eval("fit('mlp')", {"fit": scenarios.fit, "__package__": "mpi4py.futures"})
    assert trained.summary["world"] == "single"


def test_spread_api_leaves_unused_parameters_unchanged():
    module = torch.nn.ModuleList([torch.nn.Linear(2, 1), unused := torch.nn.Linear(2, 1)])
    before = unused.weight.clone()
    with anabranch.spread(module, optimizer := torch.optim.AdamW(module.parameters()), "allreduce"):
        module[0](torch.ones(2)).backward()
        optimizer.step()
    assert torch.equal(unused.weight, before)
    assert not any(p.storage_offset() for p in module.parameters())
