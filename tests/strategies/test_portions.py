"""Who gets which portion, on small batches worked out by hand."""

from anabranch.strategies.batch.coordinator import PortionScheduler


def taken(portions: PortionScheduler, *workers: str, now: float = 0.0) -> list[int | None]:
    return [portions.assign(worker, now) for worker in workers]


def test_neighbours_go_to_the_same_worker() -> None:
    portions = PortionScheduler(10)
    assert taken(portions, *"ABAABA") == [0, 5, 1, 2, 6, 3]
    assert taken(portions, *"AAA") == [4, 8, 9]  # 5 is B's: A goes on in the middle of 7 8 9
    assert taken(portions, "B") == [7]


def test_a_worker_that_is_lost_leaves_its_portions_to_others() -> None:
    portions = PortionScheduler(3)
    assert taken(portions, *"ABB") == [0, 2, 1]
    assert portions.mark_done(2)
    portions.remove_worker("B")
    assert not portions.is_complete
    assert taken(portions, "A") == [1]
    assert portions.mark_done(0)
    assert portions.mark_done(1)
    assert portions.is_complete
    assert portions.copied == 0


def test_what_is_overdue_is_copied_and_counts_once() -> None:
    portions = PortionScheduler(3)
    assert taken(portions, *"ABA") == [0, 2, 1]
    assert portions.mark_done(0, now=1.0)
    assert portions.mark_done(1, now=1.0)
    assert portions.assign("A", now=1.5) is None  # portions take 1 s, and B's is not late before 2
    assert portions.next_duplicate_time("AB") == 2.0
    assert portions.assign("B", now=2.0) is None  # it is its own
    assert portions.assign("A", now=2.0) == 2
    assert portions.next_duplicate_time("AB") is None
    portions.remove_worker("B")
    assert not portions.is_complete
    assert portions.mark_done(2, now=3.0)
    assert not portions.mark_done(2, now=3.1)
    assert portions.is_complete
    assert portions.copied == 1


def test_without_backups_nothing_is_copied() -> None:
    portions = PortionScheduler(2, backups=0, typical_seconds=0.1)
    assert taken(portions, *"AB") == [0, 1]
    assert portions.assign("B", now=99.0) is None
    assert portions.next_duplicate_time("AB") is None
