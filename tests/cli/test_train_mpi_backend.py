"""Tests of `anabranch train` on MPI: results, output, failure handling and cleanup."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import TINY, assert_same_result, checkpoints, interrupting_training, resume, train, write_data
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.utils import launch

Captured = pytest.CaptureFixture[str]
PYTHON = (
    sys.executable
)  # The real interpreter, not `warm_python`, for ranks that look for mpirun among their ancestors.
LAYERS = ["--parallelism", "pipeline"]
NOISY = """
from torch import nn

def net():
    below = nn.Flatten(), nn.Linear(16, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.ReLU()
    return nn.Sequential(*below, nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Dropout(0.3), nn.Tanh(), nn.Linear(6, 3))
"""
RUNS = {
    "allreduce": ["--strategy", "allreduce"],
    "averaging": ["--every", "8"],
    "drawn": ["--draw", "reconstruction,outputs"],
    "denoising": ["--pretraining", "denoising"],
    "bmuf": ["--strategy", "bmuf"],
    "diloco": ["--strategy", "diloco", "--every", "2", "--optimizer", "adamw", "--learning-rate", "0.01"],
    "convolutional": ["--model", "cnn:4x4-conv4@3-max2-3", "--augment", "flip,rotate=10"],
    "data server": [
        "--strategy",
        "allreduce",
        "--model",
        "mlp:16-8-3",
        "--augment",
        "digits,shift=1",
        "--data-servers",
        "1",
    ],
    "compressed": ["--strategy", "allreduce", "--overlap", "--compress", "topk:0.1"],
    "split": ["--model-parallel", "2", "--every", "8"],
    "model parallel cnn": ["--model-parallel", "2", "--model", "cnn:4x4-conv4@3p1-max2-8-3"],
    "admm": ["--strategy", "admm", "--model", "mlp:16-8-6-3"],
    "pipeline": ["--model-parallel", "2", *LAYERS, "--microbatches", "3", "--model", "mlp:16-8-6-3"],
    "recomputation": ["--model-parallel", "2", *LAYERS, "--microbatches", "3", "--model", "noisy:net", "--recompute"],
    "model parallel dropout": [
        "--model-parallel",
        "2",
        "--finetune-dropout",
        "0.5",
        "--finetune-strategy",
        "allreduce",
    ],
    "post-local": ["--strategy", "post-local", "--every", "2", "--local-after", "1"],
}

pytestmark = [
    pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="Open MPI shares memory in /dev/shm here"),
    pytest.mark.usefixtures("warm_python"),
]


@pytest.fixture
def scratch(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield a private shared-memory directory, and check that the test leaves it empty."""
    with tempfile.TemporaryDirectory(prefix="test-", dir="/dev/shm") as folder:
        monkeypatch.setattr(launch, "_shared_memory", lambda ranks: folder)
        yield Path(folder)
        assert list(Path(folder).iterdir()) == []


@pytest.fixture
def data(tmp_path: Path) -> str:
    """Return the path of a dataset of 4 x 4 images."""
    path = write_data(tmp_path / "data")
    with np.load(path) as arrays:
        x, y = arrays["x"].reshape(-1, 4, 4), arrays["y"]
    np.savez(path, x=x, y=y)
    return path


def find_processes(folder: Path) -> list[str]:
    """Return the command lines of running processes that mention `folder`."""
    command_lines = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:  # The process has exited.
            continue
        if str(folder) in line:
            command_lines.append(line)
    return command_lines


def assert_nothing_runs(folder: Path, seconds: float = 10) -> None:
    end = time.monotonic() + scale_timeout(seconds)
    while left := find_processes(folder):
        assert time.monotonic() < end, left
        time.sleep(0.05)


def mpirun(ranks: int, command: Sequence[str], scratch: Path) -> subprocess.CompletedProcess[str]:
    """Run `mpirun -n RANKS python COMMAND`, as a user would."""
    private = scratch / "mpirun"
    private.mkdir()
    start = launch.mpirun_command(launch.find_mpirun(), ranks, str(private))
    root = {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    done = subprocess.run(
        [*start, sys.executable, *command],
        env=os.environ | root,
        capture_output=True,
        text=True,
        check=False,
        timeout=scale_timeout(120),
    )
    for path in private.iterdir():  # Anabranch cannot clean up after an mpirun that it did not start.
        path.unlink()
    private.rmdir()
    return done


@pytest.mark.core
def test_mpi_backend_is_bitwise_identical_to_simulated_backend(
    tmp_path: Path, data: str, scratch: Path, capfd: Captured
) -> None:
    assert train(data, tmp_path / "simulated", "--workers", "2", *RUNS["allreduce"]) == 0
    assert train(data, tmp_path / "mpi", "--workers", "2", *RUNS["allreduce"], "--backend", "mpi") == 0
    assert_same_result(tmp_path / "simulated", tmp_path / "mpi")
    captured = capfd.readouterr()
    assert captured.out.count("allreduce, 2 workers, mpi backend, 1 thread per process") == 1
    assert captured.out.count("layer 1 (16-8): up to 3 epochs of 3 steps") == 2
    assert captured.err == ""
    assert_nothing_runs(tmp_path)


def test_fine_tuning_strategy_does_not_affect_the_pretraining_error(
    tmp_path: Path, data: str, scratch: Path, capfd: Captured
) -> None:
    options = ["--workers", "2", "--every", "8", "--finetune-strategy", "sandblaster"]
    assert train(data, tmp_path / "simulated", *options) == 0
    assert train(data, tmp_path / "mpi", *options, "--backend", "mpi") == 0
    assert train(data, tmp_path / "plain", "--workers", "2", "--every", "8") == 0
    simulated, mpi, plain = (
        json.loads((tmp_path / name / "summary.json").read_text()) for name in ("simulated", "mpi", "plain")
    )
    assert simulated["weights_sha256"] == mpi["weights_sha256"]
    assert mpi["tasks"][0]["error"] == plain["tasks"][0]["error"]
    assert (
        "averaging every 8 steps, fine-tuned with sandblaster, 2 workers, 1 server, mpi backend"
        in capfd.readouterr().out
    )


def test_train_under_external_mpirun_uses_the_launched_ranks(tmp_path: Path, data: str, scratch: Path) -> None:
    assert train(data, tmp_path / "simulated", "--workers", "2", *RUNS["averaging"]) == 0
    command = ["-m", "anabranch", "train", "--data", data, *TINY, *RUNS["averaging"], "--out", str(tmp_path / "mpi")]
    done = mpirun(2, command, scratch)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("averaging every 8 steps, 2 workers, mpi backend") == 1
    assert_same_result(tmp_path / "simulated", tmp_path / "mpi")


# One launch runs all configurations.
def test_four_mpi_ranks_match_simulated_backend_in_every_configuration(
    tmp_path: Path, data: str, scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The simulated reference omits --recompute, which must not change the result."""
    (tmp_path / "noisy.py").write_text(NOISY)
    monkeypatch.chdir(tmp_path)
    runs = []
    for name, options in RUNS.items():
        workers = "2" if {"--model-parallel", "admm"} & set(options) else "3" if "--data-servers" in options else "4"
        reference_options = [option for option in options if option != "--recompute"]
        assert train(data, tmp_path / name, "--workers", workers, *reference_options) == 0
        runs.append(["train", "--data", data, *TINY, *options, "--out", str(tmp_path / f"mpi {name}")])
    (tmp_path / "runs.json").write_text(json.dumps(runs))
    done = mpirun(4, [str(Path(__file__).parent / "mpi_runs.py"), str(tmp_path / "runs.json")], scratch)
    assert done.returncode == 0, done.stderr
    for name in RUNS:
        assert_same_result(tmp_path / name, tmp_path / f"mpi {name}")


def test_all_ranks_use_the_dtype_that_rank_0_selects_automatically(tmp_path: Path, data: str, scratch: Path) -> None:
    """The script makes bfloat16 appear slow on the other ranks."""
    options = ["--data", data, *TINY, *RUNS["allreduce"], "--dtype", "auto", "--out", str(tmp_path / "mpi")]
    done = mpirun(2, [str(Path(__file__).parent / "mpi_dtype.py"), "train", *options], scratch)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("dtype auto: ") == done.stdout.count("dtype auto: bf16-mixed (matmul: ") == 1
    assert done.stdout.count("2 workers, mpi backend, 1 thread per process, bf16-mixed") == 1
    assert train(data, tmp_path / "named", "--workers", "2", *RUNS["allreduce"], "--dtype", "bf16-mixed") == 0
    assert_same_result(tmp_path / "named", tmp_path / "mpi")


def test_train_rejects_a_worker_count_below_the_number_of_mpi_ranks(tmp_path: Path, data: str, scratch: Path) -> None:
    done = mpirun(3, ["-m", "anabranch", "train", "--data", data, *TINY, "--workers", "2"], scratch)
    assert done.returncode == 2
    expected = (
        "anabranch: 3 ranks were started, but a run with --workers 2 needs 2. Remove --workers, or start 2 ranks."
    )
    assert done.stderr.count("anabranch: ") == done.stderr.count(expected) == 1


def test_resume_with_different_number_of_mpi_ranks_is_rejected(
    tmp_path: Path, data: str, scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stored count of one worker equals the default of --workers, but the launcher must not override it."""
    out = tmp_path / "run"
    with interrupting_training(monkeypatch, saves=1):
        assert train(data, out) == 130
    before = checkpoints(out)
    done = mpirun(2, ["-m", "anabranch", "train", "--resume", str(out), "--backend", "mpi"], scratch)
    assert done.returncode == 2
    expected = f"anabranch: The run in {out} was started with 1 worker, and cannot be resumed with 2."
    assert done.stderr.count("anabranch: ") == done.stderr.count(expected) == 1
    assert checkpoints(out) == before
    assert resume(out) == 0


def test_misspelled_option_is_reported_once_for_all_ranks(tmp_path: Path, scratch: Path) -> None:
    done = mpirun(2, ["-m", "anabranch", "train", "--epoks", "3"], scratch)
    assert done.returncode == 2
    assert done.stderr.count("Unknown option --epoks") == 1
    assert "Traceback" not in done.stderr


def test_shell_started_by_mpirun_can_run_several_train_commands(tmp_path: Path, data: str, scratch: Path) -> None:
    """A terminal or notebook in a Slurm step is similar: it has the environment of a rank, but is not one."""
    command = [sys.executable, "-m", "anabranch", "train", "--data", data, *TINY]
    runs = {
        "misspelt": ["--epoks", "3"],
        "plain": ["--verbose"],
        "simulated": ["--workers", "2", *RUNS["allreduce"]],
        "mpi": ["--workers", "2", *RUNS["allreduce"], "--backend", "mpi"],
        "joined": ["--backend", "mpi"],
    }
    lines = [shlex.join([*command, *options, "--out", str(tmp_path / name)]) for name, options in runs.items()]
    (tmp_path / "typed.sh").write_text("\n".join(f"{line}; echo ended with $?" for line in lines))
    program = f"import os; os.execvp('sh', ['sh', {str(tmp_path / 'typed.sh')!r}])"
    done = mpirun(1, ["-c", program], scratch)
    assert re.findall(r"ended with (\d+)", done.stdout) == ["2", "0", "0", "0", "0"], done.stderr
    backends = [
        ", 1 worker, single backend",
        ", 2 workers, simulated backend",
        ", 2 workers, mpi backend",
        ", 1 worker, mpi backend",
    ]
    assert re.findall(r", \d workers?, \w+ backend", done.stdout) == backends
    assert_same_result(tmp_path / "simulated", tmp_path / "mpi")
    assert "\x1b[?25l" not in done.stdout  # No progress bars are written to mpirun's pipe.


def test_model_data_mismatch_is_reported_once_and_stops_all_ranks(
    tmp_path: Path, data: str, scratch: Path, capfd: Captured
) -> None:
    """Rank 0 loads the data first, and the other ranks must not keep waiting for it."""
    out = tmp_path / "run"
    assert train(data, out, "--model", "dbn:64-8", "--workers", "2", "--backend", "mpi") == 2
    assert capfd.readouterr().err == (
        f"anabranch: The model has 64 input units, but {data} has 16 features. Use --model dbn:16-8.\n"
    )
    assert not out.exists()
    assert_nothing_runs(tmp_path)


FAILING = """\
import os

from torch import nn


class Net(nn.Linear):
    calls = 0

    def forward(self, x):
        Net.calls += 1
        if os.environ.get("OMPI_COMM_WORLD_RANK") == "1" and Net.calls > 12:
            raise ValueError("the root cause")
        return super().forward(x)


def net():
    return Net(16, 3)
"""


def test_exception_on_one_rank_ends_run_with_one_line_naming_the_cause(
    tmp_path: Path, data: str, scratch: Path, capfd: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "failing.py").write_text(FAILING)
    monkeypatch.chdir(tmp_path)
    options = ["--model", "failing:net", "--epochs", "50", "--workers", "2", "--backend", "mpi"]
    assert train(data, tmp_path / "run", *options, "--checkpoint-seconds", "0") == 1
    stderr = capfd.readouterr().err
    assert stderr.startswith("anabranch: Unexpected ValueError in ")
    assert stderr.count("\n") == stderr.count("the root cause") == 1
    assert stderr.endswith(" (rank 1)\n")
    assert checkpoints(tmp_path / "run")
    assert_nothing_runs(tmp_path)


@pytest.mark.core
def test_sigint_under_mpi_saves_checkpoint_that_resumes_on_simulated_backend(tmp_path: Path, data: str) -> None:
    options = ["--workers", "2", "--epochs", "30", "--every", "8", "--finetune-epochs", "1"]
    often, out = ["--checkpoint-seconds", "0"], tmp_path / "mpi"
    command = [sys.executable, "-m", "anabranch", "train", "--data", data, *TINY, *options, *often, "--backend", "mpi"]
    process = subprocess.Popen([*command, "--out", str(out)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    while not checkpoints(out) and process.poll() is None:
        time.sleep(0.01)
    process.send_signal(signal.SIGINT)
    stderr = process.communicate(timeout=scale_timeout(60))[1]
    assert process.returncode == 130, stderr
    assert stderr.count("stopping by the end of this epoch") == 1
    assert stderr.count("anabranch: Stopped by a signal in layer 1 (16-8) after epoch ") == 1
    assert stderr.endswith(f"Resume with: anabranch train --resume {out}\n")
    assert_nothing_runs(tmp_path)
    assert resume(out, "--backend", "simulated") == 0
    assert train(data, tmp_path / "simulated", *options) == 0  # Any earlier, it would delay the signal past layer 1.
    assert_same_result(tmp_path / "simulated", out)


def test_sigusr1_to_external_mpirun_stops_run_with_checkpoint(tmp_path: Path, data: str, scratch: Path) -> None:
    out = tmp_path / "run"
    start = launch.mpirun_command(launch.find_mpirun(), 2, str(scratch))
    options = ["--data", data, *TINY, "--model", "mlp", "--epochs", "100000", "--out", str(out)]
    process = subprocess.Popen(
        [*start, PYTHON, "-m", "anabranch", "train", *options],
        env=os.environ | {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    hint = next(
        match for line in process.stdout if (match := re.search(r"with a checkpoint, run `kill -USR1 (\d+)`\.$", line))
    )
    assert int(hint[1]) == process.pid
    while not (out / "steps.jsonl").exists() or not (out / "steps.jsonl").stat().st_size:
        assert process.poll() is None
        time.sleep(0.01)
    os.kill(int(hint[1]), signal.SIGUSR1)
    stderr = process.communicate(timeout=scale_timeout(60))[1]
    assert process.returncode == 130, stderr
    assert "Saving a checkpoint and stopping by the end of this epoch" in stderr
    assert checkpoints(out)


# --- Launcher tests, with a shell script in place of mpirun


@pytest.fixture
def fake_mpirun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "mpirun"
    path.touch(mode=0o755)
    monkeypatch.setattr(launch, "find_mpirun", lambda: str(path))
    return path


def run_mpi(data: str, tmp_path: Path, *options: str) -> int:
    common = ["--data", data, *TINY, "--backend", "mpi", "--workers", "2", "--out", str(tmp_path / "run")]
    return main(["train", *common, *options])


def test_unexplained_mpirun_failure_prints_mpirun_output_and_exit_code(
    fake_mpirun: Path, tmp_path: Path, data: str, capfd: Captured
) -> None:
    frame = "-" * 70
    fake_mpirun.write_text(
        f'#!/bin/sh\n[ "$1" = --version ] && exit\nprintf "%s\\n" {frame} "rank 1 was killed" {frame} >&2\nexit 137\n'
    )
    assert run_mpi(data, tmp_path) == 1
    stderr = capfd.readouterr().err
    assert stderr == (
        f"{frame}\nrank 1 was killed\n{frame}\nanabranch: mpirun exited with code 137, and no rank reported an error. "
        "A process may have been killed or run out of memory. See mpirun's messages above. Continue with --resume.\n"
    )


def test_parameter_server_run_warns_when_mpirun_lacks_fault_tolerance(
    fake_mpirun: Path, tmp_path: Path, data: str, capfd: Captured
) -> None:
    fake_mpirun.write_text('#!/bin/sh\n[ "$1" = --version ] && echo "mpirun (Open MPI) 4.1.4"\nexit 0\n')
    expected = f"{fake_mpirun} does not support fault tolerance, so a failed rank will end the run. Use Open MPI 5.\n"
    assert run_mpi(data, tmp_path) == 0
    assert capfd.readouterr().err == ""
    assert run_mpi(data, tmp_path, "--strategy", "downpour", "--server", "ranks:1") == 0
    assert capfd.readouterr().err == expected


@pytest.mark.parametrize("name", ["INT", "USR1"])  # Ctrl-C, and Slurm's --signal=B:USR1
def test_interrupt_during_mpirun_startup_exits_with_code_130(
    name: str, fake_mpirun: Path, tmp_path: Path, data: str, capfd: Captured
) -> None:
    fake_mpirun.write_text(f'#!/bin/sh\n[ "$1" = --version ] && exit\nkill -{name} $PPID\nexec sleep 30\n')
    before = signal.getsignal(signal.SIGINT)
    assert run_mpi(data, tmp_path) == 130
    assert (
        capfd.readouterr().err == "anabranch: Stopped immediately. Use --resume to continue from the last checkpoint.\n"
    )
    assert signal.getsignal(signal.SIGINT) is before
