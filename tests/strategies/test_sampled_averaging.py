"""Model averaging on random minibatches: Alowaisheq & Dhami 2015, Algorithm 1."""

from functools import partial

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.optim import Rule, minimize
from anabranch.strategies import SampledAveraging, strategy
from anabranch.strategies.registry.catalogue import Options
from anabranch.testing.tasks import Quadratic, classifier, examples, make_shard, quadratic, rbm, train
from anabranch.types import Batch

SAME = SampledAveraging(draws="same")


@pytest.mark.parametrize("directions", ["gradient", "conjugate-gradient"])
@pytest.mark.parametrize("objective", [quadratic, classifier])
def test_sampled_averaging_with_one_worker_equals_serial_minimization(objective, directions) -> None:  # type: ignore[no-untyped-def]
    (outcome,) = train(SampledAveraging(directions=directions), 1, objective)
    serial, losses = objective(), []
    for number in range(3):
        batch = make_shard(0, 1).draw(number, 0.9, "own")
        losses += minimize(partial(serial.gradient, batch), serial.weights, 5, directions)
    assert torch.equal(outcome.weights, serial.weights)
    assert outcome.losses == losses


@pytest.mark.parametrize("workers", [2, 4])
def test_worker_count_does_not_affect_weights_when_workers_share_one_sample(workers: int) -> None:
    alone, together = train(SAME, 1, classifier), train(SAME, workers, classifier)
    for outcome in together:
        torch.testing.assert_close(outcome.weights, alone[0].weights, rtol=1e-6, atol=1e-7)


def test_sampled_averaging_finds_the_minimum_of_a_quadratic() -> None:
    """On a quadratic, a long search ends at the mean of the sample."""
    outcomes = train(SampledAveraging(iterations=20, draws="shard", sample=1.0), 3)
    data = examples().features
    means = [data[make_shard(rank, 3).members].mean(0) for rank in range(3)]
    for outcome in outcomes:
        torch.testing.assert_close(outcome.weights, torch.stack(means).mean(0), rtol=1e-3, atol=1e-4)


def test_independent_samples_come_from_full_dataset_and_differ_by_rank_and_round() -> None:
    drawn: list[Batch] = [make_shard(rank, 4).draw(0, 0.9, "own") for rank in range(4)]
    assert all(len(batch) == 54 for batch in drawn)
    assert len({tuple(batch.x[:, 0].tolist()) for batch in drawn}) == 4
    again = make_shard(2, 4).draw(0, 0.9, "own")
    assert torch.equal(again.x, drawn[2].x)
    assert not torch.equal(make_shard(2, 4).draw(1, 0.9, "own").x, drawn[2].x)
    assert all(len({tuple(row.tolist()) for row in batch.x}) == 54 for batch in drawn)


def test_sampling_from_a_data_shard_draws_only_its_own_examples() -> None:
    part = make_shard(1, 4)
    rows = {tuple(row.tolist()) for row in examples().features[part.members]}
    batch = part.draw(0, 0.5, "shard")
    assert len(batch) == round(0.5 * len(part))
    assert {tuple(row.tolist()) for row in batch.x} < rows


def test_all_ranks_draw_identical_examples_when_configured_to_share_one_sample() -> None:
    first, second = (make_shard(rank, 4).draw(3, 0.5, "same") for rank in (0, 3))
    assert torch.equal(first.x, second.x)


def test_tiny_sample_fraction_draws_one_example() -> None:
    assert len(make_shard(0, 1).draw(0, 1e-9, "own")) == 1


def test_sampled_averaging_trains_rbm() -> None:
    """Contrastive divergence has no loss function, so the line search uses the reconstruction error."""
    outcomes = train(SampledAveraging(iterations=2), 2, rbm)
    assert outcomes[0].errors == outcomes[1].errors
    assert outcomes[0].errors[-1] < outcomes[0].errors[0]
    assert all(torch.isfinite(outcome.weights).all() for outcome in outcomes)


def test_sampling_options_are_accepted_only_by_sampled_averaging() -> None:
    options = Options(every=3, sample=0.5, draws="shard", directions="conjugate-gradient")
    method = strategy("sampled-averaging", Rule(), options)
    assert method == SampledAveraging(3, 0.5, "shard", "conjugate-gradient")
    with pytest.raises(UsageError, match=r"--draws same cannot be combined with --strategy averaging.*: sampled-av"):
        strategy("averaging", Rule(), Options(draws="same"))


@pytest.mark.parametrize("sample", [0.0, -0.5, 1.5, float("nan")])
def test_sample_fraction_outside_unit_interval_raises_usage_error(sample: float) -> None:
    with pytest.raises(UsageError, match=r"above 0 and up to 1, not .*\. Default: 0\.9"):
        SampledAveraging(sample=sample)


def test_zero_iterations_raise_usage_error() -> None:
    with pytest.raises(UsageError, match=r"--every \(iterations\) must be 1 or more, not 0"):
        SampledAveraging(iterations=0)


def test_divergence_error_of_sampled_averaging_quotes_no_learning_rate_value() -> None:
    class NanLoss(Quadratic):
        def gradient(self, batch: Batch) -> tuple[float, torch.Tensor]:
            return float("nan"), super().gradient(batch)[1]

    with pytest.raises(
        Exception,
        match=r"became nan in training, epoch 1. To fix this, use a lower learning rate, or check the data for extreme",
    ):
        train(SampledAveraging(), 1, NanLoss)
