"""Sandblaster: whoever computes what, and whoever dies, the weights are the same."""

from functools import partial

import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn

from anabranch.api.fit import fit
from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.costs import ScheduledFailure
from anabranch.errors import PeerLost, UsageError
from anabranch.models import mlp
from anabranch.objectives import Objective, back_propagation
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.strategies import FixedEpochs, Hosting, Sandblaster, Strategy
from anabranch.testing import asynchronous
from anabranch.testing.tasks import (
    CLASSES,
    FEATURES,
    RankResult,
    TrafficJournal,
    classifier,
    examples,
    make_shard,
    train,
    train_on,
)
from anabranch.types import Batch

EPOCHS = FixedEpochs(8)
RULE = Rule("sgd", 0.1)


def made(servers: int = 1, backups: int = 1, **options: object) -> Strategy:
    return Sandblaster(RULE, Hosting("ranks", servers), portion=7, backups=backups, **options)  # type: ignore[arg-type]


def weights(results: list[RankResult]) -> torch.Tensor:
    assert all(torch.equal(one.weights, results[0].weights) for one in results)
    assert all(one.errors == results[0].errors for one in results)
    return results[0].weights


@pytest.fixture(scope="module")
def expected() -> torch.Tensor:
    return weights(train(made(), 1, classifier, stopping=EPOCHS, servers=1))


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 2, 3])
@pytest.mark.parametrize("workers", [2, 7])
def test_who_computes_what_changes_no_bit(workers: int, servers: int, expected: torch.Tensor) -> None:
    for backups in (0, 1):
        found = train(made(servers, backups), workers, classifier, stopping=EPOCHS, servers=servers)
        # Two shards add their parts of an inner product one after the other.
        torch.testing.assert_close(weights(found), expected, rtol=0, atol=0 if servers < 3 else 1e-5)


class Timed(Objective):
    """A classifier whose examples take a second each, `max_slowdown` times as long on one rank."""

    def __init__(self, comm: SimulatedCommunicator, slow: float = 1.0) -> None:
        self._objective, self._comm, self._slow = classifier(), comm, slow

    @property
    def weights(self) -> torch.Tensor:
        return self._objective.weights

    def gradient(self, batch: Batch) -> tuple[float, torch.Tensor]:
        self._comm.elapse(len(batch) * self._slow)
        return self._objective.gradient(batch)

    def start_epoch(self, seed: int) -> None:
        self._objective.start_epoch(seed)


def timed(
    slow: dict[int, float], fates: dict[int, ScheduledFailure] | None = None, backups: int = 1, workers: int = 3
) -> tuple[torch.Tensor, float, TrafficJournal]:
    """The weights, the time that it took, and what was told of the work."""
    journal = TrafficJournal()

    def program(comm: SimulatedCommunicator) -> RankResult:
        objective = partial(Timed, comm, slow.get(comm.rank, 1.0))
        part = make_shard(comm.rank - 1, workers)
        return train_on(
            comm, made(backups=backups), objective, stopping=EPOCHS, part=part, journal=None if comm.rank else journal
        )

    world = SimulatedWorld(workers + 1, failures=fates or {})
    found = [one for one in world.run(program) if one is not None]
    return weights(found), max(account.clock for account in world.ledger.accounts()), journal


def test_a_slow_worker_holds_nobody_up(expected: torch.Tensor) -> None:
    """The last one is ten times as slow: what it has begun is copied when it is overdue."""
    found, seconds, journal = timed({3: 10.0})
    assert torch.equal(found, expected)
    assert journal.traffic["copied_portions"] > 0
    assert seconds < timed({3: 10.0}, backups=0)[1] / 1.5


@pytest.mark.parametrize("at", [3.0, 45.0, 46.5, 80.0, 130.0])
def test_a_worker_may_die_in_the_middle(at: float, expected: torch.Tensor) -> None:
    found, _, journal = timed({}, {2: ScheduledFailure(at, at + 0.1)})
    assert torch.equal(found, expected)
    assert journal.traffic["dead_workers"] == [1]


def test_without_a_worker_it_ends() -> None:
    with pytest.raises(PeerLost):
        timed({}, {1: ScheduledFailure(70.0, 70.1), 2: ScheduledFailure(75.0, 75.1), 3: ScheduledFailure(80.0, 80.1)})


def test_at_the_minimum_it_ends() -> None:
    results = train(Sandblaster(RULE, backups=0), 2, stopping=FixedEpochs(40), servers=1)
    torch.testing.assert_close(weights(results), examples().features.mean(0))
    assert 2 <= len(results[0].errors) < 40


@pytest.mark.parametrize("check", ["repeats", "resumes"])
def test_it_keeps_the_contract(check: str) -> None:
    for servers in (1, 2):
        asynchronous.CHECKS[check](Sandblaster(RULE, Hosting("ranks", servers), backups=0))


def test_a_penalty_is_that_of_minibatches_however_small_the_portions() -> None:
    def penalised() -> Objective:
        return back_propagation(mlp([FEATURES, 5, CLASSES], generator=generator(1)), penalty=0.1)

    found = []
    for portion in (1, 3, 5, 20):
        strategy = Sandblaster(RULE, warm_start=0.0, portion=portion, backups=0)
        found.append(weights(train(strategy, 2, penalised, stopping=FixedEpochs(3), servers=1)))
    for other in found[1:]:
        torch.testing.assert_close(other, found[0], rtol=1e-3, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"sample": 0.5}, {"minimiser": "conjugate-gradient"}, {"search": "backtracking"}])
def test_its_other_ways_learn_too(options: dict[str, object]) -> None:
    results = train(made(warm_start=0.0, **options), 2, classifier, stopping=FixedEpochs(20), servers=1)
    weights(results)
    assert results[0].errors[-1] < results[0].errors[0] - 0.02


def test_conjugate_gradients_have_searches_that_end_where_the_line_is_flat() -> None:
    """Where a slope of 0.9 of the first may remain, as for L-BFGS, the loss is 0.09 after as many passes."""
    x, y = load_digits(return_X_y=True)
    data = torch.tensor(x[:200] / 16), torch.tensor(y[:200])
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 10), nn.Tanh(), nn.Linear(10, 10)).double()
    strategy = Sandblaster(warm_start=0, minimiser="conjugate-gradient")
    found = fit(network, data, test=data, strategy=strategy, epochs=60, dtype="float64", progress=False)
    assert found.epochs[-1].loss < 0.05


def test_somebody_must_coordinate() -> None:
    with pytest.raises(UsageError, match="sandblaster needs a rank that coordinates, which --server window has not"):
        Sandblaster(hosting=Hosting())
