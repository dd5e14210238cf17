"""Tests of replicated parameter servers: after any rank fails, every example is still applied exactly once."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest
import torch
from failure_schedules import Links, Schedule
from torch import Tensor

from anabranch.comm.costs import ScheduledFailure
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.errors import PeerLost, UsageError
from anabranch.optim import Rule
from anabranch.strategies import Downpour, Hosting, Strategy
from anabranch.strategies.project_adam import ProjectAdam
from anabranch.strategies.sandblaster import Sandblaster
from anabranch.testing import asynchronous
from anabranch.testing.tasks import classifier, make_shard, train_on

SCHEDULES = 60
TWO_COPIES = Hosting("ranks", 3, "hashed", copies=2)


@pytest.mark.slow
def test_every_example_is_applied_once_under_random_rank_failures() -> None:
    deaths = Counter[str]()
    for seed in range(SCHEDULES):
        schedule = Schedule.from_seed(seed)
        assert not list(schedule.run().find_problems()), (seed, schedule)
        servers = schedule.hosting.servers
        deaths.update("first" if not rank else "server" if rank < servers else "worker" for rank in schedule.deaths)
    assert min(deaths[kind] for kind in ("first", "server", "worker")) > 10, deaths


def test_training_is_reproducible_when_the_same_ranks_fail_at_the_same_times() -> None:
    schedule = Schedule(TWO_COPIES, 4, {0: 3.3, 4: 5.1}, overlap=True)
    one, other = schedule.run(), schedule.run()
    assert one.traffic == other.traffic
    assert one.traffic["dead_servers"] == [0]
    assert one.traffic["dead_workers"] == [1]
    assert one.errors == other.errors


def test_losing_all_copies_of_a_shard_raises_peer_lost_error() -> None:
    with pytest.raises(PeerLost, match="servers 0, 1 failed, and all copies of some parameters were lost"):
        Schedule(replace(TWO_COPIES, placing="contiguous"), 2, {0: 4.0, 1: 4.0}).run()


def train_one_worker(strategy: Strategy, deaths: dict[int, float]) -> tuple[Tensor, float]:
    """Train one worker while ranks fail at the times in `deaths`, and return its weights and the elapsed time."""
    servers = asynchronous.count_servers(strategy)

    def program(comm: SimulatedCommunicator) -> tuple[Tensor, float]:
        result = train_on(comm, strategy, classifier, part=make_shard(comm.rank - servers, 1))
        return result.weights, comm.clock()

    failures = {rank: ScheduledFailure(at, at + 0.01) for rank, at in deaths.items()}
    return SimulatedWorld(servers + 1, Links(), failures=failures).run(program)[-1]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("make", [Downpour, partial(Downpour, push="sufficient-factors")])
@pytest.mark.parametrize("rule", [Rule("sgd", 0.1, 0.9, schedule="linear", epochs=3), Rule("adam", 0.01)])
def test_replication_and_server_failures_leave_weights_bitwise_identical(
    make: Callable[..., Strategy], rule: Rule
) -> None:
    """A new primary has the momentum and the learning rate, and applies every push once."""
    unreplicated, replicated = (make(rule, hosting=replace(TWO_COPIES, copies=copies)) for copies in (1, 2))
    expected, _ = train_one_worker(unreplicated, {})
    actual, seconds = train_one_worker(replicated, {})
    assert torch.equal(actual, expected)
    for deaths in ({1: 0.5}, {0: 0.3, 2: 0.7}):
        actual, _ = train_one_worker(replicated, {rank: part * seconds for rank, part in deaths.items()})
        assert torch.equal(actual, expected), deaths


@pytest.mark.slow
@pytest.mark.parametrize("check", ["accounts", "resumes"])
@pytest.mark.parametrize(
    "strategy", [Downpour(hosting=TWO_COPIES, compress="int8"), ProjectAdam(hosting=TWO_COPIES)], ids=["int8", "adam"]
)
def test_replicated_servers_count_every_example_and_resume_from_a_checkpoint(check: str, strategy: Strategy) -> None:
    asynchronous.CHECKS[check](strategy)


def test_invalid_replication_options_raise_usage_error() -> None:
    with pytest.raises(UsageError, match="--copies 3 requires at least 3 server ranks, but --server ranks:2 has 2"):
        Hosting("ranks", 2, copies=3)
    with pytest.raises(UsageError, match="--copies 2 requires at least 2 server ranks, but --server window has 0"):
        Hosting.parse("window", copies=2)
    with pytest.raises(UsageError, match="--copies must be at least 1, got 0"):
        Hosting("ranks", 2, copies=0)
    with pytest.raises(UsageError, match=r"sandblaster does not support replicated parameters. Remove --copies 2"):
        Sandblaster(hosting=TWO_COPIES)
