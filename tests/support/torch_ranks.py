"""Helpers that run programs on torch.distributed ranks, with torchrun or as `anabranch train --backend torch` does."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from time_limits import scale_timeout


def make_torchrun_command(ranks: int) -> list[str]:
    """Return a torchrun command whose ranks are the warm Python. Python's arguments follow it."""
    from warm_python import python

    local = ["--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", str(ranks)]
    return [sys.executable, "-m", "torch.distributed.run", *local, "--no-python", python()]


def run_torch(
    ranks: int, command: Sequence[str], scratch: Path, seconds: int = 200
) -> subprocess.CompletedProcess[str]:
    """Run Python with the arguments `command` on `ranks` ranks, which rendezvous in `scratch`."""
    from warm_python import python  # imported late, because ranks import this module too

    rank_command = [python(), *command]  # The warm Python adds a variable to the environment when it starts.
    environment = os.environ | {"ANABRANCH_REPORT": str(scratch / f"report-{ranks}"), "OMP_NUM_THREADS": "1"}
    start = ["timeout", "-k", "5", str(scale_timeout(seconds))]
    start += [sys.executable, "-m", "anabranch.utils.ranks", str(ranks)]
    return subprocess.run([*start, *rank_command], env=environment, capture_output=True, text=True, check=False)
