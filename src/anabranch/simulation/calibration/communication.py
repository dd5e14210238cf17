"""Benchmarks of point-to-point messages, collectives, and the slowdown when several ranks compute at once."""

import json
import socket
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Op
from anabranch.comm.reduce import divide
from anabranch.comm.tensors import broadcast_text
from anabranch.comm.wrappers import Counting
from anabranch.objectives import Precision
from anabranch.simulation.calibration.compute import MIN_TIMED_STEPS, Case, Shape, measure_step_seconds
from anabranch.simulation.calibration.fit import fit_terms
from anabranch.simulation.cluster import Link, Measured

SIZES = (8, 64, 512, 4096, 32_768, 262_144, 2_097_152, 16_777_216)  # bytes
ADD_BENCHMARK_BYTES = 4_000_000  # bytes
REPEATS = 50

_BYTES_PER_SIZE = 30_000_000  # Approximate total bytes to send for each message size.

Sample = tuple[int, float]
"""A message size in bytes, and its one-way time in seconds."""


def ping_pong(comm: Communicator, first: int, second: int, sizes: Sequence[int] = SIZES) -> list[Sample]:
    """Measure the median one-way time of messages of each size between two ranks. Both ranks must call this."""
    samples = []
    for size in sizes:
        x = torch.zeros(size, dtype=torch.uint8)
        times = [_time_round_trip(comm, x, first, second) for _ in range(get_repeat_count(size))]
        samples.append((size, statistics.median(times) / 2))
    return samples


def get_repeat_count(size: int) -> int:
    """Return how many times to repeat the timing of a message of `size` bytes."""
    return max(5, min(REPEATS, _BYTES_PER_SIZE // max(size, 1)))


def fit_link(samples: Sequence[Sample]) -> Link:
    """Fit a link's latency and bandwidth to (bytes, seconds) samples, minimizing the relative error."""
    latency, per_byte = fit_terms([(1.0, size) for size, _ in samples], [seconds for _, seconds in samples])
    return Link(latency, 1 / per_byte if per_byte else float("inf"))


def measure_add_bandwidth() -> float:
    """Measure the throughput of a vector addition on this core, in bytes of one operand per second."""
    x, y = torch.zeros(ADD_BENCHMARK_BYTES // 4), torch.ones(ADD_BENCHMARK_BYTES // 4)
    times = []
    for _ in range(REPEATS):
        began = perf_counter()
        x.add_(y)
        times.append(perf_counter() - began)
    return ADD_BENCHMARK_BYTES / statistics.median(times)


def _time_round_trip(comm: Communicator, x: torch.Tensor, first: int, second: int) -> float:
    began = comm.clock()
    if comm.rank == first:
        comm.send(x, second)
        comm.recv(x, second)
    else:
        comm.recv(x, first)
        comm.send(x, first)
    return comm.clock() - began


@dataclass(frozen=True)
class RankHosts:
    """The host machines of the MPI ranks that take part in a calibration benchmark.

    Attributes:
        hosts: Host name of each rank.
        cores: Largest number of cores available to the ranks on one machine.
    """

    hosts: tuple[str, ...]
    cores: int

    @property
    def nodes(self) -> int:
        """The number of distinct machines."""
        return len(set(self.hosts))

    @property
    def max_per_node(self) -> int:
        """The largest number of ranks on one machine."""
        return max(Counter(self.hosts).values())

    @property
    def inside(self) -> tuple[int, int] | None:
        """Two ranks on the same machine, for timing the link inside a node.

        It is None if every rank has its own machine.
        """
        for host, count in Counter(self.hosts).items():
            if count > 1:
                first, second, *_ = (rank for rank, rank_host in enumerate(self.hosts) if rank_host == host)
                return first, second
        return None

    @property
    def between(self) -> tuple[int, int] | None:
        """Two ranks on different machines, for timing the link between nodes.

        They are rank 0 and the first rank on another machine. It is None if all ranks share one machine.
        """
        return next(((0, rank) for rank, host in enumerate(self.hosts) if host != self.hosts[0]), None)


def gather_hosts(comm: Communicator, cores: Sequence[int]) -> RankHosts:
    """Gather the host name and available CPU cores of every rank.

    `cores` lists this rank's core IDs. All ranks must call this function.
    """
    gathered = comm.gather([socket.gethostname(), list(cores)])
    rank_info = json.loads(broadcast_text(comm, json.dumps(gathered)))
    usable: dict[str, set[int]] = {}
    for host, rank_cores in rank_info:
        usable.setdefault(host, set()).update(rank_cores)
    return RankHosts(tuple(host for host, _ in rank_info), max(map(len, usable.values())))


COLLECTIVE_SIZES = (4, 256, 4096, 65_536, 524_288, 2_097_152, 16_777_216)  # bytes per rank
MAX_GATHERED_BYTES = 64 << 20  # Limit in bytes on the output of a timed allgather, to save memory.
CALLS = 500

Table = dict[tuple[str, int], float]
"""Measured seconds, keyed by the name of the collective and the bytes per rank."""


def measure_collectives(comm: Communicator) -> Table:
    """Measure the median time of a barrier, and of allreduce, broadcast and allgather at several message sizes.

    All ranks must call this function.
    """
    table = {("barrier", 0): operation_seconds(comm, comm.barrier, 0)}
    for size in COLLECTIVE_SIZES:
        x = torch.zeros(size // 4)
        table["allreduce", size] = operation_seconds(comm, lambda x=x: comm.allreduce(x), size)  # type: ignore[misc]
        table["broadcast", size] = operation_seconds(comm, lambda x=x: comm.broadcast(x, 0), size)  # type: ignore[misc]
        if size * comm.size <= MAX_GATHERED_BYTES:
            out = torch.zeros(comm.size * len(x))
            table["allgather", size] = operation_seconds(comm, lambda x=x, out=out: comm.allgather(x, out), size)  # type: ignore[misc]
    return table


def measure_interface_latency(comm: Communicator) -> float:
    """Measure the fixed overhead of a communicator call, as the median time of an allreduce in a one-rank group.

    All ranks must call this function.
    """
    alone, x = comm.split(comm.rank), torch.zeros(1)
    if alone is None:
        return 0.0
    times = []
    for _ in range(CALLS):
        began = comm.clock()
        alone.allreduce(x)
        times.append(comm.clock() - began)
    return statistics.median(times)


def to_measured_tables(seconds_by_size: Mapping[tuple[str, int], float], ranks: int) -> tuple[Measured, ...]:
    """Group benchmark timings by collective operation, giving each a table of time against message size.

    `seconds_by_size` is keyed by (operation, bytes).
    """
    operations = sorted({operation for operation, _ in seconds_by_size})
    return tuple(_make_table(operation, seconds_by_size, ranks) for operation in operations)


def _make_table(operation: str, seconds_by_size: Mapping[tuple[str, int], float], ranks: int) -> Measured:
    points = sorted((size, seconds) for (name, size), seconds in seconds_by_size.items() if name == operation)
    sizes, times = zip(*points, strict=True)
    return Measured(operation, ranks, sizes, times)


def operation_seconds(comm: Communicator, operation: Callable[[], None], size: int) -> float:
    """Time a collective repeatedly, and return its median duration in seconds on the slowest rank.

    All ranks must call this function.
    """
    operation()
    times = torch.zeros(get_repeat_count(size), dtype=torch.float64)
    for number in range(len(times)):
        comm.barrier()
        began = comm.clock()
        operation()
        times[number] = comm.clock() - began
    comm.allreduce(times, "max")
    return float(times.median())


BATCH = 50
MAX_TIMED_STEPS = 300


@dataclass(frozen=True)
class Contention:
    """Step times that show the slowdown from sharing a machine's CPUs and from averaging gradients.

    `lockstep - together` is the cost of an allreduce during training, which includes cold caches and waiting for the
    slowest rank. With more ranks than cores it far exceeds the time of an isolated allreduce, because waiting ranks
    take the cores from ranks that still compute.

    Attributes:
        gradient_bytes: Size of the gradient.
        alone: Seconds per step of rank 0 while the other ranks sleep.
        together: Mean seconds per step while all ranks compute independently.
        lockstep: Mean seconds per step while all ranks compute and average their gradients in every step.
    """

    gradient_bytes: int
    alone: float
    together: float
    lockstep: float

    @property
    def slowdown(self) -> float:
        """The factor by which a step takes longer when all ranks compute at the same time."""
        return self.together / self.alone

    @property
    def allreduce(self) -> float:
        """The seconds that the gradient allreduce adds to a training step. Measurement noise can make this negative."""
        return self.lockstep - self.together


def measure_contention(comm: Communicator, shape: Shape, precision: Precision, seconds: float) -> Contention:
    """Time a training step in three settings: one rank alone, all ranks at once, and all ranks with an allreduce.

    Each setting is timed for `seconds`.

    The three timings run back to back so that they see the machine in the same state. Collective; all ranks return
    the same result.
    """
    case, single_rank = Case(shape, BATCH, precision, fused=False), SingleRankCommunicator(comm)
    alone = run_while_others_sleep(comm, [0], lambda: measure_step_seconds(case, single_rank, seconds=seconds))
    together = measure_step_seconds(case, single_rank, seconds=seconds, meet=comm.barrier)
    times = torch.tensor([alone or 0.0, together / comm.size], dtype=torch.float64)
    comm.allreduce(times)
    steps = max(MIN_TIMED_STEPS, min(MAX_TIMED_STEPS, int(seconds / float(times[1]))))
    lockstep = torch.tensor([measure_step_seconds(case, comm, steps=steps) / comm.size], dtype=torch.float64)
    comm.allreduce(lockstep)
    return Contention(4 * shape.load.parameters, float(times[0]), float(times[1]), float(lockstep))


TAG = 77  # Tag of the messages that wake up sleeping ranks.
MAX_SLEEP_SECONDS = 3600.0  # Maximum seconds that a rank sleeps.


class SingleRankCommunicator(Counting):
    """A communicator that contains only this rank, for timing training steps without communication."""

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self.rank, self.size = 0, 1

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Leave the values of `x` unchanged, because the group has only one rank.

        A mean still divides by 1, as the MPI backend does, because that division is part of a step's time.
        """
        if op == "mean":
            divide(x, 1)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Do nothing, because the group has no other ranks."""


def run_while_others_sleep[T](comm: Communicator, workers: Sequence[int], work: Callable[[], T]) -> T | None:
    """Call `work` only on the ranks in `workers`, and let all other ranks sleep until it is done.

    Return the result of `work`, or None on a sleeping rank.

    The other ranks poll for a wake-up message from the first worker and sleep in between. A barrier would busy-wait
    and take a core from the workers. Collective.
    """
    wake_up, first = torch.zeros(1), workers[0]
    if comm.rank not in workers:
        comm.recv(wake_up, first, TAG, MAX_SLEEP_SECONDS)
        return None
    result = work()
    if comm.rank == first:
        for rank in range(comm.size):
            if rank not in workers:
                comm.send(wake_up, rank, TAG)
    return result
