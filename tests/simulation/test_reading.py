"""What augmentation takes in virtual time, by hand: who does it is charged, and who gets it late has waited."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from anabranch.comm.costs import Account
from anabranch.data import Dataset, Examples
from anabranch.seeding import generator
from anabranch.simulation.cluster import AugmentationSpeed, Cluster, Link, Network, Nodes, Speed
from anabranch.simulation.rows import make_timing_row
from anabranch.simulation.stage import ClusterBackend, describe_unmodeled_costs, make_simulation_context
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.resolve import resolve
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.trainer import Trainer

BATCH, STEPS, EPOCHS = 4, 5, 2
CLUSTER = Cluster(
    "free but for a second a step, and one for changing a minibatch",
    Nodes(1, 4),
    Network(Link(0.0, float("inf"))),
    (Speed(float("inf"), step_seconds=1.0),),
    augmentation=AugmentationSpeed(pixels_per_second=16.0 * BATCH),
)
FREE = replace(CLUSTER, augmentation=None)


def resolved(augment: str | None = "shift=1", data_servers: int = 0, workers: int = 1) -> ResolvedRun:
    count = BATCH * STEPS * workers
    part = Examples(torch.rand(count, 16, generator=generator(1)), torch.arange(count) % 3)
    options = {
        "model": {"model": "mlp:16-3"},
        "data": {"augment": augment} if augment else {},
        "parallel": {
            "workers": workers,
            "data_servers": data_servers,
            "strategy": "allreduce",
            "world": "simulated",
            "threads": 1,
        },
        "training": {"epochs": EPOCHS, "batch_size": BATCH},
    }
    dataset = Dataset("random", part, part, classes=3, image_shape=(4, 4))
    return resolve(apply_tables(Config(), options, "a test"), dataset, 1)


def learnt(run: ResolvedRun, folder: Path, cluster: Cluster = CLUSTER) -> tuple[str, list[Account]]:
    """Its weights, and the ranks' time."""
    stage, place = make_simulation_context(run, cluster, None), RunDirectory(folder)
    place.create(run.config)
    backend = ClusterBackend(stage)
    summary = Trainer(run, backend, place).train()
    return summary["weights_sha256"], backend.ledger.accounts()


def test_a_worker_that_augments_takes_twice_as_long(tmp_path: Path) -> None:
    weights, [worker] = learnt(resolved(), tmp_path / "priced")
    assert (worker.computing, worker.waiting, worker.clock) == (2 * STEPS * EPOCHS, 0, 2 * STEPS * EPOCHS)
    free, [worker] = learnt(resolved(), tmp_path / "free", FREE)
    assert (worker.computing, worker.clock) == (STEPS * EPOCHS, STEPS * EPOCHS)
    assert weights == free


def test_with_a_data_server_it_waits_for_the_first_minibatch_of_an_epoch(tmp_path: Path) -> None:
    """It makes one picture by itself, to know their size; then it trains on a minibatch while the next one is made."""
    run = resolved(data_servers=1)
    weights, [worker, data_server] = learnt(run, tmp_path / "fed")
    one = 1 / BATCH
    assert worker.computing == EPOCHS * (one + STEPS)
    assert worker.waiting == EPOCHS
    assert data_server.computing == EPOCHS * STEPS
    assert worker.clock == data_server.clock == EPOCHS * (one + 1 + STEPS)
    assert weights == learnt(resolved(), tmp_path / "alone")[0]
    row = make_timing_row(make_simulation_context(run, CLUSTER, None), [worker, data_server], [], "finished")
    assert row["waiting"] == worker.waiting / worker.clock  # the data server's is none of the workers'


def test_a_data_server_for_two_workers_keeps_them_waiting(tmp_path: Path) -> None:
    """It makes a minibatch a second, and they would train on two."""
    _, [first, second, data_server] = learnt(resolved(data_servers=1, workers=2), tmp_path / "run")
    assert data_server.computing == 2 * EPOCHS * STEPS
    assert first.computing == second.computing == EPOCHS * (1 / BATCH + STEPS)
    assert first.clock == EPOCHS * (1 / BATCH + 2 * STEPS + 1)  # the last minibatch made is trained on, too


@pytest.mark.parametrize(
    ("run", "cluster", "said"),
    [
        (resolved(), CLUSTER, None),
        (resolved(None), FREE, None),
        (resolved(), FREE, "free has no price for augmentation: it takes no virtual time"),
        (
            resolved(data_servers=2),
            FREE,
            "free has no price for augmentation: it takes no virtual time, and data servers gain nothing",
        ),
        (
            resolved(None, data_servers=1),
            CLUSTER,
            "reading takes no virtual time: without augmentation data servers gain nothing",
        ),
    ],
    ids=["priced", "as they are", "free", "free and served", "served as they are"],
)
def test_what_takes_no_time_is_said(run: ResolvedRun, cluster: Cluster, said: str | None) -> None:
    assert describe_unmodeled_costs(run, replace(cluster, name="free")) == said
