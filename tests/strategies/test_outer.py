"""Tests of averaging with an outer optimizer (BMUF, DiLoCo) against hand-computed values."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Examples
from anabranch.errors import UsageError
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.strategies import (
    BMUF,
    Averaging,
    DiLoCo,
    ElasticSync,
    EpochReport,
    FixedEpochs,
    NullJournal,
    Shard,
    Strategy,
    Task,
    strategy,
)
from anabranch.strategies.registry.catalogue import Options
from anabranch.testing.tasks import Quadratic, classifier, make_shard, pcd, quadratic, rbm, train

HALF = Rule("sgd", learning_rate=0.5)  # a step goes half of the way from W to the worker's one example
MOMENTUM = Rule("sgd", learning_rate=0.1, momentum=0.9)
NESTEROV = Rule("sgd", learning_rate=0.1, momentum=0.9, nesterov=True)
OBJECTIVES = [quadratic, rbm, pcd, classifier]

# Two workers with the examples 0 and 2, from W = 0: with one step a round, the mean update G is ½ (1 - W).
# BMUF with η = 1 - ½ and ζ = 1:                Nesterov block momentum, where W is what is broadcast:
#   G ½     Δ ½           W ½                     G ½      Δ ½                     W ½ + ½ · ½ = ¾
#   G ¼     Δ ¼ + ¼       W 1                     G ⅛      Δ ¼ + ⅛ = ⅜             W ¾ - ¼ + ⅜ + 3/16 = 17/16
#   G 0     Δ ¼           W 5/4                   G -1/32  Δ 3/16 - 1/32 = 5/32    W 7/8 + 5/32 + 5/64 = 71/64
# DiLoCo with a rate of 0.7 and a momentum of 0.9, g = -G, v = 0.9 v + g, W -= 0.7 (g + 0.9 v):
#   g -0.5        v -0.5          W 0.665
#   g -0.1675     v -0.6175       W 1.171275
#   g 0.0856375   v -0.4701125    W 1.407499625
HAND_COMPUTED: list[tuple[Callable[[int | None], Strategy], list[float]]] = [
    (lambda every: BMUF(HALF, every, nesterov=False), [0.5, 1.0, 1.25]),
    (lambda every: BMUF(HALF, every), [0.75, 1.0625, 1.109375]),
    # Rate 2, momentum ½: Δ 1, W 1; then G 0, Δ ½, W 3/2; then G -¼, Δ ¼ - ½, W 5/4.
    (lambda every: BMUF(HALF, every, 2.0, 0.5, nesterov=False), [1.0, 1.5, 1.25]),
    (lambda every: DiLoCo(HALF, every or 1), [0.665, 1.171275, 1.407499625]),
]


def train_one_weight(method: Strategy, epochs: int) -> list[float]:
    """Return the single weight W on each of two workers after `epochs` epochs of one step."""

    class OneWeight(Quadratic):
        def __init__(self) -> None:
            self._weights = torch.zeros(1)

    def program(comm: Communicator) -> float:
        both = Examples(torch.tensor([[0.0], [2.0]]), None)
        task = Task(OneWeight(), Shard.for_rank(both, comm, batch_size=1, seed=0), FixedEpochs(epochs))
        for _ in method.run(task, comm):
            pass
        return float(task.objective.weights)

    return SimulatedWorld(2).run(program)


@pytest.mark.parametrize("every", [1, None])
@pytest.mark.parametrize(("make", "expected"), HAND_COMPUTED)
def test_bmuf_and_diloco_weights_follow_the_outer_momentum_update_rule(
    make: Callable[[int | None], Strategy], expected: list[float], every: int | None
) -> None:
    """If the run ends with a complete round, the momentum adds no further step."""
    for epochs, w in enumerate(expected, start=1):
        assert train_one_weight(make(every), epochs) == pytest.approx([w, w], rel=1e-6)


def test_diloco_applies_outer_step_after_incomplete_last_round() -> None:
    """With rounds of 1000 steps, the only outer step is the final one. It scales the update by 0.7 (1 + 0.9)."""
    averaged = train(Averaging(MOMENTUM, 1000), 2)[0].weights
    for outcome in train(DiLoCo(MOMENTUM, 1000), 2):
        torch.testing.assert_close(outcome.weights, 1.33 * averaged)


@pytest.mark.parametrize("method", [BMUF(MOMENTUM), BMUF(MOMENTUM, 5), DiLoCo(MOMENTUM, 5, 1.0, 0.0)])
@pytest.mark.parametrize("objective", OBJECTIVES)
def test_one_worker_without_outer_momentum_equals_serial_training_bitwise(
    method: Strategy, objective: Callable[[], Objective]
) -> None:
    """BMUF's default block momentum, 1 - 1/N, is 0 for one worker."""
    (serial,), (outcome,) = train(Averaging(MOMENTUM), 1, objective), train(method, 1, objective)
    assert torch.equal(outcome.weights, serial.weights)
    assert outcome.losses == serial.losses


@pytest.mark.parametrize("every", [None, 4])
@pytest.mark.parametrize("objective", OBJECTIVES)
def test_bmuf_without_block_momentum_equals_averaging(every: int | None, objective: Callable[[], Objective]) -> None:
    """An outer rate of 1 is bitwise identical. The next smaller rate uses the outer optimizer and is only close."""
    averaged = train(Averaging(MOMENTUM, every), 3, objective)[0].weights
    assert torch.equal(train(BMUF(MOMENTUM, every, 1.0, 0.0), 3, objective)[0].weights, averaged)
    nearly = train(BMUF(MOMENTUM, every, 1 - 2**-53, 0.0), 3, objective)[0].weights
    torch.testing.assert_close(nearly, averaged, rtol=1e-5, atol=1e-6)


class EvaluationJournal(NullJournal):
    """Journal that records the weights on which each epoch is evaluated."""

    def __init__(self, *, evaluates: bool) -> None:
        self.evaluated: list[Tensor] = []
        self.weights = torch.empty(0)
        self._evaluates = evaluates

    def is_evaluating(self) -> bool:
        return self._evaluates

    def on_epoch(self, report: EpochReport) -> None:
        self.evaluated.append(self.weights.clone())


@pytest.mark.parametrize(
    "method",
    [
        DiLoCo(MOMENTUM, 4),
        DiLoCo(MOMENTUM, 1000),
        BMUF(MOMENTUM, 5),
        BMUF(MOMENTUM, 4, 1.0, 0.0),
        ElasticSync(HALF, 4),
        ElasticSync(NESTEROV, 4),
    ],
)
@pytest.mark.parametrize("epochs", [1, 2, 3])
@pytest.mark.parametrize("evaluates", [True, False])
def test_last_evaluation_of_a_run_sees_the_weights_that_training_returns(
    method: Strategy, epochs: int, evaluates: bool
) -> None:
    """Epochs have six steps, so most end within a round. The stopping criterion sees the same weights."""

    def program(comm: Communicator) -> tuple[list[Tensor], Tensor]:
        journal = EvaluationJournal(evaluates=evaluates)
        part = make_shard(comm.rank, comm.size)
        task = Task(
            Quadratic(), part, FixedEpochs(epochs), monitor=journal, measure=lambda: (float(journal.weights.sum()), 1)
        )
        journal.weights = task.objective.weights
        for _ in method.run(task, comm):
            pass
        assert task.errors[-1] == pytest.approx(float(task.objective.weights.sum()))
        return journal.evaluated, task.objective.weights.clone()

    for evaluated, w in SimulatedWorld(2).run(program):
        assert len(evaluated) == epochs
        assert torch.equal(evaluated[-1], w)


def test_diloco_keeps_inner_optimizer_state_local_to_each_worker() -> None:
    """The reference is two torch AdamW optimizers that exchange only their weights after each step."""
    replicas = [torch.zeros(1), torch.zeros(1)]
    optimizers = [torch.optim.AdamW([w], lr=0.25) for w in replicas]
    common, velocity = torch.zeros(1), torch.zeros(1)
    for _ in range(4):
        for w, optimizer, example in zip(replicas, optimizers, (0.0, 2.0), strict=True):
            w.copy_(common)
            w.grad = w - example
            optimizer.step()
        g = common - (replicas[0] + replicas[1]) / 2
        velocity = 0.9 * velocity + g
        common = common - 0.7 * (g + 0.9 * velocity)
    actual = train_one_weight(DiLoCo(Rule("adamw", learning_rate=0.25), 1), 4)
    assert actual == pytest.approx([float(common)] * 2, rel=1e-5)


def test_outer_optimizer_options_are_passed_to_bmuf_and_diloco() -> None:
    options = Options(every=7, outer_learning_rate=0.5, outer_momentum=0.25)
    assert strategy("bmuf", HALF, options) == BMUF(HALF, 7, 0.5, 0.25)
    assert strategy("diloco", HALF, options) == DiLoCo(HALF, 7, 0.5, 0.25)


@pytest.mark.parametrize("name", ["bmuf", "diloco"])
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (Options(every=0), "--every must be 1 or more, not 0. Default: .+"),
        (Options(outer_learning_rate=0.0), "--outer-learning-rate .*must be a number above 0, not 0.0. Default: [01]"),
        (Options(outer_learning_rate=float("inf")), "must be a number above 0, not inf"),
        (Options(outer_momentum=1.0), r"--outer-momentum .*must be 0 or more and below 1, not 1.0\. Default: "),
        (Options(outer_momentum=-0.1), "0 or more and below 1, not -0.1"),
        (Options(outer_momentum=float("nan")), "0 or more and below 1, not nan"),
        (Options(local_after=2), "--local-after 2 cannot be combined with --strategy .*: post-local"),
    ],
)
def test_invalid_bmuf_or_diloco_option_raises_usage_error(name: str, options: Options, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        strategy(name, HALF, options)


def test_outer_momentum_with_averaging_raises_usage_error() -> None:
    with pytest.raises(UsageError, match=r"--outer-momentum 0.5 cannot be combined with .*: async-local, bmuf"):
        strategy("averaging", HALF, Options(outer_momentum=0.5))
