"""What ranks that train at the same time cost each other, and what an allreduce adds to a step between real steps.

Three times of the same step, one after the other, so that all see the machine in the same state:

    alone       rank 0 computes, the others sleep
    together    all compute, none waits for another
    lockstep    all compute, and add their gradients up at every step

together / alone is the slowdown; lockstep - together is what an allreduce costs: its own time after the caches were
used for something else, and waiting for whoever comes last. With more ranks than cores that is much more than an
allreduce on its own takes, for those who wait keep the cores from those who compute.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Op
from anabranch.comm.reduce import divide
from anabranch.comm.wrappers import Counting
from anabranch.objectives import Precision
from anabranch.simulation.calibration.grid import Case, Shape
from anabranch.simulation.calibration.steps import LEAST, seconds_per_step

BATCH = 50
MOST_STEPS = 300


@dataclass(frozen=True)
class Contention:
    """Seconds of a step with a gradient of so many bytes, alone and together (means over all ranks) and in lockstep."""

    gradient_bytes: int
    alone: float
    together: float
    lockstep: float

    @property
    def slowdown(self) -> float:
        """By which factor ranks that compute together are slower."""
        return self.together / self.alone

    @property
    def allreduce(self) -> float:
        """Seconds that the allreduce adds; noise may make them negative."""
        return self.lockstep - self.together


def contention(comm: Communicator, shape: Shape, precision: Precision, seconds: float) -> Contention:
    """The three times, each measured for so many seconds. Collective; the same on every rank."""
    case, own = Case(shape, BATCH, precision, fused=False), Alone(comm)
    alone = while_others_rest(comm, [0], lambda: seconds_per_step(case, own, seconds=seconds))
    together = seconds_per_step(case, own, seconds=seconds, meet=comm.barrier)
    times = torch.tensor([alone or 0.0, together / comm.size], dtype=torch.float64)
    comm.allreduce(times)
    steps = max(LEAST, min(MOST_STEPS, int(seconds / float(times[1]))))
    lockstep = torch.tensor([seconds_per_step(case, comm, steps=steps) / comm.size], dtype=torch.float64)
    comm.allreduce(lockstep)
    return Contention(4 * shape.load.parameters, float(times[0]), float(times[1]), float(lockstep))


T = TypeVar("T")

TAG = 77  # of the messages that wake others up
PATIENCE = 3600.0  # seconds that a rank rests at most


class Alone(Counting):
    """A group of this rank alone. Its means are divided by 1, as MPI's are: that is part of a step."""

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self.rank, self.size = 0, 1

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """The reduction over one rank is there already."""
        if op == "mean":
            divide(x, 1)

    def broadcast(self, x: Tensor, root: int) -> None:
        """There is nobody to tell."""


def while_others_rest(comm: Communicator, workers: Sequence[int], work: Callable[[], T]) -> T | None:
    """What `work` returns on the ranks `workers`; None on the others, which rest until the first worker is done.

    They poll for its message with naps between: one that waits in a barrier would spin, and take the worker's core.
    Collective.
    """
    word, first = torch.zeros(1), workers[0]
    if comm.rank not in workers:
        comm.recv(word, first, TAG, PATIENCE)
        return None
    result = work()
    if comm.rank == first:
        for rank in range(comm.size):
            if rank not in workers:
                comm.send(word, rank, TAG)
    return result
