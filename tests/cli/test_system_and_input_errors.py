"""Errors from the operating system, files or user code give a one-line message and destroy no data."""

import errno
import json
import os
import shutil
import subprocess
import sys
import threading
import zipfile
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import (
    EXAMPLES,
    TINY,
    WIDTH,
    assert_same_result,
    checkpoints,
    error_message_of,
    interrupting_training,
    resume,
    train,
    write_data,
)
from time_limits import scale_timeout

from anabranch.cli.main import translate_system_error
from anabranch.errors import AnabranchError, UsageError
from anabranch.training.run_directory import list_checkpoints
from anabranch.utils.files import write_text

Captured = pytest.CaptureFixture[str]


@pytest.fixture
def data(tmp_path: Path) -> str:
    return write_data(tmp_path / "data")


@pytest.fixture
def run(data: str, tmp_path: Path) -> Path:
    assert train(data, tmp_path / "run") == 0
    return tmp_path / "run"


# --- Operating system errors


@pytest.mark.parametrize("number", [errno.EACCES, errno.EROFS, errno.ENAMETOOLONG])
def test_os_errors_about_file_paths_become_usage_errors(number: int) -> None:
    """The error is constructed by hand, because root can access every path."""
    error = translate_system_error(OSError(number, os.strerror(number), "/there/x.npz"))
    assert isinstance(error, UsageError)
    assert str(error) == f"/there/x.npz: {os.strerror(number)}. Choose another path, or change its permissions."


def test_out_of_memory_error_is_converted_to_a_user_facing_error() -> None:
    """Bugs and general I/O errors are not converted."""
    assert translate_system_error(ValueError("a bug")) is None
    assert translate_system_error(OSError(errno.EIO, "Input/output error")) is None
    assert isinstance(translate_system_error(MemoryError()), AnabranchError)
    assert isinstance(
        translate_system_error(RuntimeError("DefaultCPUAllocator: not enough memory: you tried")), AnabranchError
    )


@pytest.mark.parametrize("option", ["--out", "--data", "--resume"])
def test_too_long_file_name_gives_usage_error(option: str, data: str, capsys: Captured) -> None:
    message = error_message_of(capsys, 2, "train", "--data", data, *TINY, option, "x" * 300 + ".npz")
    assert message.startswith("x" * 300 + ".npz")
    assert message.endswith(": File name too long. Choose another path, or change its permissions.")


@pytest.mark.parametrize("model", ["dbn:16-99999999999", "mlp:16-9999999999999999999999-3", "dbn:16-" + "9" * 5000])
def test_oversized_layer_is_rejected_before_creating_output(
    model: str, data: str, tmp_path: Path, capsys: Captured
) -> None:
    out = tmp_path / "out"
    message = error_message_of(capsys, 2, "train", "--data", data, "--model", model, "--out", str(out))
    assert "has a layer with more than 999,999,999 units" in message
    assert not out.exists()


def test_excessive_thread_count_is_rejected(data: str, capsys: Captured) -> None:
    message = error_message_of(capsys, 2, "train", "--data", data, *TINY, "--threads", "100000")
    assert message == "Cannot start 100000 threads in one process. Use --threads 1024 or fewer."


# --- Standard output

SCRIPT = [sys.executable, "-m", "anabranch", "train", *TINY]


@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("end", ["> /dev/full", "| head -c 1", ">&-"])
def test_training_finishes_when_stdout_is_full_or_closed(end: str, run: Path, data: str, tmp_path: Path) -> None:
    out = tmp_path / "out"
    python = SCRIPT[0] if end == ">&-" else sys.executable  # `warm_python` can only pass on open file descriptors.
    command = " ".join([python, *SCRIPT[1:], "--data", data, "--out", str(out)])
    done = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {command} {end}"],
        capture_output=True,
        text=True,
        check=False,
        timeout=scale_timeout(100),
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert_same_result(run, out)


@pytest.mark.processes
def test_printing_help_to_a_full_disk_fails_without_traceback() -> None:
    with Path("/dev/full").open("w") as full:
        done = subprocess.run([*SCRIPT[:3], "--help"], stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert "Traceback" not in done.stderr
    assert done.returncode in (1, 120)  # Python exits with 120 if the final flush fails.


# --- Existing files


def test_report_command_does_not_overwrite_model_file(run: Path, capsys: Captured) -> None:
    before = (run / "model.safetensors").read_bytes()
    message = error_message_of(capsys, 2, "report", str(run), "--out", str(run / "model.safetensors"))
    assert message.startswith(f"--out {run / 'model.safetensors'} must end in .html")
    assert (run / "model.safetensors").read_bytes() == before
    assert "Cannot write to --out" in error_message_of(capsys, 2, "report", str(run), "--out", "")


@pytest.mark.processes
def test_existing_training_run_is_rejected_as_output_directory(run: Path, data: str, capsys: Captured) -> None:
    """The simulate, compare and reproduce commands all leave the run untouched."""
    before = sorted(run.iterdir())
    for command in (["simulate", "--workers", "1,2"], ["compare", "--workers", "2"]):
        message = error_message_of(capsys, 2, *command, "--data", data, "--model", "mlp:16-4-3", "--out", str(run))
        assert message == f"{run} already contains a training run. Choose another --out directory."
    message = error_message_of(capsys, 2, "reproduce", "ma2014", "--quick", "--out", str(run))
    assert message.startswith(f"{run} already contains a training run")
    assert sorted(run.iterdir()) == before


def test_writing_text_to_a_fifo_or_symlink_does_not_replace_it_with_a_regular_file(tmp_path: Path) -> None:
    pipe, link, file = tmp_path / "pipe", tmp_path / "link", tmp_path / "file"
    os.mkfifo(pipe)
    read: list[str] = []
    reader = threading.Thread(target=lambda: read.append(pipe.read_text()))
    reader.start()
    write_text(pipe, "through")
    reader.join(scale_timeout(30))
    assert read == ["through"]
    assert pipe.is_fifo()
    file.write_text("old")
    link.symlink_to(file)
    write_text(link, "new")
    assert (link.is_symlink(), file.read_text()) == (True, "new")


@pytest.mark.parametrize("out", ["", "/"])
def test_output_path_without_file_name_is_rejected(out: str, run: Path, capsys: Captured) -> None:
    for command in (["export", str(run), "--out"], ["evaluate", str(run), "--json"], ["calibrate", "--out"]):
        assert "is not a file name" in error_message_of(capsys, 2, *command, out)


def test_calibrate_command_rejects_findings_option_outside_mpirun_or_srun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text("precious = 1")
    message = error_message_of(capsys, 2, "calibrate", "--quick", "--findings", "f.json")
    assert message.startswith("--findings only works under mpirun or srun")
    assert Path("cluster.toml").read_text() == "precious = 1"


@pytest.mark.slow
def test_resume_ignores_backup_copies_of_checkpoints(
    data: str, run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = tmp_path / "broken"
    with interrupting_training(monkeypatch, saves=1):
        assert train(data, broken, "--checkpoint-seconds", "0") == 130
    newest = checkpoints(broken)[-1]
    for name in (f"{newest.name}.bak", f"{newest.name} copy"):
        shutil.copytree(newest, newest.with_name(name))
    assert list_checkpoints(broken / "checkpoints")[-1] == newest
    assert resume(broken) == 0
    assert_same_result(run, broken)


@pytest.mark.parametrize("content", ['"x"', "[1]", '{"a": 1}'])
def test_resume_with_malformed_summary_names_the_file(content: str, run: Path, capsys: Captured) -> None:
    (run / "summary.json").write_text(content)
    message = error_message_of(capsys, 1, "train", "--resume", str(run))
    assert message == f"Cannot read {run / 'summary.json'}. Delete it and resume the run to recompute it."


@pytest.mark.parametrize("content", [b"{", b"[]", b"{}", b"\xff"])
def test_compare_with_malformed_settings_file_names_the_file(
    content: bytes, data: str, tmp_path: Path, capsys: Captured
) -> None:
    (tmp_path / "terms.json").write_bytes(content)
    options = ["--data", data, "--model", "mlp:16-4-3", "--workers", "2", "--batch-size", "5"]
    message = error_message_of(capsys, 1, "compare", *options, "--out", str(tmp_path))
    assert message == f"Cannot read {tmp_path / 'terms.json'}. Choose another --out, or delete {tmp_path}."


# --- User code, data and options


@pytest.mark.parametrize("place", ["module", "function"])
def test_sys_exit_in_user_model_code_gives_usage_error(
    place: str, data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(f"ending_{place}.py").write_text(
        "import sys\ndef net():\n    sys.exit(0)\n" + ("sys.exit(0)\n" if place == "module" else "")
    )
    message = error_message_of(capsys, 2, "train", "--data", data, "--model", f"ending_{place}:net", "--out", "out")
    assert "raised SystemExit (0) in" in message
    assert not Path("out").exists()


@pytest.mark.slow
def test_non_array_members_of_npz_archive_are_ignored(data: str, run: Path, tmp_path: Path, capsys: Captured) -> None:
    with zipfile.ZipFile(data, "a") as archive:
        archive.writestr("readme.txt", b"hello")
    assert train(data, tmp_path / "again") == 0
    assert_same_result(run, tmp_path / "again")
    with zipfile.ZipFile(tmp_path / "no.npz", "w") as archive:
        archive.writestr("x", b"hello")
    assert "Cannot identify the features in" in error_message_of(capsys, 1, "train", "--data", str(tmp_path / "no.npz"))


def test_data_path_with_unknown_home_directory_is_rejected(capsys: Captured) -> None:
    message = error_message_of(capsys, 2, "train", "--data", "~nobody-of-that-name/x.npz")
    assert message == "Cannot find the home directory in ~nobody-of-that-name/x.npz. Pass the path without ~."


@pytest.mark.parametrize("label", [2**63 - 1, 2**62, 1e300, -1e300])
def test_huge_label_is_rejected_with_its_row_number(label: float, tmp_path: Path, capsys: Captured) -> None:
    labels = np.arange(EXAMPLES, dtype=np.int64 if isinstance(label, int) else np.float64) % 3
    labels[7] = label
    data = write_data(tmp_path, x=np.zeros((EXAMPLES, WIDTH), np.float32), y=labels)
    message = error_message_of(capsys, 1, "train", "--data", data)
    assert message.startswith("Row 7 of the label array of")
    assert f"has the label {labels[7]}, which is too large" in message


@pytest.mark.parametrize("option", ["--config", "--preset", "--resume"])
def test_empty_option_value_is_rejected_instead_of_using_default(option: str, capsys: Captured) -> None:
    assert error_message_of(capsys, 2, "train", option, "")


def test_boolean_for_integer_option_in_config_is_rejected(tmp_path: Path, capsys: Captured) -> None:
    (tmp_path / "yes.toml").write_text("[training]\nepochs = true\n")
    message = error_message_of(capsys, 2, "train", "--config", str(tmp_path / "yes.toml"))
    assert message.endswith("Invalid value epochs = True (this option does not take a boolean).")


def test_evaluate_with_corrupt_data_json_names_the_file(run: Path, capsys: Captured) -> None:
    (run / "data.json").write_text("{")
    message = error_message_of(capsys, 1, "evaluate", str(run))
    assert message == f"Cannot read {run / 'data.json'}. Delete it to use the data without checking them."


def test_data_json_records_number_of_training_examples(run: Path) -> None:
    assert json.loads((run / "data.json").read_text())["sketch"]["examples"] == 48
