"""Examples dealt out by speed: the same steps, in less time."""

from functools import partial

import pytest
import torch

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.errors import UsageError
from anabranch.objectives import Objective
from anabranch.strategies import Allreduce, Averaging, FixedEpochs, Strategy
from anabranch.strategies.balance import split_proportionally
from anabranch.testing import synchronous
from anabranch.testing.tasks import RankResult, classifier, make_shard, train_on
from anabranch.types import Batch

WORKERS, EXAMPLES, BATCH = 4, 480, 20


class Timed(Objective):
    """A classifier that needs a second for each example, and four times as long on the last rank."""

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


def trained(kind: type = Allreduce, *, balance: bool, epochs: int) -> tuple[RankResult, float]:
    def program(comm: SimulatedCommunicator) -> RankResult:
        part = make_shard(comm.rank, WORKERS, BATCH, EXAMPLES)
        strategy = kind(synchronous.RULE, balance=balance)
        return train_on(comm, strategy, partial(Timed, comm), stopping=FixedEpochs(epochs), part=part)

    world = SimulatedWorld(WORKERS)
    results = world.run(program)
    assert all(torch.equal(one.weights, results[0].weights) for one in results)
    return results[0], max(account.clock for account in world.ledger.accounts())


def test_the_steps_are_the_same_but_for_roundings() -> None:
    (plain, _), (dealt, _) = (trained(balance=balance, epochs=3) for balance in (False, True))
    torch.testing.assert_close(dealt.weights, plain.weights, rtol=1e-4, atol=1e-6)
    assert dealt.errors == pytest.approx(plain.errors, rel=1e-5)


@pytest.mark.parametrize("kind", [Allreduce, Averaging])
def test_all_need_as_long(kind: type) -> None:
    """Of 480 examples the slow one has 1 in 13 and the others 4: 148 s an epoch, where it needed 480 before."""
    first, second = (trained(kind, balance=True, epochs=epochs)[1] for epochs in (4, 8))
    assert (second - first) / 4 < 1.1 * EXAMPLES / (WORKERS - 1 + 1 / 4)
    assert trained(kind, balance=False, epochs=1)[1] == EXAMPLES / WORKERS * 4


def test_shares_by_hand() -> None:
    assert split_proportionally([4 / 13, 4 / 13, 4 / 13, 1 / 13], 80) == [25, 25, 24, 6]
    assert split_proportionally([0.997, 0.001, 0.001, 0.001], 10) == [7, 1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [Allreduce(balance=True), Averaging(every=4, balance=True)])
def test_it_keeps_the_contract(strategy: Strategy) -> None:
    for check in ("converges", "steps", "repeats", "resumes"):
        synchronous.CHECKS[check](strategy)


def test_what_is_sent_before_cannot_be_weighed() -> None:
    with pytest.raises(UsageError, match="--balance weighs a gradient when all of it is there, and --overlap"):
        Allreduce(balance=True, overlap=True)
