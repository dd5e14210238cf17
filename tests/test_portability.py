"""The commands that laptops need: on this system and, on Linux, in imitations of macOS and Windows."""

import functools
import importlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from time_limits import scale_timeout

pytestmark = [pytest.mark.processes, pytest.mark.timeout(scale_timeout(900))]

SUPPORT = Path(__file__).parent / "support"
IMITATED = ("darwin", "win32") if sys.platform == "linux" else ()
SYSTEMS = (sys.platform, *IMITATED)
with_windows = pytest.mark.skipif("win32" not in SYSTEMS, reason="needs Windows, or Linux to imitate it")


def make_imitation(system, processes):
    """Return the environment in which Python imitates `system`. `processes` is an empty folder."""
    paths = [str(SUPPORT / "other_systems"), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {
        "PYTHONPATH": os.pathsep.join(paths),
        "IMITATED_SYSTEM": system,
        "IMITATED_PROCESSES": str(processes),
        "PYTHONWARNDEFAULTENCODING": "1",
    }


@pytest.mark.skipif(not IMITATED, reason="needs Linux")
@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("import fcntl", "ModuleNotFoundError"),
        ("os.sched_getaffinity(0)", "AttributeError"),
        ("os.stat('/proc/stat')", "FileNotFoundError"),
        ("os.mkdir('a:b')", "OSError"),
        ("file = open('a', 'wb'); os.remove('a')", "PermissionError"),
    ],
)
def test_imitation_of_windows_refuses_what_windows_refuses(code, error, tmp_path, tmp_path_factory):
    command = [sys.executable, "-c", f"__package__ = 'anabranch'; import os; {code}"]
    environment = make_imitation("win32", tmp_path_factory.mktemp("processes"))
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stderr.splitlines()[-1].startswith(error)


@pytest.fixture(scope="module")
def seen_on(tmp_path_factory):
    """A function that returns what `laptop_session.py` sees on a system."""

    @functools.cache
    def run_session(system):
        folder, environment = tmp_path_factory.mktemp(system), dict(os.environ)
        if system in IMITATED:
            environment = make_imitation(system, tmp_path_factory.mktemp("processes"))
        if system == "win32":
            del environment["ANABRANCH_PAGES"]  # Reports take seconds, so only one system writes them.
        python = sys.executable
        if system == "linux":  # An imitation needs a new Python, because it changes what Anabranch imports.
            python = importlib.import_module("warm_python").python()
        command = [python, SUPPORT / "laptop_session.py", system]
        return folder, subprocess.run(command, cwd=folder, env=environment, capture_output=True, errors="replace")

    def read_session(system):
        folder, done = run_session(system)
        assert done.returncode == 0, done.stderr
        return json.loads((folder / "seen.json").read_text(encoding="utf-8"))

    return read_session


def test_commands_give_results_on_this_system(seen_on):
    results = seen_on(sys.platform)["results"]
    assert [len(results[command]) for command in ("train", "simulate")] == [2, 2]
    assert len(results["compare"]) >= 2
    assert results["predict"].count("\n") == 101
    assert "chêne" in results["predict"]
    assert "diloco" in results["plan"]


# An imitation is long, because neither it nor its subprocesses can use the warm Python.
@pytest.mark.parametrize("system", IMITATED)
def test_commands_give_the_same_weights_and_predictions_as_on_linux(seen_on, system):
    expected, results = seen_on("linux")["results"], seen_on(system)["results"]
    assert results == expected


@pytest.mark.parametrize("system", SYSTEMS)
def test_run_resumes_after_ctrl_c_and_deletes_its_old_checkpoints(seen_on, system):
    whole = seen_on(sys.platform)["resume"]["whole"]
    assert len(whole) == 1
    assert seen_on(system)["resume"] == {"whole": whole, "resumed": whole, "checkpoints": 2}


@with_windows
def test_commands_write_their_reports_on_windows(seen_on):
    assert seen_on("win32")["reports"] == ["asynchronous", "comparison", "plan", "single", "sweep"]


@with_windows
def test_subprocess_holds_its_lock_and_stops_with_a_checkpoint_on_windows(seen_on):
    assert seen_on("win32")["stop"] == {"code": 128 + signal.SIGTERM, "locked": [True, True, False], "saved": True}


@with_windows
def test_real_processes_are_refused_on_windows_and_doctor_only_notes_that(seen_on):
    seen = seen_on("win32")["processes"]
    assert "not supported on Windows. Use --backend simulated" in seen["error"]
    about_mpi = [finding["state"] for finding in seen["doctor"] if finding["name"].startswith(("MPI", "mpi"))]
    assert set(about_mpi) == {"note"}
