"""The function `anabranch.compare`, timing-only comparisons, and the partial results of interrupted commands."""

import json
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pandas as pd
import pytest

import anabranch
from anabranch.cli.main import main
from anabranch.errors import DataError, Interrupted, UsageError
from anabranch.experiments.runner import DurationEstimator, ExperimentProgress

Captured = pytest.CaptureFixture[str]
X = np.random.default_rng(0).random((200, 3))
Y = np.where(X[:, 0] > 0.5, "high", "low")
FRAME = pd.DataFrame(X, columns=["a", "b", "c"])
TINY: dict[str, Any] = {"strategies": ["averaging"], "workers": 2, "epochs": 1, "seeds": 1, "budget": 1, "jobs": 1}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def raise_interrupt(*_: object, **__: object) -> None:
    raise KeyboardInterrupt


@pytest.mark.core
@pytest.mark.processes
def test_interrupted_compare_call_resumes_when_given_the_same_output_directory(
    monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    script = ModuleType("__main__")
    script.__file__ = "must-not-be-run-again.py"
    monkeypatch.setitem(sys.modules, "__main__", script)
    with monkeypatch.context() as patch:
        patch.setattr(ExperimentProgress, "on_cell_finished", raise_interrupt)
        with pytest.raises(Interrupted, match="repeat the call with out='out'"):
            anabranch.compare((X, Y), out="out", **TINY)
    assert re.search(r"Results so far.*one process +1 .* of 4 runs finished", capsys.readouterr().out, re.DOTALL)
    result = anabranch.compare((X, Y), out=Path("out"), **TINY)
    assert "4/4" in capsys.readouterr().out
    assert result.answer == json.loads(Path("out/comparison.json").read_text())["verdict"]
    assert repr(result).endswith(f"Results are in out\n{result.answer}")
    assert set(pd.DataFrame(result.ranking).strategy) == {"one process", "averaging"}
    with pytest.raises(UsageError, match="different data"):
        anabranch.compare((X / 2, Y), out="out", **TINY)


@pytest.mark.slow
@pytest.mark.parametrize("data", [(FRAME, pd.Series(Y)), FRAME.assign(label=Y), (X.tolist(), Y.astype(object))])
def test_compare_accepts_dataframes_series_and_lists(data: Any) -> None:
    assert len(anabranch.compare(data, timing_only=True, **TINY).ranking) == 2
    assert not list(Path().iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ({"epoch": 1}, "Did you mean 'epochs'"),
        ({"epochs": True}, "epochs must be an integer"),
        ({"equal": "x"}, "equal must be 'examples' or 'time'"),
        ({"target_error": 5}, "^target_error must be a fraction"),
        ({"workers": 1}, "at least 2 workers, got 1. Increase workers"),
        ({"strategies": ["averaging --every x"]}, "'averaging --every x'. Invalid value 'x' for every"),
        ({"timing_only": True, "backend": "mpi"}, "backend='mpi' cannot be combined with timing_only"),
        ({"data": X}, "has no class labels"),
        ({"data": 3}, "Unsupported data type int"),
        ({"data": (X, Y[1:])}, "200 examples, but y has 199 labels"),
    ],
)
def test_invalid_compare_argument_raises_before_creating_runs(options: dict[str, Any], pattern: str) -> None:
    with pytest.raises((UsageError, DataError), match=pattern):
        anabranch.compare(**({"data": (X, Y)} | TINY | options))
    assert not list(Path().glob("runs/*"))


@pytest.mark.processes
def test_compare_and_simulate_commands_predict_the_same_run_time_without_training(capsys: Captured) -> None:
    names, options = "sandblaster,allreduce,averaging", ["--workers", "4", "--epochs", "1", "--timing-only"]
    result = anabranch.compare(strategies=names, epochs=1, timing_only=True)
    assert [row.place for row in result.ranking] == [1, 2, 3, None]
    assert main(["compare", "--strategies", names, *options]) == 0
    assert capsys.readouterr().out.endswith(f"{result.answer}\n")
    assert main(["simulate", *options, "--model", "mlp", "--threads", "1", "--trace", "0", "--out", "sweep"]) == 0
    assert capsys.readouterr().out.splitlines()[-1].startswith("With 4 workers: ")
    (row,) = json.loads(Path("sweep/sweep.json").read_text())
    assert {entry.strategy: entry.seconds for entry in result.ranking}["averaging"] == row["virtual_seconds"]


def test_interrupted_simulate_prints_partial_results(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    monkeypatch.setattr(DurationEstimator, "record_run", raise_interrupt)
    assert main(["simulate", "--model", "mlp", "--epochs", "1", "--timing-only"]) == 130
    assert "So far: 1 of 4 runs" in capsys.readouterr().out
