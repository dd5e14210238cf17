"""Tests of `--tensorboard` event files and `--verbose` per-rank output."""

import json
import re
from pathlib import Path

import pytest
from cli_helpers import (
    assert_same_result,
    error_message_of,
    interrupting_training,
    read_step_log,
    resume,
    train,
    write_data,
)
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

Captured = pytest.CaptureFixture[str]
Scalars = dict[str, list[tuple[int, float]]]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_data(tmp_path_factory.mktemp("data"))


def read_scalars(run: Path) -> Scalars:
    """Return the steps and values of every tag, merged over all event files as TensorBoard does."""
    events = EventAccumulator(str(run / "tensorboard"))
    events.Reload()
    return {tag: [(event.step, event.value) for event in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def drop_timings(scalars: Scalars) -> Scalars:
    """Return the scalars that do not depend on wall-clock time."""
    return {tag: values for tag, values in scalars.items() if not re.search("second|waiting", tag)}


OPTIONS = ["--tensorboard", "--workers", "2", "--test-each-epoch"]


def test_tensorboard_events_contain_every_epoch_of_every_training_phase(
    data: str, tmp_path: Path, capsys: Captured
) -> None:
    assert train(data, tmp_path / "run", *OPTIONS) == 0
    scalars = read_scalars(tmp_path / "run")
    layers = {f"{layer}/{name}" for layer in ("layer_1_16-8", "layer_2_8-6") for name in ("loss", "error")}
    assert layers < set(scalars)
    epochs = [
        line for line in read_step_log(tmp_path / "run") if line["kind"] == "epoch" and line["task"] == "fine-tuning"
    ]
    for name in ("loss", "error", "test_error", "learning_rate"):
        assert [step for step, _ in scalars[f"fine-tuning/{name}"]] == [line["epoch"] + 1 for line in epochs]
        values = [value for _, value in scalars[f"fine-tuning/{name}"]]
        assert values == pytest.approx([line[name] for line in epochs], rel=1e-6)
    assert all(rate > 0 for _, rate in scalars["fine-tuning/samples_per_second"])
    assert f"tensorboard/ (tensorboard --logdir {tmp_path}/run)" in capsys.readouterr().out


def test_tensorboard_logs_staleness_of_asynchronous_workers(data: str, tmp_path: Path) -> None:
    options = ["--tensorboard", "--strategy", "downpour", "--model", "mlp:16-8-3", "--workers", "3"]
    for server in ("window", "ranks:1"):
        run = tmp_path / server
        assert train(data, run, *options, "--server", server) == 0
        scalars = read_scalars(run)
        (traffic,) = [line for line in read_step_log(run) if line["kind"] == "traffic"]
        assert [step for step, _ in scalars["training/staleness"]] == [1, 2, 3]
        assert all(0 <= staleness <= 6 for _, staleness in scalars["training/staleness"])
        ((step, mean),) = scalars["training/mean_staleness"]
        assert step == 3
        assert mean == pytest.approx(traffic["mean_staleness"])


@pytest.mark.slow
def test_resumed_run_logs_each_epoch_to_tensorboard_once(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert train(data, tmp_path / "whole", *OPTIONS) == 0
    for attempt, options in enumerate((*[OPTIONS] * 4, [])):
        with interrupting_training(monkeypatch, **({"steps": 5} if attempt % 2 else {"saves": 1})):
            often = ["--checkpoint-seconds", "0"]
            code = resume(tmp_path / "run", *often) if attempt else train(data, tmp_path / "run", *options, *often)
            assert code in (0, 130)
    assert resume(tmp_path / "run") == 0
    assert_same_result(tmp_path / "whole", tmp_path / "run")
    assert drop_timings(read_scalars(tmp_path / "run")) == drop_timings(read_scalars(tmp_path / "whole"))


def test_tensorboard_can_be_enabled_on_resume(data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with interrupting_training(monkeypatch, saves=2):
        assert train(data, tmp_path / "run", "--workers", "2") == 130
    assert not (tmp_path / "run" / "tensorboard").exists()
    assert resume(tmp_path / "run", "--tensorboard") == 0
    assert [step for step, _ in read_scalars(tmp_path / "run")["layer_1_16-8/loss"]] == [1, 2, 3]


def test_missing_tensorboard_package_gives_install_hint(
    data: str, tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.training.callbacks.trackers.importlib.util.find_spec", lambda _: None)
    message = error_message_of(capsys, 2, "train", "--data", data, "--tensorboard", "--out", str(tmp_path / "run"))
    assert message.startswith("--tensorboard requires the tensorboard package")
    assert "pip install tensorboard" in message
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_verbose_option_prints_throughput_of_every_rank(data: str, tmp_path: Path, capsys: Captured) -> None:
    assert train(data, tmp_path / "run", "--workers", "3", "--verbose") == 0
    lines = capsys.readouterr().out.splitlines()
    assert len([line for line in lines if line.startswith("  3 ranks: fastest ")]) == 3  # tasks
    ranks = [line for line in lines if re.match(r"    rank +\d  ━+ +[\d,]+/s$", line)]
    assert [int(line.split()[1]) for line in ranks] == [0, 1, 2] * 3
    assert train(data, tmp_path / "quiet", "--workers", "3") == 0
    assert "rank " not in capsys.readouterr().out
    assert_same_result(tmp_path / "run", tmp_path / "quiet")


def test_verbose_simulation_prints_fraction_of_time_each_rank_spent_waiting(
    data: str, tmp_path: Path, capsys: Captured
) -> None:
    from anabranch.cli.main import main

    sizes = ["--model", "mlp:16-8-3", "--epochs", "2", "--batch-size", "4", "--threads", "1", "--trace", "0"]
    options = ["--data", data, *sizes, "--cluster", "padova-2012", "--strategy", "allreduce", "--verbose"]
    assert main(["simulate", "--workers", "4", *options, "--out", str(tmp_path / "out")]) == 0
    assert len(re.findall(r"rank +\d  ━+ +[\d,]+/s  waited +\d+%", capsys.readouterr().out)) == 4
    steps = (tmp_path / "out" / "workers-4" / "steps.jsonl").read_text().splitlines()
    epochs = [line for line in map(json.loads, steps) if line["kind"] == "epoch"]
    assert all(0 < line["waiting"] < 1 for line in epochs)
