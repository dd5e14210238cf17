"""A run that release 0.1.0 began goes on as it was, whatever a new one does."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

import anabranch
from anabranch.api import inputs
from anabranch.api.result import Epoch
from anabranch.utils.notices import Notice

X = np.random.default_rng(0).normal(size=(200, 6)).astype("f4")
OPTIONS: dict[str, Any] = {"epochs": 4, "threads": 1, "progress": False, "batch_size": 20}


class Scaled(nn.Module):
    """A loss with a parameter of its own."""

    def __init__(self, *, trained: bool) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()), requires_grad=trained)

    def forward(self, output: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(output * self.scale, targets)


def squared(output: Tensor, targets: Tensor) -> Tensor:
    return (output - targets).square().mean()


@pytest.fixture
def stopping(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    def stop(epoch: Epoch) -> None:
        if epoch.number == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)
    return {"on_epoch": stop}


@pytest.mark.parametrize("workers", [1, 2])
def test_a_loss_that_was_not_trained_stays_so(workers: int, tmp_path: Path, stopping: dict[str, Any]) -> None:
    data = (X, (X[:, 0] > 0).astype(int))

    def fitted(*, trained: bool, **more: Any) -> tuple[Scaled, anabranch.Fit]:
        torch.manual_seed(0)
        loss = Scaled(trained=trained)
        return loss, anabranch.fit(nn.Linear(6, 2), data, loss=loss, workers=workers, **OPTIONS | more)

    _, whole = fitted(trained=False)
    with pytest.raises(KeyboardInterrupt):
        fitted(trained=False, out=tmp_path / "run", **stopping)  # as 0.1.0 trained: the module alone
    with pytest.warns(Notice, match="the loss has parameters that are not trained with Linear"):
        loss, resumed = fitted(trained=True, out=tmp_path / "run", resume=True)
    assert loss.scale.item() == 1
    assert resumed.summary["weights_sha256"] == whole.summary["weights_sha256"]


def test_targets_that_met_every_output_do_so_still(
    tmp_path: Path, stopping: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    data = (X, np.round(45 + 8 * X[:, 0]).astype(int))

    def fitted(**more: Any) -> anabranch.Fit:
        torch.manual_seed(0)
        return anabranch.fit(nn.Linear(6, 1), data, loss=squared, learning_rate=0.01, **OPTIONS | more)

    with monkeypatch.context() as former:
        former.setattr(inputs, "align_targets", lambda dataset, *_: dataset)
        with pytest.raises(KeyboardInterrupt):
            fitted(out=tmp_path / "run", **stopping)
    with pytest.warns(Notice, match="this run began under release 0.1.0"):
        resumed = fitted(out=tmp_path / "run", resume=True)
    assert resumed.epochs[-1].number == 4
