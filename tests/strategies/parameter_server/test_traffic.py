"""Tests of the traffic statistics of asynchronous training."""

from collections import Counter
from dataclasses import fields

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.strategies.parameter_server.transport import (
    Traffic,
    WorkerTotals,
    combine_traffic,
    histogram_mean,
    sum_worker_totals,
)

EXACT = st.integers(0, 2**53)
SECONDS = st.floats(0, 1e9)
TOTALS = st.builds(WorkerTotals, *[EXACT] * 6, SECONDS, SECONDS)
SMALL = st.builds(
    WorkerTotals, *[st.integers(0, 1000)] * 6, st.integers(0, 99).map(float), st.integers(0, 99).map(float)
)

FIRST = WorkerTotals(
    computed=50, pushed=40, fetches=10, pushes=8, fetched_bytes=400, pushed_bytes=320, seconds=4, waiting=1
)
SECOND = WorkerTotals(
    computed=30, pushed=30, fetches=6, pushes=6, fetched_bytes=240, pushed_bytes=240, seconds=2, waiting=1
)


@given(TOTALS)
def test_worker_traffic_counters_round_trip_through_a_list_of_floats(totals: WorkerTotals) -> None:
    numbers = totals.to_list()
    assert all(type(number) is float for number in numbers)
    decoded = WorkerTotals.from_list(numbers)
    assert decoded == totals
    assert [type(getattr(decoded, f.name)) for f in fields(WorkerTotals)] == [int] * 6 + [float] * 2


@pytest.mark.slow
@given(st.lists(SMALL, max_size=5))
def test_traffic_counters_of_any_number_of_workers_are_summed_field_by_field(all_totals: list[WorkerTotals]) -> None:
    total = sum_worker_totals(all_totals)
    for f in fields(WorkerTotals):
        assert getattr(total, f.name) == sum(getattr(totals, f.name) for totals in all_totals)


def test_traffic_counters_of_two_workers_are_summed_field_by_field() -> None:
    assert sum_worker_totals([FIRST, SECOND]) == WorkerTotals(80, 70, 16, 14, 640, 560, 6.0, 2.0)
    assert sum_worker_totals([]) == WorkerTotals()


def test_combined_traffic_report_sums_worker_counters_and_staleness_histograms() -> None:
    traffic = combine_traffic([FIRST, SECOND], [Counter({0: 3, 1: 2}), Counter({1: 5, 7: 1})])
    assert traffic == Traffic(80, 70, 70, 0, [], Counter({0: 3, 1: 7, 7: 1}), sum_worker_totals([FIRST, SECOND]))


def test_traffic_json_reports_counts_rates_and_staleness() -> None:
    """Two workers ran for 6 s in total, or 3 s on average."""
    record = combine_traffic([FIRST, SECOND], [Counter({2: 1, 0: 3, 10: 1})]).as_json(2)
    assert record == {
        "examples": {"computed": 80, "pushed": 70, "applied": 70, "lost": 0},
        "dead_workers": [],
        "fetches": 16,
        "pushes": 14,
        "fetches_per_second": 5.333,
        "pushes_per_second": 4.667,
        "bytes_per_second": 400.0,
        "waiting": 0.333333,
        "staleness": {"0": 3, "2": 1, "10": 1},
        "mean_staleness": 2.4,
    }
    assert list(record["staleness"]) == ["0", "2", "10"]


def test_failed_workers_are_excluded_from_throughput() -> None:
    """Two of four workers finished, in 3 s each on average."""
    traffic = Traffic(100, 85, 85, 15, [1, 3], Counter(), sum_worker_totals([FIRST, SECOND]))
    record = traffic.as_json(4)
    assert record["dead_workers"] == [1, 3]
    assert record["examples"] == {"computed": 100, "pushed": 85, "applied": 85, "lost": 15}
    assert record["fetches_per_second"] == 5.333
    assert record["bytes_per_second"] == 400.0


def test_throughput_is_none_when_all_workers_failed() -> None:
    record = Traffic(computed=15, lost=15, dead=[0, 1]).as_json(2)
    for name in ("fetches_per_second", "pushes_per_second", "bytes_per_second", "waiting", "mean_staleness"):
        assert record[name] is None, name
    assert record["staleness"] == {}


def test_histogram_mean_is_rounded_and_none_when_empty() -> None:
    assert histogram_mean(Counter()) is None
    assert histogram_mean(Counter({0: 5})) == 0
    assert histogram_mean(Counter({0: 1, 1: 2})) == 0.666667


@given(st.lists(st.integers(0, 50), min_size=1))
def test_mean_computed_from_a_histogram_equals_the_mean_of_the_raw_values(values: list[int]) -> None:
    mean = histogram_mean(Counter(values))
    assert mean is not None
    assert abs(mean - sum(values) / len(values)) <= 5e-7
