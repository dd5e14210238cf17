"""Backends that run a function on every rank, either in this process or on MPI or torch.distributed processes."""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TypeVar

import torch

from anabranch.comm.base import Communicator
from anabranch.comm.multiplexed import MultiplexedWorld
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data.examples import Rows
from anabranch.objectives import Objective
from anabranch.utils.cores import LoadMonitor, using_threads
from anabranch.utils.status import logging_after

R = TypeVar("R")

_CONTENTION_SECONDS = 5.0  # training time after which the CPU load of other programs is checked
_CONTENTION_SHARE = 0.25  # warn if other programs use more than this fraction of the CPU time
_SHORT_WAITS = {"GOMP_SPINCOUNT", "OMP_WAIT_POLICY"}
"""Environment variables that a user can set to make torch's threads yield their core while they wait."""


class Backend:
    """The default backend, which runs a single worker or all simulated workers inside this process.

    Attributes:
        comm: Communicator of the processes, or None if this process runs all ranks.
        virtual_time: Whether computation and communication are charged to a virtual clock.
    """

    comm: Communicator | None = None
    virtual_time = False

    @property
    def is_leader(self) -> bool:
        """Whether this process runs rank 0."""
        return self.comm is None or self.comm.rank == 0

    def run(self, program: Callable[[Communicator], R], ranks: int, threads: int) -> list[R]:
        """Run the function `program` once per rank, and return the results of the ranks in this process."""
        contention = nullcontext() if self.comm else warn_of_contention(threads)
        with using_threads(threads), _flush_denormals(), contention:
            return self._run(program, ranks)

    def _run(self, program: Callable[[Communicator], R], ranks: int) -> list[R]:
        return SimulatedWorld(ranks).run(program)

    def wrap_objective(self, objective: Objective, name: str, comm: Communicator) -> Objective:
        """Let the simulated backend add a simulated duration to each training step.

        This default implementation returns `objective` unchanged. `name` is the name of the training task, such as
        "fine-tuning".
        """
        return objective

    def wrap_rows(self, rows: Rows, comm: Communicator) -> Rows:
        """Let the simulated backend add a simulated duration to data augmentation.

        This default implementation returns the training examples `rows` unchanged.
        """
        return rows


class ProcessBackend(Backend):
    """The backend for MPI or torch.distributed processes, each of which runs one or more ranks.

    Ranks are multiplexed if they outnumber the processes.

    Args:
        comm: Communicator of the processes.
        always_multiplex: Whether to multiplex even with one rank per process. All messages then go through `comm`, so
            the failure of any process interrupts every operation.
    """

    comm: Communicator

    def __init__(self, comm: Communicator, *, always_multiplex: bool = False) -> None:
        self.comm, self._always_multiplex = comm, always_multiplex

    def _run(self, program: Callable[[Communicator], R], ranks: int) -> list[R]:
        self.comm.barrier()  # Rank 0 must not start its clock while other ranks are still loading data.
        if self._always_multiplex or self.comm.size < ranks:
            return MultiplexedWorld(self.comm, ranks).run(program)
        return [program(self.comm)]


def make_backend(comm: Communicator | None) -> Backend:
    """Return the backend for the processes of `comm`, or the single-process backend if `comm` is None."""
    return Backend() if comm is None else ProcessBackend(comm)


def warn_of_contention(threads: int) -> AbstractContextManager[None]:
    """Return a context that logs a warning if other programs compete for the CPU cores.

    Under contention, torch's threads wait for each other, and training can be ten times slower.
    """
    if threads == 1 or _SHORT_WAITS & set(os.environ):
        return nullcontext()
    load = LoadMonitor()

    def describe_load() -> str | None:
        if (share := load.measure_other_load()) <= _CONTENTION_SHARE:
            return None
        return (
            f"Other programs use {share:.0%} of the CPU, so the {threads} threads wait for each other.\n"
            "  Under this load, --threads 1 can be ten times faster."
        )

    return logging_after(_CONTENTION_SECONDS, describe_load)


@contextmanager
def _flush_denormals() -> Iterator[None]:
    """Flush denormal floats to zero in this thread. Vanishing gradients would otherwise halve the training speed."""
    was_flushing = not bool(torch.tensor(1e-38, dtype=torch.float32, device="cpu") * 0.1)
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(was_flushing)
