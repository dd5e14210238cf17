"""Tests of `anabranch simulate`, which repeats a training run for several worker counts."""

import json
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import TINY, error_message_of, interrupting_training, summary, train, write_data

from anabranch.cli.main import main

Captured = pytest.CaptureFixture[str]


def simulate(data: str, out: Path, *options: str) -> int:
    return main(["simulate", "--data", data, *TINY, *options, "--out", str(out)])


@pytest.mark.slow
def test_simulate_prints_and_saves_one_row_per_worker_count(tmp_path: Path, capsys: Captured) -> None:
    data, out = write_data(tmp_path), tmp_path / "sweep"
    assert simulate(data, out, "--workers", "1,2,3") == 0
    stdout = capsys.readouterr().out
    rows = json.loads((out / "sweep.json").read_text())
    assert [row["workers"] for row in rows] == [1, 2, 3]
    for row in rows:
        content = summary(out / f"workers-{row['workers']}")
        assert row["test_error"] == content["test_error"]
        assert row["weights_sha256"] == content["weights_sha256"]
        assert row["layer_errors"] == [task["error"] for task in content["tasks"][:2]]
        assert row["epochs"] == [3, 3, 3]
        assert f"{row['layer_errors'][0]:.3f}" in stdout
        assert f"{100 * row['test_error']:.2f}%" in stdout
        assert (content["world"], content["workers"]) == ("simulated", row["workers"])
    assert "error by number of workers" in stdout
    assert f"results in {out}:" in stdout
    assert max(len(line) for line in stdout.splitlines() if str(tmp_path) not in line) <= 80


def test_simulate_and_split_commands_refuse_to_overwrite_the_config_files_they_read(
    tmp_path: Path, capsys: Captured
) -> None:
    """The commands write their own cluster.toml and options.toml to the output directory."""
    (tmp_path / "cluster.toml").write_text('based_on = "laptop"  # mine\n')
    (tmp_path / "options.toml").write_text("[training]\nepochs = 3  # mine\n")
    before = {path: path.read_text() for path in tmp_path.iterdir()}
    for option, name in (("--cluster", "cluster.toml"), ("--config", "options.toml")):
        path = tmp_path / name
        message = error_message_of(capsys, 2, "simulate", option, str(path), "--out", str(tmp_path))
        assert message == f"The results would overwrite {path}, which {option} reads. Choose another --out."
    split = "split", "--model", "mlp:16-8-3", "--cluster", str(tmp_path / "cluster.toml"), "--out", str(tmp_path)
    assert f"would overwrite {tmp_path / 'cluster.toml'}, which --cluster reads" in error_message_of(capsys, 2, *split)
    assert {path: path.read_text() for path in tmp_path.iterdir()} == before


@pytest.mark.slow
def test_simulate_and_train_commands_give_identical_weights(tmp_path: Path) -> None:
    data = write_data(tmp_path)
    assert simulate(data, tmp_path / "sweep", "--workers", "3") == 0
    assert train(data, tmp_path / "run", "--workers", "3") == 0
    one, other = summary(tmp_path / "sweep" / "workers-3"), summary(tmp_path / "run")
    assert one["weights_sha256"] == other["weights_sha256"]


@pytest.mark.core
@pytest.mark.slow
def test_repeated_sweep_skips_finished_runs_and_resumes_interrupted_ones(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, out, whole = write_data(tmp_path), tmp_path / "sweep", tmp_path / "whole"
    assert simulate(data, whole, "--workers", "1,2,3") == 0
    with interrupting_training(monkeypatch, saves=13):  # 9 of the first run, 4 of the second
        assert simulate(data, out, "--workers", "1,2,3", "--checkpoint-seconds", "0") == 130
    assert (out / "workers-1" / "summary.json").exists()
    assert not (out / "workers-2" / "summary.json").exists()
    finished = (out / "workers-1" / "summary.json").read_bytes()
    capsys.readouterr()
    assert simulate(data, out, "--workers", "1,2,3") == 0
    stdout = capsys.readouterr().out
    assert (out / "workers-1" / "summary.json").read_bytes() == finished
    assert stdout.count("layer 1 (16-8): up to") == 1  # Only the third run; the second had finished this layer.
    assert "layer 2 (8-6): up to 3 epochs of 3 steps, resuming after epoch 1" in stdout
    again = [json.loads((folder / "sweep.json").read_text()) for folder in (whole, out)]
    assert [row["weights_sha256"] for row in again[0]] == [row["weights_sha256"] for row in again[1]]


@pytest.mark.slow
def test_existing_sweep_accepts_new_worker_counts_but_rejects_changed_options(tmp_path: Path, capsys: Captured) -> None:
    data, out = write_data(tmp_path), tmp_path / "sweep"
    assert simulate(data, out, "--workers", "1") == 0
    assert simulate(data, out, "--workers", "1,2") == 0
    assert [row["workers"] for row in json.loads((out / "sweep.json").read_text())] == [1, 2]
    message = error_message_of(
        capsys, 2, "simulate", "--data", data, *TINY, "--out", str(out), "--workers", "1", "--seed", "4"
    )
    assert message.startswith(f"The run in {out}/workers-1 was started with --seed 0, and cannot be resumed with 4.")


@pytest.mark.slow
def test_training_with_40_workers_is_deterministic(tmp_path: Path) -> None:
    data = write_data(tmp_path, x=np.random.default_rng(1).random((200, 16), np.float32), y=np.arange(200) % 3)
    options = ["--workers", "40", "--batch-size", "1", "--finetune-batch-size", "1", "--every", "1"]
    for name in ("a", "b"):
        assert train(data, tmp_path / name, *options) == 0
    assert summary(tmp_path / "a")["weights_sha256"] == summary(tmp_path / "b")["weights_sha256"]
    assert summary(tmp_path / "a")["workers"] == 40


@pytest.mark.slow
def test_simulator_warns_about_configured_faults_that_affect_no_worker(tmp_path: Path, capsys: Captured) -> None:
    """A straggler or failure has no effect if it targets a node or rank that no run uses."""
    data, cluster = write_data(tmp_path), tmp_path / "ours.toml"
    laws = "".join(f'[[stragglers]]\nlaw = "slow-node"\nnodes = [{node}]\nfactor = 2.0\n' for node in (0, 3, 4))
    failures = "".join(f'[[failures]]\nkind = "die"\nrank = {rank}\nat = 1e6\n' for rank in (1, 2))
    cluster.write_text(f'based_on = "ethernet-1g"\nname = "ours"\n{laws}{failures}')
    options = ["--cluster", str(cluster), "--timing-only", "--workers"]
    assert simulate(data, tmp_path / "two", *options, "1,2") == 0
    expected = (
        "ours: no run is affected by the straggler law 'slow-node' or the failure 'die' of rank 2. "
        "The largest has 2 ranks on 1 node.\n"
    )
    assert expected in capsys.readouterr().out
    assert simulate(data, tmp_path / "four", *options, "5", "--tasks-per-node", "1") == 0
    assert "no run is affected" not in capsys.readouterr().out
