"""Functions that collect facts about this machine and its MPI installation. They record failures instead of raising."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from anabranch.cli.diagnostics.checks import OPTIONAL, REQUIRED
from anabranch.cli.diagnostics.facts import (
    Cores,
    HostEnvironment,
    Installation,
    Library,
    Mpi,
    Mpirun,
    NumbaStatus,
    Storage,
    Torch,
)
from anabranch.errors import UsageError
from anabranch.utils.cores import get_cpu_limits
from anabranch.utils.launch import find_mpirun
from anabranch.utils.packages import is_installed
from anabranch.utils.platforms import DEV_SHM, PCI_DEVICES, SIGKILL, get_load_average, is_root, signal_group

GRACE = 2.0  # seconds between asking a command to end and killing it


@dataclass(frozen=True)
class CommandResult:
    """The exit code and output of a subprocess.

    Attributes:
        code: Exit code, or None if the command timed out and was stopped.
        output: Standard output.
        stderr: Standard error.
    """

    code: int | None
    output: str
    stderr: str

    @property
    def reason(self) -> str:
        """The first informative line of the standard error, or else of the standard output, up to 200 characters."""
        lines = [line.strip() for line in f"{self.stderr}\n{self.output}".splitlines()]
        return next((line[:200] for line in lines if line.strip("-=*\0 ")), "no output")


def run_with_timeout(
    command: Sequence[str], seconds: float, environment: Mapping[str, str] = os.environ
) -> CommandResult:
    """Run `command` with a timeout of `seconds`, and return its exit code and output.

    On a timeout or an interrupt, the command's whole process group is terminated, which may take a little longer.
    """
    # Files, not pipes: a grandchild that outlives the command would hold a pipe open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as stderr:
        try:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=stderr,
                env=dict(environment),
                start_new_session=True,
            )
        except OSError as error:
            return CommandResult(127, "", error.strerror or str(error))
        code = _wait_or_kill(process, seconds)
        texts = []
        for file in (output, stderr):
            file.seek(0)
            texts.append(file.read().decode(errors="replace"))
        return CommandResult(code, *texts)


def _wait_or_kill(process: subprocess.Popen[bytes], seconds: float) -> int | None:
    try:
        return process.wait(seconds)
    except subprocess.TimeoutExpired:
        return None
    finally:  # also runs after Ctrl-C
        for number in (signal.SIGTERM, SIGKILL):
            if process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    signal_group(process, number)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(GRACE)


SRUN_SECONDS = 5.0
TRIES = 5  # repeats of the short matmul benchmark; the best is used, because another process may interfere
NVIDIA, DISPLAY = "0x10de", "0x03"  # PCI vendor ID of NVIDIA, and PCI class prefix of display controllers

SECONDS = 10.0  # timeout for querying a program's version
AS_ROOT = {f"{tool}_ALLOW_RUN_AS_ROOT{end}": "1" for tool in ("PRTE", "OMPI") for end in ("", "_CONFIRM")}
VERSIONS = {  # patterns that match each launcher's --version output
    "Open MPI": r"\(Open MPI\) (\d[\w.]*)",
    "Intel MPI": r"Intel\(R\) MPI Library.*Version (\d[\w.]*)",
    "MPICH": r"HYDRA build details:\s+Version:\s+(\d[\w.]*)",
}


def inspect_installation() -> Installation:
    """Collect the versions of Python and of the required and optional packages."""
    packages: dict[str, str | None] = {}
    for name in (*REQUIRED, *OPTIONAL):
        try:
            packages[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            packages[name] = None
    if not is_installed("mpi4py"):  # One that cannot be found harms nothing, whatever its metadata says.
        packages["mpi4py"] = None
    return Installation(tuple(sys.version_info[:3]), sys.prefix, packages)


def inspect_torch() -> Torch:
    """Collect the version, build and GPU of torch, and measure its matmul speed."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # a CUDA build warns of a missing driver, which the checks report
            import torch

            from anabranch.training.device import measure_matmul_rates
            from anabranch.utils import gpus
            from anabranch.utils.portable import find_portable

            obstacle = gpus.find_obstacle()
            portable = find_portable()
            device = torch.cuda.get_device_name() if torch.cuda.is_available() else None
            rates = max((measure_matmul_rates() for _ in range(TRIES)), key=lambda rates: rates.float32)
    except Exception as error:  # a broken installation may raise anything
        return Torch(error=_summarize_error(error))
    cuda = None if torch.version.cuda is None else str(torch.version.cuda)
    return Torch(
        str(torch.__version__),
        cuda,
        device,
        torch.get_num_threads(),
        rates.float32,
        rates.bfloat16,
        rates.choice,
        obstacle=obstacle,
        portable=portable.type if portable else "",
    )


def inspect_numba() -> NumbaStatus:
    """Find the directory in which Numba caches compiled kernels."""
    try:
        from anabranch.kernels import momentum_step

        cache = momentum_step.dispatcher.stats.cache_path
    except Exception as error:  # a broken installation may raise anything
        return NumbaStatus(error=_summarize_error(error))
    return NumbaStatus(None if cache is None else str(cache))


def inspect_cores() -> Cores:
    """Collect the number of usable CPU cores, the CPU quota, the load average and OMP_NUM_THREADS."""
    allotted = get_cpu_limits()
    quota = min(allotted.quotas.values(), default=None)
    return Cores(len(allotted.cores), os.cpu_count() or 1, quota, get_load_average(), os.environ.get("OMP_NUM_THREADS"))


def inspect_environment() -> HostEnvironment:
    """Collect facts about the user, container, shared memory, Slurm and installed GPUs."""
    usage = shutil.disk_usage(DEV_SHM) if DEV_SHM.is_dir() and os.access(DEV_SHM, os.W_OK) else None
    srun = shutil.which("srun") is not None
    return HostEnvironment(
        root=is_root(),
        container=any(Path(sign).exists() for sign in ("/.dockerenv", "/run/.containerenv"))
        or "container" in os.environ,
        shared_memory=None if usage is None else (usage.total, usage.free),
        slurm_job=os.environ.get("SLURM_JOB_ID"),
        slurm_tasks=os.environ.get("SLURM_NTASKS"),
        srun=srun,
        srun_plugins=_list_srun_plugins() if srun else (),
        gpus=count_pci_gpus(PCI_DEVICES),
    )


def count_pci_gpus(bus: Path) -> int:
    """Count the NVIDIA GPUs in `bus`, a sysfs directory with one subdirectory per PCI device."""
    devices = bus.iterdir() if bus.is_dir() else ()
    device_ids = ((_read(device / "vendor").strip(), _read(device / "class").strip()) for device in devices)
    return sum(vendor == NVIDIA and device_class.startswith(DISPLAY) for vendor, device_class in device_ids)


def inspect_storage() -> Storage:
    """Locate the built-in datasets, and collect the free space and write permission of the working directory."""
    value, working_dir = os.environ.get("ANABRANCH_DATA") or None, Path.cwd()
    home = Path(value) if value is not None and Path(value).is_dir() else None
    return Storage(
        value,
        home is not None,
        _find_datasets(home),
        str(working_dir),
        os.access(working_dir, os.W_OK),
        shutil.disk_usage(working_dir).free,
    )


def _find_datasets(home: Path | None) -> dict[str, str] | None:
    try:
        from anabranch.data.downloads import find_coursera_digits, find_mnist, mnist_cache_dir
        from anabranch.data.formats.images.idx import has_idx_files
    except Exception:  # torch is broken, which another check reports
        return None
    cached = mnist_cache_dir() if has_idx_files(mnist_cache_dir()) else None
    locations = {
        "mnist": (home and find_mnist(home)) or cached,
        "coursera-digits": home and find_coursera_digits(home),
    }
    return {name: str(location) for name, location in locations.items() if location}


def _list_srun_plugins() -> tuple[str, ...]:
    result = run_with_timeout(["srun", "--mpi=list"], SRUN_SECONDS)
    lines = f"{result.output}\n{result.stderr}".replace("srun: ", "").splitlines()  # prefix of Slurm before 22.05
    return tuple(line.strip() for line in lines if line.strip() and len(line.split()) == 1)


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""


def _summarize_error(error: Exception) -> str:
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


def inspect_mpi() -> Mpi:
    """Identify the MPI library that mpi4py loads, the mpirun that Anabranch uses, and the mpirun on PATH."""
    try:
        launcher = _inspect_mpirun(find_mpirun())
    except UsageError:
        launcher = None
    path = shutil.which("mpirun")
    if launcher is not None and path == launcher.path:
        shell_launcher: Mpirun | None = launcher
    else:
        shell_launcher = None if path is None else _inspect_mpirun(path)
    return Mpi(_inspect_library(), launcher, shell_launcher)


def parse_mpirun_version(version_output: str) -> tuple[str, str]:
    """Parse the MPI vendor and version from the output of `mpirun --version`. Both are empty for an unknown vendor."""
    matches = ((vendor, re.search(pattern, version_output)) for vendor, pattern in VERSIONS.items())
    return next(((vendor, match.group(1)) for vendor, match in matches if match), ("", ""))


def _inspect_mpirun(path: str) -> Mpirun:
    result = run_with_timeout([path, "--version"], SECONDS, os.environ | AS_ROOT)
    if result.code is None:
        return Mpirun(path, error=f"did not report its version within {SECONDS:.0f} s")
    if result.code:
        return Mpirun(path, error=f"failed ({result.reason})")
    return Mpirun(path, *parse_mpirun_version(result.output))


def _inspect_library() -> Library:
    result = run_with_timeout([sys.executable, "-m", "anabranch.cli.diagnostics.library"], SECONDS)
    if result.code is None:
        return Library(error=f"loading timed out after {SECONDS:.0f} s")
    if result.code:  # the last line of a traceback says what happened
        return Library(error=(result.stderr.strip().splitlines() or [f"exit code {result.code}"])[-1][:200])
    return Library(**json.loads(result.output))
