"""Detection of the launcher (mpirun, srun, torchrun or none), this process's rank and the loaded MPI library."""

import ctypes
import json
import os
import sys
import traceback
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import IO, NamedTuple

from anabranch.errors import UsageError, flag
from anabranch.utils.platforms import IS_WINDOWS, OWN_MAPPINGS, get_process_group

TERMINAL = "ANABRANCH_TERMINAL"
"""Environment variable, set by the launcher: width in columns of the terminal behind mpirun's pipe."""
REPORT = "ANABRANCH_REPORT"
"""Environment variable, set by Anabranch's launcher: path of the file in which a rank reports the run's outcome."""

STORE = "ANABRANCH_STORE"
"""Environment variable, set by the launcher of `--backend torch`: path of the ranks' rendezvous file."""

CENTRAL_SITE = "ANABRANCH_CENTRAL_SITE"
"""Environment variable that is 1 at the site which shares the coordinator's link. `anabranch host` sets it."""

OWN_COORDINATOR = "ANABRANCH_OWN_COORDINATOR"
"""Environment variable, set by `anabranch host`: the address of its coordinator, which needs no proxy."""

NEW_JOB = "ANABRANCH_NEW_JOB"
"""Environment variable, set by `anabranch host`: the same address, if that coordinator has never had a round."""

JOIN_SECONDS = "ANABRANCH_JOIN_SECONDS"
"""Name of the environment variable that sets how many seconds a rank waits for the others to join."""
_DEFAULT_JOIN_SECONDS = 1800.0  # The default timeout of torch.distributed.

HEARTBEAT_SECONDS = "ANABRANCH_HEARTBEAT_SECONDS"
"""Name of the environment variable that sets after how many seconds a silent site counts as failed."""
_DEFAULT_HEARTBEAT_SECONDS = 10.0

HOSTED = "ANABRANCH_HOSTED"
"""Environment variable, set by `anabranch host` and `join`: the `HostedSite` of the command's processes, as JSON."""

HOST = "host"
"""The name of the site that `anabranch host` runs beside its coordinator."""

# Variables with the rank and the world size. Inner launchers come first, because their processes also inherit the
# variables of outer launchers.
_RANK_AND_SIZE_VARIABLES = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "MPI_LOCALNRANKS"),  # Hydra, the launcher of MPICH and Intel MPI
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    ("PMI_RANK", "PMI_SIZE"),
)
_RANK_ONLY_VARIABLES = (
    "PMIX_RANK",
    "PALS_RANKID",
    "ALPS_APP_PE",
)  # launchers that set no size; the last two are Cray's
_SPECIAL_STEPS = 0xFFFFFFF0  # Slurm step ids from here up are not srun steps, but the batch script or salloc's shell

# Variables with the local rank and with the number of local ranks, inner launchers first.
_LOCAL_RANK_VARIABLES = ("OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "PALS_LOCAL_RANKID", "SLURM_LOCALID")
_LOCAL_SIZE_VARIABLES = ("LOCAL_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PALS_LOCAL_SIZE")

SINGLE_PROCESS_BACKENDS = ("single", "simulated")
"""The backends that run in one process and never join other processes."""

_STANDALONE = ContextVar("alone", default=False)


class _RankAndSize(NamedTuple):
    rank: int
    size: int


@contextmanager
def ignoring_launcher(alone: bool = True) -> Iterator[None]:
    """Temporarily treat this process as if no launcher (mpirun, srun or torchrun) had started it.

    Each launched process is then a separate run. This applies only if `alone` is true.
    """
    token = _STANDALONE.set(alone)
    try:
        yield
    finally:
        _STANDALONE.reset(token)


def is_hosted() -> bool:
    """Return whether this process belongs to a command that `anabranch host` or `join` runs as a site."""
    return HOSTED in os.environ


def is_checked() -> bool:
    """Return whether this process `is_hosted` only for the few steps of `anabranch check`."""
    return is_hosted() and bool(json.loads(os.environ[HOSTED])["check"])


def count_mpi_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """Return the number of MPI ranks that mpirun or srun started, or 0 if this is not a multi-process MPI job.

    The result is 0 under torchrun. It is also 0 for a single task, because Slurm's plugins set rank variables even for
    a shell or a notebook. It is 1 if the launcher does not report the number of ranks.
    """
    position = _read_rank_and_size(environment)
    if _STANDALONE.get() or count_torchrun_ranks(environment):
        return 0
    if position is None:
        return int(_read_first_int(environment, _RANK_ONLY_VARIABLES) is not None)
    return position.size if position.size > 1 else 0


def get_launcher_rank(environment: Mapping[str, str] = os.environ) -> int:
    """Return this process's rank under mpirun, srun or torchrun, or 0 without a launcher."""
    if _STANDALONE.get():
        return 0
    if count_process_group_ranks():
        return int(sys.modules["torch.distributed"].get_rank())
    if count_torchrun_ranks(environment):
        return _read_int(environment, "RANK") or 0
    position = _read_rank_and_size(environment)
    return position.rank if position else _read_first_int(environment, _RANK_ONLY_VARIABLES) or 0


@ignoring_launcher(False)  # processes that train separately must not all take the first GPU
def local_rank(environment: Mapping[str, str] = os.environ) -> int:
    """Return this process's rank among the launched processes on this machine, or 0 without a launcher."""
    if count_torchrun_ranks(environment) or (count_process_group_ranks() and "LOCAL_RANK" in environment):
        return _read_int(environment, "LOCAL_RANK") or 0
    if count_mpi_ranks(environment):
        return _read_first_int(environment, _LOCAL_RANK_VARIABLES) or 0
    return get_launcher_rank(environment) if count_process_group_ranks() else 0


def count_local_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """Return the number of processes that the launcher started on this machine, or 1 without a launcher."""
    position = _read_rank_and_size(environment)
    per_node = -(-position.size // (_read_int(environment, "SLURM_STEP_NUM_NODES") or 1)) if position else 1
    return _read_first_int(environment, _LOCAL_SIZE_VARIABLES) or per_node or 1


def count_process_group_ranks() -> int:
    """Return the size of the default torch.distributed process group, or 0 if there is none or it has one rank."""
    distributed = sys.modules.get("torch.distributed")
    if _STANDALONE.get() or distributed is None or not (distributed.is_available() and distributed.is_initialized()):
        return 0
    size = int(distributed.get_world_size())
    return size if size > 1 else 0


def count_env_init_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """Return WORLD_SIZE if the environment variables describe a multi-process torch.distributed job, or else 0.

    Launchers such as Kubeflow set these variables for `init_process_group`.
    """
    size = _read_int(environment, "WORLD_SIZE") or 0
    return size if size > 1 and {"RANK", "MASTER_ADDR", "MASTER_PORT"} <= environment.keys() else 0


def is_in_mpi_pool() -> bool:
    """Return whether the MPI ranks form an mpi4py.futures or dask-mpi pool.

    The master of such a pool does not run the workers' code, so it would never join their collectives.
    """
    callers = (frame.f_globals.get("__package__") for frame, _ in traceback.walk_stack(sys._getframe()))
    return "dask_mpi" in sys.modules or "mpi4py.futures" in callers


def count_unlaunched_slurm_tasks(environment: Mapping[str, str] = os.environ) -> int:
    """Return the number of Slurm tasks that were allocated for this job but not launched with srun.

    The result is 0 if the job has a single task, or if a launcher started this process.
    """
    tasks = _read_first_int(environment, ("SLURM_NTASKS", "SLURM_NPROCS")) or 0
    return (
        tasks
        if tasks > 1 and _read_rank_and_size(environment) is None and not is_launched_by_anabranch(environment)
        else 0
    )


def is_restarted(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether torchrun has restarted this command, or Slurm has requeued its job."""
    return any(_read_int(environment, name) for name in ("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT"))


def may_be_restarted(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether torchrun or Slurm has restarted this command, or may have done so undetectably.

    A restart cannot be ruled out in a multi-node job that allows restarts, because each node's torchrun counts only the
    restarts that its own ranks caused.
    """
    return is_restarted(environment) or (
        not is_single_node(environment) and bool(_read_int(environment, "TORCHELASTIC_MAX_RESTARTS"))
    )


def count_torchrun_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """Return the number of processes that torchrun or `--backend torch` started, or 0 if there are fewer than two.

    WORLD_SIZE alone is not evidence of torchrun, because other tools set it too.
    """
    marked = STORE in environment or "TORCHELASTIC_RUN_ID" in environment
    processes = _read_int(environment, "WORLD_SIZE") or 0
    return processes if marked and processes > 1 and not _STANDALONE.get() else 0


def is_single_node(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether all processes that torchrun started are on this machine."""
    return environment.get("LOCAL_WORLD_SIZE") == environment.get("WORLD_SIZE")


def count_joinable_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """Return the number of MPI ranks that the launcher started, or 0 if there is no launcher.

    The result is 1 if the launcher started a single task or does not report the number.
    """
    return count_mpi_ranks(environment) or int(_read_rank_and_size(environment) is not None)


def detach_from_slurm_step(environment: MutableMapping[str, str] = os.environ) -> None:
    """Remove Slurm's PMI environment variables in a single-task job step, so that MPI does not attach to the step.

    With these variables, MPI would join the Slurm step. Then mpirun could not start its own ranks, and Slurm would kill
    the shell or notebook as soon as a program exits without finalizing MPI.
    """
    in_step = "SLURM_STEP_NUM_TASKS" in environment and "OMPI_COMM_WORLD_SIZE" not in environment
    if in_step and not count_mpi_ranks(environment):
        for name in [name for name in environment if name.startswith(("PMIX_", "PMI_")) and "_MCA_" not in name]:
            del environment[name]


def is_launched_by_anabranch(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether Anabranch's own launcher started this process as one of its ranks."""
    return REPORT in environment


def is_user_terminal(stream: IO[str], environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether `stream` is a real terminal, rather than a file or a pseudo-terminal that mpirun created."""
    return stream.isatty() and "OMPI_COMM_WORLD_SIZE" not in environment


def find_killing_launcher(environment: Mapping[str, str] = os.environ) -> str:
    """Return "mpirun" or "srun" if that launcher would kill this process on Ctrl-C, and otherwise "".

    Open MPI's mpirun kills its ranks within two seconds of SIGINT or SIGTERM. An mpirun that Anabranch started is
    shielded from both. srun kills its tasks immediately, unless --pty gave them a terminal that forwards the Ctrl-C.
    """
    if "OMPI_COMM_WORLD_SIZE" in environment:
        return "" if is_launched_by_anabranch(environment) else "mpirun"
    return "srun" if _is_slurm_task(environment) and not os.isatty(0) else ""


def reject_torchrun(command: str, environment: Mapping[str, str] = os.environ) -> None:
    """Raise `UsageError` if torchrun started several processes, which cannot use MPI.

    The message suggests running `command` under mpirun instead.
    """
    if processes := count_torchrun_ranks(environment):
        raise UsageError(
            f"torchrun started {processes} processes, but the MPI backend needs an MPI launcher. Run "
            f"`mpirun -n {processes} {command}`, or use {flag('backend')} torch."
        )


def _read_rank_and_size(environment: Mapping[str, str]) -> _RankAndSize | None:
    """Return the rank and world size set by the innermost launcher that reports both, or None if there is none."""
    step = _read_int(environment, "SLURM_STEPID")
    older = [("SLURM_PROCID", "SLURM_NPROCS")] if step is not None and step < _SPECIAL_STEPS else []
    for rank, size in (*_RANK_AND_SIZE_VARIABLES, *older):
        if (count := _read_int(environment, size)) is None or rank not in environment:
            continue
        if size == "MPI_LOCALNRANKS":  # counts only the ranks on this machine
            count = max(count, _read_int(environment, "PMI_SIZE") or 0)
        if rank == "SLURM_PROCID" and _is_interactive_command(environment):
            return _RankAndSize(0, 1)
        return _RankAndSize(_read_int(environment, rank) or 0, count)
    return None


def _is_interactive_command(environment: Mapping[str, str]) -> bool:
    """Return whether this command was typed in an interactive `srun --pty` shell.

    In such a shell, the other tasks of the job step have exited.

    An interactive shell gives each command its own process group. A program that is itself the Slurm task, or that the
    task's script runs, stays in the task's process group.
    """
    return "SLURM_PTY_PORT" in environment and environment["SLURM_PROCID"] == "0" and not _is_slurm_task(environment)


def _is_slurm_task(environment: Mapping[str, str]) -> bool:
    """Return whether this process belongs to the first task that srun started on this node.

    It may be the task itself, or a process that the task's script started.
    """
    return "SLURM_STEP_ID" in environment and _read_int(environment, "SLURM_TASK_PID") == get_process_group()


def _read_first_int(environment: Mapping[str, str], names: Sequence[str]) -> int | None:
    return next((value for name in names if (value := _read_int(environment, name)) is not None), None)


def _read_int(environment: Mapping[str, str], name: str) -> int | None:
    text = environment.get(name, "")
    return int(text) if text.isascii() and text.isdigit() else None


def mpi_library() -> str:
    """Return the path of the MPI library that this process has loaded, or "" if there is none or it is unknown."""
    try:
        lines = OWN_MAPPINGS.read_text(encoding="utf-8").splitlines()
    except OSError:  # not Linux
        return ""
    mapped = {Path(line.split()[-1]) for line in lines}
    return next((str(path) for path in sorted(mapped) if path.name.startswith(("libmpi.", "libmpich."))), "")


@cache
def is_cuda_aware() -> bool:
    """Return whether the MPI library can read and write GPU memory directly. MPI must be initialized.

    This calls Open MPI's extension `MPIX_Query_cuda_support`, which other libraries have adopted. A library without it
    is treated as not CUDA-aware.
    ANABRANCH_CUDA_AWARE_MPI=0 overrides the answer, so that all messages are staged through host memory.
    """
    if os.environ.get("ANABRANCH_CUDA_AWARE_MPI") == "0":
        return False
    library = mpi_library()
    query = getattr(ctypes.CDLL(library), "MPIX_Query_cuda_support", None) if library else None
    return bool(query and query())


def check_process_backends() -> None:
    """Raise `UsageError` on Windows, because the ranks of MPI and torch.distributed need POSIX signals and files."""
    if IS_WINDOWS:
        raise UsageError(
            f"Training in several processes is not supported on Windows. Use {flag('backend', 'simulated')} without "
            f"{flag('processes')}, or run Anabranch in WSL."
        )


def read_heartbeat_seconds() -> float:
    """Return the seconds without a heartbeat after which a site counts as failed, from the environment."""
    text = os.environ.get(HEARTBEAT_SECONDS, "").strip()
    with suppress(ValueError):
        if 1 <= (seconds := float(text or _DEFAULT_HEARTBEAT_SECONDS)) < float("inf"):
            return seconds
    raise UsageError(f"The environment variable {HEARTBEAT_SECONDS} must be at least 1 second, but is {text!r}.")


def read_join_seconds(default: float | None = None) -> float:
    """Return the seconds that a rank waits for others to join."""
    try:
        return float(os.environ.get(JOIN_SECONDS, default or _DEFAULT_JOIN_SECONDS))
    except ValueError:
        raise UsageError(
            f"The environment variable {JOIN_SECONDS} must be a number of seconds, but is {os.environ[JOIN_SECONDS]!r}."
        ) from None
