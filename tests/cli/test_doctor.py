"""The command `anabranch doctor`: output, JSON file and exit code."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from cli_helpers import error_message_of

from anabranch.cli.main import main

Captured = pytest.CaptureFixture[str]


@pytest.mark.processes
def test_doctor_command_prints_the_same_results_as_its_json_file(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The exit code also agrees with the number of problems."""
    monkeypatch.delenv("ANABRANCH_DATA", raising=False)
    code = main(["doctor", "--no-self-test", "--json", str(tmp_path / "new" / "doctor.json")])
    lines = capsys.readouterr().out.splitlines()
    content = json.loads((tmp_path / "new" / "doctor.json").read_text())
    assert code == (content["problems"] > 0)
    states = [finding["state"] for finding in content["findings"]]
    assert content["problems"] == states.count("problem")
    shown = [line.split()[0] for line in lines if line.startswith(("ok ", "note ", "problem "))]
    assert shown == states
    assert lines[-1] == f"written to {tmp_path}/new/doctor.json"
    assert any(line.startswith("note     MPI self-test  skipped: --no-self-test") for line in lines)
    assert {"torch", "cores", "mpi", "self_test"} <= set(content["seen"])
    assert max(len(line) for line in lines if "/" not in line) <= 80


@pytest.mark.processes
def test_doctor_exits_with_code_1_when_it_finds_a_problem(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path / "nowhere"))
    assert main(["doctor", "--no-self-test"]) == 1
    output = capsys.readouterr().out
    assert "problem  data" in output
    assert "→ Create it, or unset the variable." in output
    assert "1 problem" in output.splitlines()[-1]


@pytest.mark.processes
def test_doctor_runs_remaining_checks_when_torch_import_fails(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('libgomp.so.1: cannot open shared object file')\n")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])}
    command = [sys.executable, "-m", "anabranch", "doctor", "--json", str(tmp_path / "doctor.json")]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (1, "")
    assert "problem  torch          cannot be imported (libgomp.so.1" in result.stdout
    assert "ok       MPI library" in result.stdout
    assert "skipped: torch cannot be imported" in result.stdout
    assert json.loads((tmp_path / "doctor.json").read_text())["problems"] == 1


def test_doctor_under_mpirun_is_usage_error(capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.cli.doctor.count_mpi_ranks", lambda: 1)
    assert "without mpirun or srun" in error_message_of(capsys, 2, "doctor")


def test_doctor_help_shows_example_command(capsys: Captured) -> None:
    assert main(["doctor", "--help"]) == 0
    assert "anabranch doctor --json doctor.json" in capsys.readouterr().out
