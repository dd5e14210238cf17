"""Timing of links, collectives and contention between ranks."""

import json
import socket
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import TypeVar

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Op
from anabranch.comm.reduce import divide
from anabranch.comm.tensors import share_text
from anabranch.comm.wrappers import Counting
from anabranch.objectives import Precision
from anabranch.simulation.calibration.compute import LEAST, Case, Shape, seconds_per_step
from anabranch.simulation.calibration.fit import fit_terms
from anabranch.simulation.cluster import Link, Measured

SIZES = (8, 64, 512, 4096, 32_768, 262_144, 2_097_152, 16_777_216)  # bytes
ADDED = 4_000_000  # bytes
REPEATS = 50

_SENT = 30_000_000  # bytes of one size in all

Sample = tuple[int, float]
"""Bytes, and seconds one way."""


def ping_pong(comm: Communicator, first: int, second: int, sizes: Sequence[int] = SIZES) -> list[Sample]:
    """What messages between two ranks take, which both call it."""
    samples = []
    for size in sizes:
        x = torch.zeros(size, dtype=torch.uint8)
        times = [_to_and_fro(comm, x, first, second) for _ in range(repeats(size))]
        samples.append((size, statistics.median(times) / 2))
    return samples


def repeats(size: int) -> int:
    """How often a message of so many bytes is sent."""
    return max(5, min(REPEATS, _SENT // max(size, 1)))


def fit_link(samples: Sequence[Sample]) -> Link:
    """The latency and bandwidth that explain `samples` best, by relative errors."""
    latency, per_byte = fit_terms([(1.0, size) for size, _ in samples], [seconds for _, seconds in samples])
    return Link(latency, 1 / per_byte if per_byte else float("inf"))


def add_bandwidth() -> float:
    """Bytes a second of one vector that this core adds to another."""
    x, y = torch.zeros(ADDED // 4), torch.ones(ADDED // 4)
    times = []
    for _ in range(REPEATS):
        began = perf_counter()
        x.add_(y)
        times.append(perf_counter() - began)
    return ADDED / statistics.median(times)


def _to_and_fro(comm: Communicator, x: torch.Tensor, first: int, second: int) -> float:
    began = comm.clock()
    if comm.rank == first:
        comm.send(x, second)
        comm.recv(x, second)
    else:
        comm.recv(x, first)
        comm.send(x, first)
    return comm.clock() - began


@dataclass(frozen=True)
class Places:
    """Where the ranks lie.

    Attributes:
        hosts: the machine of each rank.
        cores: of the machine with the most, that its ranks may use.
    """

    hosts: tuple[str, ...]
    cores: int

    @property
    def nodes(self) -> int:
        """Machines."""
        return len(set(self.hosts))

    @property
    def most(self) -> int:
        """Ranks on the fullest machine."""
        return max(Counter(self.hosts).values())

    @property
    def inside(self) -> tuple[int, int] | None:
        """The first two ranks of a machine that has two."""
        for host, count in Counter(self.hosts).items():
            if count > 1:
                first, second, *_ = (rank for rank, mine in enumerate(self.hosts) if mine == host)
                return first, second
        return None

    @property
    def between(self) -> tuple[int, int] | None:
        """The first rank, and the first one on another machine."""
        return next(((0, rank) for rank, host in enumerate(self.hosts) if host != self.hosts[0]), None)


def places(comm: Communicator, cores: Sequence[int]) -> Places:
    """Where all ranks lie; `cores` are the numbers of those that this one may use. Collective."""
    gathered = comm.gather([socket.gethostname(), list(cores)])
    everybody = json.loads(share_text(comm, json.dumps(gathered)))
    usable: dict[str, set[int]] = {}
    for host, mine in everybody:
        usable.setdefault(host, set()).update(mine)
    return Places(tuple(host for host, _ in everybody), max(map(len, usable.values())))


COLLECTIVE_SIZES = (4, 256, 4096, 65_536, 524_288, 2_097_152, 16_777_216)  # bytes a rank
MOST_GATHERED = 64 << 20  # bytes: beyond, an allgather would only fill memories
CALLS = 500

Table = dict[tuple[str, int], float]
"""Seconds by the operation and its bytes."""


def collectives(comm: Communicator) -> Table:
    """The median time of each operation for each size, begun together. Collective."""
    table = {("barrier", 0): operation_seconds(comm, comm.barrier, 0)}
    for size in COLLECTIVE_SIZES:
        x = torch.zeros(size // 4)
        table["allreduce", size] = operation_seconds(comm, lambda x=x: comm.allreduce(x), size)  # type: ignore[misc]
        table["broadcast", size] = operation_seconds(comm, lambda x=x: comm.broadcast(x, 0), size)  # type: ignore[misc]
        if size * comm.size <= MOST_GATHERED:
            out = torch.zeros(comm.size * len(x))
            table["allgather", size] = operation_seconds(comm, lambda x=x, out=out: comm.allgather(x, out), size)  # type: ignore[misc]
    return table


def interface_latency(comm: Communicator) -> float:
    """The median of the seconds of a call that has nobody to talk to. Collective."""
    alone, x = comm.split(comm.rank), torch.zeros(1)
    if alone is None:
        return 0.0
    times = []
    for _ in range(CALLS):
        began = comm.clock()
        alone.allreduce(x)
        times.append(comm.clock() - began)
    return statistics.median(times)


def tables(found: Mapping[tuple[str, int], float], ranks: int) -> tuple[Measured, ...]:
    """The same as parts of a cluster."""
    operations = sorted({operation for operation, _ in found})
    return tuple(_table(operation, found, ranks) for operation in operations)


def _table(operation: str, found: Mapping[tuple[str, int], float], ranks: int) -> Measured:
    points = sorted((size, seconds) for (name, size), seconds in found.items() if name == operation)
    sizes, times = zip(*points, strict=True)
    return Measured(operation, ranks, sizes, times)


def operation_seconds(comm: Communicator, operation: Callable[[], None], size: int) -> float:
    """The median over the repetitions of the slowest rank's time."""
    operation()
    times = torch.zeros(repeats(size), dtype=torch.float64)
    for number in range(len(times)):
        comm.barrier()
        began = comm.clock()
        operation()
        times[number] = comm.clock() - began
    comm.allreduce(times, "max")
    return float(times.median())


# What ranks that train at the same time cost each other, and what an allreduce adds to a step between real steps.
#
# Three times of the same step, one after the other, so that all see the machine in the same state:
#
#     alone       rank 0 computes, the others sleep
#     together    all compute, none waits for another
#     lockstep    all compute, and add their gradients up at every step
#
# together / alone is the slowdown; lockstep - together is what an allreduce costs: its own time after the caches were
# used for something else, and waiting for whoever comes last. With more ranks than cores that is much more than an
# allreduce on its own takes, for those who wait keep the cores from those who compute.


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
