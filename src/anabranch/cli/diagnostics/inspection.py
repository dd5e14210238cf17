"""Collection of facts about this machine and its MPI. A failure is recorded as a fact, not raised."""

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

from anabranch.cli.diagnostics.checks import NEEDED, OPTIONAL
from anabranch.cli.diagnostics.facts import (
    Compiled,
    Cores,
    Installation,
    Library,
    Mpi,
    Mpirun,
    Storage,
    Surroundings,
    Torch,
)
from anabranch.errors import UsageError
from anabranch.utils.cores import allotment
from anabranch.utils.launch import find_mpirun

GRACE = 2.0  # seconds between asking a command to end and killing it


@dataclass(frozen=True)
class Ended:
    """How a command ended.

    Attributes:
        code: its exit code; None where it took too long and was stopped.
        output: its standard output.
        complaints: its standard error.
    """

    code: int | None
    output: str
    complaints: str

    @property
    def reason(self) -> str:
        """The first words of what it complained about, or else said."""
        said = [line.strip() for line in f"{self.complaints}\n{self.output}".splitlines()]
        return next((line[:200] for line in said if line.strip("-=*\0 ")), "it said nothing")


def run_bounded(command: Sequence[str], seconds: float, environment: Mapping[str, str] = os.environ) -> Ended:
    """Run `command` for at most `seconds` and a little; it and its process group are killed then, or with this one."""
    # Files, not pipes: a grandchild that outlives the command would hold a pipe open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as complaints:
        try:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=complaints,
                env=dict(environment),
                start_new_session=True,
            )
        except OSError as error:
            return Ended(127, "", error.strerror or str(error))
        code = _waited(process, seconds)
        texts = []
        for file in (output, complaints):
            file.seek(0)
            texts.append(file.read().decode(errors="replace"))
        return Ended(code, *texts)


def _waited(process: subprocess.Popen[bytes], seconds: float) -> int | None:
    try:
        return process.wait(seconds)
    except subprocess.TimeoutExpired:
        return None
    finally:  # after a Ctrl-C, too
        for number in (signal.SIGTERM, signal.SIGKILL):
            if process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, number)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(GRACE)


SRUN_SECONDS = 5.0
TRIES = 5  # at the matrix products' speed, each of some hundredths of a second: another process may come between
BUS = Path("/sys/bus/pci/devices")
NVIDIA, DISPLAY = "0x10de", "0x03"  # vendor, and the beginning of the class of what draws, or could

SECONDS = 10.0  # for a program to say its version
AS_ROOT = {f"{tool}_ALLOW_RUN_AS_ROOT{end}": "1" for tool in ("PRTE", "OMPI") for end in ("", "_CONFIRM")}
VERSIONS = {  # of what the launchers print
    "Open MPI": r"\(Open MPI\) (\d[\w.]*)",
    "Intel MPI": r"Intel\(R\) MPI Library.*Version (\d[\w.]*)",
    "MPICH": r"HYDRA build details:\s+Version:\s+(\d[\w.]*)",
}


def look_at_installation() -> Installation:
    """Python and its packages."""
    packages: dict[str, str | None] = {}
    for name in (*NEEDED, *OPTIONAL):
        try:
            packages[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            packages[name] = None
    return Installation(tuple(sys.version_info[:3]), sys.prefix, packages)


def look_at_torch() -> Torch:
    """Its build, and the speed of its matrix products."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # a CUDA build without a driver warns of that, which is said below
            import torch

            from anabranch.training.device import measured_rates

            device = torch.cuda.get_device_name() if torch.cuda.is_available() else None
            rates = max((measured_rates() for _ in range(TRIES)), key=lambda rates: rates.float32)
    except Exception as error:  # a broken installation may raise anything
        return Torch(error=_reason(error))
    cuda = None if torch.version.cuda is None else str(torch.version.cuda)
    return Torch(
        str(torch.__version__), cuda, device, torch.get_num_threads(), rates.float32, rates.bfloat16, rates.choice
    )


def look_at_compiled() -> Compiled:
    """Where Numba keeps what it compiles."""
    try:
        from anabranch.kernels import momentum_step

        cache = momentum_step.machine.stats.cache_path
    except Exception as error:  # as above
        return Compiled(error=_reason(error))
    return Compiled(None if cache is None else str(cache))


def look_at_cores() -> Cores:
    """Processor cores, and who else uses them."""
    own = allotment()
    quota = min(own.quotas.values(), default=None)
    return Cores(len(own.cores), os.cpu_count() or 1, quota, os.getloadavg()[0], os.environ.get("OMP_NUM_THREADS"))


def look_around() -> Surroundings:
    """The user, shared memory, Slurm."""
    shared = Path("/dev/shm")
    usage = shutil.disk_usage(shared) if shared.is_dir() and os.access(shared, os.W_OK) else None
    srun = shutil.which("srun") is not None
    return Surroundings(
        root=os.geteuid() == 0,
        container=any(Path(sign).exists() for sign in ("/.dockerenv", "/run/.containerenv"))
        or "container" in os.environ,
        shared_memory=None if usage is None else (usage.total, usage.free),
        slurm_job=os.environ.get("SLURM_JOB_ID"),
        slurm_tasks=os.environ.get("SLURM_NTASKS"),
        srun=srun,
        srun_plugins=_srun_plugins() if srun else (),
        gpus=gpus_on(BUS),
    )


def gpus_on(bus: Path) -> int:
    """How many GPUs of NVIDIA are on a machine's bus, a folder for each device."""
    devices = bus.iterdir() if bus.is_dir() else ()
    kinds = ((_read(one / "vendor").strip(), _read(one / "class").strip()) for one in devices)
    return sum(vendor == NVIDIA and kind.startswith(DISPLAY) for vendor, kind in kinds)


def look_at_storage() -> Storage:
    """Data sets and disk."""
    value, here = os.environ.get("ANABRANCH_DATA") or None, Path.cwd()
    home = Path(value) if value is not None and Path(value).is_dir() else None
    return Storage(
        value, home is not None, _data_sets(home), str(here), os.access(here, os.W_OK), shutil.disk_usage(here).free
    )


def _data_sets(home: Path | None) -> dict[str, str] | None:
    try:
        from anabranch.data.downloads import cache, coursera_digits_in, mnist_in
        from anabranch.data.formats.pictures.idx import has_idx_files
    except Exception:  # torch is broken, which is said elsewhere
        return None
    kept = cache() if has_idx_files(cache()) else None
    places = {
        "mnist": (home and mnist_in(home)) or kept,
        "coursera-digits": home and coursera_digits_in(home),
    }
    return {name: str(place) for name, place in places.items() if place}


def _srun_plugins() -> tuple[str, ...]:
    ended = run_bounded(["srun", "--mpi=list"], SRUN_SECONDS)
    lines = f"{ended.output}\n{ended.complaints}".replace("srun: ", "").splitlines()  # as Slurm before 22.05 has them
    return tuple(line.strip() for line in lines if line.strip() and len(line.split()) == 1)


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""


def _reason(error: Exception) -> str:
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


def look_at_mpi() -> Mpi:
    """All of it."""
    try:
        launcher = _mpirun(find_mpirun())
    except UsageError:
        launcher = None
    path = shutil.which("mpirun")
    if launcher is not None and path == launcher.path:
        typed: Mpirun | None = launcher
    else:
        typed = None if path is None else _mpirun(path)
    return Mpi(_library(), launcher, typed)


def kind(said: str) -> tuple[str, str]:
    """Vendor and version that a launcher's --version names; both empty where it is none that is known."""
    found = ((vendor, re.search(pattern, said)) for vendor, pattern in VERSIONS.items())
    return next(((vendor, match.group(1)) for vendor, match in found if match), ("", ""))


def _mpirun(path: str) -> Mpirun:
    ended = run_bounded([path, "--version"], SECONDS, os.environ | AS_ROOT)
    if ended.code is None:
        return Mpirun(path, error=f"does not say its version within {SECONDS:.0f} s")
    if ended.code:
        return Mpirun(path, error=f"fails ({ended.reason})")
    return Mpirun(path, *kind(ended.output))


def _library() -> Library:
    ended = run_bounded([sys.executable, "-m", "anabranch.cli.diagnostics.library"], SECONDS)
    if ended.code is None:
        return Library(error=f"it does not load within {SECONDS:.0f} s")
    if ended.code:  # the last line of a traceback says what happened
        return Library(error=(ended.complaints.strip().splitlines() or [f"exit code {ended.code}"])[-1][:200])
    return Library(**json.loads(ended.output))
