"""Who started this process: mpirun, srun, torchrun, or nobody; its rank, and the MPI library that it has loaded."""

import ctypes
import os
import sys
import traceback
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import IO, NamedTuple

from anabranch.errors import UsageError, flag

REPORT = "ANABRANCH_REPORT"
"""Environment variable, set by the launcher: where the first rank that fails writes its sentence."""

STORE = "ANABRANCH_STORE"
"""Environment variable, set by the launcher of `--world torch`: the file by which its ranks find each other."""

_PAIRS = (  # rank and size; the innermost launcher first, for what it starts inherits the variables of those around it
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "MPI_LOCALNRANKS"),  # Hydra's, of MPICH and Intel MPI
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    ("PMI_RANK", "PMI_SIZE"),
)
_UNCOUNTED = ("PMIX_RANK", "PALS_RANKID", "ALPS_APP_PE")  # ranks without a size; the last two are Cray's launchers'
_SPECIAL_STEPS = 0xFFFFFFF0  # from here on Slurm numbers what are no steps of srun: the batch script, salloc's shell

# Likewise, of the rank on its machine, and of how many are there.
_LOCAL = ("OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "PALS_LOCAL_RANKID", "SLURM_LOCALID")
_LOCAL_SIZES = ("LOCAL_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PALS_LOCAL_SIZE")

IN_ONE_PROCESS = ("single", "simulated")
"""The worlds that join nobody."""

_ALONE = ContextVar("alone", default=False)


class _Place(NamedTuple):
    rank: int
    size: int


@contextmanager
def on_its_own(alone: bool = True) -> Iterator[None]:
    """Have this process be nobody's rank for a while, if it is to be `alone`: each task is a run of its own."""
    token = _ALONE.set(alone)
    try:
        yield
    finally:
        _ALONE.reset(token)


def started_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many ranks of MPI mpirun or srun has started; 0 without one, for a process alone, and under torchrun.

    One task is no MPI job: Slurm's plug-ins mark a shell or a notebook in a step like a rank. 1 is a launcher that
    does not say how many there are.
    """
    place = _place(environment)
    if _ALONE.get() or torch_ranks(environment):
        return 0
    if place is None:
        return int(_first(environment, _UNCOUNTED) is not None)
    return place.size if place.size > 1 else 0


def own_rank(environment: Mapping[str, str] = os.environ) -> int:
    """This process's rank among those that mpirun, srun or torchrun has started; 0 without one."""
    if _ALONE.get():
        return 0
    if group_ranks():
        return int(sys.modules["torch.distributed"].get_rank())
    if torch_ranks(environment):
        return _number(environment, "RANK") or 0
    place = _place(environment)
    return place.rank if place else _first(environment, _UNCOUNTED) or 0


@on_its_own(False)  # tasks that train alone must not all take the first GPU
def local_rank(environment: Mapping[str, str] = os.environ) -> int:
    """As `own_rank`, but among those on this machine."""
    if torch_ranks(environment) or (group_ranks() and "LOCAL_RANK" in environment):
        return _number(environment, "LOCAL_RANK") or 0
    if started_ranks(environment):
        return _first(environment, _LOCAL) or 0
    return own_rank(environment) if group_ranks() else 0


def local_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many processes the launcher has started on this machine; 1 without one."""
    place = _place(environment)
    spread = -(-place.size // (_number(environment, "SLURM_STEP_NUM_NODES") or 1)) if place else 1
    return _first(environment, _LOCAL_SIZES) or spread or 1


def group_ranks() -> int:
    """How many processes the program's own group of torch.distributed has; 0 without one, and for one alone."""
    distributed = sys.modules.get("torch.distributed")
    if _ALONE.get() or distributed is None or not (distributed.is_available() and distributed.is_initialized()):
        return 0
    size = int(distributed.get_world_size())
    return size if size > 1 else 0


def announced_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many processes `init_process_group` would find by the variables that Kubeflow and others set; or 0."""
    size = _number(environment, "WORLD_SIZE") or 0
    return size if size > 1 and {"RANK", "MASTER_ADDR", "MASTER_PORT"} <= environment.keys() else 0


def in_pool() -> bool:
    """Whether MPI's ranks are a pool of mpi4py.futures or dask-mpi, whose master never makes a worker's calls."""
    callers = (frame.f_globals.get("__package__") for frame, _ in traceback.walk_stack(sys._getframe()))
    return "dask_mpi" in sys.modules or "mpi4py.futures" in callers


def idle_tasks(environment: Mapping[str, str] = os.environ) -> int:
    """How many tasks the job of Slurm has whose script, or shell, has started this process without srun; else 0."""
    tasks = _first(environment, ("SLURM_NTASKS", "SLURM_NPROCS")) or 0
    return tasks if tasks > 1 and _place(environment) is None and not launched(environment) else 0


def restarted(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether torchrun, or Slurm by a requeue, has started the same command before."""
    return any(_number(environment, name) for name in ("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT"))


def may_be_restarted(environment: Mapping[str, str] = os.environ) -> bool:
    """As `restarted`, or nobody knows: each machine's torchrun counts only the restarts for its own ranks' failures."""
    return restarted(environment) or (
        not on_one_machine(environment) and bool(_number(environment, "TORCHELASTIC_MAX_RESTARTS"))
    )


def torch_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many processes torchrun, or the launcher of `--world torch`, has started; 0 without one, and for one alone.

    WORLD_SIZE means nothing by itself: others than torchrun set it, too.
    """
    marked = STORE in environment or "TORCHELASTIC_RUN_ID" in environment
    processes = _number(environment, "WORLD_SIZE") or 0
    return processes if marked and processes > 1 and not _ALONE.get() else 0


def on_one_machine(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether all processes that torchrun has started are on this machine."""
    return environment.get("LOCAL_WORLD_SIZE") == environment.get("WORLD_SIZE")


def joinable_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many ranks MPI has if this process joins it: as `started_ranks`, but 1 for a process alone."""
    return started_ranks(environment) or int(_place(environment) is not None)


def leave_step(environment: MutableMapping[str, str] = os.environ) -> None:
    """Forget the marks that Slurm's MPI plug-ins put on a task that is alone.

    With them MPI would join the step: an mpirun could not start ranks of its own, and Slurm would end the shell, or the
    notebook, once a program ends without MPI's leave.
    """
    in_step = "SLURM_STEP_NUM_TASKS" in environment and "OMPI_COMM_WORLD_SIZE" not in environment
    if in_step and not started_ranks(environment):
        for name in [name for name in environment if name.startswith(("PMIX_", "PMI_")) and "_MCA_" not in name]:
            del environment[name]


def launched(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether a command of ours has started this process as one of its ranks."""
    return REPORT in environment


def on_terminal(stream: IO[str], environment: Mapping[str, str] = os.environ) -> bool:
    """Whether a person watches `stream`: mpirun gives its ranks a terminal of its own making, even for a file."""
    return stream.isatty() and "OMPI_COMM_WORLD_SIZE" not in environment


def killed_by(environment: Mapping[str, str] = os.environ) -> str:
    """The launcher that kills this process soon after a Ctrl-C: a person's own mpirun, or srun; nothing without one.

    Open MPI's kills its ranks within two seconds, at a SIGTERM, too; the one that our launcher starts never has either.
    srun kills them at once, unless it gave them a terminal (--pty), which passes the Ctrl-C on.
    """
    if "OMPI_COMM_WORLD_SIZE" in environment:
        return "" if launched(environment) else "mpirun"
    return "srun" if _is_task(environment) and not os.isatty(0) else ""


def refuse_torchrun(again: str, environment: Mapping[str, str] = os.environ) -> None:
    """Refuse to look for MPI among several processes of torchrun; `again` is the command that mpirun is to start."""
    if processes := torch_ranks(environment):
        raise UsageError(
            f"torchrun has started {processes} processes, which are no ranks of MPI: start them by  "
            f"mpirun -n {processes} {again}  or use {flag('world')} torch."
        )


def _place(environment: Mapping[str, str]) -> _Place | None:
    """Among the ranks of the innermost launcher that tells how many it has started."""
    step = _number(environment, "SLURM_STEPID")
    older = [("SLURM_PROCID", "SLURM_NPROCS")] if step is not None and step < _SPECIAL_STEPS else []
    for rank, size in (*_PAIRS, *older):
        if (count := _number(environment, size)) is None or rank not in environment:
            continue
        if size == "MPI_LOCALNRANKS":  # of this machine alone
            count = max(count, _number(environment, "PMI_SIZE") or 0)
        if rank == "SLURM_PROCID" and _typed(environment):
            return _Place(0, 1)
        return _Place(_number(environment, rank) or 0, count)
    return None


def _typed(environment: Mapping[str, str]) -> bool:
    """Whether this command was typed in a shell that `srun --pty` opened: there the step's other tasks are gone.

    A shell with a prompt gives each command a process group of its own; a program that is itself the task, or that a
    script runs, is in the task's.
    """
    return "SLURM_PTY_PORT" in environment and environment["SLURM_PROCID"] == "0" and not _is_task(environment)


def _is_task(environment: Mapping[str, str]) -> bool:
    """Whether this is the first task of a step on its node, or a part of its script."""
    return "SLURM_STEP_ID" in environment and _number(environment, "SLURM_TASK_PID") == os.getpgrp()


def _first(environment: Mapping[str, str], names: Sequence[str]) -> int | None:
    return next((found for name in names if (found := _number(environment, name)) is not None), None)


def _number(environment: Mapping[str, str], name: str) -> int | None:
    text = environment.get(name, "")
    return int(text) if text.isascii() and text.isdigit() else None


def mpi_library() -> str:
    """Its file; empty where none is loaded, or where it cannot be told."""
    try:
        lines = Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()
    except OSError:  # not Linux
        return ""
    mapped = {Path(line.split()[-1]) for line in lines}
    return next((str(path) for path in sorted(mapped) if path.name.startswith(("libmpi.", "libmpich."))), "")


@cache
def is_cuda_aware() -> bool:
    """Whether MPI, which must have been started, reads and writes a GPU's memory by itself.

    Open MPI says so by an extension, which others have taken over; whoever lacks it is not asked to.
    ANABRANCH_CUDA_AWARE_MPI=0 overrides the answer, so that all messages are staged through host memory.
    """
    if os.environ.get("ANABRANCH_CUDA_AWARE_MPI") == "0":
        return False
    library = mpi_library()
    query = getattr(ctypes.CDLL(library), "MPIX_Query_cuda_support", None) if library else None
    return bool(query and query())
