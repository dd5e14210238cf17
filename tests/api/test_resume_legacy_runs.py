"""A run started by release 0.1.0 keeps that release's behavior when it is resumed."""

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


class ScaledLoss(nn.Module):
    """A loss with a learnable scale."""

    def __init__(self, *, trained: bool) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()), requires_grad=trained)

    def forward(self, output: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(output * self.scale, targets)


def squared_error(output: Tensor, targets: Tensor) -> Tensor:
    return (output - targets).square().mean()


@pytest.fixture
def interrupt_options(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    def stop(epoch: Epoch) -> None:
        if epoch.number == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)
    return {"on_epoch": stop}


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_resumed_legacy_run_does_not_train_loss_parameters(
    workers: int, tmp_path: Path, interrupt_options: dict[str, Any]
) -> None:
    data = (X, (X[:, 0] > 0).astype(int))

    def run_fit(*, trained: bool, **more: Any) -> tuple[ScaledLoss, anabranch.Fit]:
        torch.manual_seed(0)
        loss = ScaledLoss(trained=trained)
        return loss, anabranch.fit(nn.Linear(6, 2), data, loss=loss, workers=workers, **OPTIONS | more)

    _, uninterrupted = run_fit(trained=False)
    with pytest.raises(KeyboardInterrupt):
        run_fit(trained=False, out=tmp_path / "run", **interrupt_options)  # 0.1.0 trained only the module
    with pytest.warns(Notice, match="loss has parameters that are not trained with Linear"):
        loss, resumed = run_fit(trained=True, out=tmp_path / "run", resume=True)
    assert loss.scale.item() == 1
    assert resumed.summary["weights_sha256"] == uninterrupted.summary["weights_sha256"]


def test_resuming_a_legacy_run_warns_that_the_loss_broadcasts_targets(
    tmp_path: Path, interrupt_options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Release 0.1.0 did not reshape the targets to match the outputs."""
    data = (X, np.round(45 + 8 * X[:, 0]).astype(int))

    def run_fit(**more: Any) -> anabranch.Fit:
        torch.manual_seed(0)
        return anabranch.fit(nn.Linear(6, 1), data, loss=squared_error, learning_rate=0.01, **OPTIONS | more)

    with monkeypatch.context() as patch:
        patch.setattr(inputs, "align_targets", lambda dataset, *_: dataset)
        with pytest.raises(KeyboardInterrupt):
            run_fit(out=tmp_path / "run", **interrupt_options)
    with pytest.warns(Notice, match=r"started with release 0\.1\.0, which broadcasts the targets"):
        resumed = run_fit(out=tmp_path / "run", resume=True)
    assert resumed.epochs[-1].number == 4
