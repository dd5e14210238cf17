"""Launching: shares of cores, texts for all ranks, and how an mpirun is waited for."""

import os
import pty
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from anabranch.comm.simulated import SimulatedWorld
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import RunLost
from anabranch.utils.cores import choose_thread_count, compute_core_share
from anabranch.utils.launch import ExitReport, MpirunResult, mpirun_command, report_run_directory, run_local, supervise


def test_short_steps_get_one_thread_and_long_ones_all_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    assert choose_thread_count(parameters=150_000, batch=22, cores=8) == 1
    assert choose_thread_count(parameters=1_600_000, batch=125, cores=8) == 8


@pytest.mark.parametrize(
    ("users", "share"),
    [
        ([1], 1),  # bound to a core of its own
        ([1, 1, 1, 1], 4),  # four cores for each task
        ([2, 2, 2, 2], 2),  # two ranks that may run anywhere on four cores
        ([3, 3, 3, 3], 1),
        ([3, 3, 3], 1),  # three thirds are one, not 0.999…
        ([40, 40], 1),  # oversubscribed
    ],
)
def test_cores_are_shared_out_among_those_that_may_use_them(users: list[int], share: int) -> None:
    assert compute_core_share(users) == share


@pytest.mark.parametrize("text", ["", "runs/digits", "Größe/日本"])
def test_a_text_reaches_all_ranks(text: str) -> None:
    assert SimulatedWorld(3).run(lambda comm: broadcast_text(comm, text if comm.rank == 0 else "")) == [text] * 3


@pytest.mark.processes
@pytest.mark.parametrize(
    ("version", "tolerant", "named"),
    [
        ("mpirun (Open MPI) 5.0.11", True, True),
        ("mpirun (Open MPI) 4.1.4", False, False),
        ("HYDRA build", False, False),
    ],
)
def test_an_mpirun_beside_python_gets_what_its_version_knows(
    version: str, tolerant: bool, named: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Open MPI 4 ends at the option --with-ft, and at the component `sm` of its successor."""
    beside = tmp_path / "mpirun"
    beside.write_text(f"#!/bin/sh\necho '{version}'\n")
    beside.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    command = mpirun_command(str(beside), 2, str(tmp_path), fault_tolerant=True)
    assert command[:3] == [str(beside), "-n", "2"]
    assert ("--with-ft" in command, "self,sm,tcp" in command) == (tolerant, named)


@pytest.mark.processes
def test_on_a_terminal_mpirun_passes_on_what_is_no_whole_line(tmp_path: Path) -> None:
    """A bar that moves is one line until its task is over."""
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
        f"sys.exit(subprocess.run([*command, sys.executable, {str(tmp_path / 'rank.py')!r}], timeout=60).returncode)\n"
    )
    ours, its = pty.openpty()
    launcher = subprocess.Popen([sys.executable, str(tmp_path / "launcher.py")], stdin=its, stdout=its, stderr=its)
    os.close(its)
    said = b""
    with suppress(OSError):  # the terminal's end, once nobody writes there
        while more := os.read(ours, 1024):
            said += more
            if said.endswith(b"half a line"):
                answer.touch()
    os.close(ours)
    assert (launcher.wait(), said.split()) == (0, b"half a line and its end".split())


@pytest.mark.processes
@pytest.mark.parametrize("stubborn", [False, True])
def test_an_mpirun_that_hangs_after_a_rank_has_reported_is_stopped(stubborn: bool, tmp_path: Path) -> None:
    deaf = "signal.signal(signal.SIGTERM, signal.SIG_IGN);" if stubborn else ""
    program = f"import pathlib, signal, time; {deaf} pathlib.Path('report').write_text('1'); time.sleep(100)"
    begin = time.monotonic()
    ending = supervise(
        ["env", "-C", str(tmp_path), sys.executable, "-c", program], os.environ, tmp_path / "report", patience=0.2
    )
    assert ending.code == (-9 if stubborn else -15)
    assert time.monotonic() - begin < 50


def test_a_rank_on_another_machine_than_the_launcher_speaks_for_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ANABRANCH_REPORT", str(tmp_path / "not here" / "report"))
    report_run_directory(tmp_path)
    ExitReport(0).send()
    assert capfd.readouterr().err == ""
    ExitReport(1, "anabranch: the disk is full").send()
    assert capfd.readouterr().err == "anabranch: the disk is full\n"


@pytest.mark.processes
def test_what_mpirun_says_is_kept_apart_from_what_the_ranks_say(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    frame = "-" * 30
    said = f"of a rank\\n{frame}\\nof mpirun\\n{frame}\\n"
    ending = supervise(["sh", "-c", f"printf '{said}' >&2; exit 3"], os.environ, tmp_path / "report")
    assert (ending.code, ending.signals) == (3, 0)
    assert ending.diagnostics == f"{frame}\nof mpirun\n{frame}\n"
    assert capfd.readouterr().err == "of a rank\n"


def test_a_rank_that_dies_after_a_ctrl_c_leaves_nothing_to_restart(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    signals = 0

    def ended(_command: object, _environment: object, report: Path, **_: object) -> MpirunResult:
        report.write_text("1 rank 1\nanabranch: rank 1 is lost")
        return MpirunResult(1, "", signals)

    monkeypatch.setattr("anabranch.utils.launch.supervise", ended)
    with pytest.raises(RunLost, match="rank 1 is lost"):
        run_local(2, [])
    signals = 1
    assert run_local(2, []) == 1
    assert capfd.readouterr().err == "anabranch: rank 1 is lost\n"
