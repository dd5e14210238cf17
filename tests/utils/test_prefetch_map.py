"""`prefetch_map` computes a bounded number of results ahead, and always stops its thread."""

import threading

import pytest

from anabranch.data.augmentation.rows import prefetch_map


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("anabranch-ahead")]


def test_prefetch_map_yields_results_in_order_from_a_background_thread() -> None:
    results = list(prefetch_map(lambda x: (x * x, threading.current_thread().name), range(20)))
    assert [square for square, _ in results] == [x * x for x in range(20)]
    assert {name for _, name in results} == {"anabranch-ahead_0"}
    assert threads() == []
    assert list(prefetch_map(str, [])) == []


def test_prefetching_runs_no_further_ahead_than_the_configured_depth() -> None:
    started = list[int]()
    results = prefetch_map(started.append, range(100), depth=3)
    next(results)
    next(results)
    del results
    assert 2 <= len(started) <= 5


def test_prefetch_map_raises_an_exception_at_the_position_of_the_failing_item() -> None:
    results = prefetch_map(lambda x: 1 / x, [2, 1, 0, 1])
    assert [next(results), next(results)] == [0.5, 1]
    with pytest.raises(ZeroDivisionError):
        next(results)
    assert threads() == []


def test_abandoned_prefetch_iterator_stops_its_thread() -> None:
    results = prefetch_map(str, range(100))
    assert next(results) == "0"
    assert len(threads()) == 1
    del results
    assert threads() == []
