"""Kills its parent when that stands still, for MPI goes on without a dead process, but waits for a frozen one.

A thread of the parent writes a heartbeat to a pipe. A parent that uses the processor lives, even if that thread gets no
turn. Silent seconds are counted, not timed, so a job that is suspended with its watchdog comes to no harm.
"""

import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SILENT_SECONDS = 6


@contextmanager
def watched() -> Iterator[None]:
    """Have this process killed if it freezes meanwhile."""
    over = threading.Event()
    with subprocess.Popen([sys.executable, "-I", __file__, str(os.getpid())], stdin=subprocess.PIPE, bufsize=0) as dog:

        def beat() -> None:
            with suppress(OSError, ValueError):
                while dog.stdin and not over.wait(0.5):
                    dog.stdin.write(b".")

        threading.Thread(target=beat, daemon=True).start()
        try:
            yield
        finally:
            over.set()
            dog.kill()


def _watch(pid: int) -> None:
    silent, used = 0, _ticks(pid)
    while silent < SILENT_SECONDS:
        heard = select.select([0], [], [], 1.0)[0]
        if heard and not os.read(0, 4096):
            return
        before, used = used, _ticks(pid)
        silent = 0 if heard or used != before else silent + 1
    print(f"anabranch: process {pid} has stood still for {SILENT_SECONDS} s, and is killed", file=sys.stderr)
    os.kill(pid, signal.SIGKILL)


def _ticks(pid: int) -> list[str]:
    """Its time on the processor."""
    if not Path("/proc/self/stat").exists():  # macOS
        return subprocess.run(["ps", "-o", "time=", "-p", str(pid)], capture_output=True, text=True).stdout.split()
    return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[11:13]


if __name__ == "__main__":
    for stopping in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):  # which launchers send to all of a rank's group
        signal.signal(stopping, signal.SIG_IGN)
    with suppress(OSError):  # the parent is gone
        _watch(int(sys.argv[1]))
