"""The greenlet in which `spread` runs a strategy."""

import threading

import pytest
from greenlet import getcurrent, greenlet

from anabranch.integrations.spread.adapters import make_resumable


def test_error_arrives_although_another_thread_has_dropped_a_paused_greenlet():
    paused = [greenlet(getcurrent().switch)]
    paused[0].switch()

    def run():
        thread = threading.Thread(target=paused.clear)  # as the garbage collector may
        thread.start()
        thread.join()
        raise ValueError("from the strategy")

    with pytest.raises(ValueError, match="from the strategy"):
        make_resumable(run)()
