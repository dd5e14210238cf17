"""Helpers that run MPI programs from tests without leaving processes or files behind."""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from time_limits import scale_timeout

_COMPONENTS = {"pml": "ob1", "btl": "self,sm,tcp", "osc": "^ucx", "mpi_yield_when_idle": "1"}
FLAGS = ["--oversubscribe", "--bind-to", "none", *(w for item in _COMPONENTS.items() for w in ("--mca", *item))]


def find_mpirun() -> str | None:
    """Return the mpirun next to this Python or on PATH, or None if there is none."""
    bundled = Path(sys.executable).parent / "mpirun"
    return str(bundled) if bundled.exists() else shutil.which("mpirun")


def run_mpi(
    ranks: int,
    script: Path,
    arguments: Sequence[str],
    scratch: Path,
    extra: Sequence[str] = (),
    seconds: int = 200,
    runner: Sequence[str] = ("-m", "mpi4py"),
) -> subprocess.CompletedProcess[str]:
    """Run `script` on `ranks` ranks, for at most `seconds`, with its shared memory in `scratch`.

    `runner` holds the Python arguments that precede the script. The default, mpi4py's runner, aborts all ranks when
    one fails.
    """
    from warm_python import python  # imported late, because ranks import this module too

    mpirun = find_mpirun()
    assert mpirun is not None
    scratch_flags = [
        word
        for name in ("btl_sm_backing_directory", "osc_sm_backing_directory")
        for word in ("--mca", name, str(scratch))
    ]
    command = ["timeout", "-k", "5", str(scale_timeout(seconds))]
    command += [mpirun, "-n", str(ranks), *FLAGS, *scratch_flags, *extra]
    command += [python(), *runner, str(script), *arguments]
    allow_root = {f"{tool}_ALLOW_RUN_AS_ROOT{end}": "1" for tool in ("PRTE", "OMPI") for end in ("", "_CONFIRM")}
    environment = os.environ | allow_root | {"OMP_NUM_THREADS": "1"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
