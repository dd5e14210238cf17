"""Copies of every shard: whoever dies, every example counts once, and nothing else changes."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import Tensor

from anabranch.comm.costs import ScheduledFailure
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.errors import PeerLost, UsageError
from anabranch.optim import Rule
from anabranch.strategies import Downpour, Hosting, Strategy
from anabranch.strategies.project_adam import ProjectAdam
from anabranch.strategies.sandblaster import Sandblaster
from anabranch.testing import asynchronous
from anabranch.testing.failures import Links, Schedule
from anabranch.testing.tasks import classifier, make_shard, train_on

SCHEDULES = 60
TWO = Hosting("ranks", 3, "hashed", copies=2)


@pytest.mark.slow
def test_whoever_dies_every_example_counts_once() -> None:
    deaths = Counter[str]()
    for seed in range(SCHEDULES):
        schedule = Schedule.from_seed(seed)
        assert not list(schedule.run().find_problems()), (seed, schedule)
        servers = schedule.hosting.servers
        deaths.update("first" if not rank else "server" if rank < servers else "worker" for rank in schedule.deaths)
    assert min(deaths[kind] for kind in ("first", "server", "worker")) > 10, deaths


def test_the_same_deaths_end_alike() -> None:
    schedule = Schedule(TWO, 4, {0: 3.3, 4: 5.1}, overlap=True)
    one, other = schedule.run(), schedule.run()
    assert one.traffic == other.traffic
    assert one.traffic["dead_servers"] == [0]
    assert one.traffic["dead_workers"] == [1]
    assert one.errors == other.errors


def test_when_all_copies_of_a_shard_die_at_once_the_run_says_so() -> None:
    with pytest.raises(PeerLost, match="servers 0, 1 are lost, and with them all copies of some parameters"):
        Schedule(replace(TWO, placing="contiguous"), 2, {0: 4.0, 1: 4.0}).run()


def learn(strategy: Strategy, deaths: dict[int, float]) -> tuple[Tensor, float]:
    """What one worker learns behind its servers, and the seconds that it takes."""
    servers = asynchronous.count_servers(strategy)

    def program(comm: SimulatedCommunicator) -> tuple[Tensor, float]:
        found = train_on(comm, strategy, classifier, part=make_shard(comm.rank - servers, 1))
        return found.weights, comm.clock()

    fates = {rank: ScheduledFailure(at, at + 0.01) for rank, at in deaths.items()}
    return SimulatedWorld(servers + 1, Links(), failures=fates).run(program)[-1]


@pytest.mark.slow
@pytest.mark.parametrize("make", [Downpour, partial(Downpour, push="vectors")])
@pytest.mark.parametrize("rule", [Rule("sgd", 0.1, 0.9, schedule="linear", epochs=3), Rule("adam", 0.01)])
def test_one_worker_learns_the_same_whoever_serves_it(make: Callable[..., Strategy], rule: Rule) -> None:
    """To the same bits as without copies: a new primary has the momentum, the rate, and every push once."""
    alone, copied = (make(rule, hosting=replace(TWO, copies=copies)) for copies in (1, 2))
    expected, _ = learn(alone, {})
    found, seconds = learn(copied, {})
    assert torch.equal(found, expected)
    for deaths in ({1: 0.5}, {0: 0.3, 2: 0.7}):
        found, _ = learn(copied, {rank: part * seconds for rank, part in deaths.items()})
        assert torch.equal(found, expected), deaths


@pytest.mark.slow
@pytest.mark.parametrize("check", ["accounts", "resumes"])
@pytest.mark.parametrize(
    "strategy", [Downpour(hosting=TWO, compress="int8"), ProjectAdam(hosting=TWO)], ids=["int8", "adam"]
)
def test_the_contract_holds(check: str, strategy: Strategy) -> None:
    asynchronous.CHECKS[check](strategy)


def test_refusals() -> None:
    with pytest.raises(UsageError, match="--copies 3 needs as many ranks that serve, and --server ranks:2 has 2: use"):
        Hosting("ranks", 2, copies=3)
    with pytest.raises(UsageError, match="--copies 2 needs as many ranks that serve, and --server window has 0"):
        Hosting.parse("window", copies=2)
    with pytest.raises(UsageError, match="--copies 0 would leave nothing"):
        Hosting("ranks", 2, copies=0)
    with pytest.raises(UsageError, match="sandblaster keeps its parameters once: leave out --copies 2"):
        Sandblaster(hosting=TWO)
