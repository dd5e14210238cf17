"""Tests that Sandblaster's weights do not depend on the assignment of work or on worker failures."""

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


def make_sandblaster(servers: int = 1, backups: int = 1, **options: object) -> Strategy:
    return Sandblaster(RULE, Hosting("ranks", servers), portion=7, backups=backups, **options)  # type: ignore[arg-type]


def common_weights(results: list[RankResult]) -> torch.Tensor:
    assert all(torch.equal(result.weights, results[0].weights) for result in results)
    assert all(result.errors == results[0].errors for result in results)
    return results[0].weights


@pytest.fixture(scope="module")
def expected() -> torch.Tensor:
    return common_weights(train(make_sandblaster(), 1, classifier, stopping=EPOCHS, servers=1))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 2, 3])
@pytest.mark.parametrize("workers", [2, 7])
def test_weights_do_not_depend_on_the_number_of_workers_servers_or_backup_tasks(
    workers: int, servers: int, expected: torch.Tensor
) -> None:
    for backups in (0, 1):
        actual = train(make_sandblaster(servers, backups), workers, classifier, stopping=EPOCHS, servers=servers)
        # With two shards, an inner product is summed in two parts, which rounds differently.
        torch.testing.assert_close(common_weights(actual), expected, rtol=0, atol=0 if servers < 3 else 1e-5)


class Timed(Objective):
    """Classifier that takes `slow` simulated seconds per example."""

    def __init__(self, comm: SimulatedCommunicator, slow: float = 1.0) -> None:
        self._objective, self._comm, self._slow = classifier(), comm, slow

    @property
    def weights(self) -> torch.Tensor:
        return self._objective.weights

    def gradient(self, batch: Batch) -> tuple[float, torch.Tensor]:
        self._comm.elapse(len(batch) * self._slow)
        return self._objective.gradient(batch)

    def descend(self, batch, optimizer, **options):
        """Take the classifier's own step, which rounds differently from the general one on Windows."""
        self._comm.elapse(len(batch) * self._slow)
        return self._objective.descend(batch, optimizer, **options)

    def start_epoch(self, seed: int) -> None:
        self._objective.start_epoch(seed)


def run_timed(
    slow: dict[int, float], failures: dict[int, ScheduledFailure] | None = None, backups: int = 1, workers: int = 3
) -> tuple[torch.Tensor, float, TrafficJournal]:
    """Train with slow or failing ranks, and return the weights, the elapsed time and the journal."""
    journal = TrafficJournal()

    def program(comm: SimulatedCommunicator) -> RankResult:
        objective = partial(Timed, comm, slow.get(comm.rank, 1.0))
        part = make_shard(comm.rank - 1, workers)
        return train_on(
            comm,
            make_sandblaster(backups=backups),
            objective,
            stopping=EPOCHS,
            part=part,
            journal=None if comm.rank else journal,
        )

    world = SimulatedWorld(workers + 1, failures=failures or {})
    actual = [result for result in world.run(program) if result is not None]
    return common_weights(actual), max(account.clock for account in world.ledger.accounts()), journal


@pytest.mark.slow
def test_backup_tasks_speed_up_a_run_with_a_slow_worker(expected: torch.Tensor) -> None:
    """The last worker is ten times slower. Its portions are duplicated once they are overdue."""
    actual, seconds, journal = run_timed({3: 10.0})
    assert torch.equal(actual, expected)
    assert journal.traffic["copied_portions"] > 0
    assert seconds < run_timed({3: 10.0}, backups=0)[1] / 1.5


@pytest.mark.parametrize("at", [3.0, 45.0, 46.5, 80.0, 130.0])
def test_worker_failure_leaves_weights_bitwise_identical(at: float, expected: torch.Tensor) -> None:
    actual, _, journal = run_timed({}, {2: ScheduledFailure(at, at + 0.1)})
    assert torch.equal(actual, expected)
    assert journal.traffic["dead_workers"] == [1]


def test_failure_of_all_workers_raises_peer_lost_error() -> None:
    with pytest.raises(PeerLost):
        run_timed(
            {}, {1: ScheduledFailure(70.0, 70.1), 2: ScheduledFailure(75.0, 75.1), 3: ScheduledFailure(80.0, 80.1)}
        )


def test_training_stops_early_at_minimum() -> None:
    results = train(Sandblaster(RULE, backups=0), 2, stopping=FixedEpochs(40), servers=1)
    torch.testing.assert_close(common_weights(results), examples().features.mean(0))
    assert 2 <= len(results[0].errors) < 40


@pytest.mark.core
@pytest.mark.parametrize("check", ["repeats", "resumes"])
@pytest.mark.slow
def test_sandblaster_is_reproducible_and_resumes_from_a_checkpoint(check: str) -> None:
    for servers in (1, 2):
        asynchronous.CHECKS[check](Sandblaster(RULE, Hosting("ranks", servers), backups=0))


@pytest.mark.slow
def test_weight_penalty_does_not_depend_on_the_size_of_data_chunks() -> None:
    def penalized() -> Objective:
        return back_propagation(mlp([FEATURES, 5, CLASSES], generator=generator(1)), penalty=0.1)

    actual = []
    for portion in (1, 3, 5, 20):
        strategy = Sandblaster(RULE, warm_start=0.0, portion=portion, backups=0)
        actual.append(common_weights(train(strategy, 2, penalized, stopping=FixedEpochs(3), servers=1)))
    for other in actual[1:]:
        torch.testing.assert_close(other, actual[0], rtol=1e-3, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"sample": 0.5}, {"minimiser": "conjugate-gradient"}, {"search": "backtracking"}])
def test_error_decreases_with_subsampling_conjugate_gradient_or_backtracking(options: dict[str, object]) -> None:
    results = train(make_sandblaster(warm_start=0.0, **options), 2, classifier, stopping=FixedEpochs(20), servers=1)
    common_weights(results)
    assert results[0].errors[-1] < results[0].errors[0] - 0.02


@pytest.mark.slow
def test_conjugate_gradient_reaches_low_loss_with_strict_line_search() -> None:
    """With the curvature condition of L-BFGS (0.9 of the initial slope), the loss would still be 0.09."""
    x, y = load_digits(return_X_y=True)
    data = torch.tensor(x[:200] / 16), torch.tensor(y[:200])
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 10), nn.Tanh(), nn.Linear(10, 10)).double()
    strategy = Sandblaster(warm_start=0, minimiser="conjugate-gradient")
    actual = fit(network, data, test=data, strategy=strategy, epochs=60, dtype="float64", progress=False)
    assert actual.epochs[-1].loss < 0.05


def test_sandblaster_without_coordinator_rank_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="sandblaster needs a coordinator rank, but --server window has none"):
        Sandblaster(hosting=Hosting())
