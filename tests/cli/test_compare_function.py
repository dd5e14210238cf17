"""`anabranch.compare`, timing alone, and what long commands say on their way."""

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
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def stop(*_: object, **__: object) -> None:
    raise KeyboardInterrupt


@pytest.mark.processes
def test_a_script_is_stopped_and_goes_on(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    script = ModuleType("__main__")
    script.__file__ = "must-not-be-run-again.py"
    monkeypatch.setitem(sys.modules, "__main__", script)
    with monkeypatch.context() as patch:
        patch.setattr(ExperimentProgress, "on_cell_finished", stop)
        with pytest.raises(Interrupted, match="the same call with out='out'"):
            anabranch.compare((X, Y), out="out", **TINY)
    assert re.search(r"So far.*one process +1 .* of 4 runs finished", capsys.readouterr().out, re.DOTALL)
    result = anabranch.compare((X, Y), out=Path("out"), **TINY)
    assert "4/4" in capsys.readouterr().out
    assert result.answer == json.loads(Path("out/comparison.json").read_text())["verdict"]
    assert repr(result).endswith(f"results in out\n{result.answer}")
    assert set(pd.DataFrame(result.ranking).strategy) == {"one process", "averaging"}
    with pytest.raises(UsageError, match="other data"):
        anabranch.compare((X / 2, Y), out="out", **TINY)


@pytest.mark.slow
@pytest.mark.parametrize("data", [(FRAME, pd.Series(Y)), FRAME.assign(label=Y), (X.tolist(), Y.astype(object))])
def test_kinds_of_data(data: Any) -> None:
    assert len(anabranch.compare(data, timing_only=True, **TINY).ranking) == 2
    assert not list(Path().iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"epoch": 1}, "did you mean 'epochs'"),
        ({"epochs": True}, "give a whole number"),
        ({"equal": "x"}, "give 'examples' or 'time'"),
        ({"target_error": 5}, "^target_error is a fraction"),
        ({"workers": 1}, "give workers=2 or more"),
        ({"strategies": ["averaging --every x"]}, "'averaging --every x' has a wrong or missing value"),
        ({"timing_only": True, "world": "mpi"}, "drop world='mpi', or timing_only"),
        ({"data": X}, "has no classes"),
        ({"data": 3}, "give a name, a path"),
        ({"data": (X, Y[1:])}, "one label for each"),
    ],
)
def test_refusals(options: dict[str, Any], words: str) -> None:
    with pytest.raises((UsageError, DataError), match=words):
        anabranch.compare(**({"data": (X, Y)} | TINY | options))
    assert not list(Path().glob("runs/*"))


@pytest.mark.processes
def test_timing_is_that_of_simulate(capsys: Captured) -> None:
    names, same = "sandblaster,allreduce,averaging", ["--workers", "4", "--epochs", "1", "--timing-only"]
    result = anabranch.compare(strategies=names, epochs=1, timing_only=True)
    assert [row.place for row in result.ranking] == [1, 2, 3, None]
    assert main(["compare", "--strategies", names, *same]) == 0
    assert capsys.readouterr().out.endswith(f"{result.answer}\n")
    assert main(["simulate", *same, "--model", "mlp", "--threads", "1", "--trace", "0", "--out", "sweep"]) == 0
    assert capsys.readouterr().out.splitlines()[-1].startswith("On 4 workers: ")
    (row,) = json.loads(Path("sweep/sweep.json").read_text())
    assert {one.strategy: one.seconds for one in result.ranking}["averaging"] == row["virtual_seconds"]


def test_a_stopped_sweep_shows_its_rows(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    monkeypatch.setattr(DurationEstimator, "record_run", stop)
    assert main(["simulate", "--model", "mlp", "--epochs", "1", "--timing-only"]) == 130
    assert "So far: 1 of 4 runs" in capsys.readouterr().out
