"""A description of the environment of a run: package versions, hardware and git commit."""

import platform
import subprocess
import sys
import time
from importlib import metadata
from pathlib import Path
from typing import Any

from anabranch import __version__
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.platforms import CPU_INFO

PACKAGES = ("torch", "numpy", "numba", "mpi4py")
GIT_SECONDS = 5.0  # a repository on a slow network must not hold up a run


def collect_environment() -> dict[str, Any]:
    """Return the package versions, hardware and git commit to record in `environment.json` and `results.json`.

    Unknown values are None. `mpi` is the name and version of the loaded MPI library, if any. `commit`
    is that of the working directory, and ends in "-dirty" if tracked files have uncommitted changes.
    """
    return {
        "anabranch": __version__,
        "python": platform.python_version(),
        **{name: _version(name) for name in PACKAGES},
        "mpi": _mpi_library(),
        "system": f"{platform.system()} {platform.release()}",
        "machine": platform.machine(),
        "processor": get_processor_name(),
        "host": platform.node(),
        "cores": count_usable_cores(),
        "commit": get_git_commit(Path.cwd()),
        "began": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
    }


def get_git_commit(folder: Path) -> str | None:
    """Return the git commit checked out in `folder`, or None if it is not in a repository or git is unavailable."""
    command = ["git", "--no-optional-locks", "describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"]
    try:
        result = subprocess.run(command, cwd=folder, capture_output=True, check=False, timeout=GIT_SECONDS)
    except (OSError, subprocess.TimeoutExpired):
        return None
    return result.stdout.decode(errors="replace").strip() or None


def _version(package: str) -> str | None:
    # The metadata of PyPI's torch lacks the build, such as +cu132.
    if version := getattr(sys.modules.get(package), "__version__", None):
        return str(version)
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def _mpi_library() -> str | None:
    """Return the MPI library's version string, or None if mpi4py is not loaded. Importing it would initialize MPI."""
    loaded = sys.modules.get("mpi4py.MPI")
    if loaded is None:
        return None
    return str(loaded.Get_library_version()).replace("\0", "").strip().splitlines()[0]


def get_processor_name(cpuinfo: Path = CPU_INFO) -> str | None:
    """Return the processor's name or, on ARM, the implementer and part numbers of each kind of core."""
    try:
        lines = cpuinfo.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return platform.processor() or None
    values: dict[str, list[str]] = {}
    for line in lines:
        key, _, value = line.partition(":")
        values.setdefault(key.strip(), []).append(value.strip())
    # ARM comes first: its model name, if there is one, is the same for all processors of an architecture.
    if arm_cores := set(zip(values.get("CPU implementer", ()), values.get("CPU part", ()), strict=False)):
        return ", ".join(f"ARM implementer {implementer} part {part}" for implementer, part in sorted(arm_cores))
    return next((values[key][0] for key in ("model name", "cpu", "uarch") if key in values), None)  # x86, POWER, RISC-V
