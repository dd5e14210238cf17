"""Tests of `balance`, which assigns examples to workers in proportion to their speed."""

from functools import partial

import pytest
import torch

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.errors import UsageError
from anabranch.objectives import Objective
from anabranch.strategies import Allreduce, Averaging, FixedEpochs, Strategy
from anabranch.strategies.sync.balance import split_proportionally
from anabranch.testing import synchronous
from anabranch.testing.tasks import RankResult, classifier, make_shard, train_on
from anabranch.types import Batch

WORKERS, EXAMPLES, BATCH = 4, 480, 20


class Timed(Objective):
    """Classifier that takes one second per example, and four on the last rank."""

    def __init__(self, comm: SimulatedCommunicator) -> None:
        self._objective, self._comm = classifier(), comm

    @property
    def weights(self) -> torch.Tensor:
        return self._objective.weights

    def gradient(self, batch: Batch) -> tuple[float, torch.Tensor]:
        self._comm.elapse(len(batch) * (4.0 if self._comm.rank == WORKERS - 1 else 1.0))
        return self._objective.gradient(batch)

    def start_epoch(self, seed: int) -> None:
        self._objective.start_epoch(seed)


def train_timed(kind: type = Allreduce, *, balance: bool, epochs: int) -> tuple[RankResult, float]:
    def program(comm: SimulatedCommunicator) -> RankResult:
        part = make_shard(comm.rank, WORKERS, BATCH, EXAMPLES)
        strategy = kind(synchronous.RULE, balance=balance)
        return train_on(comm, strategy, partial(Timed, comm), stopping=FixedEpochs(epochs), part=part)

    world = SimulatedWorld(WORKERS)
    results = world.run(program)
    assert all(torch.equal(result.weights, results[0].weights) for result in results)
    return results[0], max(account.clock for account in world.ledger.accounts())


def test_load_balancing_changes_weights_only_by_rounding_error() -> None:
    (plain, _), (balanced, _) = (train_timed(balance=balance, epochs=3) for balance in (False, True))
    torch.testing.assert_close(balanced.weights, plain.weights, rtol=1e-4, atol=1e-6)
    assert balanced.errors == pytest.approx(plain.errors, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Allreduce, Averaging])
def test_balancing_gives_near_optimal_epoch_time_with_slow_worker(kind: type) -> None:
    """The slow worker gets 1/13 of 480 examples and the others 4/13 each, so an epoch takes 148 s instead of 480."""
    first, second = (train_timed(kind, balance=True, epochs=epochs)[1] for epochs in (4, 8))
    assert (second - first) / 4 < 1.1 * EXAMPLES / (WORKERS - 1 + 1 / 4)
    assert train_timed(kind, balance=False, epochs=1)[1] == EXAMPLES / WORKERS * 4


def test_proportional_split_keeps_the_total_and_gives_each_worker_at_least_one_example() -> None:
    assert split_proportionally([4 / 13, 4 / 13, 4 / 13, 1 / 13], 80) == [25, 25, 24, 6]
    assert split_proportionally([0.997, 0.001, 0.001, 0.001], 10) == [7, 1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [Allreduce(balance=True), Averaging(every=4, balance=True)])
def test_load_balanced_strategy_converges_resumes_and_is_reproducible(strategy: Strategy) -> None:
    for check in ("converges", "steps", "repeats", "resumes"):
        synchronous.CHECKS[check](strategy)


def test_load_balancing_with_overlapped_communication_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="--balance cannot be combined with --overlap"):
        Allreduce(balance=True, overlap=True)
