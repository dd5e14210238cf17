"""End-to-end smoke tests of the benchmarks. They check the reports, not the performance."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

ROOT = Path(__file__).parent.parent.parent
SPEEDS = ("samples_per_second", "gflop_per_second", "executed_gflop_per_second", "of_peak", "peak_memory_mb")
PRECISIONS = ["float32", "bf16-mixed"][: 1 + torch.ops.mkldnn._is_mkldnn_bf16_supported()]
CANDIDATES = [f"{name} {precision}" for name in ("GEMM", "Anabranch") for precision in PRECISIONS]

pytestmark = pytest.mark.benchmark


def run(script: str, out: Path, *options: str) -> dict[str, Any]:
    """Run a benchmark with --short, check that it prints its table, and return its JSON report."""
    name = Path(script).name
    command = [sys.executable, str(ROOT / "benchmarks" / f"{script}.py"), "--short", "--out", str(out), *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert (out / f"{name}.md").read_text().strip() in done.stdout
    content: dict[str, Any] = json.loads((out / f"{name}.json").read_text())
    assert {"cpu", "cores", "instructions", "torch", "python", "anabranch"} == set(content["machine"])
    return content


def check_speeds(rows: list[dict[str, Any]], rounds: int) -> None:
    assert [row["name"] for row in rows] == CANDIDATES
    for row in rows:
        assert row["failure"] is None
        assert len(row["rounds"]) == rounds
        assert all(row[key] > 0 for key in SPEEDS), row
        assert row["executed_gflop_per_second"] <= row["gflop_per_second"]


def test_contrastive_divergence_benchmark_reports_speed_and_model_quality(tmp_path: Path) -> None:
    content = run("speed/cd_throughput", tmp_path, "--data", "digits", "--hidden", "50")
    assert (content["settings"]["visible"], content["settings"]["hidden"]) == (64, 50)
    check_speeds(content["contestants"], rounds=3)
    for row in content["contestants"][len(PRECISIONS) :]:
        assert -64 < row["pseudo_likelihood"] < 0
        assert 0 < row["reconstruction_error"] < 64


def test_contrastive_divergence_benchmark_accepts_random_data_with_any_feature_count(tmp_path: Path) -> None:
    content = run("speed/cd_throughput", tmp_path, "--data", "random", "--visible", "30", "--hidden", "20")
    assert content["settings"]["examples"] == 1000
    check_speeds(content["contestants"], rounds=3)


def test_estimators_benchmark_reports_speed_up_over_sklearn(tmp_path: Path) -> None:
    content = run("speed/estimators", tmp_path)
    rows = content["contestants"]
    kinds = [(row["name"].partition(" ")[0].strip(","), row["precision"]) for row in rows]
    assert kinds[:2] == [("scikit-learn", "float32"), ("scikit-learn", "float64")]
    assert {precision for name, precision in kinds if name == "Anabranch"} == {"float32", "float64", "bf16-mixed"}
    for row in rows:
        assert row["failure"] is None
        assert len(row["rounds"]) == 3
        assert row["speed_up"] > 0
        assert -64 < row["pseudo_likelihood"] < 0
    assert rows[0]["speed_up"] == rows[1]["speed_up"] == 1


def test_benchmark_reports_a_missing_competitor_library_and_still_runs_the_others(tmp_path: Path) -> None:
    version = f"py{sys.version_info[0]}.{sys.version_info[1]}"
    for peer in ("scikit-learn-1.10.0", "rbms-0.6.0"):
        pretend_to_install(tmp_path / f"{peer}-{version}")
    options = ["--data", "digits", "--hidden", "50", "--peers", "scikit-learn", "rbms"]
    content = run("speed/cd_throughput", tmp_path, *options, "--environments", str(tmp_path))
    *built_in, installed, missing = content["contestants"]
    check_speeds(built_in, rounds=3)
    assert installed["name"] == "scikit-learn"
    assert installed["speed_up"] == 1
    assert -64 < installed["pseudo_likelihood"] < 0
    assert missing["name"] == "rbms"
    assert "No module named 'rbms'" in missing["failure"]


def pretend_to_install(environment: Path) -> None:
    """Create a fake environment that forwards to the current interpreter."""
    (environment / "bin").mkdir(parents=True)
    python = environment / "bin" / "python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    (environment / "installed").touch()


def test_dbn_pretraining_benchmark_reports_each_layer_and_the_total(tmp_path: Path) -> None:
    options = ["--data", "digits", "--layers", "64-30-20", "--cores", "1x1", "2x1"]
    content = run("speed/dbn_pretrain", tmp_path, *options)
    rows = content["pretraining"]
    tasks = ["layer 1 (64-30)", "layer 2 (30-20)", "whole network"]
    assert [row["task"] for row in rows] == tasks * (len(rows) // len(tasks))
    for row in rows:
        assert row["seconds"] > 0
        assert row["of_peak"] > 0
        assert row["speed_up"] > 0
    assert all(row["speed_up"] == 1 for row in rows[: len(tasks)])
    check_speeds(content["finetuning"], rounds=5)


def test_public_tables_benchmark_scores_all_candidates_and_reuses_saved_results(tmp_path: Path) -> None:
    diabetes, wine = run("quality/public_tables", tmp_path)["tables"]
    for candidate in ("anabranch", "mlp", "boosting"):
        assert 0.1 < diabetes[candidate] < 0.7
        assert wine[candidate] > 0.85
    assert run("quality/public_tables", tmp_path)["tables"] == [
        diabetes,
        wine,
    ]  # A new run would take a different time.


def test_relay_benchmark_reports_time_memory_and_rate() -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "benchmarks" / "sites" / "relay.py", "--quick"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(text in done.stdout for text in ("relayed, ratio", "memory grew by", "Gbit per second"))


def test_benchmark_of_unequal_sites_reports_the_rate_and_the_loss() -> None:
    command = [sys.executable, ROOT / "benchmarks" / "sites" / "unequal_sites.py", "--quick"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(text in done.stdout for text in ("of the sum of both", "excess loss"))


def test_features_benchmark_times_calls_and_commands_beside_their_alternatives(tmp_path: Path) -> None:
    rows = run("speed/features", tmp_path, "--only", "^(?!anabranch)", "anabranch predict")["features"]
    assert {"load images", "anabranch predict"} <= {row["feature"] for row in rows}
    for row in rows:
        assert row["seconds"] > 0
        assert (row["ratio"] is None) == (row["alternative"] is None)
