"""Simulated times against figure 1 of De Filippo De Grazia, Stoianov & Zorzi 2012, on the cluster fitted to it."""

import math

import numpy as np
import pytest
import torch

from anabranch.data import Dataset, Examples
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.stage import ClusterBackend, make_simulation_context
from anabranch.simulation.timing import TimingTrainer
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import PRESETS, apply_tables
from anabranch.training.resolve import resolve

EPOCHS = 50


@pytest.fixture(scope="module")
def images() -> Dataset:
    """Return blank images of MNIST's size and number. Their content does not affect the time."""
    train, test = (Examples(torch.zeros(n, 784, dtype=torch.uint8), torch.arange(n) % 10) for n in (60_000, 10))
    return Dataset("blank", train, test, classes=10)


def simulate_paper_seconds(workers: int, images: Dataset) -> float:
    """Return the time of the paper's 50 epochs per layer, extrapolated from one epoch."""
    tables = {
        "training": {"epochs": 1, "dtype": "float64"},
        "finetuning": {"finetune_epochs": 0},
        "parallel": {"workers": workers, "backend": "simulated", "threads": 1},
    }
    run = resolve(apply_tables(apply_tables(Config(), PRESETS["degrazia"], ""), tables, ""), images, 1)
    context = make_simulation_context(run, load_cluster("padova-2012"), None)
    tasks = TimingTrainer(run, backend=ClusterBackend(context)).train()["tasks"]
    return EPOCHS * float(sum(task["virtual_seconds"] for task in tasks))


@pytest.mark.slow
def test_padova_cluster_reproduces_published_times_and_scaling_exponent(images: Dataset) -> None:
    """Only the times for 1 and 40 workers were fitted. The paper gives the exponent as -0.86."""
    counts = (1, 2, 4, 8, 16, 20, 40)
    seconds = [simulate_paper_seconds(workers, images) for workers in counts]
    assert math.isclose(seconds[0], 16_500, rel_tol=0.01)
    assert math.isclose(seconds[-1], 900, rel_tol=0.01)
    assert seconds == sorted(seconds, reverse=True)
    exponent = float(np.polyfit(np.log(counts), np.log(seconds), 1)[0])
    assert abs(exponent - -0.86) < 0.04
