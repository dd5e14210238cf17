"""Starts ranks as processes of this machine: `python -m anabranch.utils.ranks 4 COMMAND…`. What mpirun is for MPI.

A SIGUSR1 goes to all of them; a SIGTERM kills them. When one fails, the others notice and end; those that compute for
too long before they do are killed.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from anabranch.utils.launch_info import REPORT, STORE

LOOK_SECONDS = 0.05  # between two looks whether one has ended
GRACE_SECONDS = 10.0  # for the others to end by themselves


def main(arguments: Sequence[str]) -> int:
    """Run the command on so many ranks; return the exit code of the first that fails, or 0."""
    size, command = int(arguments[0]), arguments[1:]
    store = Path(os.environ[REPORT]).with_suffix(".store")
    ranks: list[subprocess.Popen[bytes]] = []
    signal.signal(signal.SIGUSR1, lambda number, _: _signal(ranks, number))
    signal.signal(signal.SIGTERM, lambda *_: _signal(ranks, signal.SIGKILL))
    for rank in range(size):
        place = {"RANK": str(rank), "WORLD_SIZE": str(size), "LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(size)}
        ranks.append(subprocess.Popen(command, env=os.environ | place | {STORE: str(store)}))
    code = _first_failure(ranks)
    # Above 128 all have agreed to stop, and some may still be saving.
    _end(ranks, None if code > 128 else GRACE_SECONDS)
    return code if code >= 0 else 128 - code


def _first_failure(ranks: Sequence[subprocess.Popen[bytes]]) -> int:
    """The exit code of the first that ends badly, as Popen has it; 0: all have ended well."""
    while True:
        codes = [rank.poll() for rank in ranks]
        if bad := [code for code in codes if code]:
            return bad[0]
        if None not in codes:
            return 0
        time.sleep(LOOK_SECONDS)


def _end(ranks: Sequence[subprocess.Popen[bytes]], seconds: float | None) -> None:
    """Wait for all, and kill those that take longer than `seconds`."""
    until = None if seconds is None else time.monotonic() + seconds
    for rank in ranks:
        try:
            rank.wait(None if until is None else max(0.0, until - time.monotonic()))
        except subprocess.TimeoutExpired:
            rank.kill()
            rank.wait()


def _signal(ranks: Sequence[subprocess.Popen[bytes]], number: int) -> None:
    for rank in ranks:
        rank.send_signal(number)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
