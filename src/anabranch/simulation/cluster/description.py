"""A cluster as data: nodes, links, speeds, disturbances. One TOML file describes one cluster.

Every class raises `UsageError` for figures that cannot be.
"""

import math
from dataclasses import dataclass, field, fields
from typing import Any, Literal, get_args

from anabranch.errors import UsageError
from anabranch.objectives import Precision
from anabranch.simulation.cluster import checks

Law = Literal["constant", "log-normal", "slow-node", "pauses"]
FailureKind = Literal["die", "hang", "slow", "lose", "leave"]

_LAW_OPTIONS: dict[Law, tuple[str, ...]] = {
    "constant": ("factor", "ranks", "nodes"),
    "slow-node": ("factor", "ranks", "nodes"),
    "log-normal": ("sigma", "ranks", "nodes"),
    "pauses": ("every", "seconds", "ranks", "nodes"),
}
_FAILURE_OPTIONS: dict[FailureKind, tuple[str, ...]] = {
    "die": ("rank", "at", "mean"),
    "hang": ("rank", "at", "mean"),
    "slow": ("rank", "at", "mean", "factor", "seconds"),
    "lose": ("rank", "at", "mean", "times"),
    "leave": ("rank", "at", "mean", "seconds"),
}


@dataclass(frozen=True)
class Straggling:
    """A law by which workers compute more slowly than they could. Several laws multiply.

    Attributes:
        law: constant: `factor` for all `ranks`. slow-node: `factor` for all ranks on `nodes`. log-normal: every step
            is stretched by a factor of mean 1 whose logarithm has the deviation `sigma`. pauses: a worker stands still
            for `seconds`, at random, every `every` seconds on average.
        factor: by which a step takes longer; below 1, the workers are faster than others.
        sigma: no unit; 0.1 is about 10 %.
        every: seconds, on average.
        seconds: of a pause; less than `every`, or there would be no time left to compute.
        ranks: whom it concerns; empty: all.
        nodes: likewise, by their nodes. With both, those of `ranks` that are on `nodes`.

    Raises:
        UsageError: an unknown law, an option that it does not take, or a figure that cannot be.
    """

    law: Law
    factor: float = 1.0
    sigma: float = 0.0
    every: float = math.inf
    seconds: float = 0.0
    ranks: tuple[int, ...] = ()
    nodes: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        checks.name("law of straggling", self.law, get_args(Law))
        checks.unused(f"the law '{self.law}'", _given(self), _LAW_OPTIONS[self.law])
        checks.factor(f"the factor of the law '{self.law}'", self.factor)
        checks.at_least("the sigma of a log-normal law", self.sigma)
        checks.positive("the average time between pauses (every)", self.every, "s")
        checks.at_least("the length of a pause (seconds)", self.seconds, 0, "s")
        checks.places("the ranks of a law", self.ranks)
        checks.places("the nodes of a law", self.nodes)
        if self.law == "slow-node" and not self.nodes:
            raise UsageError("a law 'slow-node' names no nodes: give nodes = [0], say, or the law 'constant' for all.")
        if self.seconds >= self.every:
            raise UsageError(
                f"pauses of {self.seconds} s every {self.every} s leave no time to compute: "
                "give seconds less than every."
            )

    def concerns(self, rank: int, node: int) -> bool:
        """Whether it disturbs `rank`, which is on `node`."""
        return (not self.ranks or rank in self.ranks) and (not self.nodes or node in self.nodes)


@dataclass(frozen=True)
class Failure:
    """What befalls one worker once: at an exact virtual time, or at a random one.

    Attributes:
        kind: die: the process ends. hang: it stops, and is killed when a supervisor notices. slow: it computes by
            `factor` more slowly for `seconds`. lose: the next message that it sends is lost, `times` times in a row.
            leave: it computes nothing for `seconds`; with `mean`, for a random time that is so long on average.
        rank: whom; None: every worker, each at its own random time. One that a run has not got is left alone.
        at: seconds; None: at a random time, after `mean` seconds on average (exponential).
        mean: seconds.
        factor: 1 or more.
        seconds: how long it is slow, or away; infinity: to the end.
        times: 1 or more; see `Network.retries`.

    Raises:
        UsageError: an unknown kind, an option that it does not take, not exactly one of `at` and `mean`, or a figure
            that cannot be.
    """

    kind: FailureKind
    rank: int | None = None
    at: float | None = None
    mean: float | None = None
    factor: float = 1.0
    seconds: float = math.inf
    times: int = 1

    def __post_init__(self) -> None:
        checks.name("kind of failure", self.kind, get_args(FailureKind))
        checks.unused(f"the failure '{self.kind}'", _given(self), _FAILURE_OPTIONS[self.kind])
        if (self.at is None) == (self.mean is None):
            found = "neither" if self.at is None else f"both at = {self.at} s and mean = {self.mean} s"
            raise UsageError(f"a failure '{self.kind}' has {found}: give at, a time, or mean, for a random one.")
        if self.at is not None:
            checks.at_least(f"the time of a failure '{self.kind}' (at)", self.at, 0, "s")
        if self.mean is not None:
            checks.at_least(f"the mean time to a failure '{self.kind}'", self.mean, 0, "s")
            checks.positive(f"the mean time to a failure '{self.kind}'", self.mean, "s")
        checks.places(f"the failures '{self.kind}'", () if self.rank is None else (self.rank,))
        checks.factor(f"the factor of a failure '{self.kind}'", self.factor, 1.0)
        checks.positive("how long a worker is slow (seconds)", self.seconds, "s")
        if self.kind == "leave" and self.seconds == math.inf:
            raise UsageError("a failure 'leave' has no end: give the seconds until the return, or the kind 'die'.")
        checks.at_least("how often a message is lost in a row (times)", self.times, 1)


def _given(law: Any) -> list[str]:
    """The options of `law`, after its kind, that have other values than their defaults."""
    return [f.name for f in fields(law)[1:] if getattr(law, f.name) != f.default]


Allreduce = Literal["ordered", "cheapest", "master"]
LoadKind = Literal["contrastive", "backprop", "autograd"]

MOST_RETRIES = 60  # twice as long each time: more would be longer than any clock can tell


@dataclass(frozen=True)
class Link:
    """Hockney 1994: a message of n bytes takes `latency + n / bandwidth`.

    Attributes:
        latency: seconds.
        bandwidth: bytes per second, of one message alone.
    """

    latency: float
    bandwidth: float

    def __post_init__(self) -> None:
        checks.at_least("the latency of a link", self.latency, 0, "s")
        checks.positive("the bandwidth of a link", self.bandwidth, "bytes/s")


@dataclass(frozen=True)
class Nodes:
    """The machines.

    Attributes:
        count: how many.
        cores: of each.
        processes: numbers of processes on one node for which `slowdown` is known, rising.
        slowdown: by which factor each process then computes more slowly than alone (shared memory, shared cores).
    """

    count: int
    cores: int
    processes: tuple[int, ...] = ()
    slowdown: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        checks.at_least("the number of nodes (count)", self.count, 1)
        checks.at_least("the number of cores of a node", self.cores, 1)
        checks.together("numbers of processes", self.processes, "slowdowns", self.slowdown)
        checks.rising("the numbers of processes on a node", self.processes, 1)
        for processes, slowdown in zip(self.processes, self.slowdown, strict=True):
            checks.factor(f"the slowdown of {processes} processes", slowdown)


@dataclass(frozen=True)
class Network:
    """How they talk.

    Attributes:
        inside: the link between two processes of a node.
        between: the link between two nodes; None: the cluster has one.
        shared_card: all processes of a node share its network card, so their messages to other nodes queue there.
        allreduce: ordered: as Anabranch's own on MPI, which adds in rank order. cheapest: as an MPI library, which
            chooses by size. master: one rank gathers, adds and sends back.
        add_bandwidth: bytes per second that a core adds in a reduction.
        interface_latency: seconds that a call of the communicator itself takes on each rank.
        retransmission: seconds after which a lost message is sent again; twice as long each further time.
        retries: losses of one message in a row that its sender survives; after one more it counts as dead.
    """

    inside: Link
    between: Link | None = None
    shared_card: bool = True
    allreduce: Allreduce = "ordered"
    add_bandwidth: float = math.inf
    interface_latency: float = 0.0
    retransmission: float = 0.2
    retries: int = 6

    def __post_init__(self) -> None:
        checks.name("allreduce", self.allreduce, get_args(Allreduce))
        checks.positive("the bandwidth of adding (add_bandwidth)", self.add_bandwidth, "bytes/s")
        checks.at_least("the latency of a call (interface_latency)", self.interface_latency, 0, "s")
        checks.at_least("the time to a retransmission", self.retransmission, 0, "s")
        checks.at_least("the number of retries", self.retries, 0)
        if self.retries > MOST_RETRIES:
            raise UsageError(f"the number of retries is {self.retries}: give {MOST_RETRIES} or less; TCP has 15.")


@dataclass(frozen=True)
class Speed:
    """What one core needs for a training step: a sum, see `step_seconds`. Infinite speeds cost nothing.

    Attributes:
        flop_per_second: of the matrix products.
        precision: of the arithmetic; None: any.
        kind: of the objective; None: any.
        activities_per_second: units whose activity is computed.
        parameters_per_second: parameters that are read, and updated where the objective does that itself.
        updates_per_second: parameters that an update rule updates apart from the objective.
        step_seconds: whatever the sizes.
        update_seconds: of an update apart from the objective, whatever the sizes.
    """

    flop_per_second: float
    precision: Precision | None = None
    kind: LoadKind | None = None
    activities_per_second: float = math.inf
    parameters_per_second: float = math.inf
    updates_per_second: float = math.inf
    step_seconds: float = 0.0
    update_seconds: float = 0.0

    def __post_init__(self) -> None:
        if self.precision is not None:
            checks.name("precision", self.precision, get_args(Precision))
        if self.kind is not None:
            checks.name("kind of objective", self.kind, get_args(LoadKind))
        checks.positive("the speed of matrix products (flop_per_second)", self.flop_per_second, "FLOP/s")
        for what in ("activities", "parameters", "updates"):
            checks.positive(f"the speed {what}_per_second", getattr(self, f"{what}_per_second"), f"{what}/s")
        checks.at_least("the time of a step (step_seconds)", self.step_seconds, 0, "s")
        checks.at_least("the time of an update (update_seconds)", self.update_seconds, 0, "s")


@dataclass(frozen=True)
class AugmentationSpeed:
    """What one core needs to augment a minibatch: a sum, see `augmentation_seconds`. Infinite speeds cost nothing.

    Attributes:
        pixels_per_second: pixels that are looked up where they come from; turned, moved or mirrored is all the same.
        elastic_pixels_per_second: pixels for which an elastic deformation is made, beside that.
        batch_seconds: whatever the pictures.
    """

    pixels_per_second: float
    elastic_pixels_per_second: float = math.inf
    batch_seconds: float = 0.0

    def __post_init__(self) -> None:
        for what in ("pixels_per_second", "elastic_pixels_per_second"):
            checks.positive(f"the speed of augmentation ({what})", getattr(self, what), "pixels/s")
        checks.at_least("the time of an augmented minibatch (batch_seconds)", self.batch_seconds, 0, "s")


@dataclass(frozen=True)
class Measured:
    """Measured seconds of one collective operation between so many ranks of one node, by its bytes a rank, rising."""

    operation: str
    ranks: int
    bytes: tuple[int, ...]
    seconds: tuple[float, ...]

    def __post_init__(self) -> None:
        checks.at_least(f"the number of ranks of a measured {self.operation}", self.ranks, 1)
        checks.together("sizes", self.bytes, f"times of a measured {self.operation}", self.seconds)
        checks.rising(f"the bytes of a measured {self.operation}", self.bytes, 0)
        if not self.bytes:
            raise UsageError(f"a measured {self.operation} has no bytes: give one size or more, or leave it out.")
        for seconds in self.seconds:
            checks.at_least(f"a time of a measured {self.operation}", seconds, 0, "s")


@dataclass(frozen=True)
class Cluster:
    """Everything that a simulation must know of a cluster.

    Attributes:
        name: for tables.
        about: one or two sentences for people: what it stands for, where its figures come from.
        nodes: the machines.
        network: how they talk.
        compute: how fast a core computes; the first entry that fits is taken, so the special ones come first.
        stragglers: how workers are disturbed.
        failures: what befalls them.
        measured: collective operations inside a node, where they were measured; others follow from the links.
        detection: seconds from a death until the others can know it.
        supervision: seconds from a hang until a supervisor kills the process.
        seed: of all chance in the laws above.
        augmentation: how fast a core changes pictures; None: that takes no time.
    """

    name: str
    nodes: Nodes
    network: Network
    compute: tuple[Speed, ...]
    about: str = ""
    stragglers: tuple[Straggling, ...] = ()
    failures: tuple[Failure, ...] = ()
    measured: tuple[Measured, ...] = ()
    detection: float = 0.02
    supervision: float = 60.0
    seed: int = field(default=0)
    augmentation: AugmentationSpeed | None = None

    def __post_init__(self) -> None:
        checks.at_least("the time to the detection of a death", self.detection, 0, "s")
        checks.at_least("the time to the supervisor's notice of a hang (supervision)", self.supervision, 0, "s")
        for node in (node for law in self.stragglers for node in law.nodes):
            if node >= self.nodes.count:
                raise UsageError(
                    f"a law '{self._law_on(node)}' names node {node}, but the cluster has {self.nodes.count}, "
                    f"from 0: give nodes up to {self.nodes.count - 1}."
                )

    def _law_on(self, node: int) -> str:
        return next(law.law for law in self.stragglers if node in law.nodes)
