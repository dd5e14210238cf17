"""`--split auto` of the commands that train."""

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
AUTO = ["--model", MODEL, "--strategy", "allreduce", "--batch-size", "3", "--epochs", "1", "--split", "auto"]
SLOW = ["--cluster", "slow.toml"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A place with a cluster of machines with one core each."""
    monkeypatch.chdir(tmp_path)
    write_slow_cluster(tmp_path)
    return tmp_path


def decisions(config: Config) -> tuple[Any, ...]:
    p = config.parallel
    return p.workers, p.split, p.cut, p.microbatches, config.training.batch_size


def test_a_run_keeps_what_was_decided_and_goes_on_with_it(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["train", "--data", write_data(folder), *AUTO, *SLOW, "--workers", "4"]
    assert main([*command, "--out", "run"]) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert "4 ranks to employ, by the prices of slow" in said
    found = decisions(load_run_config(RunDirectory(folder / "run")))
    workers, split, _, _, batch = found
    assert split > 1
    assert (workers * split, workers * batch) == (4, 12)
    assert main([*command, "--resume", "run"]) == 0
    assert "to employ" not in capsys.readouterr().out
    assert decisions(load_run_config(RunDirectory(folder / "run"))) == found


@pytest.mark.slow
def test_a_simulated_epoch_takes_what_the_choice_promised(folder: Path) -> None:
    data = write_data(folder)
    command = ["simulate", "--data", data, *AUTO, *SLOW, "--workers", "4", "--timing-only", "--out", "sweep"]
    assert main(command) == 0
    (row,) = json.loads((folder / "sweep" / "sweep.json").read_text())
    assert main(["split", "--model", MODEL, *SLOW, "--ranks", "4", "--batch-size", "12", "--out", "shared"]) == 0
    best = json.loads((folder / "shared" / "shares.json").read_text())["best"]
    assert row["workers"] == best["replicas"]
    steps = 4  # 48 examples
    assert row["seconds_per_epoch"] / steps == pytest.approx(
        best["seconds"], rel=0.25
    )  # the weights are sent once, too


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["--strategy", "averaging"], "use --strategy allreduce, or give --split a number"),
        (["--overlap"], "--split auto has no price for --overlap"),
        (["--cut", "layers"], "--split auto decides --cut and --microbatches, too"),
        (["--recompute"], "--split auto does not count the memory that --recompute spares"),
        (["--model", "mlp"], "has no sizes of its own"),
        (["--device", "cuda"], "prices of processor cores"),
        (["--workers", "0"], "at least one worker"),
    ],
)
def test_what_has_no_price_is_refused(options: list[str], sentence: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["train", *AUTO, "--workers", "2", *options]) == 2
    assert sentence in capsys.readouterr().err


def test_auto_is_for_one_number_of_processes(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", *AUTO, "--workers", "2,4"]) == 2
    assert "give one, as in --workers 8" in capsys.readouterr().err


def test_a_cluster_without_auto_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["train", "--cluster", "laptop"]) == 2
    assert "prices for --split auto" in capsys.readouterr().err
