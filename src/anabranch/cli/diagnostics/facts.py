"""Data classes for the facts that `anabranch doctor` collects about a machine, and for the findings of its checks.

The field names are the keys in the output of `anabranch doctor --json`.
"""

from dataclasses import dataclass, field
from typing import Literal

State = Literal["ok", "note", "problem"]
"""Severity of a finding: "ok" needs no action, "note" is a warning, and "problem" means that something will fail."""


@dataclass(frozen=True)
class Installation:
    """The versions of Python and of the installed packages.

    Attributes:
        python: Python version, such as (3, 11, 7).
        prefix: Directory of the Python environment.
        packages: Version of each required or optional package, or None if it is not installed.
    """

    python: tuple[int, ...]
    prefix: str
    packages: dict[str, str | None]


@dataclass(frozen=True)
class Torch:
    """The build, GPU and measured matmul speed of the installed torch.

    Attributes:
        version: Version including the build, such as "2.13.0+cpu".
        cuda: CUDA version of the build, or None for a CPU build.
        device: Name of the GPU that torch detects, or None.
        threads: Default number of compute threads.
        float32: GFLOP/s of a typical matmul in float32.
        bfloat16: GFLOP/s of a typical matmul in bfloat16.
        auto: The dtype that --dtype auto selects on this machine.
        error: Reason why torch could not be imported or run, or "".
        obstacle: Why torch cannot use a GPU that the machine has, and the remedy, or two empty strings.
        portable: Type of an accelerator other than CUDA, such as "mps", or "".
    """

    version: str = ""
    cuda: str | None = None
    device: str | None = None
    threads: int = 1
    float32: float = 0.0
    bfloat16: float = 0.0
    auto: str = "float32"
    error: str = ""
    obstacle: tuple[str, str] = ("", "")
    portable: str = ""


@dataclass(frozen=True)
class NumbaStatus:
    """The status of Numba and of its cache of compiled kernels.

    Attributes:
        cache: Cache directory, or None if no writable directory was found.
        error: Reason why the kernels could not be imported, or "".
    """

    cache: str | None = None
    error: str = ""


@dataclass(frozen=True)
class Library:
    """The MPI library that mpi4py loads.

    Attributes:
        vendor: Name of the implementation, such as "Open MPI".
        version: Version, such as "5.0.11".
        path: Path of the shared library.
        error: Reason why the library could not be loaded, or "".
    """

    vendor: str = ""
    version: str = ""
    path: str = ""
    error: str = ""


@dataclass(frozen=True)
class Mpirun:
    """The location and version of an mpirun executable.

    Attributes:
        path: Path of the executable.
        vendor: Name of the implementation, such as "Open MPI", or "" if the --version output was not recognized.
        version: Version, or "" if the --version output was not recognized.
        error: Description of how `mpirun --version` failed, or "".
    """

    path: str
    vendor: str = ""
    version: str = ""
    error: str = ""


@dataclass(frozen=True)
class Mpi:
    """The MPI library and the mpirun executables on this machine, which must be from the same MPI version.

    Attributes:
        library: Library that mpi4py loads.
        launcher: The mpirun that Anabranch starts, or None if there is none.
        typed: The mpirun that a shell finds on PATH, or None if there is none.
    """

    library: Library
    launcher: Mpirun | None
    typed: Mpirun | None


@dataclass(frozen=True)
class Cores:
    """The CPU cores that are available to this process, and their load.

    Attributes:
        usable: Number of cores in this process's affinity mask.
        machine: Total number of cores.
        limit: CPU quota of the control group, in cores, or None if there is no quota.
        load: Load average over the last minute.
        omp_threads: Value of OMP_NUM_THREADS, or None if it is not set.
    """

    usable: int
    machine: int
    limit: float | None
    load: float
    omp_threads: str | None


@dataclass(frozen=True)
class HostEnvironment:
    """The environment in which this process runs: user, container, shared memory, Slurm and GPUs.

    Attributes:
        root: Whether the user is root.
        container: Whether the process runs in a container.
        shared_memory: Total and free bytes of /dev/shm, or None if it is missing or not writable.
        slurm_job: Slurm job ID, or None outside a job.
        slurm_tasks: Number of tasks in the Slurm job.
        srun: Whether srun is on PATH.
        srun_plugins: MPI plugins that `srun --mpi=list` prints.
        gpus: Number of NVIDIA GPUs on the PCI bus, whether or not this process may use them.
    """

    root: bool
    container: bool
    shared_memory: tuple[int, int] | None
    slurm_job: str | None = None
    slurm_tasks: str | None = None
    srun: bool = False
    srun_plugins: tuple[str, ...] = ()
    gpus: int = 0


@dataclass(frozen=True)
class Storage:
    """The locations of the built-in datasets, and the free space in the working directory.

    Attributes:
        variable: Value of ANABRANCH_DATA, or None if it is not set.
        is_folder: Whether ANABRANCH_DATA names a directory.
        datasets: Path of each dataset that was found, or None if the search was impossible because torch is broken.
        folder: Working directory.
        writable: Whether the working directory is writable.
        free: Free bytes in the working directory.
    """

    variable: str | None
    is_folder: bool
    datasets: dict[str, str] | None
    folder: str
    writable: bool
    free: int


@dataclass(frozen=True)
class SelfTest:
    """The results of testing MPI communication between two ranks that mpirun started.

    Attributes:
        skipped: Reason why the test was skipped, or "" if it ran.
        error: Reason why the test produced no results, or "".
        operations: Description of the wrong values that each operation produced, or "" if it was correct.
        latency: One-way time of an 8-byte message, in seconds.
        allreduce_bytes: Size of the vector in the timed allreduce.
        allreduce_seconds: Duration of the timed allreduce.
        survives: Whether MPI can survive a rank failure under `mpirun --with-ft ulfm`, or None if unknown.
        gpu_memory: Whether MPI is CUDA-aware, or None if torch detects no GPU.
    """

    skipped: str = ""
    error: str = ""
    operations: dict[str, str] = field(default_factory=dict)
    latency: float = 0.0
    allreduce_bytes: int = 0
    allreduce_seconds: float = 0.0
    survives: bool | None = None
    gpu_memory: bool | None = None


@dataclass(frozen=True)
class MachineFacts:
    """All facts about a machine that can be collected without starting MPI ranks."""

    installation: Installation
    torch: Torch
    compiled: NumbaStatus
    cores: Cores
    environment: HostEnvironment
    storage: Storage
    mpi: Mpi


@dataclass(frozen=True)
class Finding:
    """The result of one check, which `anabranch doctor` prints as one item of its checklist.

    Attributes:
        name: Name of the checked component.
        state: Severity.
        text: Description of the result.
        remedy: Suggested fix. It is empty exactly if the state is "ok".
    """

    name: str
    state: State
    text: str
    remedy: str = ""

    def __post_init__(self) -> None:
        if (self.state == "ok") == bool(self.remedy):
            raise ValueError(f"The finding '{self.name}' must have a remedy if and only if its state is not 'ok'.")


def format_link_options(latency: float, bytes_per_second: float) -> str:
    """Return a link's one-way `latency` in seconds and its rate as options of `anabranch plan`."""
    megabits = 8 * bytes_per_second / 1e6
    return f"--bandwidth {megabits:.{0 if megabits >= 10 else 2}f}Mbit/s --latency {round(1e3 * latency, 3):.4g}ms"


def ok(name: str, text: str) -> Finding:
    """Return a finding for a check that passed."""
    return Finding(name, "ok", text)


def note(name: str, text: str, remedy: str) -> Finding:
    """Return a finding that warns of a condition which does not prevent training."""
    return Finding(name, "note", text, remedy)


def problem(name: str, text: str, remedy: str) -> Finding:
    """Return a finding for a condition that the user must fix."""
    return Finding(name, "problem", text, remedy)
