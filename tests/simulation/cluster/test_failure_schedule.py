"""Scheduling of worker crashes, hangs, slow periods and message losses."""

import dataclasses
import math

import pytest

from anabranch.comm import ScheduledFailure
from anabranch.simulation.cluster import (
    Cluster,
    Failure,
    Link,
    Network,
    Nodes,
    Speed,
    schedule_failures,
    schedule_message_losses,
)
from anabranch.simulation.cluster.workers import find_slow_periods


def cluster(*failures: Failure, seed: int = 0) -> Cluster:
    network = Network(Link(1e-6, 1e9), retransmission=0.5, retries=3)
    speed = Speed(1e9)
    return Cluster("c", Nodes(1, 4), network, (speed,), failures=failures, detection=0.25, supervision=8.0, seed=seed)


def test_crashes_are_detected_sooner_than_hangs() -> None:
    scheduled = schedule_failures(cluster(Failure("die", rank=1, at=3.0), Failure("hang", rank=2, at=4.0)), 4)
    assert scheduled == {1: ScheduledFailure(3.0, 3.25), 2: ScheduledFailure(4.0, 12.0)}


def test_earliest_failure_of_a_rank_is_scheduled() -> None:
    scheduled = schedule_failures(cluster(Failure("die", rank=1, at=3.0), Failure("hang", rank=1, at=2.0)), 4)
    assert scheduled == {1: ScheduledFailure(2.0, 10.0)}


def test_failures_of_nonexistent_ranks_are_ignored() -> None:
    failures = [Failure(kind, rank=4, at=1.0) for kind in ("die", "hang", "lose")]
    assert schedule_failures(cluster(*failures), 4) == {}
    assert schedule_message_losses(cluster(*failures), 4) == {}
    assert set(schedule_failures(cluster(*failures), 5)) == {4}


def test_retransmission_backs_off_exponentially_until_the_sender_fails() -> None:
    """The delays are 0.5 s, 1 s and 2 s. After a fourth loss the sender counts as failed."""
    lost = cluster(*(Failure("lose", rank=n, at=1.0, times=n) for n in (1, 2, 3, 4)))
    assert schedule_message_losses(lost, 5) == {1: [(1.0, 0.5)], 2: [(1.0, 1.5)], 3: [(1.0, 3.5)]}
    assert schedule_failures(lost, 5) == {4: ScheduledFailure(1.0, 4.5)}


def test_message_losses_are_sorted_by_time() -> None:
    lost = cluster(Failure("lose", rank=0, at=5.0), Failure("lose", rank=0, at=2.0))
    assert schedule_message_losses(lost, 1) == {0: [(2.0, 0.5), (5.0, 0.5)]}


def test_slow_periods_apply_only_to_the_named_rank() -> None:
    slow = cluster(
        Failure("slow", rank=1, at=2.0, seconds=3.0, factor=4.0),
        Failure("slow", rank=1, at=9.0, factor=2.0),
        Failure("die", rank=1, at=20.0),
    )
    assert find_slow_periods(slow, 3, 1) == [(2.0, 5.0, 4.0), (9.0, math.inf, 2.0)]
    assert find_slow_periods(slow, 3, 0) == []


def test_random_failure_times_are_exponential_and_seeded_per_rank() -> None:
    random = cluster(Failure("die", mean=100.0))
    scheduled = schedule_failures(random, 4000)
    times = [scheduled[rank].stops for rank in range(4000)]
    assert len(set(times)) == 4000
    assert sum(times) / 4000 == pytest.approx(100, rel=0.1)
    assert sum(at > 100 for at in times) / 4000 == pytest.approx(math.exp(-1), abs=0.03)
    assert schedule_failures(random, 10) == {
        rank: scheduled[rank] for rank in range(10)
    }  # independent of the number of ranks
    assert schedule_failures(dataclasses.replace(random, seed=1), 10) != schedule_failures(random, 10)


def test_two_random_message_losses_on_the_same_worker_occur_at_different_times() -> None:
    both = cluster(Failure("lose", mean=10.0), Failure("lose", mean=10.0))
    (first, _), (second, _) = schedule_message_losses(both, 1)[0]
    assert first < second


def test_random_slow_periods_depend_on_the_rank_but_not_on_the_worker_count() -> None:
    slow = cluster(Failure("slow", mean=10.0, factor=2.0, seconds=1.0))
    scheduled = [find_slow_periods(slow, 50, rank) for rank in range(50)]
    assert len({periods[0][0] for periods in scheduled}) == 50
    assert find_slow_periods(slow, 10, 3) == scheduled[3]
    assert find_slow_periods(cluster(Failure("slow", rank=3, at=1.0, factor=2.0)), 3, 2) == []
