"""Tests of `allreduce="native"`: on real processes, in simulation, where it cannot apply, and in stored runs."""

from dataclasses import replace
from pathlib import Path

import native_scenarios as scenarios
import pytest
import tomli_w
import torch
from launching import find_mpirun, run_mpi
from torch_ranks import run_torch

import anabranch
from anabranch.errors import UsageError
from anabranch.simulation.cluster import load_cluster
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import read_toml, to_toml_tables
from anabranch.utils.notices import Notice

# On three ranks, Open MPI's default algorithms happen to add in rank order, which would hide a wrong dispatch.
RING = ["--mca", "coll_tuned_use_dynamic_rules", "1", "--mca", "coll_tuned_allreduce_algorithm", "4"]
RING += ["--mca", "coll_libnbc_iallreduce_algorithm", "1"]


@pytest.mark.processes
@pytest.mark.parametrize("backend", ["torch", "mpi"])
def test_native_allreduce_matches_the_library_and_ddp(backend, tmp_path):
    script, arguments = Path(scenarios.__file__), [backend, str(tmp_path)]
    if backend == "torch":
        done = run_torch(3, [str(script), *arguments], tmp_path)
    elif find_mpirun():
        done = run_mpi(3, script, arguments, tmp_path, RING)
    else:
        pytest.skip("no mpirun")
    assert done.returncode == 0, done.stderr[-4000:]


def fit(**options):
    options = {"strategy": "allreduce", "epochs": 1, "batch_size": 50, "progress": False} | options
    return anabranch.fit("mlp:64-300-10", "digits", **options)


def make_cluster(allreduce):
    cluster = load_cluster("ethernet-1g")
    return replace(cluster, network=replace(cluster.network, allreduce=allreduce))


@pytest.mark.slow
def test_simulated_native_allreduce_costs_as_much_as_the_clusters_cheapest():
    ordered = fit(workers=16, cluster=make_cluster("ordered"))
    native = fit(workers=16, cluster=make_cluster("ordered"), allreduce="native")
    assert native.virtual_seconds == fit(workers=16, cluster=make_cluster("cheapest")).virtual_seconds
    assert native.virtual_seconds != ordered.virtual_seconds
    assert native.losses == ordered.losses
    with pytest.warns(Notice, match='overrides the setting allreduce = "master"'):
        overridden = fit(workers=16, cluster=make_cluster("master"), allreduce="ordered")
    assert overridden.virtual_seconds == ordered.virtual_seconds


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({}, "only one process"),
        ({"workers": 3}, "only one process"),
        ({"workers": 3, "cluster": "ethernet-1g", "strategy": "gossip"}, "gossip exchanges"),
        ({"workers": 3, "cluster": "ethernet-1g", "strategy": "downpour"}, "downpour exchanges"),
        ({"workers": 3, "cluster": "ethernet-1g", "compress": "int8"}, "compressed with int8"),
    ],
)
def test_fit_reports_a_native_allreduce_that_is_not_used(options, reason):
    with pytest.warns(Notice, match=f"has no effect, because .*{reason}"):
        fit(allreduce="native", batch_size=200, **options)


def test_spread_reports_an_unknown_or_unused_allreduce():
    model = scenarios.make_model()
    with pytest.raises(UsageError, match="nccl"):
        anabranch.spread(model, torch.optim.SGD(model.parameters()), allreduce="nccl")
    with pytest.warns(Notice, match="only one rank"):
        anabranch.spread(model, torch.optim.SGD(model.parameters()), allreduce="native").finish()


@pytest.mark.parametrize(("device", "expected"), [("cuda", "ordered"), ("cpu", "auto")])
def test_gpu_run_from_before_the_option_keeps_adding_in_rank_order(device, expected, tmp_path):
    tables, path = to_toml_tables(Config().with_options(device=device, backend="mpi")), tmp_path / "config.toml"
    path.write_text(tomli_w.dumps(tables))
    assert read_toml(path, Config()).parallel.allreduce == "auto"
    del tables["parallel"]["allreduce"]
    path.write_text(tomli_w.dumps(tables))
    assert read_toml(path, Config()).parallel.allreduce == expected
