"""Who started this process: mpirun, srun, torchrun, or nobody; its rank, and the MPI library that it has loaded."""

import ctypes
import os
from collections.abc import Mapping, MutableMapping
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

_LOCAL = ("OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "SLURM_LOCALID")  # likewise, of the rank on its machine


class _Place(NamedTuple):
    rank: int
    size: int


def started_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many ranks of MPI mpirun or srun has started; 0 without one, for a process alone, and under torchrun.

    One task is no MPI job: Slurm's plug-ins mark a shell or a notebook in a step like a rank. 1 is a launcher that
    does not say how many there are.
    """
    place = _place(environment)
    if torch_ranks(environment):
        return 0
    if place is None:
        return int("PMIX_RANK" in environment)
    return place.size if place.size > 1 else 0


def own_rank(environment: Mapping[str, str] = os.environ) -> int:
    """This process's rank among those that mpirun, srun or torchrun has started; 0 without one."""
    if torch_ranks(environment):
        return _number(environment, "RANK") or 0
    place = _place(environment)
    return place.rank if place else _number(environment, "PMIX_RANK") or 0


def local_rank(environment: Mapping[str, str] = os.environ) -> int:
    """As `own_rank`, but among those on this machine."""
    if torch_ranks(environment):
        return _number(environment, "LOCAL_RANK") or 0
    if not started_ranks(environment):
        return 0
    return next((found for name in _LOCAL if (found := _number(environment, name)) is not None), 0)


def torch_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many processes torchrun, or the launcher of `--world torch`, has started; 0 without one, and for one alone.

    WORLD_SIZE means nothing by itself: others than torchrun set it, too.
    """
    marked = STORE in environment or "TORCHELASTIC_RUN_ID" in environment
    processes = _number(environment, "WORLD_SIZE") or 0
    return processes if marked and processes > 1 else 0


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
    """Refuse to look for MPI among several processes of torchrun; `again` is the command that mpirun is to start.

    Raises:
        UsageError: this is one of them.
    """
    if processes := torch_ranks(environment):
        raise UsageError(
            f"torchrun has started {processes} processes, which are no ranks of MPI: start them by  "
            f"mpirun -n {processes} {again}  or use {flag('world')} torch."
        )


def _place(environment: Mapping[str, str]) -> _Place | None:
    """Among the ranks of the innermost launcher that tells how many it has started."""
    for rank, size in _PAIRS:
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


def _number(environment: Mapping[str, str], name: str) -> int | None:
    text = environment.get(name, "")
    return int(text) if text.isascii() and text.isdigit() else None


def mpi_library() -> str:
    """Its file; empty where none is loaded, or where it cannot be told."""
    mapped = {Path(line.split()[-1]) for line in Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()}
    return next((str(path) for path in sorted(mapped) if path.name.startswith(("libmpi.", "libmpich."))), "")


@cache
def is_cuda_aware() -> bool:
    """Whether MPI, which must have been started, reads and writes a GPU's memory by itself.

    Open MPI says so by an extension, which others have taken over; whoever lacks it is not asked to.
    """
    library = mpi_library()
    query = getattr(ctypes.CDLL(library), "MPIX_Query_cuda_support", None) if library else None
    return bool(query and query())
