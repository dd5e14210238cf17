"""Tests of the terminal output and the files of a training run."""

import fcntl
import json
import os
import pty
import re
import struct
import subprocess
import sys
import termios
import tomllib
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import (
    CLASSES,
    TINY,
    assert_same_result,
    interrupting_training,
    read_step_log,
    summary,
    train,
    write_data,
)
from rich.console import Console
from safetensors import safe_open
from safetensors.torch import load_file

from anabranch import Epoch, TaskInfo, __version__
from anabranch.cli.main import main
from anabranch.training.callbacks.progress import BarDisplay, PlainDisplay
from anabranch.training.summary import weights_sha256
from anabranch.types import Step

Captured = pytest.CaptureFixture[str]
CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("output")
    assert train(write_data(folder), folder / "run", "--workers", "2", "--every", "2") == 0
    return folder / "run"


def test_summary_json_contains_run_settings_and_results(run: Path) -> None:
    content = summary(run)
    assert {"test_error", "seconds", "samples_per_second", "weights_sha256", "workers", "world", "strategy"} <= set(
        content
    )
    assert 0 <= content["test_error"] <= 1
    assert content["examples"] == 9 * 48
    assert content["samples_per_second"] == pytest.approx(content["examples"] / content["seconds"], rel=0.02)
    assert (content["workers"], content["world"], content["strategy"], content["every"]) == (
        2,
        "simulated",
        "averaging",
        2,
    )
    assert [task["task"] for task in content["tasks"]] == ["layer 1 (16-8)", "layer 2 (8-6)", "fine-tuning"]
    assert [task["epochs"] for task in content["tasks"]] == [3, 3, 3]


def test_summary_json_contains_throughput_of_every_training_phase(run: Path) -> None:
    flop = [5 * 2 * 16 * 8, 5 * 2 * 8 * 6, 2 * (2 * 16 * 8) + 3 * (2 * 8 * 6) + 3 * (2 * 6 * 3)]
    for task, flop_per_example in zip(summary(run)["tasks"], flop, strict=True):
        assert task["examples"] / task["samples_per_second"] == pytest.approx(task["seconds"], rel=0.01, abs=0.001)
        assert task["gflop_per_second"] == pytest.approx(task["samples_per_second"] * flop_per_example / 1e9, abs=0.001)
        assert {"limit_samples_per_second", "fraction_of_limit"} <= set(task)


def test_training_reports_throughput_as_a_fraction_of_peak_matmul_speed(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.training.roofline.MIN_TASK_SECONDS", 0.0)
    assert train(write_data(tmp_path), tmp_path / "brief", "--workers", "2") == 0
    brief = capsys.readouterr().out
    assert "of peak matmul speed" in brief
    assert "GFLOP/s" not in brief
    assert train(write_data(tmp_path), tmp_path / "run", "--workers", "2", "--verbose") == 0
    tasks = summary(tmp_path / "run")["tasks"]
    assert all(
        task["fraction_of_limit"]
        == pytest.approx(task["samples_per_second"] / task["limit_samples_per_second"], abs=0.001)
        for task in tasks
    )
    assert all(task["executed_gflop_per_second"] == task["gflop_per_second"] for task in tasks)
    lines = [line for line in capsys.readouterr().out.splitlines() if re.search("matmul speed|GFLOP/s", line)]
    assert len(lines) == 2 * len(tasks)
    assert re.fullmatch(r"  layer 1 \(16-8\) {8} [\d.]+ of [\d,.]+ GFLOP/s, [\d.]+ counting skipped zeros", lines[1])
    assert re.fullmatch(r"  layer 1 \(16-8\) {8} [\d,]+ samples/s, \d+% of peak matmul speed", lines[0])
    assert max(len(line) for line in lines) <= 80


def test_custom_module_reports_samples_per_second_but_no_flops(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.training.roofline.MIN_TASK_SECONDS", 0.0)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own_linear.py").write_text("from torch import nn\n\n\ndef net():\n    return nn.Linear(16, 3)\n")
    assert train(write_data(tmp_path), tmp_path / "run", "--model", "own_linear:net", "--verbose") == 0
    (task,) = summary(tmp_path / "run")["tasks"]
    assert task["samples_per_second"] > 0
    assert task["gflop_per_second"] is task["limit_samples_per_second"] is task["fraction_of_limit"] is None
    assert re.search(r"^  training               [\d,]+ samples/s$", capsys.readouterr().out, flags=re.MULTILINE)


def test_step_log_contains_every_step_and_epoch(run: Path) -> None:
    lines = read_step_log(run)
    steps = [line for line in lines if line["kind"] == "step"]
    epochs = [line for line in lines if line["kind"] == "epoch"]
    assert len(lines) == len(steps) + len(epochs)
    assert len(steps) == 3 * 3 * 3  # tasks x epochs x steps per epoch and worker
    assert [(line["epoch"], line["step"]) for line in steps[:9]] == [(n // 3, n) for n in range(9)]
    assert [line["last"] for line in epochs] == [False, False, True] * 3
    assert all(line["examples"] == 48 for line in epochs)
    assert {line["task"] for line in lines} == {task["task"] for task in summary(run)["tasks"]}
    assert [task["error"] for task in summary(run)["tasks"]] == [line["error"] for line in epochs if line["last"]]


def test_model_file_contains_dbn_and_fine_tuned_network(run: Path) -> None:
    tensors = load_file(run / "model.safetensors")
    assert {name.split(".")[0] for name in tensors} == {"dbn", "network"}
    assert list(tensors["dbn.rbms.0.weight"].shape) == [8, 16]
    assert [list(t.shape) for name, t in tensors.items() if name.startswith("network") and name.endswith("weight")] == [
        [8, 16],
        [6, 8],
        [CLASSES, 6],
    ]
    assert weights_sha256(tensors) == summary(run)["weights_sha256"]
    with safe_open(run / "model.safetensors", "pt") as file:
        assert json.loads(file.metadata()["anabranch"])["model"] == "dbn:16-8-6"


def test_mlp_model_file_contains_only_network_tensors(tmp_path: Path) -> None:
    assert train(write_data(tmp_path), tmp_path / "run", "--model", "mlp:16-4-3") == 0
    assert {name.split(".")[0] for name in load_file(tmp_path / "run" / "model.safetensors")} == {"network"}


def test_unlabeled_data_trains_dbn_without_classifier(tmp_path: Path, capsys: Captured) -> None:
    assert train(write_data(tmp_path, y=None), tmp_path / "run") == 0
    assert "test error" not in capsys.readouterr().out
    assert summary(tmp_path / "run")["test_error"] is None
    assert {name.split(".")[0] for name in load_file(tmp_path / "run" / "model.safetensors")} == {"dbn"}


def test_saved_config_reproduces_the_run(run: Path, tmp_path: Path, capsys: Captured) -> None:
    config = str(run / "config.toml")
    assert tomllib.loads((run / "config.toml").read_text())["model"]["model"] == "dbn:16-8-6"
    assert main(["train", "--config", config, "--out", str(tmp_path / "again")]) == 0
    assert_same_result(run, tmp_path / "again")


def test_command_line_overrides_config_file_which_overrides_preset(tmp_path: Path) -> None:
    (tmp_path / "c.toml").write_text("[training]\nepochs = 2\nseed = 7\n[model]\nmodel = 'dbn:16-8'\n")
    options = ["--preset", "degrazia", "--config", str(tmp_path / "c.toml"), "--seed", "8", "--batch-size", "8"]
    out = tmp_path / "run"
    assert (
        main(["train", "--data", write_data(tmp_path), *options, "--finetune-batch-size", "8", "--out", str(out)]) == 0
    )
    content = tomllib.loads((out / "config.toml").read_text())
    assert (content["training"]["epochs"], content["training"]["seed"]) == (2, 8)
    assert content["finetuning"]["finetune_epochs"] == 30


def test_non_terminal_output_is_plain_lines_within_80_columns(tmp_path: Path, capsys: Captured) -> None:
    assert train(write_data(tmp_path), tmp_path / "run", "--workers", "2") == 0
    captured = capsys.readouterr()
    lines = captured.out.splitlines()
    assert captured.err == ""
    assert "\x1b" not in captured.out
    assert "\r" not in captured.out
    assert lines[1].startswith("  ")  # The dataset summary is wrapped.
    assert (
        lines[0] + lines[1][1:]
        == "48 training and 12 test examples, 16 features; values 0 to 1, not scaled; 3 classes, labels 0 to 2"
    )
    assert lines.pop(2) == "The test set is chosen by a hash of the features, so copies stay together."
    assert lines[2] == "2 workers, simulated backend, 1 thread, float32"
    assert lines[3] == "layer 1 (16-8): up to 3 epochs of 3 steps"
    assert re.fullmatch(r"layer 1 \(16-8\): epoch 3/3, reconstruction error [\d.]+, [\d,]+ samples/s, done", lines[4])
    assert re.fullmatch(r"  fine-tuning            3 epochs, loss [\d.e-]+, \d+\.\d s", lines[11])
    assert re.fullmatch(r"test error \d+\.\d\d%", lines[-1])
    assert re.fullmatch(r"\d+\.\d s of training, [\d,]+ samples/s", lines[12])
    assert re.match(r"  layer 1 \(16-8\)         [\d,]+ samples/s", lines[13])
    assert re.match(r"  fine-tuning            [\d,]+ samples/s", lines[15])
    assert lines[16] == "averaging, 2 workers, simulated backend, 1 thread"
    assert lines[17] == f"results in {tmp_path}/run:"
    assert lines[18] == "  summary.json, model.safetensors, steps.jsonl, config.toml, checkpoints/"
    assert all((tmp_path / "run" / name.strip(" /")).exists() for name in lines[18].split(","))
    assert max(len(line) for line in lines if str(tmp_path) not in line) <= 80


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("train", "Stopped immediately. Use --resume to continue from the last checkpoint."),
        (
            "compare",
            "Stopped immediately. Finished runs are kept. To resume, run the same command with the same --out.",
        ),
        (
            "reproduce",
            "Stopped immediately. Finished runs are kept. To resume, run the same command with the same --out.",
        ),
        ("report", "Stopped immediately. Nothing was written."),
    ],
)
def test_keyboard_interrupt_exits_130_with_command_specific_hint(
    command: str, message: str, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(_: list[str]) -> int:
        raise KeyboardInterrupt

    monkeypatch.setattr(f"anabranch.cli.{command}.main", interrupted)
    assert main([command]) == 130
    assert capsys.readouterr().err == f"anabranch: {message}\n"


@pytest.mark.slow
def test_resumed_run_prints_the_epoch_it_continues_from(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    with interrupting_training(monkeypatch, saves=2):
        assert train(write_data(tmp_path), tmp_path / "run", "--checkpoint-seconds", "0") == 130
    assert (
        capsys.readouterr().err
        == "anabranch: Stopped immediately. Use --resume to continue from the last checkpoint.\n"
    )
    assert main(["train", "--resume", str(tmp_path / "run")]) == 0
    assert (
        capsys.readouterr().out.splitlines()[4] == "layer 1 (16-8): up to 3 epochs of 6 steps, resuming after epoch 2"
    )


def test_plain_progress_lines_are_rate_limited(capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("anabranch.training.callbacks.progress.time.monotonic", lambda: now)
    plain = PlainDisplay(Console())
    plain.on_task_begin(TaskInfo("layer 1", 20, 5))
    for epoch in range(20):
        now += 1.0
        plain.on_epoch(_make_epoch(epoch, last=epoch == 19))
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 1 + 4
    assert lines[1] == "layer 1: epoch 5/20, loss 0.5, 100 samples/s, 15 s left"
    assert lines[-1] == "layer 1: epoch 20/20, loss 0.5, 100 samples/s, done"


def _make_epoch(epoch: int, *, last: bool = False, task: str = "layer 1") -> Epoch:
    return Epoch(task, epoch + 1, "loss", 0.5, 0.5, 100, 0.1, 0.0, steps=5 * (epoch + 1), last=last)


@pytest.mark.parametrize("width", [60, 80, 120])
def test_progress_bars_fit_terminal_width(width: int, capsys: Captured) -> None:
    bars = BarDisplay(Console(force_terminal=True, width=width))
    for name in ("layer 1 (784-2000)", "fine-tuning"):
        bars.on_task_begin(TaskInfo(name, 50, 5))
        for epoch in range(12):
            for index in range(5):
                bars.on_step(name, Step(5 * epoch + index, epoch, 0.5, 20))
            bars.on_epoch(
                Epoch(name, epoch + 1, "loss", 123.456, 0.5, 60000, 0.1, 0.0, steps=5 * epoch + 5, last=epoch == 11)
            )
        bars.print_status("a line between")
    bars.close()
    lines = _visible_lines(capsys.readouterr().out)
    assert max(len(line) for line in lines) <= width
    if width >= 80:  # There is room for all metrics and a bar.
        assert re.search(r"✓ layer 1 \(784-2000\) ━{9,} epoch 12/50 loss 123.5 [\d,]+/s \d:\d\d:\d\d", "\n".join(lines))


def _visible_lines(output: str) -> list[str]:
    return [part.rstrip() for line in CONTROL.sub("", output).split("\n") for part in line.split("\r")]


@pytest.mark.processes
def test_train_on_a_terminal_shows_progress_bars_without_wrapping(tmp_path: Path) -> None:
    """Run the command in a pseudo-terminal of 80 columns."""
    command = [sys.executable, "-m", "anabranch", "train", "--data", write_data(tmp_path), *TINY, "--out", "run"]
    master_fd, slave_fd = pty.openpty()
    fcntl.ioctl(slave_fd, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    environment = {name: value for name, value in os.environ.items() if name not in ("COLUMNS", "LINES", "NO_COLOR")}
    process = subprocess.Popen(
        command, stdout=slave_fd, stderr=slave_fd, cwd=tmp_path, env=environment | {"TERM": "xterm-256color"}
    )
    os.close(slave_fd)
    output = b""
    try:
        while piece := os.read(master_fd, 1 << 16):
            output += piece
    except OSError:  # Linux raises this when the other end is closed.
        pass
    os.close(master_fd)
    assert process.wait() == 0, output.decode()
    text = output.decode()
    lines = _visible_lines(text)
    assert max(len(line) for line in lines) <= 80
    assert any(re.match(r"✓ layer 2 \(8-6\) +━+ epoch 3/3 error", line) for line in lines)
    assert any(line.startswith("✓ fine-tuning") for line in lines)
    assert "results in run:" in lines
    assert text.count("\x1b[?25l") == text.count("\x1b[?25h") == 1  # The cursor is hidden, then restored.


def test_help_and_version_flags_print_usage_and_version(capsys: Captured) -> None:
    for arguments in ([], ["--help"], ["-h"]):
        assert main(arguments) == 0
        stdout = capsys.readouterr().out
        assert "anabranch train" in stdout
        assert "anabranch simulate" in stdout
        assert max(len(line) for line in stdout.splitlines()) <= 120
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"anabranch {__version__}\n"
    for command in ("train", "simulate"):
        assert main([command, "--help", "all"]) == 0
        stdout = capsys.readouterr().out
        assert f"usage: anabranch {command}" in stdout
        assert "--learning-rate FLOAT" in stdout
        assert "--checkpoint-seconds" in stdout


@pytest.mark.processes
def test_help_does_not_import_torch() -> None:
    code = "import sys; from anabranch.cli.main import main; main(['--help']); sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=False).returncode == 0


@pytest.mark.processes
def test_train_does_not_import_unneeded_heavy_modules(tmp_path: Path) -> None:
    np.savez(tmp_path / "tiny.npz", x=np.eye(8, 4), y=np.arange(8) % 2)
    code = "import sys; from anabranch.cli.main import main\n"
    for model in ("mlp:4-2", "dbn:4-2"):
        options = ["--data", str(tmp_path / "tiny.npz"), "--model", model, "--epochs", "1"]
        code += f"assert main({['train', *options, '--out', str(tmp_path / model)]}) == 0\n"
    code += "print({'torch._dynamo', 'sympy', 'matplotlib', 'scipy.optimize', 'mpi4py'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.stdout.endswith("set()\n"), done.stdout + done.stderr


def test_unexpected_error_prints_one_line_unless_traceback_is_enabled(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.training.inputs.data.load", lambda *_, **__: 1 / 0)
    arguments = ["train", "--out", str(tmp_path / "run")]
    assert main(arguments) == 1
    stderr = capsys.readouterr().err
    assert stderr.startswith("anabranch: Unexpected ZeroDivisionError in ")
    assert stderr.endswith("division by zero (set ANABRANCH_TRACEBACK=1 for the full traceback)\n")
    assert stderr.count("\n") == 1
    monkeypatch.setenv("ANABRANCH_TRACEBACK", "1")
    assert main(arguments) == 1
    assert "Traceback" in capsys.readouterr().err


def test_notice_about_an_unused_data_array_is_one_line_on_stderr(tmp_path: Path, capsys: Captured) -> None:
    data = write_data(tmp_path, weights=np.zeros(3))
    assert main(["train", "--data", data, *TINY, "--out", str(tmp_path / "run")]) == 0
    stderr = capsys.readouterr().err.splitlines()
    assert [line for line in stderr if "unused" in line and "weights" in line] == [
        f"anabranch: note: Ignoring unused arrays in {data}: weights. To use one, name it x, y, x_test or y_test, or "
        "select it with the labels option."
    ]


def test_large_unscaled_inputs_print_a_scaling_notice(tmp_path: Path, capsys: Captured) -> None:
    x = np.arange(60 * 16).reshape(60, 16) % 17.0
    data = write_data(tmp_path, x=x)
    options = ["--epochs", "1", "--threads", "1", "--scale", "none"]
    assert main(["train", "--data", data, "--model", "mlp", *options, "--out", str(tmp_path / "run")]) == 0
    assert capsys.readouterr().err == (
        f"anabranch: note: The values of {data} range from 0 to 16, which is too large to train well: set the scale "
        "option to standard, or to minmax for images.\n"
    )
