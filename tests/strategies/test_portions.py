"""Tests of how Sandblaster's coordinator assigns portions of a batch to workers."""

from anabranch.strategies.batch.coordinator import PortionScheduler


def assign_each(portions: PortionScheduler, *workers: str, now: float = 0.0) -> list[int | None]:
    return [portions.assign(worker, now) for worker in workers]


def test_adjacent_data_chunks_go_to_the_same_worker() -> None:
    portions = PortionScheduler(10)
    assert assign_each(portions, *"ABAABA") == [0, 5, 1, 2, 6, 3]
    assert assign_each(portions, *"AAA") == [4, 8, 9]  # B has 5, so A continues in the middle of 7 8 9
    assert assign_each(portions, "B") == [7]


def test_data_chunks_of_a_failed_worker_are_reassigned() -> None:
    portions = PortionScheduler(3)
    assert assign_each(portions, *"ABB") == [0, 2, 1]
    assert portions.mark_done(2)
    portions.remove_worker("B")
    assert not portions.is_complete
    assert assign_each(portions, "A") == [1]
    assert portions.mark_done(0)
    assert portions.mark_done(1)
    assert portions.is_complete
    assert portions.duplicates == 0


def test_overdue_data_chunk_is_given_to_a_second_worker_and_counted_once() -> None:
    portions = PortionScheduler(3)
    assert assign_each(portions, *"ABA") == [0, 2, 1]
    assert portions.mark_done(0, now=1.0)
    assert portions.mark_done(1, now=1.0)
    assert portions.assign("A", now=1.5) is None  # portions take 1 s, and B's is not late before 2
    assert portions.next_duplicate_time("AB") == 2.0
    assert portions.assign("B", now=2.0) is None  # B already has the overdue portion
    assert portions.assign("A", now=2.0) == 2
    assert portions.next_duplicate_time("AB") is None
    portions.remove_worker("B")
    assert not portions.is_complete
    assert portions.mark_done(2, now=3.0)
    assert not portions.mark_done(2, now=3.1)
    assert portions.is_complete
    assert portions.duplicates == 1


def test_no_data_chunk_is_duplicated_when_backup_tasks_are_disabled() -> None:
    portions = PortionScheduler(2, backups=0, typical_seconds=0.1)
    assert assign_each(portions, *"AB") == [0, 1]
    assert portions.assign("B", now=99.0) is None
    assert portions.next_duplicate_time("AB") is None
