"""Tests of user-defined metrics, computed on the test set after training and after each epoch."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

sys.path.insert(0, str(Path(__file__).parent.parent / "cli"))

from cli_helpers import read_step_log, write_data

import anabranch
from anabranch import Epoch
from anabranch.data import load
from anabranch.errors import UsageError

OPTIONS: dict[str, Any] = {"batch_size": 8, "threads": 1, "epochs": 3, "progress": False, "workers": 2}


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_data(tmp_path_factory.mktemp("data"))


def accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs.argmax(1) == targets).double().mean()


def test_custom_metrics_are_computed_on_the_full_test_set(data: str, tmp_path: Path) -> None:
    network = nn.Sequential(nn.Linear(16, 8), nn.Dropout(), nn.Linear(8, 3))
    metrics = {"accuracy": accuracy, "loss": F.cross_entropy, "examples": lambda outputs, _: len(outputs)}
    fitted = anabranch.fit(network, data, metrics=metrics, out=tmp_path / "run", **OPTIONS)
    test = load(data).test.take(torch.arange(12), torch.float32)
    assert test.y is not None
    network.eval()
    with torch.no_grad():
        expected = {name: float(metric(network(test.x), test.y)) for name, metric in metrics.items()}
    assert fitted.metrics == pytest.approx(expected)
    assert fitted.metrics["examples"] == 12
    assert fitted.test_error is not None
    assert fitted.metrics["accuracy"] == pytest.approx(1 - fitted.test_error)
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["metrics"] == fitted.metrics


@pytest.mark.parametrize("strategy", ["averaging", "easgd-sync", "downpour"])
def test_custom_metrics_are_reported_and_logged_for_each_epoch(data: str, tmp_path: Path, strategy: str) -> None:
    reported: list[Epoch] = []
    options = OPTIONS | {
        "strategy": strategy,
        "test_each_epoch": True,
        "on_epoch": reported.append,
        "out": tmp_path / "run",
    }
    fitted = anabranch.fit(nn.Linear(16, 3), data, metrics={"accuracy": accuracy}, **options)
    assert list(fitted.epochs) == reported
    assert [epoch.metrics["accuracy"] for epoch in reported] == pytest.approx(
        [1 - (epoch.test_error or 0) for epoch in reported]
    )
    lines = [line for line in read_step_log(tmp_path / "run") if line["kind"] == "epoch"]
    assert [line["metrics"] for line in lines] == [epoch.metrics for epoch in reported]
    assert reported[-1].metrics == fitted.metrics


def test_custom_metrics_are_computed_for_regression(data: str) -> None:
    x = torch.rand(60, 4)
    options = OPTIONS | {"test_each_epoch": True, "loss": F.mse_loss, "learning_rate": 0.01}
    fitted = anabranch.fit(nn.Linear(4, 1), (x, x.sum(1)), metrics={"mae": F.l1_loss}, **options)
    assert fitted.epochs[-1].metrics == fitted.metrics
    assert fitted.metrics["mae"] is not None
    assert fitted.test_error is None


def test_failing_metric_is_reported_as_none_without_aborting_fit(data: str, capsys: pytest.CaptureFixture[str]) -> None:
    def broken(outputs: Tensor, targets: Tensor) -> float:
        raise ZeroDivisionError("no positives")

    metrics = {"broken": broken, "nan": lambda *_: float("nan"), "accuracy": accuracy}
    fitted = anabranch.fit(nn.Linear(16, 3), data, metrics=metrics, **OPTIONS | {"progress": True})
    assert (fitted.metrics["broken"], fitted.metrics["nan"]) == (None, None)
    assert fitted.metrics["accuracy"] is not None
    assert "metric broken: it raised ZeroDivisionError on the test set (no positives)" in capsys.readouterr().out


def test_non_callable_metric_raises_usage_error(data: str) -> None:
    with pytest.raises(UsageError, match=r"metric f1 is not callable\. Pass a function"):
        anabranch.fit(nn.Linear(16, 3), data, metrics={"f1": 0.5}, **OPTIONS)  # type: ignore[dict-item]
