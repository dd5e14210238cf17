"""Several threads beside other programs: a person hears why training takes so long, and nobody else does."""

import threading
from unittest.mock import Mock

import pytest

from anabranch.training import backend
from anabranch.utils.status import printing_status


@pytest.mark.parametrize(("threads", "share", "heard"), [(2, 0.5, True), (2, 0.1, False), (1, 0.5, False)])
def test_who_shares_the_cores_is_told(threads: int, share: float, heard: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    looked, display = threading.Event(), Mock()
    monkeypatch.setattr(backend, "_CONTENTION_SECONDS", 0.0)
    monkeypatch.setattr(backend.LoadMonitor, "measure_other_load", lambda _: looked.set() or share)
    monkeypatch.delenv("GOMP_SPINCOUNT")
    with printing_status(display.say), backend.warn_of_contention(threads):
        assert threads == 1 or looked.wait(10)
        for thread in threading.enumerate():
            if isinstance(thread, threading.Timer):
                thread.join()
    assert [("have 50 %" in call.args[0], "--threads 1" in call.args[0]) for call in display.say.mock_calls] == [
        (True, True)
    ] * heard


def test_short_waits_need_no_word(monkeypatch: pytest.MonkeyPatch) -> None:
    watch = Mock()
    monkeypatch.setattr(backend, "LoadMonitor", watch)
    with backend.warn_of_contention(2):
        assert not watch.called
