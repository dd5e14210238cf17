"""Tests that the residuals of compressed pushes are saved and restored, with every kind of parameter server."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import Tensor

from anabranch.errors import Interrupted
from anabranch.optim import Rule
from anabranch.strategies import (
    Allreduce,
    Downpour,
    Elastic,
    FetchAdd,
    FixedEpochs,
    Hosting,
    PostLocal,
    Strategy,
    TaskState,
)
from anabranch.testing.tasks import Quadratic, StoppingJournal, train
from anabranch.types import Batch

RULE, SLOPE = Rule("sgd", 0.5), torch.arange(1.0, 7)
DECAYING = Rule("sgd", 0.5, schedule="cosine", epochs=5)
HOSTINGS = [Hosting("ranks", 1), Hosting("ranks", 2, "hashed"), Hosting("ranks", 2, copies=2)]
EVERY_HOSTING = pytest.mark.parametrize("hosting", HOSTINGS, ids=["one", "two", "copies"])


class Slope(Quadratic):
    """A loss with the same gradient everywhere."""

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        return 1.0, SLOPE.clone()


def train_and_save(
    strategy: Strategy, servers: int, workers: int, stop: int = 0, restored: list[TaskState] | None = None
) -> tuple[Tensor, list[TaskState]]:
    """Train for five epochs or until `stop`, and return the weights (zeros if stopped) and each rank's checkpoint."""
    journals = [StoppingJournal(stop if rank == 0 else 0) for rank in range(servers + workers)]
    weights = torch.zeros(6)
    try:
        ends = train(
            strategy, workers, Slope, journals=journals, servers=servers, restored=restored, stopping=FixedEpochs(5)
        )
        weights = ends[0].weights
    except Interrupted:
        assert stop
    return weights, [replace(journal.saved, errors=journals[0].saved.errors) for journal in journals]


@pytest.mark.slow
@EVERY_HOSTING
@pytest.mark.parametrize("resumed_workers", [3, 2, 4])
@pytest.mark.parametrize(("make", "sign"), [(Downpour, -1), (FetchAdd, 1)])
def test_residuals_survive_resume_with_same_or_different_worker_count(
    make: Callable[..., Strategy], sign: int, hosting: Hosting, resumed_workers: int
) -> None:
    """Including the residuals, every weight has moved in proportion to its gradient."""
    strategy, servers = make(RULE, hosting=hosting, compress="topk:0.2"), hosting.servers
    _, states = train_and_save(strategy, servers, 3, stop=2)
    assert states[0].tensors["unsent"].abs().sum(1).min() > 0
    states = (states + [replace(states[-1], tensors={})] * 3)[: servers + resumed_workers]
    weights, ends = train_and_save(strategy, servers, resumed_workers, restored=states)
    distance = (weights + sign * ends[0].tensors["unsent"].sum(0)) / SLOPE
    torch.testing.assert_close(distance, distance[:1].expand(6))


@pytest.mark.parametrize("stop", [0, 3])
@pytest.mark.parametrize("rule", [DECAYING, replace(DECAYING, schedule="linear", warm_up=2)], ids=["cosine", "warm-up"])
def test_downpour_applies_compression_residuals_at_their_original_learning_rate(rule: Rule, stop: int) -> None:
    """Otherwise, with a decaying learning rate, weights whose gradients are sent late would move less."""
    strategy = Downpour(rule, hosting=HOSTINGS[0], compress="topk:0.2")
    states = train_and_save(strategy, 1, 1, stop)[1] if stop else None
    weights, ends = train_and_save(strategy, 1, 1, restored=states)
    distance = (weights - ends[0].tensors["unsent"].sum(0)) / SLOPE
    torch.testing.assert_close(distance, distance[:1].expand(6))


@pytest.mark.parametrize("stop", [0, 3])
@pytest.mark.parametrize("make", [Allreduce, partial(PostLocal, local_after=5)], ids=["allreduce", "post-local"])
def test_synchronous_sgd_applies_compression_residuals_at_original_learning_rate(
    make: Callable[..., Strategy], stop: int
) -> None:
    strategy = make(DECAYING, compress="topk:0.34")
    states = train_and_save(strategy, 0, 2, stop)[1] if stop else None
    weights, ends = train_and_save(strategy, 0, 2, restored=states)
    first, second = (end.tensors["unsent"] * float(end.tensors["worth of unsent"]) for end in ends)
    residual = torch.cat([first[:3] + second[:3] / 2, first[3:] / 2 + second[3:]])  # each rank serves a half
    distance = (weights - residual) / SLOPE
    torch.testing.assert_close(distance, distance[:1].expand(6))


@EVERY_HOSTING
def test_checkpoint_without_residuals_can_be_resumed(hosting: Hosting) -> None:
    strategy = Elastic(RULE, hosting=hosting, compress="topk:0.2")
    _, states = train_and_save(strategy, hosting.servers, 3, stop=2)
    del states[0].tensors["unsent"]
    _, ends = train_and_save(strategy, hosting.servers, 3, restored=states)
    assert len(ends[0].errors) == 5
    assert ends[0].tensors["unsent"].shape == (3, 6)
