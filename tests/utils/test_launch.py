"""Launching ranks: dividing cores, broadcasting text and supervising mpirun."""

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
from time_limits import scale_timeout

from anabranch.comm.simulated import SimulatedWorld
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import RunLost
from anabranch.utils.cores import choose_thread_count, compute_core_share
from anabranch.utils.launch import ExitReport, MpirunResult, mpirun_command, report_run_directory, run_local, supervise


def test_small_training_jobs_get_one_thread_and_large_ones_all_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    assert choose_thread_count(parameters=150_000, batch=22, cores=8) == 1
    assert choose_thread_count(parameters=1_600_000, batch=125, cores=8) == 8


@pytest.mark.parametrize(
    ("users", "share"),
    [
        ([1], 1),  # bound to a dedicated core
        ([1, 1, 1, 1], 4),  # four cores for each task
        ([2, 2, 2, 2], 2),  # two ranks that may run anywhere on four cores
        ([3, 3, 3, 3], 1),
        ([3, 3, 3], 1),  # three thirds must add up to 1, not 0.999…
        ([40, 40], 1),  # oversubscribed
    ],
)
def test_shared_cpu_cores_are_divided_equally_among_their_ranks(users: list[int], share: int) -> None:
    assert compute_core_share(users) == share


@pytest.mark.parametrize("text", ["", "runs/digits", "Größe/日本"])
def test_text_broadcast_from_rank_0_reaches_all_ranks(text: str) -> None:
    assert SimulatedWorld(3).run(lambda comm: broadcast_text(comm, text if comm.rank == 0 else "")) == [text] * 3


@pytest.mark.processes
@pytest.mark.parametrize(
    ("version", "has_ft_flag", "has_sm_component"),
    [
        ("mpirun (Open MPI) 5.0.11", True, True),
        ("mpirun (Open MPI) 4.1.4", False, False),
        ("HYDRA build", False, False),
    ],
)
def test_mpirun_command_uses_only_flags_that_the_mpi_version_supports(
    version: str, has_ft_flag: bool, has_sm_component: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Open MPI 4 rejects --with-ft and the `sm` component of Open MPI 5."""
    mpirun = tmp_path / "mpirun"
    mpirun.write_text(f"#!/bin/sh\necho '{version}'\n")
    mpirun.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    command = mpirun_command(str(mpirun), 2, str(tmp_path), fault_tolerant=True)
    assert command[:3] == [str(mpirun), "-n", "2"]
    assert ("--with-ft" in command, "self,sm,tcp" in command) == (has_ft_flag, has_sm_component)


@pytest.mark.processes
def test_rank_output_without_a_trailing_newline_reaches_the_terminal_immediately(tmp_path: Path) -> None:
    """A progress bar does not end its line until its task is finished."""
    answer = tmp_path / "seen"
    (tmp_path / "rank.py").write_text(
        "import pathlib, time\n"
        "print('half a line', end='', flush=True)\n"
        f"while not pathlib.Path({str(answer)!r}).exists():\n"
        "    time.sleep(0.05)\n"
        "print(' and its end')\n"
    )
    (tmp_path / "launcher.py").write_text(
        "import subprocess, sys\n"
        "from anabranch.utils.launch import find_mpirun, mpirun_command\n"
        f"command = mpirun_command(find_mpirun(), 1, {str(tmp_path)!r})\n"
        f"command += [sys.executable, {str(tmp_path / 'rank.py')!r}]\n"
        f"sys.exit(subprocess.run(command, timeout={scale_timeout(60)}).returncode)\n"
    )
    master, terminal = os.openpty()
    launcher = subprocess.Popen(
        [sys.executable, str(tmp_path / "launcher.py")], stdin=terminal, stdout=terminal, stderr=terminal
    )
    os.close(terminal)
    output = b""
    with suppress(OSError):  # raised when the last writer closes the terminal
        while chunk := os.read(master, 1024):
            output += chunk
            if output.endswith(b"half a line"):
                answer.touch()
    os.close(master)
    assert (launcher.wait(), output.split()) == (0, b"half a line and its end".split())


@pytest.mark.processes
@pytest.mark.parametrize("ignores_sigterm", [False, True])
def test_mpirun_is_killed_if_it_hangs_after_a_rank_has_exited(ignores_sigterm: bool, tmp_path: Path) -> None:
    setup = "signal.signal(signal.SIGTERM, signal.SIG_IGN);" if ignores_sigterm else ""
    program = f"import pathlib, signal, time; {setup} pathlib.Path('report').write_text('1'); "
    program += f"time.sleep({scale_timeout(100)})"
    begin = time.monotonic()
    result = supervise(
        ["env", "-C", str(tmp_path), sys.executable, "-c", program], os.environ, tmp_path / "report", patience=0.2
    )
    assert result.code == (-9 if ignores_sigterm else -15)
    assert time.monotonic() - begin < scale_timeout(50)


def test_rank_prints_its_error_to_stderr_if_it_cannot_write_the_exit_report_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ANABRANCH_REPORT", str(tmp_path / "not here" / "report"))
    report_run_directory(tmp_path)
    ExitReport(0).send()
    assert capfd.readouterr().err == ""
    ExitReport(1, "anabranch: the disk is full").send()
    assert capfd.readouterr().err == "anabranch: the disk is full\n"


@pytest.mark.processes
def test_mpirun_diagnostics_are_separated_from_rank_output(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    frame = "-" * 30
    stderr = f"of a rank\\n{frame}\\nof mpirun\\n{frame}\\n"
    result = supervise(["sh", "-c", f"printf '{stderr}' >&2; exit 3"], os.environ, tmp_path / "report")
    assert (result.code, result.signals) == (3, 0)
    assert result.diagnostics == f"{frame}\nof mpirun\n{frame}\n"
    assert capfd.readouterr().err == "of a rank\n"


@pytest.mark.skipif(sys.platform == "win32", reason="a site has one process there")
def test_rank_failure_after_ctrl_c_exits_instead_of_requesting_a_restart(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    signals = 0

    def fake_supervise(_command: object, _environment: object, report: Path, **_: object) -> MpirunResult:
        report.write_text("1 rank 1\nanabranch: rank 1 is lost")
        return MpirunResult(1, "", signals)

    monkeypatch.setattr("anabranch.utils.launch.supervise", fake_supervise)
    with pytest.raises(RunLost, match="rank 1 is lost"):
        run_local(2, [])
    signals = 1
    assert run_local(2, []) == 1
    assert capfd.readouterr().err == "anabranch: rank 1 is lost\n"
