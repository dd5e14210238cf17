"""Strategies that send vectors in place of gradients take the same steps, up to rounding."""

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


def weights(strategy, ranks, objective):
    return [trained.weights for trained in train(strategy, ranks, objective)]


STALE = [{"n_push": 3, "n_fetch": 2}, {"n_push": 2, "overlap": True}]


@pytest.mark.parametrize(
    ("objective", "options"),
    [(rbm, {}), (pcd, {}), (classifier, {}), *((each, options) for each in (pcd, classifier) for options in STALE)],
)  # the server's weight cost is that of its own weights, so stale pushes of `rbm` differ
def test_a_worker_pushes_the_same_to_a_server(objective, options):
    ways = [
        weights(Downpour(asynchronous.RULE, hosting=TWO_SERVERS, push=push, **options), 3, objective)
        for push in ("gradients", "vectors")
    ]
    for gradients, vectors in zip(*ways, strict=True):
        torch.testing.assert_close(vectors, gradients, rtol=1e-4, atol=1e-5)


def test_a_gradient_is_clipped_before_it_is_pushed():
    """So a worker alone does what its rule would do by itself; and vectors are as long as the gradient."""
    rule = replace(asynchronous.RULE, clip_norm=0.05)
    (expected,) = weights(Allreduce(rule), 1, classifier)
    assert not torch.allclose(expected, weights(Allreduce(asynchronous.RULE), 1, classifier)[0], atol=0.1)
    torch.testing.assert_close(weights(Downpour(rule), 1, classifier)[0], expected)
    ways = [
        weights(Downpour(rule, hosting=TWO_SERVERS, push=push), 3, classifier)[-1] for push in ("gradients", "vectors")
    ]
    torch.testing.assert_close(*ways, rtol=1e-4, atol=1e-5)


class Watched(Downpour):
    pushed: ClassVar[list[float]] = []

    def _work(self, task, replica):
        yield from super()._work(task, replica)
        self.pushed.append(replica._transport.pushed_bytes / replica.labour.pushes)


def test_a_push_has_the_bytes_of_the_papers_formula():
    """An RBM of 6 and 5 units, batches of 5: k (M + N) for each of two phases, and the 11 biases."""
    Watched.pushed.clear()
    for push in ("gradients", "vectors"):
        train(Watched(asynchronous.RULE, hosting=Hosting("ranks", 1), push=push), 2, rbm)
    assert Watched.pushed == [4 * (6 * 5 + 11), 4 * (2 * 5 * (6 + 5) + 11)]


@EVERY_NETWORK
@pytest.mark.parametrize("workers", [2, 3])
def test_ranks_in_step_find_the_same_mean(objective, workers):
    gradients, vectors = (
        weights(Allreduce(synchronous.RULE, push=push), workers, objective) for push in ("gradients", "vectors")
    )
    torch.testing.assert_close(vectors[0], gradients[0], rtol=1e-4, atol=1e-5)
    assert all(torch.equal(other, vectors[0]) for other in vectors)


def drawn_back():
    """A loss that keeps the first layer near its first weights, where it has no slope."""
    network = mlp([FEATURES, 5, CLASSES], activation="relu", generator=generator(1))
    start = network[0].weight.detach().clone()

    def loss(outputs, y):
        return cross_entropy(outputs, y) + 5 * (network[0].weight - start).square().sum()

    return BackPropagation(network, loss=loss)


@pytest.mark.parametrize(
    "strategy", [Allreduce(synchronous.RULE), Downpour(asynchronous.RULE, hosting=TWO_SERVERS, n_push=3)]
)
def test_a_penalty_that_comes_later_is_sent_too(strategy):
    gradients, vectors = (weights(replace(strategy, push=push), 4, drawn_back) for push in ("gradients", "vectors"))
    torch.testing.assert_close(vectors[-1], gradients[-1], rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("check", synchronous.CHECKS)
def test_in_step_they_keep_the_contract(check):
    synchronous.CHECKS[check](Allreduce(synchronous.RULE, push="auto"))


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "accounts", "repeats", "diverges"])
def test_at_their_own_pace_they_keep_theirs(check):
    asynchronous.CHECKS[check](Downpour(asynchronous.RULE, hosting=TWO_SERVERS, push="auto"))


@pytest.mark.parametrize("strategy", [Allreduce(push="vectors"), Downpour(hosting=TWO_SERVERS, push="vectors")])
def test_what_has_no_factors_is_refused(strategy):
    with pytest.raises(UsageError, match=r"--push vectors needs fully connected layers .* use --push gradients"):
        train(strategy, 4, quadratic)


def test_windows_cannot_multiply():
    with pytest.raises(UsageError, match=r"--push auto needs a rank that multiplies vectors.* use --server ranks:1"):
        Downpour(push="auto")


@pytest.mark.parametrize("other", [{"compress": "bf16"}, {"overlap": True}, {"balance": True}])
def test_what_needs_gradients_does_not_go_with_vectors(other):
    with pytest.raises(UsageError, match="leave one out"):
        Allreduce(push="vectors", **other)
