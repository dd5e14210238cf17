"""The warning that other programs compete with a multithreaded run for the cores."""

import threading
from unittest.mock import Mock

import pytest
from time_limits import scale_timeout

from anabranch.training import backend
from anabranch.utils.status import printing_status


@pytest.mark.parametrize(("threads", "other_load", "warns"), [(2, 0.5, True), (2, 0.1, False), (1, 0.5, False)])
def test_cpu_contention_warning_appears_only_for_multithreaded_runs_on_a_busy_machine(
    threads: int, other_load: float, warns: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    measured, display = threading.Event(), Mock()
    monkeypatch.setattr(backend, "_CONTENTION_SECONDS", 0.0)
    monkeypatch.setattr(backend.LoadMonitor, "measure_other_load", lambda _: measured.set() or other_load)
    monkeypatch.delenv("GOMP_SPINCOUNT")
    with printing_status(display.say), backend.warn_of_contention(threads):
        assert threads == 1 or measured.wait(scale_timeout(10))
        for thread in threading.enumerate():
            if isinstance(thread, threading.Timer):
                thread.join()
    assert [("use 50%" in call.args[0], "--threads 1" in call.args[0]) for call in display.say.mock_calls] == [
        (True, True)
    ] * warns


def test_load_is_not_monitored_when_openmp_spin_count_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monitor = Mock()
    monkeypatch.setattr(backend, "LoadMonitor", monitor)
    with backend.warn_of_contention(2):
        assert not monitor.called
