"""The workers of a simulated cluster: their placement on nodes, their speed and their failures."""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from anabranch.comm.costs import Fate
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


@dataclass(frozen=True)
class Load:
    """What one training step of one worker asks of a core.

    Attributes:
        kind: of the objective.
        parameters: of the model.
        flop: of the matrix products, for one example.
        activities: units whose activity is computed, for one example.
        buffers: bytes of the model's running statistics and the like, which go with what is pushed to a server.
        matrices: whose gradients can travel as vectors: where each begins in the flat weights, its rows and columns,
            and how many vectors an example has.
        shapes: of the parameters, for what compresses them as matrices.
    """

    kind: LoadKind
    parameters: int
    flop: int
    activities: int
    buffers: int = 0
    matrices: tuple[tuple[int, int, int, int], ...] = ()
    shapes: tuple[tuple[int, ...], ...] = field(default=(), compare=False)


def step_seconds(compute: Sequence[Speed], load: Load, batch: int, precision: Precision, *, fused: bool) -> float:
    """Seconds of an undisturbed core for a step of `batch` examples.

    With P parameters these are `step_seconds + P / parameters_per_second`, for each example `flop / flop_per_second +
    activities / activities_per_second`, and `update_seconds + P / updates_per_second` if the update comes apart. So the
    examples a second rise with the batch, as b / (a + c b).

    Args:
        compute: the cluster's speeds; the first that fits is taken.
        load: what the step asks.
        batch: examples.
        precision: of the arithmetic.
        fused: whether the objective updates the weights itself, with the gradient.

    Raises:
        UsageError: no speed fits.
    """
    speed = fitting(compute, load.kind, precision)
    once = speed.step_seconds + load.parameters / speed.parameters_per_second
    each = load.flop / speed.flop_per_second + load.activities / speed.activities_per_second
    update = 0.0 if fused else speed.update_seconds + load.parameters / speed.updates_per_second
    return once + batch * each + update


def update_seconds(compute: Sequence[Speed], load: Load, weights: int, precision: Precision) -> float:
    """Seconds of an undisturbed core for updating `weights` with a gradient that has come from elsewhere.

    Raises:
        UsageError: no speed fits.
    """
    speed = fitting(compute, load.kind, precision)
    return speed.update_seconds + weights / speed.updates_per_second


def augmentation_seconds(speed: AugmentationSpeed, pixels: int, batch: int, *, elastic: bool) -> float:
    """Seconds of an undisturbed core for augmenting `batch` pictures of so many `pixels` each, `elastic` or not.

    Within 20 % for pictures of 8 x 8 to 96 x 96, grey or in colour. Larger ones take longer, those of 224 x 224 up to
    2.7 times: they leave a core's caches, and the noise that deforms them is smoothed along whole rows and columns.
    """
    each = 1 / speed.pixels_per_second + (1 / speed.elastic_pixels_per_second if elastic else 0.0)
    return speed.batch_seconds + batch * pixels * each


def fitting(compute: Sequence[Speed], kind: LoadKind, precision: Precision) -> Speed:
    """The first of the speeds that holds for such an objective in such arithmetic."""
    for speed in compute:
        if speed.precision in (None, precision) and speed.kind in (None, kind):
            return speed
    raise UsageError(
        f"the cluster does not say how fast it computes {kind} in {precision}: add an entry [[compute]] to its file "
        f'with precision = "{precision}" and kind = "{kind}", or without either, for any.'
    )


def slowdown(nodes: Nodes, processes: int) -> float:
    """By which factor each of `processes` on one node computes more slowly than alone.

    Between the measured numbers it is linear; one process alone has factor 1 unless it was measured too. Beyond the
    last measured number its factor holds while there are cores. Processes beyond those (or beyond the last measured
    number, whose factor includes it) share what there is: with twice as many each takes twice as long.
    """
    counts, factors = nodes.processes, nodes.slowdown
    if not counts or counts[0] > 1:
        counts, factors = (1, *counts), (1.0, *factors)
    if processes > counts[-1]:
        return factors[-1] * max(1.0, processes / max(nodes.cores, counts[-1]))
    right = bisect_left(counts, processes)
    if counts[right] == processes:
        return factors[right]
    part = (processes - counts[right - 1]) / (counts[right] - counts[right - 1])
    return factors[right - 1] + part * (factors[right] - factors[right - 1])


_FAILURE_STREAM, _ABSENT = int.from_bytes(b"failure"), int.from_bytes(b"absent")
Spell = tuple[float, float, float]
"""From when until when, in seconds, and by which factor a worker computes more slowly."""


def fates(cluster: Cluster, workers: int) -> dict[int, Fate]:
    """When the processes stop that do, and when the others can know; the earliest failure of each worker counts."""
    found: dict[int, Fate] = {}
    for failure, rank, at in _occurring(cluster, workers):
        delay = _until_noticed(cluster, failure)
        if delay is not None and (rank not in found or at < found[rank].stops):
            found[rank] = Fate(at, at + delay)
    return found


def losses(cluster: Cluster, workers: int) -> dict[int, list[tuple[float, float]]]:
    """For each worker the seconds from which on its next message is lost, and the delay that this costs.

    Each further loss of the same message doubles the time until it is sent again, as TCP does (RFC 6298, section 5.5).
    """
    found: dict[int, list[tuple[float, float]]] = {}
    for failure, rank, at in _occurring(cluster, workers):
        if failure.kind == "lose" and failure.times <= cluster.network.retries:
            found.setdefault(rank, []).append((at, _delay(cluster, failure.times)))
    return {rank: sorted(each) for rank, each in found.items()}


def slow_spells(cluster: Cluster, workers: int, rank: int) -> list[Spell]:
    """When the worker `rank` computes more slowly."""
    found = _occurring(cluster, workers, only=rank)
    return [(at, at + failure.seconds, failure.factor) for failure, _, at in found if failure.kind == "slow"]


def absences(cluster: Cluster, workers: int, rank: int, checkpoints: float) -> list[Spell]:
    """When the worker `rank` brings nothing forward: it is away, or repeats what was done since the last checkpoint.

    These come every so many seconds; 0 where the others go on, so that nothing is repeated.
    """
    found, chance = [], numpy_generator(_ABSENT, cluster.seed, rank)
    for failure, _, at in _occurring(cluster, workers, only=rank):
        if failure.kind == "leave":
            away = failure.seconds if failure.mean is None else float(chance.exponential(failure.seconds))
            found.append((at, at + away + (at % checkpoints if checkpoints else 0.0), math.inf))
    return found


def _occurring(cluster: Cluster, workers: int, only: int | None = None) -> Iterator[tuple[Failure, int, float]]:
    """Each failure with the worker that it befalls, and when."""
    for number, failure in enumerate(cluster.failures):
        candidates = range(workers) if only is None else [only]  # not all, where each of thousands asks for itself
        whom = candidates if failure.rank is None else [rank for rank in [failure.rank] if rank in candidates]
        for rank in whom:
            at = failure.at
            if at is None:
                at = float(
                    numpy_generator(_FAILURE_STREAM, cluster.seed, number, rank).exponential(failure.mean or 0.0)
                )
            yield failure, rank, at


def _until_noticed(cluster: Cluster, failure: Failure) -> float | None:
    """Seconds from the end of a process until the others can know of it; None: the process goes on."""
    match failure.kind:
        case "die":
            return cluster.detection
        case "hang":
            return cluster.supervision
        case "lose" if failure.times > cluster.network.retries:
            return _delay(cluster, cluster.network.retries)
        case _:
            return None


def _delay(cluster: Cluster, times: int) -> float:
    return cluster.network.retransmission * float(2**times - 1)


@dataclass(frozen=True)
class Placement:
    """Blocks: the first ranks on node 0, the next on node 1, and so on, as `mpirun` does.

    Attributes:
        nodes: the machines.
        workers: how many there are to place.
        per_node: workers on each node. None: as many as it has cores, or, if they do not fit so, evenly more.

    Raises:
        UsageError: fewer than one worker, or more than fit with `per_node`.
    """

    nodes: Nodes
    workers: int
    per_node: int | None = None

    def __post_init__(self) -> None:
        checks.at_least("the number of workers", self.workers, 1)
        if self.per_node is None:
            return
        checks.at_least("the number of workers on each node", self.per_node, 1)
        count, room = self.nodes.count, self.per_node * self.nodes.count
        if self.workers > room:
            raise UsageError(
                f"{self.workers} processes do not fit: {self.per_node} on each of {count} nodes are {room}; "
                f"take fewer workers, or {-(-self.workers // count)} or more on each node."
            )

    @cached_property
    def full(self) -> int:
        """Workers on a full node."""
        if self.per_node is not None:
            return self.per_node
        return max(self.nodes.cores, -(-self.workers // self.nodes.count))

    def node(self, rank: int) -> int:
        """The node of `rank`."""
        return rank // self.full

    def on_node(self, rank: int) -> int:
        """Number of workers on the node of `rank`, with itself."""
        return min(self.full, self.workers - self.node(rank) * self.full)

    @property
    def nodes_used(self) -> int:
        """Nodes with at least one worker."""
        return -(-self.workers // self.full)

    @property
    def most(self) -> int:
        """The largest number of workers on a node."""
        return min(self.full, self.workers)

    @property
    def oversubscribed(self) -> bool:
        """Whether some node has more workers than cores."""
        return self.most > self.nodes.cores


_STREAM = int.from_bytes(b"pace")


class Pace:
    """Stretches the time that a worker computes.

    Args:
        cluster: whose laws disturb it.
        placement: who sits where.
        rank: which worker.
        busy: ranks that compute at the same time, of which those on its node slow it down; all unless given.
        checkpoints: as of `absences`.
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
        beside = placement.on_node(rank) if busy is None else sum(placement.node(other) == node for other in busy)
        laws = [law for law in cluster.stragglers if law.concerns(rank, node)]
        self._constant = slowdown(cluster.nodes, beside) * math.prod(law.factor for law in laws)
        # Log-normal factors multiply to one whose logarithm has the sum of their variances.
        self._sigma = math.sqrt(sum(law.sigma**2 for law in laws))
        self._pauses = [law for law in laws if law.law == "pauses"]
        self._next: list[float] = []
        self._spells = slow_spells(cluster, placement.workers, rank)
        self._spells += absences(cluster, placement.workers, rank, checkpoints) if cluster.failures else []
        self._seed, self._rank = cluster.seed, rank
        self._chance = np.random.default_rng(0)
        self.start(0, 0.0)

    def start(self, seed: int, now: float) -> None:
        """Make all chance from `now` on, in seconds, a function of `seed`, the cluster's seed and the rank alone."""
        if self._sigma or self._pauses:
            self._chance = numpy_generator(_STREAM, self._seed, seed, self._rank)
            self._next = [now + self._gap(law) for law in self._pauses]

    def stretch(self, seconds: float, now: float) -> float:
        """How long `seconds` of an undisturbed core take this worker from `now` on."""
        seconds *= self._constant
        if self._sigma:
            seconds *= math.exp(self._sigma * self._chance.standard_normal() - self._sigma**2 / 2)  # of mean 1
        if self._spells:
            seconds = self._through_spells(seconds, now)
        for number, law in enumerate(self._pauses):
            seconds = self._through_pauses(seconds, now, number, law)
        return seconds

    def _through_spells(self, seconds: float, now: float) -> float:
        """A spell that begins or ends on the way counts for its part."""
        edges = sorted({edge for begin, end, _ in self._spells for edge in (begin, end) if now < edge < math.inf})
        at, left, spent = now, seconds, 0.0
        for edge in [*edges, math.inf]:
            factor = math.prod(factor for begin, end, factor in self._spells if begin <= at < end)
            if left * factor <= edge - at:
                return spent + left * factor
            left -= (edge - at) / factor
            spent += edge - at
            at = edge
        raise AssertionError("time has no end")

    def _through_pauses(self, seconds: float, now: float, number: int, law: Straggling) -> float:
        """The worker stands still in every pause on the way, and in what is left of one that began while it waited."""
        while (begin := self._next[number]) < now + seconds:
            seconds += max(0.0, begin + law.seconds - max(begin, now))
            self._next[number] += law.seconds + self._gap(law)
        return seconds

    def _gap(self, law: Straggling) -> float:
        """From the end of a pause to the next, so that they begin every `every` seconds on average."""
        return float(self._chance.exponential(law.every - law.seconds))
