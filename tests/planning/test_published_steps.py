"""The step model against published times, through the validation script."""

import csv
import importlib
from pathlib import Path
from statistics import fmean, median
from types import ModuleType

import pytest

from anabranch.planning.rows import DENSE_ERROR

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
PUBLISHED = BENCHMARKS / "published" / "scaling" / "steps.csv"
FSDP = BENCHMARKS / "published" / "fsdp" / "steps.csv"


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(BENCHMARKS / "predictions")
    return importlib.import_module("published_scaling")


def read(path: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(path.read_text().splitlines()))


@pytest.mark.slow
@pytest.mark.parametrize("path", [PUBLISHED, FSDP], ids=["published", "fsdp"])
def test_median_error_is_at_most_a_tenth_and_below_that_of_linear_scaling(script: ModuleType, path: Path) -> None:
    _, scores = script.predict_steps(read(path))
    error = median(abs(score.predicted / score.measured - 1) for score in scores)
    assert error <= 0.1
    assert error < median(abs(score.linear / score.measured - 1) for score in scores)


@pytest.mark.slow
def test_range_of_a_step_contains_most_runs_that_were_left_out(script: ModuleType) -> None:
    _, scores = script.predict_steps(read(FSDP))
    low, high = DENSE_ERROR
    assert fmean(low <= score.measured / score.uncalibrated <= high for score in scores) >= 0.8


def test_predictions_depend_on_neither_names_nor_scored_measurements(script: ModuleType) -> None:
    rows = read(FSDP)[4:9]
    disguised = [{**row, "source": "a", "group": "b", "measured_value": "1"} for row in rows]
    for row in disguised[1:]:
        row["step_seconds"] = "1"
    assert script.predict_steps(disguised)[0] == script.predict_steps(rows)[0]


@pytest.mark.slow
def test_script_writes_predictions_and_counts_an_inexpressible_row_as_wrong(
    script: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "steps.csv").write_text(
        "source,group,model,parameters,gpu,gpus,gpus_per_node,network_gbit_per_node,global_batch,step_seconds\n"
        "a,g,VGG-16,138e6,Unheard-of,8,4,10,512,2\n"
        "a,g,VGG-16,138e6,Unheard-of,1,1,10,64,0.5\n"
        "b,h,VGG-16,138e6,K80,1,1,,64,0.5\n"
        "b,h,VGG-16,138e6,K80,8,4,,512,2\n"
    )
    script.main([str(tmp_path), "--out", str(tmp_path / "out")])
    slow, calibrating, _, inexpressible = (row["predicted_seconds"] for row in read(tmp_path / "out" / "steps.csv"))
    assert float(calibrating) == pytest.approx(0.5, rel=1e-3)
    assert float(slow) > 138e6 * 4 / 1.25e9
    assert not inexpressible
    assert "| b | 1 | 100.0% |" in capsys.readouterr().out
    assert (tmp_path / "out" / "published_scaling.png").exists()
