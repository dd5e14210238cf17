"""The reservation queue of a resource that serves one transfer at a time."""

from hypothesis import given
from hypothesis import strategies as st

from anabranch.simulation.cluster.network import Queue

REQUESTS = st.lists(st.tuples(st.integers(0, 50), st.integers(0, 10)), max_size=40)


def test_queued_transfer_starts_after_earlier_transfers_finish() -> None:
    queue = Queue()
    assert [queue.reserve(at, 3) for at in (0, 1, 1, 20)] == [0, 3, 6, 20]


def test_transfer_uses_an_earlier_idle_period_of_the_link_if_it_fits() -> None:
    queue = Queue()
    assert queue.reserve(10, 5) == 10
    assert queue.reserve(0, 11) == 15  # it does not fit before
    assert queue.reserve(0, 6) == 0
    assert queue.reserve(0, 4) == 6
    assert queue.reserve(0, 1) == 26


def test_zero_duration_transfer_does_not_delay_later_transfers() -> None:
    queue = Queue()
    queue.reserve(0, 3)
    assert [queue.reserve(1, 0), queue.reserve(3, 0), queue.reserve(3, 1)] == [3, 3, 3]


@given(REQUESTS, st.integers(0, 50))
def test_queued_transfers_never_overlap_or_start_before_they_are_requested(
    requests: list[tuple[int, int]], now: int
) -> None:
    queue, pruned = Queue(), Queue()
    booked: list[tuple[float, float]] = []
    for at, seconds in requests:
        begin = queue.reserve(at + now, seconds)
        pruned.drop_expired(now)
        assert pruned.reserve(at + now, seconds) == begin >= at + now
        assert all(begin + seconds <= other or begin >= end for other, end in booked if end > other)
        booked.append((begin, begin + seconds))


@given(st.lists(st.integers(1, 10), max_size=20))
def test_simultaneously_requested_transfers_run_back_to_back(lengths: list[int]) -> None:
    queue = Queue()
    assert [queue.reserve(0, length) for length in lengths] == [sum(lengths[:index]) for index in range(len(lengths))]
