"""Tests of `anabranch split`: the table, the recommended plan and the output files."""

import json
from pathlib import Path

import pytest
from cli_helpers import write_slow_cluster

from anabranch.api.report.output import REPORTS_ENV_VAR
from anabranch.cli.main import main

MODEL = "mlp:16-1500-3"
SLOW = ["--cluster", "slow.toml"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with `slow.toml`, a cluster of single-core machines."""
    monkeypatch.chdir(tmp_path)
    write_slow_cluster(tmp_path)
    return tmp_path


@pytest.mark.slow
def test_split_command_prints_the_best_parallelism_plan(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The output fits in 80 columns without truncation."""
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["split", "--model", "mlp:784-8000-8000-10", "--ranks", "1,8"]) == 0
    printed = capsys.readouterr().out
    assert "…" not in printed
    assert max(map(len, printed.splitlines())) <= 80
    answer = " ".join(printed.split())
    assert (
        "best plan for 8 ranks and a global batch size of 100: 1 replica of 8 ranks with tensor parallelism: " in answer
    )
    assert "to average 70.4 million weights" in answer


@pytest.mark.slow
def test_split_command_writes_plans_plots_trace_and_html_report(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(REPORTS_ENV_VAR, raising=False)
    assert main(["split", "--model", "mlp:64-2000-2000-10", *SLOW, "--ranks", "2,4", "--out", "shared"]) == 0
    content = json.loads((folder / "shared" / "shares.json").read_text())
    assert [row["ranks"] for row in content["ranks"]] == [2, 4]
    best = content["best"]
    assert best["replicas"] * best["ranks"] == 4
    assert best["seconds"] == pytest.approx(best["step"] + best["exchange"])
    names = {path.name for path in (folder / "shared").iterdir()}
    assert {"parts.png", "timeline.png", "trace.json", "cluster.toml"} <= names
    html = (folder / "shared" / "report.html").read_text()
    assert all(text in html for text in (best["way"], "Partitioning of the layers", "Three steps of"))
    trace = json.loads((folder / "shared" / "trace.json").read_text())
    assert {event["tid"] for event in trace["traceEvents"] if event["ph"] == "X"} == set(range(best["ranks"]))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--model", "mlp"], "--model mlp does not specify its input and output sizes"),
        (["--model", "lenet5"], "--model lenet5 does not specify its input and output sizes"),
        (["--model", "dbn:784-500"], "Pass an MLP with the layer sizes of its classifier"),
        (
            ["--model", MODEL, "--parallelism", "pipeline", "--ranks", "1,3"],
            "use --ranks 2 or less, or switch to --parallelism tensor",
        ),
        (["--model", MODEL, "--cluster", "laptop", "--ranks", "9"], "9 ranks on the 8 cores of laptop"),
        (["--model", MODEL, "--tasks-per-node", "33"], "33 ranks on a node with 32 cores"),
        (["--model", MODEL, "--ranks", "2", "--memory", "0.1MB"], "No parallelism plan fits into 100 kB per process"),
        (["--model", MODEL, "--memory", "plenty"], "Invalid size for --memory"),
        (["--model", MODEL, "--microbatches", "4", "--recompute"], "Add --parallelism pipeline and --microbatches 8"),
        (["--model", MODEL, "--batch-size", "0"], "--batch-size must be at least 1"),
    ],
)
def test_invalid_split_options_give_usage_errors(
    options: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["split", *options]) == 2
    assert message in capsys.readouterr().err
