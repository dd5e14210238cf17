"""What counts as the seconds of a task, by a clock that the test moves."""

from types import SimpleNamespace

import pytest

from anabranch.comm.simulated import SimulatedWorld
from anabranch.strategies import Allreduce, Downpour, EpochReport, Hogwild, Hosting
from anabranch.training import journal as module
from anabranch.training.callbacks.base import Callback
from anabranch.training.checkpoint import CheckpointManager
from anabranch.training.journal import RunJournal
from anabranch.training.model_phases import _paused_fraction
from anabranch.utils.signals import StopFlag


class Clock:
    """In place of the module `time`."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now


def report(epoch: int) -> EpochReport:
    return EpochReport("training", epoch, 0.1, 0.1, 10, epoch + 1, 0.1, False, "loss")


@pytest.mark.parametrize(("pausing", "seconds"), [(1.0, 9.0), (0.25, 19.5)])
def test_measuring_the_test_error_does_not_count(
    pausing: float, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three epochs of 3 s, and 7 s for each measurement; the last is no longer waited for."""
    clock = Clock()
    monkeypatch.setattr(module, "time", clock)
    journal = RunJournal(SimpleNamespace(rank=0), CheckpointManager(None, 0, dict, 60.0), StopFlag())

    class SlowEvaluation(Callback):
        def evaluate(self, epoch):
            clock.now += 7.0
            return epoch

    journal.begin("training", 3, 1, 0)
    with journal.evaluating(SlowEvaluation(), pausing):
        for epoch in range(3):
            clock.now += 3.0
            journal.on_epoch(report(epoch))
    journal.end()
    assert journal.finished[0]["seconds"] == seconds


def test_workers_in_windows_go_on_meanwhile() -> None:
    """On real ranks; a simulated world has one process, which can do but one thing."""

    class Ranks:
        size = 4

    assert _paused_fraction(Downpour(), Ranks()) == 0.25  # type: ignore[arg-type]
    assert _paused_fraction(Hogwild(), Ranks()) == 0.25  # type: ignore[arg-type]
    assert _paused_fraction(Downpour(hosting=Hosting("ranks", 1)), Ranks()) == 1.0  # type: ignore[arg-type]
    assert _paused_fraction(Allreduce(), Ranks()) == 1.0  # type: ignore[arg-type]
    assert SimulatedWorld(4).run(lambda comm: _paused_fraction(Downpour(), comm)) == [1.0] * 4
