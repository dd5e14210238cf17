"""Time without the mathematics: the same as with it."""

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
SHARD = 18  # examples of a worker: four full batches and a partial one


def dataset(examples: int = 90) -> Dataset:
    x = torch.rand(examples, 16, generator=generator(1))
    part = Examples(x, torch.arange(examples) % 3)
    return Dataset("random", part, part, classes=3, image_shape=(4, 4))


def resolved(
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
        "parallel": {"workers": workers, "world": "simulated", "threads": 1} | parallel,
        "training": {"epochs": 3, "batch_size": 4, "seed": 2, "stop": stop}
        | ({"patience": patience} if patience else {}),
        "finetuning": {"finetune_epochs": 2, "finetune_batch_size": 4, "finetune_workers": finetune_workers}
        | ({"finetune_strategy": finetune_strategy} if finetune_strategy else {}),
    }
    return resolve(apply_tables(Config(), tables, "a test"), dataset(examples), 1)


def timed(run: ResolvedRun, cluster: Cluster = CLUSTER) -> tuple[list[dict[str, Any]], list[Account]]:
    backend = ClusterBackend(make_simulation_context(run, cluster, None))
    return TimingTrainer(run, backend=backend).train()["tasks"], backend.ledger.accounts()


def learnt(run: ResolvedRun, folder: Path, cluster: Cluster = CLUSTER) -> tuple[list[dict[str, Any]], list[Account]]:
    stage = make_simulation_context(run, cluster, None)
    place, backend = RunDirectory(folder), ClusterBackend(stage)
    place.create(run.config)
    summary = Trainer(run, backend, place).train()
    return summary["tasks"], backend.ledger.accounts()


def test_what_needs_one_memory_needs_one_node() -> None:
    make_simulation_context(resolved(2, strategy="hogwild"), CLUSTER, None)
    with pytest.raises(UsageError, match="share one memory, but lie on 3 nodes of disturbed: take fewer"):
        make_simulation_context(resolved(5, strategy="hogwild"), CLUSTER, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "parallel",
    [
        {"strategy": "allreduce"},
        {"strategy": "allreduce", "overlap": True, "compress": "int8"},
        {"strategy": "allreduce", "push": "vectors"},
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
        {"strategy": "averaging", "compress": "powersgd:1", "take_part": 0.5},
        {"strategy": "post-local", "every": 2, "local_after": 1},
        {"strategy": "downpour"},
        {"strategy": "downpour", "overlap": True, "fetch_every": 2, "push_every": 3},
        {"strategy": "downpour", "server": "ranks:1"},
        {"strategy": "downpour", "server": "ranks:2", "shards": "hashed", "overlap": True},
        {"strategy": "downpour", "server": "ranks:2", "compress": "topk:0.1"},
        {"strategy": "downpour", "server": "ranks:2", "push": "vectors", "push_every": 2},
        {"strategy": "easgd", "every": 3},
        {"strategy": "easgd-sync", "every": 3},
        {"strategy": "fetch-put", "server": "ranks:1"},
        {"strategy": "fetch-add"},
        {"strategy": "hogwild"},
    ],
    ids=lambda parallel: "-".join(str(value) for value in parallel.values()),
)
@pytest.mark.parametrize("workers", [1, 5])
def test_it_is_the_time_of_the_run_with_the_mathematics(workers: int, parallel: dict[str, Any], tmp_path: Path) -> None:
    run = resolved(workers, examples=workers * SHARD, **parallel)
    cluster = dataclasses.replace(CLUSTER, nodes=Nodes(1, 5)) if parallel["strategy"] == "hogwild" else CLUSTER
    tasks, accounts = timed(run, cluster)
    full, books = learnt(run, tmp_path / "run", cluster)
    assert accounts == books
    for task, other in zip(tasks, full, strict=True):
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
def test_augmentation_takes_its_time(model: str, parallel: dict[str, Any], tmp_path: Path) -> None:
    run = resolved(3, model, augment="shift=1,elastic=5", **parallel)
    tasks, accounts = timed(run)
    full, books = learnt(run, tmp_path / "run")
    assert accounts == books
    assert [{key: other[key] for key in task} for task, other in zip(tasks, full, strict=True)] == tasks
    free = learnt(run, tmp_path / "free", dataclasses.replace(CLUSTER, augmentation=None))[1]
    assert sum(account.computing for account in free) < sum(account.computing for account in books)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "augment", "parallel"),
    [
        ("dbn:16-8-6", None, {"strategy": "averaging"}),
        ("dbn:16-8-6", "shift=1,elastic=5", {"strategy": "averaging"}),
        ("dbn:16-8-6", None, {"strategy": "downpour", "server": "ranks:1"}),
        ("mlp:16-8-3", None, {"strategy": "allreduce"}),
        ("mlp:16-8-8-3", None, {"strategy": "allreduce", "cut": "layers", "microbatches": 2}),
        ("mlp:16-8-3", None, {"strategy": "downpour"}),
        ("mlp:16-8-3", None, {"strategy": "downpour", "server": "ranks:1"}),
    ],
    ids=str,
)
def test_parts_of_a_network_take_the_same_time(
    model: str, augment: str | None, parallel: dict[str, Any], tmp_path: Path
) -> None:
    """Those of a DBN's layer tell each other what it makes of the examples, too."""
    run = resolved(2, model, examples=2 * SHARD, split=2, augment=augment, **parallel)
    tasks, accounts = timed(run)
    full, books = learnt(run, tmp_path / "run")
    assert accounts == books
    assert [{key: other[key] for key in task} for task, other in zip(tasks, full, strict=True)] == tasks


@pytest.mark.slow
@pytest.mark.parametrize("server", ["window", "ranks:1", "ranks:2"])
def test_buffers_take_their_time(server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They go with the pushes to a server."""
    (tmp_path / "normalised.py").write_text(
        "from torch import nn\n\ndef net():\n    return nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 3))\n"
    )
    monkeypatch.chdir(tmp_path)
    run = resolved(3, model="normalised:net", strategy="downpour", server=server)
    tasks, accounts = timed(run)
    full, books = learnt(run, tmp_path / "run")
    assert accounts == books
    assert [{key: other[key] for key in task} for task, other in zip(tasks, full, strict=True)] == tasks


def test_less_to_send_and_an_earlier_start_save_time() -> None:
    """Of an mlp on a slow network."""
    slow = dataclasses.replace(CLUSTER, network=Network(Link(1e-6, 1e9), Link(1e-5, 1e6)), stragglers=())

    def seconds(**options: Any) -> float:
        run = resolved(3, "mlp:16-60-3", strategy="allreduce", **options)
        return timed(run, slow)[0][0]["virtual_seconds"]  # type: ignore[no-any-return]

    whole, half, overlapped = seconds(), seconds(compress="bf16"), seconds(overlap=True)
    assert overlapped < whole
    assert seconds(compress="int8") < half < whole


def test_post_local_that_never_leaves_lockstep_takes_the_time_of_allreduce() -> None:
    """Down to the last message: 15 steps a layer do not end a round of two, but no round has begun."""
    assert (
        timed(resolved(5, strategy="post-local", every=2, local_after=3))[1]
        == timed(resolved(5, strategy="allreduce"))[1]
    )


def test_fine_tuning_on_one_worker(tmp_path: Path) -> None:
    run = resolved(4, finetune_workers="one")
    _, accounts = timed(run)
    _, books = learnt(run, tmp_path / "run")
    assert accounts == books
    assert accounts[1].computing < accounts[0].computing
    assert accounts[1].clock == accounts[0].clock


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "then"), [("averaging", "downpour"), ("downpour", "allreduce")])
def test_fine_tuning_by_another_strategy(strategy: str, then: str, tmp_path: Path) -> None:
    run = resolved(3, strategy=strategy, finetune_strategy=then, server="ranks:2")
    _, accounts = timed(run)
    _, books = learnt(run, tmp_path / "run")
    assert accounts == books
    assert len(accounts) == 5


def test_a_lost_worker_ends_both_alike(tmp_path: Path) -> None:
    cluster = dataclasses.replace(CLUSTER, failures=(Failure("die", rank=2, at=0.002),))
    run = resolved(4, strategy="allreduce")
    with pytest.raises(PeerLost, match="rank 2 is lost"):
        timed(run, cluster)
    with pytest.raises(PeerLost, match="rank 2 is lost"):
        learnt(run, tmp_path / "run", cluster)


def test_two_runs_agree_and_another_seed_does_not() -> None:
    run = resolved(5, strategy="allreduce")
    assert timed(run) == timed(run)
    assert timed(run)[1] != timed(run, dataclasses.replace(CLUSTER, seed=6))[1]


def test_convergence_needs_the_mathematics() -> None:
    run = resolved(2, stop="convergence")
    stage: SimulationContext = make_simulation_context(run, CLUSTER, None)
    with pytest.raises(UsageError, match="timing alone cannot know when training converges: use --stop epochs"):
        TimingTrainer(run, backend=ClusterBackend(stage))


def test_line_searches_need_the_mathematics() -> None:
    run = resolved(2, "mlp:16-8-3", strategy="sandblaster")
    with pytest.raises(
        UsageError, match="timing alone cannot know how long --strategy sandblaster searches along a line"
    ):
        check_timing_only(run)


def test_patience_needs_the_mathematics() -> None:
    run = resolved(2, "mlp:16-8-3", patience=2)
    with pytest.raises(UsageError, match="timing alone knows no loss: leave out --patience, or --timing-only"):
        check_timing_only(run)


def test_examples_without_content() -> None:
    rows = PlaceholderRows(7)
    assert len(rows) == 7
    assert len(rows.take(torch.tensor([1, 5]), torch.float32)) == 2
    assert [len(batch) for batch in rows.chunks(3, torch.float32)] == [3, 3, 1]


def test_examples_without_content_have_the_size_of_others() -> None:
    like = Batch(torch.zeros(1, 2, 4, 4), torch.zeros(1, dtype=torch.int64))
    batch = PlaceholderRows(7, like).take(torch.arange(3), torch.float64)
    assert batch.y is not None
    assert (batch.x.nbytes, batch.y.nbytes, batch.x.is_meta, batch.y.is_meta) == (3 * 32 * 8, 3 * 8, True, True)
