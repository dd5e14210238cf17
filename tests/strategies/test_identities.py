"""Tests that special cases of synchronous strategies equal simpler algorithms."""

import math
from collections.abc import Callable

import pytest
import torch

from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.seeding import derive_seed
from anabranch.strategies import Allreduce, Averaging, Strategy
from anabranch.testing.tasks import autoencoder, classifier, examples, make_shard, pcd, quadratic, rbm, train

MOMENTUM = Rule("sgd", learning_rate=0.1, momentum=0.9)
PLAIN = Rule("sgd", learning_rate=0.1)


def torch_loop(objective: Objective, epochs: int = 3) -> torch.Tensor:
    """Train with torch's SGD with momentum, using only Anabranch's gradient and data order."""
    part = make_shard(0, 1)
    w = objective.weights
    optimizer = torch.optim.SGD([w], lr=0.1, momentum=0.9, fused=True)
    for epoch in range(epochs):
        objective.start_epoch(derive_seed(derive_seed(4, 0), epoch))
        for batch in part.batches(epoch):
            _, w.grad = objective.gradient(batch)
            optimizer.step()
    return w


def local_loop(objective: Objective, epochs: int = 3) -> torch.Tensor:
    """Train with SGD with momentum through the objective's `descend` method."""
    part = make_shard(0, 1)
    optimizer = MOMENTUM.build(objective.weights)
    for epoch in range(epochs):
        objective.start_epoch(derive_seed(derive_seed(4, 0), epoch))
        for batch in part.batches(epoch):
            objective.descend(batch, optimizer)
    return objective.weights


@pytest.mark.parametrize("objective", [quadratic, rbm, pcd, autoencoder, classifier])
def test_one_worker_allreduce_equals_torch_loop_bitwise(objective: Callable[[], Objective]) -> None:
    (outcome,) = train(Allreduce(MOMENTUM), 1, objective)
    assert torch.equal(outcome.weights, torch_loop(objective()))


@pytest.mark.parametrize("strategy", [Averaging(MOMENTUM), Averaging(MOMENTUM, every=5)])
@pytest.mark.parametrize("objective", [quadratic, rbm, pcd, autoencoder, classifier])
def test_one_worker_averaging_matches_serial_loop(strategy: Strategy, objective: Callable[[], Objective]) -> None:
    """The result is bitwise identical with the same local steps. Torch's optimizer rounds differently."""
    (outcome,) = train(strategy, 1, objective)
    assert torch.equal(outcome.weights, local_loop(objective()))
    torch.testing.assert_close(outcome.weights, torch_loop(objective()), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("objective", [rbm, pcd])
def test_allreduce_and_averaging_agree_when_momentum_starts_in_the_second_epoch(
    objective: Callable[[], Objective],
) -> None:
    """The first step with momentum includes the previous gradient, whether torch or the objective applies it."""
    rule = Rule("sgd", learning_rate=0.1, momentum=0.9, early_momentum=0.0, early_epochs=1)
    reduced, averaged = (train(method, 1, objective)[0].weights for method in (Allreduce(rule), Averaging(rule)))
    torch.testing.assert_close(reduced, averaged, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("objective", [quadratic, rbm, autoencoder, classifier])
@pytest.mark.parametrize("workers", [2, 3, 4])
def test_averaging_every_step_matches_allreduce_with_plain_sgd(
    workers: int, objective: Callable[[], Objective]
) -> None:
    """W + mean(-ηg) and W - η mean(g) round differently, so they differ by a few units in the last place."""
    averaged = train(Averaging(PLAIN, every=1), workers, objective)[0].weights
    reduced = train(Allreduce(PLAIN), workers, objective)[0].weights
    unit = torch.finfo(torch.float32).eps
    assert float((averaged - reduced).abs().max()) < 16 * unit * max(1.0, float(reduced.abs().max()))


def test_allreduce_matches_one_worker_on_concatenated_batches() -> None:
    """Goyal et al. 2017, equation 4: n workers with batches of b are one worker with batches of n·b."""
    workers, epochs, data = 3, 3, examples()
    parts = [make_shard(rank, workers) for rank in range(workers)]
    objective = classifier()
    optimizer = torch.optim.SGD([objective.weights], lr=0.1, momentum=0.9)
    for epoch in range(epochs):
        for batches in zip(*(part.batches(epoch) for part in parts), strict=True):
            joined = type(batches[0])(torch.cat([b.x for b in batches]), torch.cat([_labels(b.y) for b in batches]))
            _, objective.weights.grad = objective.gradient(joined)
            optimizer.step()
    assert len(data) == sum(len(part) for part in parts)
    torch.testing.assert_close(
        train(Allreduce(MOMENTUM), workers, classifier)[0].weights, objective.weights, rtol=1e-5, atol=1e-6
    )


def _labels(y: torch.Tensor | None) -> torch.Tensor:
    assert y is not None
    return y


def test_model_averaging_applies_the_mean_of_the_workers_updates() -> None:
    """Two replicas take one step per epoch: W1 = W0 + ½(ΔW_1 + ΔW_2)."""
    outcomes = train(Averaging(Rule("sgd", learning_rate=0.5)), 2, batch_size=30)
    means = [make_shard(rank, 2).in_order(30).__next__().x.mean(0) for rank in range(2)]
    w = torch.zeros(6)
    for _ in range(3):  # three epochs of one batch of 30: a step of ½ towards the shard's mean
        w = w + sum(0.5 * (mean - w) for mean in means) / 2
    for outcome in outcomes:
        torch.testing.assert_close(outcome.weights, w, rtol=1e-5, atol=1e-6)


def test_averaging_keeps_momentum_local_to_each_replica() -> None:
    """With one batch per epoch, a replica's second step uses its local first gradient, not the mean gradient."""
    rule = Rule("sgd", learning_rate=0.1, momentum=0.9)
    outcomes = train(Averaging(rule), 2, batch_size=30)
    means = [make_shard(rank, 2).in_order(30).__next__().x.mean(0) for rank in range(2)]
    w, velocity = torch.zeros(6), [torch.zeros(6), torch.zeros(6)]
    for _ in range(3):
        velocity = [0.9 * v + (w - mean) for v, mean in zip(velocity, means, strict=True)]
        w = w - 0.1 * (velocity[0] + velocity[1]) / 2
    torch.testing.assert_close(outcomes[0].weights, w, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [Allreduce(MOMENTUM), Averaging(MOMENTUM), Averaging(MOMENTUM, every=1)])
def test_forty_simulated_workers_are_bitwise_reproducible(strategy: Strategy) -> None:
    first, second = (train(strategy, 40, rbm, n=120, batch_size=2) for _ in range(2))
    assert all(torch.equal(a.weights, b.weights) for a, b in zip(first, second, strict=True))
    assert [outcome.losses for outcome in first] == [outcome.losses for outcome in second]
    assert not any(math.isnan(loss) for outcome in first for loss in outcome.losses)
