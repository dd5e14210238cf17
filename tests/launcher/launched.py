"""Runs of `anabranch host` and `join` as a user starts them, each in a folder and with a log."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
from site_threads import wait_until
from time_limits import scale_timeout

HERE = Path(__file__).parent
LOOPBACK = ("--listen", "127.0.0.1:0")
UNCHECKED = ("--no-check", *LOOPBACK)
PYTHON = sys.executable


class Run:
    def __init__(self, folder, arguments, environment=None, stdin=subprocess.DEVNULL):
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self._log = folder / f"run-{len([*folder.glob('run-*.log')])}.log"
        path = os.pathsep.join([str(Path(PYTHON).parent), os.environ["PATH"]])
        variables = os.environ | {"OMP_NUM_THREADS": "1", "PATH": path, "HF_HUB_OFFLINE": "1", **(environment or {})}
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                list(map(str, arguments)), stdin=stdin, stdout=log, stderr=log, cwd=folder, env=variables
            )

    @property
    def output(self):
        return self._log.read_text(encoding="utf-8", errors="replace")

    def await_text(self, text, count=1):
        with suppress(AssertionError):
            wait_until(lambda: self.output.count(text) >= count or self.process.poll() is not None, 150)
        assert self.output.count(text) >= count, self.output[-3000:]

    def read_token(self):
        return self.read_tokens(1)[0]

    def read_tokens(self, count):
        self.await_text("  anabranch join ", count)
        pattern = re.compile(r"  anabranch join (\S+)\n")
        wait_until(lambda: len(pattern.findall(self.output)) >= count)  # The line's end may be written separately.
        return pattern.findall(self.output)[:count]

    def finish(self, code=0):
        """Wait for the exit `code`, and return the output."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(scale_timeout(200))
        assert self.process.returncode == code, self.output[-3000:]
        return self.output

    def kill(self):
        """Kill the launcher alone, and wait until its command has gone too."""
        descendants = psutil.Process(self.process.pid).children(recursive=True)
        self.process.kill()
        self.process.wait()
        wait_until(lambda: not any(map(is_running, descendants)), 30)


def skip_progress(output):
    """Return `output` without the lines that a check prints on a busy machine."""
    return re.sub(r"^anabranch: Checking, \d+ s: .*\n", "", output, flags=re.MULTILINE)


def is_running(process):
    with suppress(psutil.Error):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def make_starter(request, tmp_path):
    """Return a function that starts `anabranch ARGUMENTS`, or another `program`, in the folder `place`."""

    def start(*arguments, place="host", environment=None, program=(PYTHON, "-m", "anabranch")):
        run = Run(tmp_path / place, [*program, *arguments], environment)
        request.addfinalizer(run.process.wait)
        request.addfinalizer(run.process.kill)
        return run

    return start
