"""Tests of `--model-parallel auto` in `anabranch train` and `anabranch simulate`."""

import json
from pathlib import Path
from typing import Any

import pytest
from cli_helpers import CLASSES, WIDTH, write_data, write_slow_cluster

from anabranch.cli.main import main
from anabranch.training.config.schema import Config
from anabranch.training.resume import load_run_config
from anabranch.training.run_directory import RunDirectory

MODEL = f"mlp:{WIDTH}-1500-{CLASSES}"
AUTO = ["--model", MODEL, "--strategy", "allreduce", "--batch-size", "3", "--epochs", "1", "--model-parallel", "auto"]
SLOW = ["--cluster", "slow.toml"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with `slow.toml`, a cluster of single-core machines."""
    monkeypatch.chdir(tmp_path)
    write_slow_cluster(tmp_path)
    return tmp_path


def get_plan(config: Config) -> tuple[Any, ...]:
    p = config.parallel
    return p.workers, p.model_parallel, p.parallelism, p.microbatches, config.training.batch_size


@pytest.mark.slow
def test_automatic_parallel_plan_is_saved_and_reused_on_resume(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["train", "--data", write_data(folder), *AUTO, *SLOW, "--workers", "4"]
    assert main([*command, "--out", "run"]) == 0
    stdout = " ".join(capsys.readouterr().out.split())
    assert "Planning for 4 ranks with the cost model of slow" in stdout
    plan = get_plan(load_run_config(RunDirectory(folder / "run")))
    workers, split, _, _, batch = plan
    assert split > 1
    assert (workers * split, workers * batch) == (4, 12)
    assert main([*command, "--resume", "run"]) == 0
    assert "Planning for" not in capsys.readouterr().out
    assert get_plan(load_run_config(RunDirectory(folder / "run"))) == plan


@pytest.mark.slow
def test_simulated_step_time_matches_planner_estimate(folder: Path) -> None:
    data = write_data(folder)
    command = ["simulate", "--data", data, *AUTO, *SLOW, "--workers", "4", "--timing-only", "--out", "sweep"]
    assert main(command) == 0
    (row,) = json.loads((folder / "sweep" / "sweep.json").read_text())
    assert main(["split", "--model", MODEL, *SLOW, "--ranks", "4", "--batch-size", "12", "--out", "shared"]) == 0
    best = json.loads((folder / "shared" / "shares.json").read_text())["best"]
    assert row["workers"] == best["replicas"]
    steps = 4  # 48 examples
    # The epoch also includes one broadcast of the weights.
    assert row["seconds_per_epoch"] / steps == pytest.approx(best["seconds"], rel=0.25)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--strategy", "averaging"], "Use --strategy allreduce, or set --model-parallel to a number"),
        (["--overlap"], "--model-parallel auto cannot predict the cost of --overlap"),
        (["--parallelism", "pipeline"], "--model-parallel auto also chooses --parallelism and --microbatches"),
        (["--recompute"], "--model-parallel auto does not model the memory that --recompute saves"),
        (["--model", "mlp"], "does not specify its input and output sizes"),
        (["--device", "cuda"], "cost model only for CPUs"),
        (["--workers", "0"], "at least one worker"),
    ],
)
def test_automatic_model_parallelism_rejects_unsupported_options(
    options: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["train", *AUTO, "--workers", "2", *options]) == 2
    assert message in capsys.readouterr().err


def test_automatic_model_parallelism_rejects_multiple_worker_counts(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", *AUTO, "--workers", "2,4"]) == 2
    assert "needs a single process count, but --workers lists 2" in capsys.readouterr().err


def test_train_rejects_cluster_option_unless_model_parallelism_is_automatic(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["train", "--cluster", "laptop"]) == 2
    assert "only uses --cluster to plan --model-parallel auto" in capsys.readouterr().err
