"""Losses that stay on a device are read together; here the device is the CPU, and the loss a tensor all the same."""

from typing import cast

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedWorld
from anabranch.errors import DivergedError
from anabranch.strategies import Allreduce, FixedEpochs, NullJournal, Task, task_state
from anabranch.testing.tasks import Quadratic, make_shard
from anabranch.types import Batch, Step


class Distant(Quadratic):
    """Its losses are tensors; that of gradient number `bad` is none."""

    def __init__(self, bad: int = -1) -> None:
        super().__init__()
        self.taken, self._bad = 0, bad

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        loss, g = super().gradient(batch)
        self.taken += 1
        return cast(float, torch.tensor(float("nan") if self.taken == self._bad else loss, dtype=torch.float64)), g


class Heard(NullJournal):
    def __init__(self, objective: Quadratic) -> None:
        self.steps: list[Step] = []
        self.when: list[int] = []
        self._objective = objective

    def on_step(self, step: Step) -> None:
        self.steps.append(step)
        if isinstance(self._objective, Distant):
            self.when.append(self._objective.taken)


def trained(objective: Quadratic) -> tuple[list[float], Heard]:
    heard = Heard(objective)

    def program(comm: object) -> list[float]:
        task = Task(objective, make_shard(0, 1), FixedEpochs(3), monitor=heard)
        for _ in Allreduce().run(task, comm):  # type: ignore[arg-type]
            pass
        return task.errors

    return SimulatedWorld(1).run(program)[0], heard


def test_nothing_is_lost_and_few_are_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_state, "_TOGETHER", 5)
    errors, plain = trained(Quadratic())
    same, distant = trained(Distant())
    assert same == errors
    assert distant.steps == plain.steps
    assert all(isinstance(step.loss, float) for step in distant.steps)
    assert sorted(set(distant.when)) == [5, 10, 12, 17, 22, 24, 29, 34, 36]  # of 12 steps an epoch


def test_what_diverges_is_found_by_the_end_of_its_epoch() -> None:
    objective = Distant(bad=14)
    with pytest.raises(DivergedError, match=r"the loss became nan in training, epoch 2"):
        trained(objective)
    assert objective.taken == 24
