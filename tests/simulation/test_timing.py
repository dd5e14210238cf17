"""Timing-only runs must take the same virtual time as real training."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch

from anabranch.comm.costs import Account
from anabranch.data import Dataset, Examples
from anabranch.errors import PeerLost, UsageError
from anabranch.seeding import generator
from anabranch.simulation.cluster import AugmentationSpeed, Cluster, Failure, Link, Network, Nodes, Speed, Straggling
from anabranch.simulation.stage import ClusterBackend, SimulationContext, make_simulation_context
from anabranch.simulation.timing import PlaceholderRows, TimingTrainer, check_timing_only
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.resolve import resolve
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.trainer import Trainer
from anabranch.types import Batch

CLUSTER = Cluster(
    "disturbed",
    Nodes(3, 2),
    Network(Link(1e-6, 5e9), Link(3e-5, 1e8), add_bandwidth=4e9, interface_latency=1e-6),
    (Speed(1e9, activities_per_second=1e7, parameters_per_second=1e8, updates_per_second=1e8, step_seconds=1e-5),),
    stragglers=(Straggling("log-normal", sigma=0.3), Straggling("pauses", every=0.01, seconds=0.002)),
    seed=5,
    augmentation=AugmentationSpeed(1e6, 5e5, 1e-5),
)
SHARD = 18  # examples per worker: four full batches and a partial one


def dataset(examples: int = 90) -> Dataset:
    x = torch.rand(examples, 16, generator=generator(1))
    rows = Examples(x, torch.arange(examples) % 3)
    return Dataset("random", rows, rows, classes=3, image_shape=(4, 4))


def make_run(
    workers: int,
    model: str = "dbn:16-8-6",
    *,
    examples: int = 90,
    stop: str = "epochs",
    patience: int | None = None,
    finetune_workers: str = "all",
    finetune_strategy: str | None = None,
    augment: str | None = None,
    **parallel: Any,
) -> ResolvedRun:
    tables = {
        "model": {"model": model},
        "data": {"augment": augment} if augment else {},
        "parallel": {"workers": workers, "backend": "simulated", "threads": 1} | parallel,
        "training": {"epochs": 3, "batch_size": 4, "seed": 2, "stop": stop}
        | ({"patience": patience} if patience else {}),
        "finetuning": {"finetune_epochs": 2, "finetune_batch_size": 4, "finetune_workers": finetune_workers}
        | ({"finetune_strategy": finetune_strategy} if finetune_strategy else {}),
    }
    return resolve(apply_tables(Config(), tables, "a test"), dataset(examples), 1)


def run_timing_only(run: ResolvedRun, cluster: Cluster = CLUSTER) -> tuple[list[dict[str, Any]], list[Account]]:
    backend = ClusterBackend(make_simulation_context(run, cluster, None))
    return TimingTrainer(run, backend=backend).train()["tasks"], backend.ledger.accounts()


def run_training(
    run: ResolvedRun, folder: Path, cluster: Cluster = CLUSTER
) -> tuple[list[dict[str, Any]], list[Account]]:
    context = make_simulation_context(run, cluster, None)
    directory, backend = RunDirectory(folder), ClusterBackend(context)
    directory.create(run.config)
    summary = Trainer(run, backend, directory).train()
    return summary["tasks"], backend.ledger.accounts()


def test_hogwild_on_several_nodes_raises_usage_error() -> None:
    make_simulation_context(make_run(2, strategy="hogwild"), CLUSTER, None)
    with pytest.raises(UsageError, match=r"--strategy hogwild needs all workers on one node .* 3 nodes of disturbed"):
        make_simulation_context(make_run(5, strategy="hogwild"), CLUSTER, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "parallel",
    [
        {"strategy": "allreduce"},
        {"strategy": "allreduce", "overlap": True, "compress": "int8"},
        {"strategy": "allreduce", "push": "sufficient-factors"},
        {"strategy": "averaging"},
        {"strategy": "averaging", "every": 2},
        {"strategy": "bmuf"},
        {"strategy": "diloco", "every": 3},
        {"strategy": "streaming-diloco", "every": 3},
        {"strategy": "decoupled-diloco", "every": 3},
        {"strategy": "async-local", "every": 3},
        {"strategy": "slowmo", "every": 3},
        {"strategy": "gossip", "every": 3},
        {"strategy": "signsgd"},
        {"strategy": "demo"},
        {"strategy": "averaging", "compress": "powersgd:1", "client_fraction": 0.5},
        {"strategy": "post-local", "every": 2, "local_after": 1},
        {"strategy": "downpour"},
        {"strategy": "downpour", "overlap": True, "fetch_every": 2, "push_every": 3},
        {"strategy": "downpour", "server": "ranks:1"},
        {"strategy": "downpour", "server": "ranks:2", "shards": "hashed", "overlap": True},
        {"strategy": "downpour", "server": "ranks:2", "compress": "topk:0.1"},
        {"strategy": "downpour", "server": "ranks:2", "push": "sufficient-factors", "push_every": 2},
        {"strategy": "easgd", "every": 3},
        {"strategy": "easgd-sync", "every": 3},
        {"strategy": "fetch-put", "server": "ranks:1"},
        {"strategy": "fetch-add"},
        {"strategy": "hogwild"},
    ],
    ids=lambda parallel: "-".join(str(value) for value in parallel.values()),
)
@pytest.mark.parametrize("workers", [1, 5])
def test_skipping_computation_does_not_change_simulated_time_for_any_strategy(
    workers: int, parallel: dict[str, Any], tmp_path: Path
) -> None:
    run = make_run(workers, examples=workers * SHARD, **parallel)
    cluster = dataclasses.replace(CLUSTER, nodes=Nodes(1, 5)) if parallel["strategy"] == "hogwild" else CLUSTER
    tasks, accounts = run_timing_only(run, cluster)
    full_tasks, full_accounts = run_training(run, tmp_path / "run", cluster)
    assert accounts == full_accounts
    for task, other in zip(tasks, full_tasks, strict=True):
        assert {key: other[key] for key in task} == task


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "parallel"),
    [
        ("dbn:16-8-6", {"strategy": "allreduce"}),
        ("mlp:16-8-3", {"strategy": "downpour"}),
        ("mlp:16-8-3", {"strategy": "allreduce", "data_servers": 1}),
        ("mlp:16-8-3", {"strategy": "averaging", "data_servers": 2}),
        ("mlp:16-8-3", {"strategy": "downpour", "server": "ranks:1", "data_servers": 2}),
    ],
    ids=str,
)
def test_skipping_computation_does_not_change_simulated_time_with_augmentation(
    model: str, parallel: dict[str, Any], tmp_path: Path
) -> None:
    run = make_run(3, model, augment="shift=1,elastic=5", **parallel)
    tasks, accounts = run_timing_only(run)
    full_tasks, full_accounts = run_training(run, tmp_path / "run")
    assert accounts == full_accounts
    assert [{key: other[key] for key in task} for task, other in zip(tasks, full_tasks, strict=True)] == tasks
    free = run_training(run, tmp_path / "free", dataclasses.replace(CLUSTER, augmentation=None))[1]
    assert sum(account.computing for account in free) < sum(account.computing for account in full_accounts)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "augment", "parallel"),
    [
        ("dbn:16-8-6", None, {"strategy": "averaging"}),
        ("dbn:16-8-6", "shift=1,elastic=5", {"strategy": "averaging"}),
        ("dbn:16-8-6", None, {"strategy": "downpour", "server": "ranks:1"}),
        ("mlp:16-8-3", None, {"strategy": "allreduce"}),
        ("mlp:16-8-8-3", None, {"strategy": "allreduce", "parallelism": "pipeline", "microbatches": 2}),
        ("mlp:16-8-3", None, {"strategy": "downpour"}),
        ("mlp:16-8-3", None, {"strategy": "downpour", "server": "ranks:1"}),
    ],
    ids=str,
)
def test_skipping_computation_does_not_change_simulated_time_with_model_parallelism(
    model: str, augment: str | None, parallel: dict[str, Any], tmp_path: Path
) -> None:
    """For a DBN, this includes the exchange of each layer's outputs between the shards."""
    run = make_run(2, model, examples=2 * SHARD, model_parallel=2, augment=augment, **parallel)
    tasks, accounts = run_timing_only(run)
    full_tasks, full_accounts = run_training(run, tmp_path / "run")
    assert accounts == full_accounts
    assert [{key: other[key] for key in task} for task, other in zip(tasks, full_tasks, strict=True)] == tasks


@pytest.mark.slow
@pytest.mark.parametrize("server", ["window", "ranks:1", "ranks:2"])
def test_skipping_computation_does_not_change_simulated_time_with_batch_norm(
    server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Buffers are sent to the server with each push."""
    (tmp_path / "normalised.py").write_text(
        "from torch import nn\n\ndef net():\n    return nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 3))\n"
    )
    monkeypatch.chdir(tmp_path)
    run = make_run(3, model="normalised:net", strategy="downpour", server=server)
    tasks, accounts = run_timing_only(run)
    full_tasks, full_accounts = run_training(run, tmp_path / "run")
    assert accounts == full_accounts
    assert [{key: other[key] for key in task} for task, other in zip(tasks, full_tasks, strict=True)] == tasks


@pytest.mark.slow
def test_compression_and_overlap_save_time_on_a_slow_network() -> None:
    slow = dataclasses.replace(CLUSTER, network=Network(Link(1e-6, 1e9), Link(1e-5, 1e6)), stragglers=())

    def seconds(**options: Any) -> float:
        run = make_run(3, "mlp:16-60-3", strategy="allreduce", **options)
        return run_timing_only(run, slow)[0][0]["virtual_seconds"]  # type: ignore[no-any-return]

    plain, half, overlapped = seconds(), seconds(compress="bf16"), seconds(overlap=True)
    assert overlapped < plain
    assert seconds(compress="int8") < half < plain


@pytest.mark.slow
def test_post_local_sgd_takes_as_long_as_allreduce_before_it_switches_to_local_steps() -> None:
    """A layer's 15 steps are not a multiple of `every`, but no local round has started, so none is completed."""
    assert (
        run_timing_only(make_run(5, strategy="post-local", every=2, local_after=3))[1]
        == run_timing_only(make_run(5, strategy="allreduce"))[1]
    )


@pytest.mark.slow
def test_skipping_computation_keeps_simulated_times_when_one_worker_fine_tunes(
    tmp_path: Path,
) -> None:
    run = make_run(4, finetune_workers="one")
    _, accounts = run_timing_only(run)
    _, full_accounts = run_training(run, tmp_path / "run")
    assert accounts == full_accounts
    assert accounts[1].computing < accounts[0].computing
    assert accounts[1].clock == accounts[0].clock


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "finetune_strategy"), [("averaging", "downpour"), ("downpour", "allreduce")])
def test_skipping_computation_keeps_simulated_times_if_fine_tuning_changes_strategy(
    strategy: str, finetune_strategy: str, tmp_path: Path
) -> None:
    run = make_run(3, strategy=strategy, finetune_strategy=finetune_strategy, server="ranks:2")
    _, accounts = run_timing_only(run)
    _, full_accounts = run_training(run, tmp_path / "run")
    assert accounts == full_accounts
    assert len(accounts) == 5


def test_worker_failure_raises_peer_lost_error_in_timing_only_and_full_simulation(tmp_path: Path) -> None:
    cluster = dataclasses.replace(CLUSTER, failures=(Failure("die", rank=2, at=0.002),))
    run = make_run(4, strategy="allreduce")
    with pytest.raises(PeerLost, match="Lost contact with rank 2"):
        run_timing_only(run, cluster)
    with pytest.raises(PeerLost, match="Lost contact with rank 2"):
        run_training(run, tmp_path / "run", cluster)


@pytest.mark.slow
def test_timing_is_deterministic_and_depends_on_the_cluster_seed() -> None:
    run = make_run(5, strategy="allreduce")
    assert run_timing_only(run) == run_timing_only(run)
    assert run_timing_only(run)[1] != run_timing_only(run, dataclasses.replace(CLUSTER, seed=6))[1]


def test_timing_only_simulation_rejects_stopping_on_convergence() -> None:
    run = make_run(2, stop="convergence")
    context: SimulationContext = make_simulation_context(run, CLUSTER, None)
    with pytest.raises(UsageError, match=r"cannot detect convergence\. Use --stop epochs"):
        TimingTrainer(run, backend=ClusterBackend(context))


def test_timing_only_simulation_rejects_line_search_strategies() -> None:
    run = make_run(2, "mlp:16-8-3", strategy="sandblaster")
    with pytest.raises(UsageError, match="line search of --strategy sandblaster"):
        check_timing_only(run)


def test_timing_only_simulation_rejects_early_stopping_by_patience() -> None:
    run = make_run(2, "mlp:16-8-3", patience=2)
    with pytest.raises(UsageError, match="--patience cannot be combined with --timing-only"):
        check_timing_only(run)


def test_placeholder_dataset_returns_batches_of_the_requested_length() -> None:
    rows = PlaceholderRows(7)
    assert len(rows) == 7
    assert len(rows.take(torch.tensor([1, 5]), torch.float32)) == 2
    assert [len(batch) for batch in rows.chunks(3, torch.float32)] == [3, 3, 1]


def test_placeholder_dataset_returns_meta_tensors_shaped_like_the_template_batch() -> None:
    like = Batch(torch.zeros(1, 2, 4, 4), torch.zeros(1, dtype=torch.int64))
    batch = PlaceholderRows(7, like).take(torch.arange(3), torch.float64)
    assert batch.y is not None
    assert (batch.x.nbytes, batch.y.nbytes, batch.x.is_meta, batch.y.is_meta) == (3 * 32 * 8, 3 * 8, True, True)
