"""Tests of user-defined outer optimizers, and of averages that are weighted by examples."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Examples
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import (
    BMUF,
    Averaging,
    DiLoCo,
    FixedEpochs,
    SampledAveraging,
    Shard,
    SlowMo,
    StreamingDiLoCo,
    Task,
)
from anabranch.strategies.sync.fragments import Fragments
from anabranch.testing import check_strategy
from anabranch.testing.tasks import Quadratic

HALF = Rule("sgd", 0.5)  # a step goes half of the way to the mean of the worker's examples
SIZES = [1, 2, 5]
TARGETS = torch.tensor([[1.0, -2.0], [3.0, 0.5], [-1.0, 4.0]])  # each worker's examples are copies of one row
SHARES = torch.tensor(SIZES) / sum(SIZES)


class TwoWeights(Quadratic):
    def __init__(self):
        self._weights = torch.zeros(2)


def train(strategy, rounds):
    """Return the final weights, and those evaluated after the last epoch, of three workers with one step per epoch."""

    def run(comm):
        examples = Examples(TARGETS[comm.rank].repeat(SIZES[comm.rank], 1), None)
        shard = Shard.from_local_data(examples, comm, SIZES, max(SIZES), 0, torch.float32)
        objective, evaluated = TwoWeights(), []

        def measure():
            evaluated.append(objective.weights.clone())
            return 0.0, 1

        list(strategy.run(Task(objective, shard, FixedEpochs(rounds), measure=measure), comm))
        return objective.weights, evaluated[-1]

    (final, evaluated), *others = SimulatedWorld(len(SIZES)).run(run)
    assert all(torch.equal(final, other) for other, _ in others)
    torch.testing.assert_close(evaluated, final)
    return final


@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.slow
def test_fedadam_equals_its_formula(weighted):
    rate, b1, b2, tau = 0.1, 0.9, 0.99, 1e-3
    x, m, v = torch.zeros(3, 2)
    for t in range(1, 7):
        update = (SHARES if weighted else torch.full((3,), 1 / 3)) @ ((TARGETS - x) / 2)
        m, v = b1 * m + (1 - b1) * update, b2 * v + (1 - b2) * update**2
        x = x + rate * (m / (1 - b1**t)) / ((v / (1 - b2**t)).sqrt() + tau)
    adam = partial(torch.optim.Adam, lr=rate, betas=(b1, b2), eps=tau)
    torch.testing.assert_close(train(Averaging(HALF, outer_optimizer=adam, weight_by_examples=weighted), 6), x)


@pytest.mark.parametrize(
    "strategy",
    [
        Averaging(HALF, 2),
        Averaging(HALF, 2, outer_optimizer=partial(torch.optim.SGD, lr=1)),
        BMUF(HALF, 2, block_momentum=0.0),
        DiLoCo(HALF, 2, 1.0, 0.0),
        SlowMo(HALF, 2, 1.0, 0.0),
        StreamingDiLoCo(HALF, 2, 1, 0, outer_learning_rate=1.0, outer_momentum=0.0, compress="none"),
    ],
)
def test_weighted_average_moves_towards_the_mean_of_all_examples(strategy):
    final = train(replace(strategy, weight_by_examples=True), 3)  # ends in the middle of a round
    torch.testing.assert_close(final, SHARES @ TARGETS * (1 - 0.5**3))


@pytest.mark.parametrize("every", [None, 2])
@pytest.mark.parametrize("outer", [None, partial(torch.optim.SGD, lr=1)])
def test_weights_are_normalized_over_the_selected_workers(every, outer):
    strategy = Averaging(HALF, every, client_fraction=2 / 3, weight_by_examples=True, outer_optimizer=outer)
    task = Task(TwoWeights(), Shard(Examples(TARGETS, None), torch.arange(3), 3, 0, 1, 1, 0), FixedEpochs(1))
    x = torch.zeros(2)
    for number, steps in enumerate([2, 2, 1] if every else [1] * 5):
        shares = SHARES * (torch.tensor(task.random_permutation(3, number)) < 2)
        x = x + shares / shares.sum() @ (TARGETS - x) * (1 - 0.5**steps)
    torch.testing.assert_close(train(strategy, 5), x)


def test_sampled_averaging_takes_an_outer_optimizer_and_weights():
    strategy = SampledAveraging(draws="shard", sample=1.0, weight_by_examples=True)
    torch.testing.assert_close(train(strategy, 1), SHARES @ TARGETS, atol=1e-3, rtol=0)
    halved = replace(strategy, outer_optimizer=partial(torch.optim.SGD, lr=0.5))
    torch.testing.assert_close(train(halved, 2), SHARES @ TARGETS * 0.75, atol=1e-3, rtol=0)


def test_fragments_consist_of_whole_parameters():
    shapes = [torch.Size(shape) for shape in ([100], [2, 2], [4], [3], [1])]
    assert Fragments(6, 3, 0).group_parameters(shapes) == [shapes[:1], shapes[1:2], shapes[2:]]
    with pytest.raises(UsageError, match="whole parameters"):
        Fragments(6, 6, 0).group_parameters(shapes)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: DiLoCo(outer_momentum=0.5, outer_optimizer=torch.optim.Adam), "outer_momentum cannot"),
        (lambda: Averaging(outer_optimizer="adam"), "must be a function"),
        (lambda: StreamingDiLoCo(outer_optimizer="adam"), "must be a function"),
        (lambda: Averaging(balance=True, weight_by_examples=True), "already weights"),
        (lambda: SampledAveraging(weight_by_examples=True), "no effect"),
    ],
)
def test_ineffective_options_are_rejected(make, message):
    with pytest.raises(UsageError, match=message):
        make()


@pytest.mark.slow
def test_outer_optimizer_passes_the_contract():
    check_strategy(DiLoCo(every=3, weight_by_examples=True, outer_optimizer=partial(torch.optim.Adam, lr=0.05)))
