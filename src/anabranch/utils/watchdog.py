"""A watchdog process that kills a frozen rank.

Fault-tolerant MPI survives a dead rank, but not a frozen one. A thread of the watched process writes a heartbeat to a
pipe. A process that uses CPU time counts as alive even if that thread is starved. The watchdog counts its own
one-second timeouts instead of reading the clock, so a job that is suspended together with its watchdog is not killed.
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
def running_watchdog() -> Iterator[None]:
    """Start a watchdog that kills this process if it freezes inside the block."""
    done = threading.Event()
    with subprocess.Popen(
        [sys.executable, "-I", __file__, str(os.getpid())], stdin=subprocess.PIPE, bufsize=0
    ) as child:

        def send_heartbeats() -> None:
            with suppress(OSError, ValueError):
                while child.stdin and not done.wait(0.5):
                    child.stdin.write(b".")

        threading.Thread(target=send_heartbeats, daemon=True).start()
        try:
            yield
        finally:
            done.set()
            child.kill()


def _watch(pid: int) -> None:
    silent, cpu_time = 0, _read_cpu_time(pid)
    while silent < SILENT_SECONDS:
        readable = select.select([0], [], [], 1.0)[0]
        if readable and not os.read(0, 4096):
            return
        previous, cpu_time = cpu_time, _read_cpu_time(pid)
        silent = 0 if readable or cpu_time != previous else silent + 1
    print(f"anabranch: Killing process {pid}, which has not responded for {SILENT_SECONDS} s.", file=sys.stderr)
    os.kill(pid, signal.SIGKILL)


def _read_cpu_time(pid: int) -> list[str]:
    """Return the CPU time counters of process `pid` as raw text, to detect whether the process is still running."""
    if not Path("/proc/self/stat").exists():  # macOS
        return subprocess.run(["ps", "-o", "time=", "-p", str(pid)], capture_output=True, text=True).stdout.split()
    return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[11:13]


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):  # launchers send these to a rank's process group
        signal.signal(number, signal.SIG_IGN)
    with suppress(OSError):  # the parent has exited
        _watch(int(sys.argv[1]))
