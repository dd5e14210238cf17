"""Compute time of a worker under contention, stragglers, slow periods and pauses."""

import math
import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.simulation.cluster import Cluster, Failure, Link, Network, Nodes, Pace, Placement, Speed, Straggling

NODES = Nodes(3, 2, (2,), (1.5,))


def cluster(*laws: Straggling, failures: tuple[Failure, ...] = (), seed: int = 0) -> Cluster:
    network = Network(Link(1e-6, 1e9), Link(1e-5, 1e8))
    return Cluster("c", NODES, network, (Speed(1e9),), stragglers=laws, failures=failures, seed=seed)


def pace(rank: int, *laws: Straggling, workers: int = 5, failures: tuple[Failure, ...] = (), seed: int = 0) -> Pace:
    worker = Pace(cluster(*laws, failures=failures, seed=seed), Placement(NODES, workers, None), rank)
    worker.start(7, 0.0)
    return worker


def test_workers_on_the_same_node_slow_each_other_down() -> None:
    assert [pace(rank).stretch(2.0, 0.0) for rank in range(5)] == [3.0, 3.0, 3.0, 3.0, 2.0]


def test_several_straggler_slowdowns_on_one_rank_are_multiplied() -> None:
    laws = (
        Straggling("constant", factor=3.0, ranks=(1,)),
        Straggling("slow-node", factor=4.0, nodes=(0,)),
        Straggling("constant", factor=10.0),
    )
    assert [pace(rank, *laws).stretch(1.0, 0.0) for rank in (0, 1, 4)] == [1.5 * 40, 1.5 * 120, 10.0]


def test_log_normal_straggler_factor_has_mean_one() -> None:
    worker = pace(4, Straggling("log-normal", sigma=0.5))
    factors = [worker.stretch(1.0, 0.0) for _ in range(20_000)]
    assert statistics.fmean(factors) == pytest.approx(1, abs=0.02)
    assert statistics.pstdev(map(math.log, factors)) == pytest.approx(0.5, abs=0.02)


def test_slow_period_stretches_only_the_overlapping_part_of_a_step() -> None:
    """The worker runs at half speed from time 10 to 14."""
    worker = pace(4, failures=(Failure("slow", rank=4, at=10.0, seconds=4.0, factor=2.0),))
    assert worker.stretch(3.0, 0.0) == 3
    assert worker.stretch(3.0, 11.0) == pytest.approx(3 + 1.5)  # 3 s do 1.5 s of work, and the rest runs at full speed
    assert worker.stretch(1.0, 10.0) == 2
    assert worker.stretch(5.0, 8.0) == pytest.approx(2 + 4 + 1)
    assert worker.stretch(3.0, 14.0) == 3
    assert worker.stretch(1e-5, 1e9) == 1e-5  # no rounding error at large clock values


def test_overlapping_slow_periods_multiply() -> None:
    both = (
        Failure("slow", rank=4, at=0.0, factor=2.0),
        Failure("slow", rank=4, at=1.0, seconds=3.0, factor=3.0),
    )
    assert pace(4, failures=both).stretch(1.0, 0.0) == pytest.approx(1 + 3)  # half of the work is six times slower


def test_pauses_take_the_expected_fraction_of_time() -> None:
    """A pause of 1 s every 10 s takes a tenth of the time on average."""
    worker, now = pace(4, Straggling("pauses", every=10.0, seconds=1.0)), 0.0
    for _ in range(20_000):
        now += worker.stretch(1.0, now)
    assert now == pytest.approx(20_000 * (1 + 1 / 9), rel=0.01)


def test_pauses_that_ended_before_a_step_do_not_delay_it() -> None:
    worker = pace(4, Straggling("pauses", every=0.01, seconds=0.005))
    assert worker.stretch(1e-9, 1e3) <= 1e-9 + 0.005  # a hundred thousand pauses later


def test_step_waits_for_the_remainder_of_an_ongoing_pause() -> None:
    """A pause of 4 s starts at time 10, and the step starts at time 12."""
    worker = pace(4, Straggling("pauses", every=1e9, seconds=4.0))
    worker._next = [10.0]
    assert worker.stretch(1.0, 12.0) == 3.0
    assert worker.stretch(1.0, 15.0) == 1.0


@pytest.mark.parametrize("waiting", [0.0, 0.001, 0.009])
def test_random_pauses_slow_down_busy_and_partly_idle_workers_equally(waiting: float) -> None:
    """Pauses are much longer than steps and waits, so one that starts during a wait still delays the worker."""
    worker, now, steps = pace(4, Straggling("pauses", every=1.0, seconds=0.2)), 0.0, 100_000
    for _ in range(steps):
        now += worker.stretch(0.001, now) + waiting
    assert 1 - steps * (0.001 + waiting) / now == pytest.approx(0.2, rel=0.08)


def test_idle_ranks_do_not_slow_down_their_node() -> None:
    placement = Placement(NODES, 5, None)
    assert Pace(cluster(), placement, 0, busy=(0, 2, 4)).stretch(2.0, 0.0) == 2.0
    assert Pace(cluster(), placement, 2, busy=(2, 3)).stretch(2.0, 0.0) == 3.0


@given(st.integers(0, 4), st.integers(0, 100))
def test_same_epoch_seed_gives_the_same_straggler_delays(rank: int, seed: int) -> None:
    laws = (Straggling("log-normal", sigma=0.3), Straggling("pauses", every=2.0, seconds=1.0))
    worker = pace(rank, *laws)
    runs = []
    for each in (seed, seed + 1, seed):
        worker.start(each, 0.0)
        runs.append([worker.stretch(1.0, float(step)) for step in range(5)])
    assert runs[0] == runs[2] != runs[1]


def test_straggler_delays_differ_by_rank_and_cluster_seed() -> None:
    law = Straggling("log-normal", sigma=0.3)
    draws = [pace(rank, law, seed=seed).stretch(1.0, 0.0) for rank, seed in ((0, 0), (1, 0), (0, 1))]
    assert len(set(draws)) == 3
