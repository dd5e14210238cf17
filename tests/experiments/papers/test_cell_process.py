"""The subprocess that executes one run of an experiment."""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import forkserver
from pathlib import Path

import pytest
from time_limits import scale_timeout

from anabranch.experiments.process import SINGLE_THREAD_ENV, CellProcess
from anabranch.utils.platforms import IS_LINUX

ENDLESS = ("train", "--data", "digits", "--model", "mlp:64-10", "--epochs", "1000000", "--threads", "1")


def test_subprocess_reports_exit_code_and_stderr(tmp_path: Path) -> None:
    succeeding, failing = CellProcess(["--version"], tmp_path / "well"), CellProcess(["trian"], tmp_path / "wrong")
    assert (succeeding.wait(), succeeding.read_stderr()) == (0, "")
    assert failing.wait() == 2
    assert failing.read_stderr() == "anabranch: Unknown command 'trian'. Did you mean 'train'?\n"
    assert succeeding.has_exited(0)
    succeeding.kill()  # Must not signal another process that has reused the PID.
    succeeding.terminate()


@pytest.mark.skipif(not IS_LINUX, reason="Only Linux uses a fork server.")
def test_exit_code_is_kept_when_another_subprocess_starts_at_that_moment(tmp_path, monkeypatch):
    read, is_reading, has_started = forkserver.read_signed, threading.Event(), threading.Event()

    def read_late(descriptor):
        if not is_reading.is_set():
            is_reading.set()
            has_started.wait(1)  # times out if the start waits for this read, as it should
        return read(descriptor)

    first = CellProcess(["--version"], tmp_path / "first")
    monkeypatch.setattr(forkserver, "read_signed", read_late)
    with ThreadPoolExecutor(1) as pool:
        code = pool.submit(first.wait)
        assert is_reading.wait(scale_timeout(100))
        second = CellProcess(["trian"], tmp_path / "second")
        has_started.set()
        assert (code.result(), second.wait()) == (0, 2)


def test_sigkill_ends_subprocess_and_sigterm_stops_it_gracefully(tmp_path: Path) -> None:
    killed = CellProcess([*ENDLESS, "--out", str(tmp_path / "killed")], tmp_path / "killed.txt")
    terminated = CellProcess([*ENDLESS, "--out", str(tmp_path / "terminated")], tmp_path / "terminated.txt")
    assert not killed.has_exited(0)
    killed.kill()
    assert killed.wait() == -signal.SIGKILL
    wait_for(tmp_path / "terminated/steps.jsonl")
    terminated.terminate()
    assert terminated.wait() == 128 + signal.SIGTERM
    assert "Stopped by a signal in training" in terminated.read_stderr()


def test_subprocess_has_its_own_session_so_ctrl_c_does_not_reach_it(tmp_path: Path) -> None:
    """Ctrl-C goes to the whole process group, and the runner forwards it, so the subprocess would get it twice."""
    cell = CellProcess([*ENDLESS, "--out", str(tmp_path / "run")], tmp_path / "stderr.txt")
    try:
        wait_for(tmp_path / "run/steps.jsonl")
        assert os.getsid(cell.pid) == cell.pid != os.getsid(0)
    finally:
        cell.kill()
        cell.wait()


def wait_for(path: Path) -> None:
    deadline = time.monotonic() + scale_timeout(100)
    while not path.exists():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_subprocess_inherits_cwd_and_environment_and_leaves_the_parent_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "7")
    monkeypatch.setenv("ANABRANCH_DATA", "nowhere")
    cell = CellProcess(["train", "--data", "./gone"], Path("stderr.txt"))
    assert cell.wait() == 2
    assert cell.read_stderr() == "anabranch: Data path gone does not exist. Pass an existing file or directory.\n"
    assert os.environ["OMP_NUM_THREADS"] == "7"
    assert set(SINGLE_THREAD_ENV.values()) == {"1"}
    mnist = CellProcess(["train", "--data", "mnist"], Path("stderr.txt"))
    assert mnist.wait() != 0
    assert "nowhere" in mnist.read_stderr()
