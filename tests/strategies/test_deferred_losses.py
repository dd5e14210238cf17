"""Tests that losses which stay on a device are read in batches. CPU tensors stand in for device tensors."""

from typing import cast

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedWorld
from anabranch.errors import DivergedError
from anabranch.strategies import Allreduce, FixedEpochs, NullJournal, Task
from anabranch.strategies.runtime import task_state
from anabranch.testing.tasks import Quadratic, make_shard
from anabranch.types import Batch, Step


class TensorLoss(Quadratic):
    """Objective that returns its losses as tensors. The loss of gradient number `bad` is NaN."""

    def __init__(self, bad: int = -1) -> None:
        super().__init__()
        self.taken, self._bad = 0, bad

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        loss, g = super().gradient(batch)
        self.taken += 1
        return cast(float, torch.tensor(float("nan") if self.taken == self._bad else loss, dtype=torch.float64)), g


class StepJournal(NullJournal):
    def __init__(self, objective: Quadratic) -> None:
        self.steps: list[Step] = []
        self.when: list[int] = []
        self._objective = objective

    def on_step(self, step: Step) -> None:
        self.steps.append(step)
        if isinstance(self._objective, TensorLoss):
            self.when.append(self._objective.taken)


def train_recorded(objective: Quadratic) -> tuple[list[float], StepJournal]:
    journal = StepJournal(objective)

    def program(comm: object) -> list[float]:
        task = Task(objective, make_shard(0, 1), FixedEpochs(3), monitor=journal)
        for _ in Allreduce().run(task, comm):  # type: ignore[arg-type]
            pass
        return task.errors

    return SimulatedWorld(1).run(program)[0], journal


def test_tensor_losses_are_read_in_batches_and_match_float_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_state, "_READ_INTERVAL", 5)
    errors, plain = train_recorded(Quadratic())
    deferred_errors, deferred = train_recorded(TensorLoss())
    assert deferred_errors == errors
    assert deferred.steps == plain.steps
    assert all(isinstance(step.loss, float) for step in deferred.steps)
    assert sorted(set(deferred.when)) == [5, 10, 12, 17, 22, 24, 29, 34, 36]  # of 12 steps an epoch


def test_nan_tensor_loss_is_detected_by_end_of_epoch() -> None:
    objective = TensorLoss(bad=14)
    with pytest.raises(DivergedError, match=r"The loss became nan in training, epoch 2"):
        train_recorded(objective)
    assert objective.taken == 24
