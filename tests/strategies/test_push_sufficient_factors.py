"""Tests that sending sufficient factors instead of gradients gives the same steps, up to rounding."""

from dataclasses import replace
from typing import ClassVar

import pytest
import torch
from torch.nn.functional import cross_entropy

from anabranch.errors import UsageError
from anabranch.models import mlp
from anabranch.objectives import BackPropagation
from anabranch.seeding import generator
from anabranch.strategies import Allreduce, Downpour, Hosting
from anabranch.testing import asynchronous, synchronous
from anabranch.testing.tasks import CLASSES, FEATURES, classifier, pcd, quadratic, rbm, train

TWO_SERVERS = Hosting("ranks", 2, "hashed")
EVERY_NETWORK = pytest.mark.parametrize("objective", [rbm, pcd, classifier])


def train_weights(strategy, ranks, objective):
    return [trained.weights for trained in train(strategy, ranks, objective)]


STALE = [{"n_push": 3, "n_fetch": 2}, {"n_push": 2, "overlap": True}]


@pytest.mark.parametrize(
    ("objective", "options"),
    [(rbm, {}), (pcd, {}), (classifier, {}), *((each, options) for each in (pcd, classifier) for options in STALE)],
)  # the server computes weight decay from its own weights, so stale pushes of `rbm` differ
def test_downpour_with_sufficient_factors_matches_dense_gradients(objective, options):
    results = [
        train_weights(Downpour(asynchronous.RULE, hosting=TWO_SERVERS, push=push, **options), 3, objective)
        for push in ("gradients", "sufficient-factors")
    ]
    for gradients, factored in zip(*results, strict=True):
        torch.testing.assert_close(factored, gradients, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_gradient_is_clipped_before_push():
    """One worker then matches serial training, and sufficient factors are scaled like the gradient."""
    rule = replace(asynchronous.RULE, clip_norm=0.05)
    (expected,) = train_weights(Allreduce(rule), 1, classifier)
    assert not torch.allclose(expected, train_weights(Allreduce(asynchronous.RULE), 1, classifier)[0], atol=0.1)
    torch.testing.assert_close(train_weights(Downpour(rule), 1, classifier)[0], expected)
    results = [
        train_weights(Downpour(rule, hosting=TWO_SERVERS, push=push), 3, classifier)[-1]
        for push in ("gradients", "sufficient-factors")
    ]
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-5)


class RecordingDownpour(Downpour):
    pushed: ClassVar[list[float]] = []

    def _work(self, task, replica):
        yield from super()._work(task, replica)
        self.pushed.append(replica._transport.pushed_bytes / replica.totals.pushes)


def test_pushed_bytes_match_project_adam_formula():
    """An RBM of 6 and 5 units, batches of 5: k (M + N) for each of two phases, and the 11 biases."""
    RecordingDownpour.pushed.clear()
    for push in ("gradients", "sufficient-factors"):
        train(RecordingDownpour(asynchronous.RULE, hosting=Hosting("ranks", 1), push=push), 2, rbm)
    assert RecordingDownpour.pushed == [4 * (6 * 5 + 11), 4 * (2 * 5 * (6 + 5) + 11)]


@EVERY_NETWORK
@pytest.mark.parametrize("workers", [2, 3])
def test_allreduce_with_sufficient_factors_matches_dense_gradients(objective, workers):
    gradients, factored = (
        train_weights(Allreduce(synchronous.RULE, push=push), workers, objective)
        for push in ("gradients", "sufficient-factors")
    )
    torch.testing.assert_close(factored[0], gradients[0], rtol=1e-4, atol=1e-5)
    assert all(torch.equal(other, factored[0]) for other in factored)


def anchored_objective():
    """Return an objective that penalizes the first layer's distance from its initial weights, which is 0 at first."""
    network = mlp([FEATURES, 5, CLASSES], activation="relu", generator=generator(1))
    start = network[0].weight.detach().clone()

    def loss(outputs, y):
        return cross_entropy(outputs, y) + 5 * (network[0].weight - start).square().sum()

    return BackPropagation(network, loss=loss)


@pytest.mark.parametrize(
    "strategy", [Allreduce(synchronous.RULE), Downpour(asynchronous.RULE, hosting=TWO_SERVERS, n_push=3)]
)
def test_sufficient_factors_match_dense_gradients_when_a_weight_penalty_starts_at_zero(strategy):
    gradients, factored = (
        train_weights(replace(strategy, push=push), 4, anchored_objective)
        for push in ("gradients", "sufficient-factors")
    )
    torch.testing.assert_close(factored[-1], gradients[-1], rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("check", synchronous.CHECKS)
def test_allreduce_with_automatic_gradient_format_converges_and_is_reproducible(check):
    synchronous.CHECKS[check](Allreduce(synchronous.RULE, push="auto"))


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "accounts", "repeats", "diverges"])
def test_downpour_with_automatic_gradient_format_converges_and_is_reproducible(check):
    asynchronous.CHECKS[check](Downpour(asynchronous.RULE, hosting=TWO_SERVERS, push="auto"))


@pytest.mark.parametrize(
    "strategy", [Allreduce(push="sufficient-factors"), Downpour(hosting=TWO_SERVERS, push="sufficient-factors")]
)
def test_sufficient_factors_without_linear_layer_raise_usage_error(strategy):
    with pytest.raises(
        UsageError, match=r"--push sufficient-factors requires a fully connected layer .* Use --push gradients"
    ):
        train(strategy, 4, quadratic)


def test_downpour_with_automatic_gradient_format_requires_a_server_rank():
    with pytest.raises(UsageError, match=r"--push auto requires a server rank .* Use --server ranks:1"):
        Downpour(push="auto")


@pytest.mark.parametrize("other", [{"compress": "bf16"}, {"overlap": True}, {"balance": True}])
def test_sufficient_factors_cannot_be_combined_with_compression_overlap_or_balancing(other):
    with pytest.raises(UsageError, match="cannot be combined with") as caught:
        Allreduce(push="sufficient-factors", **other)
    assert "--push sufficient-factors" in str(caught.value)
    assert all(f"--{name}" in str(caught.value) for name in other)
