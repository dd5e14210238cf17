"""A helper that runs programs on torch.distributed ranks, as `anabranch train --backend torch` does."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path


def run_torch(
    ranks: int, command: Sequence[str], scratch: Path, seconds: int = 200
) -> subprocess.CompletedProcess[str]:
    """Run Python with the arguments `command` on `ranks` ranks, which rendezvous in `scratch`."""
    from warm_python import python  # imported late, because ranks import this module too

    environment = os.environ | {"ANABRANCH_REPORT": str(scratch / f"report-{ranks}"), "OMP_NUM_THREADS": "1"}
    start = ["timeout", "-k", "5", str(seconds), sys.executable, "-m", "anabranch.utils.ranks", str(ranks)]
    return subprocess.run([*start, python(), *command], env=environment, capture_output=True, text=True, check=False)
