"""`anabranch split`: its table, its answer, and what it leaves in a folder."""

import json
from pathlib import Path

import pytest
from cli_helpers import write_slow_cluster

from anabranch.cli.main import main
from anabranch.experiments.report.enabled import REPORTS_ENV_VAR

MODEL = "mlp:16-1500-3"
SLOW = ["--cluster", "slow.toml"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A place with a cluster of machines with one core each."""
    monkeypatch.chdir(tmp_path)
    write_slow_cluster(tmp_path)
    return tmp_path


def test_the_table_fits_a_terminal_and_the_answer_follows(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["split", "--model", "mlp:784-8000-8000-10", "--ranks", "1,8"]) == 0
    printed = capsys.readouterr().out
    assert "…" not in printed
    assert max(map(len, printed.splitlines())) <= 80
    answer = " ".join(printed.split())
    assert "8 ranks and 100 examples an update are best employed as 1 replica of 8 ranks by units: " in answer
    assert "to average 70.4 million weights" in answer


def test_the_folder_has_figures_pictures_and_a_page(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(REPORTS_ENV_VAR, raising=False)
    assert main(["split", "--model", "mlp:64-2000-2000-10", *SLOW, "--ranks", "2,4", "--out", "shared"]) == 0
    content = json.loads((folder / "shared" / "shares.json").read_text())
    assert [row["ranks"] for row in content["ranks"]] == [2, 4]
    best = content["best"]
    assert best["replicas"] * best["ranks"] == 4
    assert best["seconds"] == pytest.approx(best["step"] + best["exchange"])
    names = {path.name for path in (folder / "shared").iterdir()}
    assert {"parts.png", "timeline.png", "trace.json", "cluster.toml"} <= names
    page = (folder / "shared" / "report.html").read_text()
    assert all(text in page for text in (best["way"], "Which rank holds what", "What each rank does when"))
    trace = json.loads((folder / "shared" / "trace.json").read_text())
    assert {event["tid"] for event in trace["traceEvents"] if event["ph"] == "X"} == set(range(best["ranks"]))


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["--model", "mlp"], "has no sizes of its own"),
        (["--model", "lenet5"], "has no sizes of its own"),
        (["--model", "dbn:784-500"], "give the network that it is fine-tuned as"),
        (["--model", MODEL, "--cut", "layers", "--ranks", "1,3"], "use --ranks 2 or less, or --cut units"),
        (["--model", MODEL, "--cluster", "laptop", "--ranks", "9"], "9 ranks are more than the 8 cores of laptop"),
        (["--model", MODEL, "--tasks-per-node", "33"], "33 ranks on a node are more than its 32 cores"),
        (["--model", MODEL, "--ranks", "2", "--memory", "0.1MB"], "no way fits into 0.1 MB a process"),
        (["--model", MODEL, "--memory", "plenty"], "write a number and its unit"),
        (["--model", MODEL, "--microbatches", "4", "--recompute"], "add --cut layers and --microbatches 8"),
        (["--model", MODEL, "--batch-size", "0"], "at least one example"),
    ],
)
def test_bad_input(options: list[str], sentence: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["split", *options]) == 2
    assert sentence in capsys.readouterr().err
