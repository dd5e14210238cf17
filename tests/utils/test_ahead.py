"""Work is done ahead, but not too far; and its thread ends, whatever happens."""

import threading

import pytest

from anabranch.data.augmentation.rows import prefetch_map


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("anabranch-ahead")]


def test_results_come_in_their_order_from_another_thread() -> None:
    found = list(prefetch_map(lambda x: (x * x, threading.current_thread().name), range(20)))
    assert [square for square, _ in found] == [x * x for x in range(20)]
    assert {name for _, name in found} == {"anabranch-ahead_0"}
    assert threads() == []
    assert list(prefetch_map(str, [])) == []


def test_no_more_is_made_than_is_allowed() -> None:
    begun = list[int]()
    results = prefetch_map(begun.append, range(100), depth=3)
    next(results)
    next(results)
    del results
    assert 2 <= len(begun) <= 5


def test_an_exception_is_raised_in_its_turn() -> None:
    results = prefetch_map(lambda x: 1 / x, [2, 1, 0, 1])
    assert [next(results), next(results)] == [0.5, 1]
    with pytest.raises(ZeroDivisionError):
        next(results)
    assert threads() == []


def test_an_iterator_that_is_left_leaves_no_thread() -> None:
    results = prefetch_map(str, range(100))
    assert next(results) == "0"
    assert len(threads()) == 1
    del results
    assert threads() == []
