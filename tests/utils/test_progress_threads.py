import threading

from anabranch.utils.status import with_progress


def test_progress_bar_leaves_no_thread_behind():
    earlier = set(threading.enumerate())
    assert list(with_progress(range(3), 3, "reading")) == [0, 1, 2]
    assert set(threading.enumerate()) <= earlier
