"""`fit(out=...)` writes the same report as `anabranch report`."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch_ranks import run_torch

import anabranch
from anabranch.experiments.report.render import render_report

X = torch.rand(100, 4, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0.5).long()
OPTIONS: dict[str, Any] = {"epochs": 2, "threads": 1, "progress": False}
ON_EVERY_RANK = """
import sys, pathlib, anabranch
anabranch.fit("mlp", "digits", epochs=1, out=sys.argv[1])
assert pathlib.Path(sys.argv[1], "report.html").exists()
"""


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ANABRANCH_PAGES")


@pytest.mark.slow
@pytest.mark.usefixtures("reports")
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"workers": 16, "batch_size": 2, "cluster": "ethernet-1g"},
        {"workers": 3, "strategy": "downpour --server ranks:1"},
        {"data": (X, X[:, :2]), "loss": F.mse_loss, "epochs": None, "max_steps": 4, "eval_every": 2},
        {"model": "dbn:4-3", "finetune_epochs": 1},
    ],
)
def test_fit_writes_the_report_of_its_run(options: dict[str, Any], tmp_path: Path) -> None:
    anabranch.fit(**{"model": nn.Linear(4, 2), "data": DATA, "out": tmp_path / "run"} | OPTIONS | options)
    expected = render_report(tmp_path / "run", tmp_path / "expected.html")
    assert (tmp_path / "run/report.html").read_bytes() == expected.read_bytes()


def test_fit_writes_no_report_if_reports_are_turned_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ANABRANCH_PAGES", "none")
    anabranch.fit(nn.Linear(4, 2), DATA, out=tmp_path, **OPTIONS)
    assert (tmp_path / "summary.json").exists()
    assert not (tmp_path / "report.html").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("reports")
def test_fit_returns_its_result_if_the_report_cannot_be_written(tmp_path: Path, capsys: Any) -> None:
    def block(_: anabranch.Epoch) -> None:
        (tmp_path / "report.html").mkdir(exist_ok=True)

    result = anabranch.fit(nn.Linear(4, 2), DATA, out=tmp_path, on_epoch=block, **OPTIONS | {"progress": True})
    assert len(result.losses) == 2
    assert "Could not write report.html" in capsys.readouterr().out


@pytest.mark.processes
@pytest.mark.usefixtures("reports")
def test_one_process_writes_the_report_before_any_returns(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(ON_EVERY_RANK)
    done = run_torch(3, [str(script), str(tmp_path / "run")], tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("report.html") == 1
