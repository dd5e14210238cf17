"""Backends, which run a function on every rank: in this process, or on processes of MPI or torch.distributed."""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TypeVar

import torch

from anabranch.comm.base import Communicator
from anabranch.comm.multiplexed import CarriedWorld
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data.examples import Rows
from anabranch.objectives import Objective
from anabranch.utils.cores import LoadWatch, using_threads
from anabranch.utils.status import logging_after

R = TypeVar("R")

_CONTENTION_SECONDS = 5.0  # of training, after which the load of other programs is checked
_CONTENTION_SHARE = 0.25  # of the cores' time
_SHORT_WAITS = {"GOMP_SPINCOUNT", "OMP_WAIT_POLICY"}
"""Environment variables with which a user makes torch's threads yield their core while they wait."""


class Backend:
    """The backend that runs all ranks in this process: a single worker, or simulated ones that take turns.

    Attributes:
        comm: The communicator of the processes, or None if this process holds all ranks.
        virtual_time: Whether work and messages are charged to a virtual clock.
    """

    comm: Communicator | None = None
    virtual_time = False

    @property
    def leads(self) -> bool:
        """Whether this process holds rank 0."""
        return self.comm is None or self.comm.rank == 0

    def run(self, program: Callable[[Communicator], R], ranks: int, threads: int) -> list[R]:
        """Run `program` on `ranks` ranks, and return the results of those in this process."""
        contention = nullcontext() if self.comm else warn_of_contention(threads)
        with using_threads(threads), _flush_denormals(), contention:
            return self._run(program, ranks)

    def _run(self, program: Callable[[Communicator], R], ranks: int) -> list[R]:
        return SimulatedWorld(ranks).run(program)

    def wrap_objective(self, objective: Objective, name: str, comm: Communicator) -> Objective:
        """Return the objective that the task `name` trains. A simulated cluster adds its compute cost here."""
        return objective

    def wrap_rows(self, rows: Rows, comm: Communicator) -> Rows:
        """Return the rows that this rank reads. A simulated cluster adds the cost of augmentation here."""
        return rows


class ProcessBackend(Backend):
    """The backend for processes of MPI or torch.distributed. With more ranks than processes, each runs several.

    Args:
        comm: The communicator of the processes.
        always_multiplex: Whether to route even one rank per process through `comm` alone, so that the failure of any
            process interrupts every operation.
    """

    comm: Communicator

    def __init__(self, comm: Communicator, *, always_multiplex: bool = False) -> None:
        self.comm, self._always_multiplex = comm, always_multiplex

    def _run(self, program: Callable[[Communicator], R], ranks: int) -> list[R]:
        self.comm.barrier()  # the clock of rank 0 must not run while the others load the data
        if self._always_multiplex or self.comm.size < ranks:
            return CarriedWorld(self.comm, ranks).run(program)
        return [program(self.comm)]


def make_backend(comm: Communicator | None) -> Backend:
    """Return the backend for the processes of `comm`, or for this process alone."""
    return Backend() if comm is None else ProcessBackend(comm)


def warn_of_contention(threads: int) -> AbstractContextManager[None]:
    """Log a hint if other programs use our cores: threads then wait for each other, and may be ten times slower."""
    if threads == 1 or _SHORT_WAITS & set(os.environ):
        return nullcontext()
    load = LoadWatch()

    def describe_load() -> str | None:
        if (share := load.share()) <= _CONTENTION_SHARE:
            return None
        return (
            f"other programs have {100 * share:.0f} % of the cores: {threads} threads wait for each other;\n"
            "  --threads 1 may be ten times as fast beside them"
        )

    return logging_after(_CONTENTION_SECONDS, describe_load)


@contextmanager
def _flush_denormals() -> Iterator[None]:
    """Treat denormal numbers as zero in this thread. They halve the speed when gradients vanish."""
    was_flushing = not bool(torch.tensor(1e-38, dtype=torch.float32, device="cpu") * 0.1)
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(was_flushing)
