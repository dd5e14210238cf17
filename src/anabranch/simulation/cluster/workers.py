"""The workers of a simulated cluster: their placement on nodes, their speed and their failures."""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from anabranch.comm.costs import ScheduledFailure
from anabranch.errors import UsageError
from anabranch.objectives import Precision
from anabranch.seeding import numpy_generator
from anabranch.simulation.cluster import checks
from anabranch.simulation.cluster.description import (
    AugmentationSpeed,
    Cluster,
    Failure,
    LoadKind,
    Nodes,
    Speed,
    Straggling,
)

if TYPE_CHECKING:
    from anabranch.simulation.profiles import ModelProfile


@dataclass(frozen=True)
class Load:
    """The amount of computation in one training step of one worker.

    Attributes:
        kind: Kind of objective, which selects the entry of `Cluster.compute`.
        parameters: Number of model parameters.
        flop: Matmul FLOPs per example.
        activations: Number of activations computed per example.
        buffers: Bytes of the model's buffers, such as running statistics, which are sent with each push to a server.
        matrices: Weight matrices whose gradients can be sent as sufficient factors. Each is a tuple of its offset in
            the flat weights, its rows, its columns, and the number of factor pairs per example.
        shapes: Shapes of the parameters, for compression methods that treat them as matrices.
        profile: The cost of each layer, if the model was traced.
    """

    kind: LoadKind
    parameters: int
    flop: int
    activations: int
    buffers: int = 0
    matrices: tuple[tuple[int, int, int, int], ...] = ()
    shapes: tuple[tuple[int, ...], ...] = field(default=(), compare=False)
    profile: "ModelProfile | None" = field(default=None, compare=False, repr=False)


def step_seconds(compute: Sequence[Speed], load: Load, batch: int, precision: Precision, *, fused: bool) -> float:
    """Return the seconds that one core needs for a training step on `batch` examples, without any slowdown.

    With P parameters, a step costs `step_seconds + P / parameters_per_second`, plus `flop / flop_per_second +
    activations / activations_per_second` per example. A separate optimizer step adds `update_seconds + P /
    updates_per_second`. Throughput therefore grows with the batch size b as b / (a + c b).

    Args:
        compute: Speeds of the cluster. The first entry that matches the objective and precision is used.
        load: Amount of computation in the step.
        batch: Number of examples.
        precision: Precision of the computation.
        fused: Whether the objective updates the weights while it computes the gradient.

    Raises:
        UsageError: If no entry of `compute` matches.
    """
    speed = find_matching_speed(compute, load.kind, precision)
    fixed = speed.step_seconds + load.parameters / speed.parameters_per_second
    per_example = load.flop / speed.flop_per_second + load.activations / speed.activations_per_second
    update = 0.0 if fused else speed.update_seconds + load.parameters / speed.updates_per_second
    return fixed + batch * per_example + update


def update_seconds(compute: Sequence[Speed], load: Load, weights: int, precision: Precision) -> float:
    """Return the seconds that one core needs to apply a received gradient to `weights` parameters.

    Raises:
        UsageError: If no entry of `compute` matches the objective and precision.
    """
    speed = find_matching_speed(compute, load.kind, precision)
    return speed.update_seconds + weights / (speed.extra_updates_per_second or speed.updates_per_second)


def augmentation_seconds(speed: AugmentationSpeed, pixels: int, batch: int, *, elastic: bool) -> float:
    """Return the seconds that one core needs to augment `batch` images of `pixels` pixels each.

    `elastic` adds the cost of an elastic deformation. The estimate is within 20% for grayscale and color images from
    8 x 8 to 96 x 96. Larger images take longer than estimated, up to 2.7 times at 224 x 224, because they exceed a
    core's caches and the deformation noise is smoothed along entire rows and columns.
    """
    per_pixel = 1 / speed.pixels_per_second + (1 / speed.elastic_pixels_per_second if elastic else 0.0)
    return speed.batch_seconds + batch * pixels * per_pixel


def find_matching_speed(compute: Sequence[Speed], kind: LoadKind, precision: Precision) -> Speed:
    """Look up the CPU speed for one kind of training, such as "autograd", at the given precision.

    The first matching entry of `compute` is returned.
    """
    for speed in compute:
        if speed.precision in (None, precision) and speed.kind in (None, kind):
            return speed
    raise UsageError(
        f"The cluster has no compute speed for {kind} training in {precision}. Add a [[compute]] entry to its file "
        f'with precision = "{precision}" and kind = "{kind}", or omit both keys to match any.'
    )


def slowdown(nodes: Nodes, processes: int) -> float:
    """Return the factor by which computation slows down when `processes` processes share one node.

    The factor is interpolated linearly between the measured process counts. A single process has factor 1 unless it
    was measured. Above the largest measured count, the last factor holds while there are free cores. Beyond both that
    count and the number of cores, the factor grows in proportion to the number of processes.

    Each thread counts as a process. Processes on GPUs slow down only if they share a GPU.
    """
    if nodes.accelerators:
        return max(1.0, processes / nodes.accelerators)
    processes *= nodes.threads
    counts, factors = nodes.processes, nodes.slowdown
    if not counts or counts[0] > 1:
        counts, factors = (1, *counts), (1.0, *factors)
    if processes > counts[-1]:
        return factors[-1] * max(1.0, processes / max(nodes.cores, counts[-1]))
    right = bisect_left(counts, processes)
    if counts[right] == processes:
        return factors[right]
    fraction = (processes - counts[right - 1]) / (counts[right] - counts[right - 1])
    return factors[right - 1] + fraction * (factors[right] - factors[right - 1])


_FAILURE_STREAM, _ABSENT = int.from_bytes(b"failure"), int.from_bytes(b"absent")
SlowPeriod = tuple[float, float, float]
"""A period in which a worker is slow: its start and end in seconds, and the slowdown factor."""


def schedule_failures(cluster: Cluster, workers: int) -> dict[int, ScheduledFailure]:
    """Return the failure time and the detection time of each rank that fails permanently in the simulation.

    If `cluster.failures` has several fatal failures for one of the `workers` ranks, the earliest one is used.
    """
    schedule: dict[int, ScheduledFailure] = {}
    for failure, rank, at in _iter_failures(cluster, workers):
        delay = _get_detection_delay(cluster, failure)
        if delay is not None and (rank not in schedule or at < schedule[rank].stops):
            schedule[rank] = ScheduledFailure(at, at + delay)
    return schedule


def schedule_message_losses(cluster: Cluster, workers: int) -> dict[int, list[tuple[float, float]]]:
    """Return when each simulated rank loses a message, and how long the retransmission takes.

    Each rank has a sorted list of (time, delay) pairs in seconds.

    The first message that the rank sends at or after `time` arrives `delay` seconds late. Each further loss of the
    same message doubles the retransmission timeout, as in TCP (RFC 6298, section 5.5).
    """
    schedule: dict[int, list[tuple[float, float]]] = {}
    for failure, rank, at in _iter_failures(cluster, workers):
        if failure.kind == "lose" and failure.times <= cluster.network.retries:
            schedule.setdefault(rank, []).append((at, _retransmission_delay(cluster, failure.times)))
    return {rank: sorted(events) for rank, events in schedule.items()}


def find_slow_periods(cluster: Cluster, workers: int, rank: int) -> list[SlowPeriod]:
    """Return the time intervals in which an injected slowdown fault affects the simulated worker `rank`."""
    events = _iter_failures(cluster, workers, only=rank)
    return [(at, at + failure.seconds, failure.factor) for failure, _, at in events if failure.kind == "slow"]


def find_absences(cluster: Cluster, workers: int, rank: int, checkpoints: float) -> list[SlowPeriod]:
    """Return the time intervals in which the simulated worker `rank` is temporarily offline.

    These are the injected faults of the kind "leave".

    A period includes the time to repeat the work since the last checkpoint. `checkpoints` is the checkpoint interval
    in seconds, or 0 if the other workers continue and no work is repeated.
    """
    periods, rng = [], numpy_generator(_ABSENT, cluster.seed, rank)
    for failure, _, at in _iter_failures(cluster, workers, only=rank):
        if failure.kind == "leave":
            away = failure.seconds if failure.mean is None else float(rng.exponential(failure.seconds))
            periods.append((at, at + away + (at % checkpoints if checkpoints else 0.0), math.inf))
    return periods


def _iter_failures(cluster: Cluster, workers: int, only: int | None = None) -> Iterator[tuple[Failure, int, float]]:
    """Yield a (failure, rank, time) tuple for every fault that the cluster injects into a worker.

    If `only` is a rank, other ranks are skipped.
    """
    for number, failure in enumerate(cluster.failures):
        # With thousands of ranks that each ask for their own failures, scanning all ranks would be quadratic.
        candidates = range(workers) if only is None else [only]
        affected = candidates if failure.rank is None else [rank for rank in [failure.rank] if rank in candidates]
        for rank in affected:
            at = failure.at
            if at is None:
                at = float(
                    numpy_generator(_FAILURE_STREAM, cluster.seed, number, rank).exponential(failure.mean or 0.0)
                )
            yield failure, rank, at


def _get_detection_delay(cluster: Cluster, failure: Failure) -> float | None:
    """Return the seconds until other ranks can detect a fatal failure, or None if the failure is not fatal."""
    match failure.kind:
        case "die":
            return cluster.detection
        case "hang":
            return cluster.supervision
        case "lose" if failure.times > cluster.network.retries:
            return _retransmission_delay(cluster, cluster.network.retries)
        case _:
            return None


def _retransmission_delay(cluster: Cluster, times: int) -> float:
    return cluster.network.retransmission * float(2**times - 1)


@dataclass(frozen=True)
class Placement:
    """The assignment of ranks to nodes in consecutive blocks, as `mpirun` makes it: node 0 is filled first.

    Attributes:
        nodes: The machines of the cluster.
        workers: Number of ranks to place.
        per_node: Number of ranks on each node. Default: `Nodes.devices`, or evenly more if the cluster is too small.
            With `Nodes.spread`, as few as possible.

    Raises:
        UsageError: If `workers` or `per_node` is less than 1, or the workers do not fit with `per_node` on each node.
    """

    nodes: Nodes
    workers: int
    per_node: int | None = None

    def __post_init__(self) -> None:
        checks.check_at_least("The number of workers", self.workers, 1)
        if self.per_node is None:
            return
        checks.check_at_least("The number of workers per node", self.per_node, 1)
        count, capacity = self.nodes.count, self.per_node * self.nodes.count
        if self.workers > capacity:
            min_per_node = -(-self.workers // count)
            raise UsageError(
                f"{self.workers} processes do not fit on the cluster: its {count} nodes with {self.per_node} "
                f"processes each have room for only {capacity}. Use fewer workers, or place at least {min_per_node} "
                "per node."
            )

    @cached_property
    def node_capacity(self) -> int:
        """The number of workers on a completely filled node."""
        if self.per_node is not None:
            return self.per_node
        return max(1 if self.nodes.spread else self.nodes.devices, -(-self.workers // self.nodes.count))

    def node(self, rank: int) -> int:
        """Return the index of the node on which `rank` runs."""
        return rank // self.node_capacity

    def on_node(self, rank: int) -> int:
        """Return the number of workers on the same node as `rank`, including `rank` itself."""
        return min(self.node_capacity, self.workers - self.node(rank) * self.node_capacity)

    @property
    def nodes_used(self) -> int:
        """The number of nodes with at least one worker."""
        return -(-self.workers // self.node_capacity)

    @property
    def max_per_node(self) -> int:
        """The largest number of workers on a node."""
        return min(self.node_capacity, self.workers)

    @property
    def oversubscribed(self) -> bool:
        """Whether some node has more workers than its cores or GPUs have room for."""
        return self.max_per_node > self.nodes.devices


_STREAM = int.from_bytes(b"pace")


class Pace:
    """A model of how CPU contention, straggling and pauses slow down one simulated worker.

    Args:
        cluster: The cluster, with its straggler models and failures.
        placement: Assignment of ranks to nodes.
        rank: Rank of the worker.
        busy: Ranks that compute at the same time. The ones on the worker's node slow it down. Default: all ranks.
        checkpoints: Checkpoint interval in seconds. A worker that leaves and returns repeats the work since the last
            checkpoint. With 0, no work is repeated.
    """

    def __init__(
        self,
        cluster: Cluster,
        placement: Placement,
        rank: int,
        busy: Sequence[int] | None = None,
        checkpoints: float = 0.0,
    ) -> None:
        node = placement.node(rank)
        busy_on_node = placement.on_node(rank) if busy is None else sum(placement.node(other) == node for other in busy)
        laws = [law for law in cluster.stragglers if law.concerns(rank, node)]
        self._constant = slowdown(cluster.nodes, busy_on_node) * math.prod(law.factor for law in laws)
        # A product of log-normal factors is log-normal, and the variances of their logarithms add up.
        self._sigma = math.sqrt(sum(law.sigma**2 for law in laws))
        self._pauses = [law for law in laws if law.law == "pauses"]
        self._next: list[float] = []
        self._spells = find_slow_periods(cluster, placement.workers, rank)
        self._spells += find_absences(cluster, placement.workers, rank, checkpoints) if cluster.failures else []
        self._seed, self._rank = cluster.seed, rank
        self._chance = np.random.default_rng(0)
        self.start(0, 0.0)

    def start(self, seed: int, now: float) -> None:
        """Restart the random number stream that decides when this simulated worker slows down or pauses.

        The slowdowns start at the simulated time `now`. They depend only on `seed`, the cluster's seed and the rank.
        """
        if self._sigma or self._pauses:
            self._chance = numpy_generator(_STREAM, self._seed, seed, self._rank)
            self._next = [now + self._draw_pause_interval(law) for law in self._pauses]

    def stretch(self, seconds: float, now: float) -> float:
        """Return how long `seconds` of computation take with this worker's slowdowns, starting at time `now`."""
        seconds *= self._constant
        if self._sigma:
            seconds *= math.exp(self._sigma * self._chance.standard_normal() - self._sigma**2 / 2)  # mean 1
        if self._spells:
            seconds = self._apply_slow_periods(seconds, now)
        for number, law in enumerate(self._pauses):
            seconds = self._apply_pauses(seconds, now, number, law)
        return seconds

    def _apply_slow_periods(self, seconds: float, now: float) -> float:
        """Return how long `seconds` of work take from time `now`, given the worker's injected slowdown faults.

        Only the work that overlaps the interval of such a fault takes longer.
        """
        edges = sorted({edge for begin, end, _ in self._spells for edge in (begin, end) if now < edge < math.inf})
        at, left, spent = now, seconds, 0.0
        for edge in [*edges, math.inf]:
            factor = math.prod(factor for begin, end, factor in self._spells if begin <= at < end)
            if left * factor <= edge - at:
                return spent + left * factor
            left -= (edge - at) / factor
            spent += edge - at
            at = edge
        raise AssertionError("Unreachable: the last interval is infinite, so the remaining work always fits in it.")

    def _apply_pauses(self, seconds: float, now: float, number: int, law: Straggling) -> float:
        """Return `seconds` of computation plus the pauses that interrupt it under the straggler rule `law`.

        The computation starts at time `now`.

        The rest of a pause that is in progress at `now` counts too.
        """
        while (begin := self._next[number]) < now + seconds:
            seconds += max(0.0, begin + law.seconds - max(begin, now))
            self._next[number] += law.seconds + self._draw_pause_interval(law)
        return seconds

    def _draw_pause_interval(self, law: Straggling) -> float:
        """Draw a random number of seconds between the end of one straggler pause and the start of the next.

        Pauses then start every `law.every` seconds on average.
        """
        return float(self._chance.exponential(law.every - law.seconds))
