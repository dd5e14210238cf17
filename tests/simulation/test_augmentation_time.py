"""Virtual time of augmentation: the rank that augments is charged, and a worker without a batch waits."""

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
    "one second per step and one per augmented batch",
    Nodes(1, 4),
    Network(Link(0.0, float("inf"))),
    (Speed(float("inf"), step_seconds=1.0),),
    augmentation=AugmentationSpeed(pixels_per_second=16.0 * BATCH),
)
FREE = replace(CLUSTER, augmentation=None)


def make_run(augment: str | None = "shift=1", data_servers: int = 0, workers: int = 1) -> ResolvedRun:
    count = BATCH * STEPS * workers
    examples = Examples(torch.rand(count, 16, generator=generator(1)), torch.arange(count) % 3)
    options = {
        "model": {"model": "mlp:16-3"},
        "data": {"augment": augment} if augment else {},
        "parallel": {
            "workers": workers,
            "data_servers": data_servers,
            "strategy": "allreduce",
            "backend": "simulated",
            "threads": 1,
        },
        "training": {"epochs": EPOCHS, "batch_size": BATCH},
    }
    dataset = Dataset("random", examples, examples, classes=3, image_shape=(4, 4))
    return resolve(apply_tables(Config(), options, "a test"), dataset, 1)


def train(run: ResolvedRun, folder: Path, cluster: Cluster = CLUSTER) -> tuple[str, list[Account]]:
    """Train, and return the hash of the weights and the time breakdown of each rank."""
    context, directory = make_simulation_context(run, cluster, None), RunDirectory(folder)
    directory.create(run.config)
    backend = ClusterBackend(context)
    summary = Trainer(run, backend, directory).train()
    return summary["weights_sha256"], backend.ledger.accounts()


def test_augmenting_on_the_worker_adds_compute_time_but_keeps_the_weights(tmp_path: Path) -> None:
    weights, [worker] = train(make_run(), tmp_path / "priced")
    assert (worker.computing, worker.waiting, worker.clock) == (2 * STEPS * EPOCHS, 0, 2 * STEPS * EPOCHS)
    free, [worker] = train(make_run(), tmp_path / "free", FREE)
    assert (worker.computing, worker.clock) == (STEPS * EPOCHS, STEPS * EPOCHS)
    assert weights == free


def test_worker_with_data_server_waits_only_for_the_first_batch_of_each_epoch(tmp_path: Path) -> None:
    """The worker augments one image to find the shape. After that, training overlaps with the next batch."""
    run = make_run(data_servers=1)
    weights, [worker, data_server] = train(run, tmp_path / "fed")
    one_image = 1 / BATCH
    assert worker.computing == EPOCHS * (one_image + STEPS)
    assert worker.waiting == EPOCHS
    assert data_server.computing == EPOCHS * STEPS
    assert worker.clock == data_server.clock == EPOCHS * (one_image + 1 + STEPS)
    assert weights == train(make_run(), tmp_path / "alone")[0]
    row = make_timing_row(make_simulation_context(run, CLUSTER, None), [worker, data_server], [], "finished")
    assert row["waiting"] == worker.waiting / worker.clock  # excludes the data server's waiting time


def test_one_data_server_is_the_bottleneck_for_two_workers(tmp_path: Path) -> None:
    """The server produces one batch per second, but the workers could train on two."""
    _, [first, second, data_server] = train(make_run(data_servers=1, workers=2), tmp_path / "run")
    assert data_server.computing == 2 * EPOCHS * STEPS
    assert first.computing == second.computing == EPOCHS * (1 / BATCH + STEPS)
    assert first.clock == EPOCHS * (1 / BATCH + 2 * STEPS + 1)  # plus the step on the last batch


@pytest.mark.parametrize(
    ("options", "cluster", "warning"),
    [
        ({}, CLUSTER, None),
        ({"augment": None}, FREE, None),
        ({}, FREE, "free has no [augmentation] table, so augmentation takes no time."),
        (
            {"data_servers": 2},
            FREE,
            "free has no [augmentation] table, so augmentation takes no time, and data servers bring no speed-up.",
        ),
        (
            {"augment": None, "data_servers": 1},
            CLUSTER,
            "Data servers bring no speed-up: without augmentation, loading takes no time.",
        ),
    ],
    ids=["modeled", "no augmentation", "unmodeled", "unmodeled with servers", "servers without augmentation"],
)
def test_warning_names_augmentation_and_reading_costs_that_are_not_simulated(
    options: dict, cluster: Cluster, warning: str | None
) -> None:
    assert describe_unmodeled_costs(make_run(**options), replace(cluster, name="free")) == warning


def test_warning_names_every_cost_that_is_not_simulated() -> None:
    run = make_run(augment=None, data_servers=1)
    warning = describe_unmodeled_costs(replace(run, config=run.config.with_options(optimizer="muon")), CLUSTER)
    assert "Muon's orthogonalization" in warning
    assert "Data servers bring no speed-up" in warning
