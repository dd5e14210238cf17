"""How much evaluation time counts toward the duration of a task, tested with a fake clock."""

from types import SimpleNamespace

import pytest

from anabranch.comm.simulated import SimulatedWorld
from anabranch.strategies import Allreduce, Downpour, EpochReport, Hogwild, Hosting
from anabranch.training import journal as module
from anabranch.training.callbacks.base import Callback
from anabranch.training.checkpoint.manager import CheckpointManager
from anabranch.training.journal import RunJournal
from anabranch.training.model_phases import _paused_fraction
from anabranch.utils.signals import StopFlag


class Clock:
    """Fake replacement for the `time` module."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now


def report(epoch: int) -> EpochReport:
    return EpochReport("training", epoch, 0.1, 0.1, 10, epoch + 1, 0.1, False, "loss")


@pytest.mark.parametrize(("paused_fraction", "seconds"), [(1.0, 9.0), (0.25, 19.5)])
def test_reported_training_time_excludes_evaluation_pauses(
    paused_fraction: float, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three epochs take 3 s each and every evaluation 7 s. The last evaluation never counts."""
    clock = Clock()
    monkeypatch.setattr(module, "time", clock)
    journal = RunJournal(SimpleNamespace(rank=0), CheckpointManager(None, 0, dict, 60.0), StopFlag())

    class SlowEvaluation(Callback):
        def evaluate(self, epoch):
            clock.now += 7.0
            return epoch

    journal.begin("training", 3, 1, 0)
    with journal.evaluating(SlowEvaluation(), paused_fraction):
        for epoch in range(3):
            clock.now += 3.0
            journal.on_epoch(report(epoch))
    journal.end()
    assert journal.finished[0]["seconds"] == seconds


def test_evaluation_pauses_only_one_worker_in_serverless_async_training() -> None:
    """This holds on real ranks. A simulated world has one process, so evaluation pauses all of its workers."""

    class Ranks:
        size = 4

    assert _paused_fraction(Downpour(), Ranks()) == 0.25  # type: ignore[arg-type]
    assert _paused_fraction(Hogwild(), Ranks()) == 0.25  # type: ignore[arg-type]
    assert _paused_fraction(Downpour(hosting=Hosting("ranks", 1)), Ranks()) == 1.0  # type: ignore[arg-type]
    assert _paused_fraction(Allreduce(), Ranks()) == 1.0  # type: ignore[arg-type]
    assert SimulatedWorld(4).run(lambda comm: _paused_fraction(Downpour(), comm)) == [1.0] * 4
