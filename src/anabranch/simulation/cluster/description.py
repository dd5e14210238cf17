"""Dataclasses that describe a simulated cluster: nodes, links, compute speeds, stragglers and failures.

Their fields are the keys of a cluster's TOML file. Every class raises `UsageError` for invalid values.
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
    """A rule that slows down the computation of some simulated workers, turning them into stragglers.

    The effects of several rules multiply.

    Attributes:
        law: Type of the model. "constant" multiplies step times by `factor`. "slow-node" does the same, and requires
            `nodes`. "log-normal" multiplies each step time by a random factor with mean 1. "pauses" stops a worker
            for `seconds` at random times.
        factor: Multiplier for the step time. A value below 1 makes the workers faster.
        sigma: Standard deviation of the logarithm of the log-normal factor. 0.1 is about 10%.
        every: Mean number of seconds between the starts of two pauses.
        seconds: Length of a pause. It must be less than `every`, to leave time for computation.
        ranks: Affected ranks. Default: all.
        nodes: Affected nodes. Default: all. If `ranks` is set too, only the listed ranks on these nodes are affected.

    Raises:
        UsageError: If `law` is unknown, an option does not apply to it, or a value is invalid.
    """

    law: Law
    factor: float = 1.0
    sigma: float = 0.0
    every: float = math.inf
    seconds: float = 0.0
    ranks: tuple[int, ...] = ()
    nodes: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        checks.check_name("straggler law", self.law, get_args(Law))
        checks.check_supported_options(
            f"The straggler law '{self.law}'", _get_non_default_options(self), _LAW_OPTIONS[self.law]
        )
        checks.check_factor(f"The factor of the straggler law '{self.law}'", self.factor)
        checks.check_at_least("The sigma of a log-normal straggler law", self.sigma)
        checks.check_positive("The mean time between pauses (every)", self.every, "s")
        checks.check_at_least("The length of a pause (seconds)", self.seconds, 0, "s")
        checks.check_indices("The ranks of a straggler law", self.ranks)
        checks.check_indices("The nodes of a straggler law", self.nodes)
        if self.law == "slow-node" and not self.nodes:
            raise UsageError(
                "The straggler law 'slow-node' needs a list of nodes, but its list is empty. Add the nodes "
                "to slow down, as in nodes = [0], or use the law 'constant' to slow down all nodes."
            )
        if self.seconds >= self.every:
            raise UsageError(
                f"A straggler that pauses for {self.seconds} s every {self.every} s has no time left to compute. "
                "In the cluster file, set its 'seconds' to a value below 'every'."
            )

    def concerns(self, rank: int, node: int) -> bool:
        """Return whether this straggler rule slows down the worker with the given `rank` and `node`."""
        return (not self.ranks or rank in self.ranks) and (not self.nodes or node in self.nodes)


@dataclass(frozen=True)
class Failure:
    """A fault that is injected once into a simulated worker, at a fixed or a random virtual time.

    Attributes:
        kind: Type of the fault. "die" ends the process. "hang" stops it until a supervisor notices and kills it.
            "slow" multiplies its step time by `factor` for `seconds`. "lose" drops its next message `times` times in
            a row. "leave" suspends its computation for `seconds`; if `mean` is set, `seconds` is the mean of a random
            duration.
        rank: Affected rank. None affects every worker, each at its own random time if `mean` is set. A rank that the
            run does not have is ignored.
        at: Time of the fault in seconds. Set either `at` or `mean`.
        mean: Mean time to the fault in seconds. The time is drawn from an exponential distribution.
        factor: Multiplier for the step time, at least 1.
        seconds: Duration of the slowdown or absence. Infinity makes a slowdown last until the end of the run.
        times: Number of consecutive losses of the message, at least 1. See `Network.retries`.

    Raises:
        UsageError: If `kind` is unknown, an option does not apply to it, both or neither of `at` and `mean` are set,
            or a value is invalid.
    """

    kind: FailureKind
    rank: int | None = None
    at: float | None = None
    mean: float | None = None
    factor: float = 1.0
    seconds: float = math.inf
    times: int = 1

    def __post_init__(self) -> None:
        checks.check_name("kind of failure", self.kind, get_args(FailureKind))
        checks.check_supported_options(
            f"The failure '{self.kind}'", _get_non_default_options(self), _FAILURE_OPTIONS[self.kind]
        )
        if (self.at is None) == (self.mean is None):
            time_keys_found = (
                "neither 'at' nor 'mean'" if self.at is None else f"both at = {self.at} and mean = {self.mean}"
            )
            raise UsageError(
                f"The failure '{self.kind}' has {time_keys_found}, but needs exactly one of these keys. "
                "Set either 'at' for a fixed time or 'mean' for a random one."
            )
        if self.at is not None:
            checks.check_at_least(f"The time of the failure '{self.kind}' (at)", self.at, 0, "s")
        if self.mean is not None:
            checks.check_at_least(f"The mean time to the failure '{self.kind}'", self.mean, 0, "s")
            checks.check_positive(f"The mean time to the failure '{self.kind}'", self.mean, "s")
        checks.check_indices(f"The ranks of the failure '{self.kind}'", () if self.rank is None else (self.rank,))
        checks.check_factor(f"The factor of the failure '{self.kind}'", self.factor, 1.0)
        checks.check_positive("The duration of a failure (seconds)", self.seconds, "s")
        if self.kind == "leave" and self.seconds == math.inf:
            raise UsageError(
                "A failure of the kind 'leave' needs a finite duration. Set 'seconds' to the time until the worker "
                "returns, or use the kind 'die' for a permanent failure."
            )
        checks.check_at_least("The number of consecutive message losses (times)", self.times, 1)


def _get_non_default_options(entry: Any) -> list[str]:
    """Return the names of the options that a straggler or failure `entry` sets to non-default values."""
    return [f.name for f in fields(entry)[1:] if getattr(entry, f.name) != f.default]


Allreduce = Literal["ordered", "cheapest", "master"]
LoadKind = Literal["contrastive", "backprop", "autograd"]

MAX_RETRIES = 60  # The delay doubles with each retry, so more would exceed any realistic clock.


@dataclass(frozen=True)
class Link:
    """A link on which a message of n bytes takes `latency + n / bandwidth` seconds (Hockney 1994).

    Attributes:
        latency: One-way latency in seconds.
        bandwidth: Bytes (not bits) per second for a single message without contention.
    """

    latency: float
    bandwidth: float

    def __post_init__(self) -> None:
        checks.check_at_least("The latency of a link", self.latency, 0, "s")
        checks.check_positive("The bandwidth of a link", self.bandwidth, "bytes/s")


@dataclass(frozen=True)
class Nodes:
    """The number and size of the identical machines in a simulated cluster.

    Attributes:
        count: Number of nodes.
        cores: Number of cores per node.
        processes: Process counts per node for which the slowdown is known, in increasing order.
        slowdown: For each entry of `processes`, the factor by which sharing a node's memory and cores lengthens the
            computation of each process.
    """

    count: int
    cores: int
    processes: tuple[int, ...] = ()
    slowdown: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        checks.check_at_least("The number of nodes (count)", self.count, 1)
        checks.check_at_least("The number of cores per node", self.cores, 1)
        checks.check_same_length("process counts", self.processes, "slowdowns", self.slowdown)
        checks.check_increasing("The process counts per node (processes)", self.processes, 1)
        for processes, slowdown in zip(self.processes, self.slowdown, strict=True):
            checks.check_factor(f"The slowdown of {processes} processes", slowdown)


@dataclass(frozen=True)
class Network:
    """The links and communication settings of a simulated cluster.

    Attributes:
        inside: Link between two processes on the same node.
        between: Link between two nodes. It may be None if only one node is used.
        shared_card: Whether the processes of a node share one NIC, at which their messages to other nodes queue.
        allreduce: Allreduce algorithm to model. "ordered" is Anabranch's MPI implementation, which adds in rank order.
            "cheapest" picks the fastest algorithm for each size, like an MPI library. With "master", one rank
            gathers, adds and broadcasts.
        add_bandwidth: Bytes per second that a core adds in a reduction.
        interface_latency: Software overhead of a communicator call on each rank, in seconds.
        retransmission: Seconds until a lost message is sent again. The delay doubles with each further loss.
        retries: Maximum number of consecutive losses of one message. After one more, the sender counts as failed.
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
        checks.check_name("allreduce", self.allreduce, get_args(Allreduce))
        checks.check_positive("The reduction bandwidth (add_bandwidth)", self.add_bandwidth, "bytes/s")
        checks.check_at_least("The overhead of a call (interface_latency)", self.interface_latency, 0, "s")
        checks.check_at_least("The retransmission timeout", self.retransmission, 0, "s")
        checks.check_at_least("The number of retries", self.retries, 0)
        if self.retries > MAX_RETRIES:
            raise UsageError(
                f"The number of retries must be at most {MAX_RETRIES}, got {self.retries}. "
                "A typical value is 15, which TCP uses."
            )


@dataclass(frozen=True)
class Speed:
    """The throughput and fixed overheads of one CPU core, which determine the simulated time of a training step.

    Work with an infinite throughput takes no time.

    Attributes:
        flop_per_second: Matmul throughput.
        precision: Precision to which this entry applies. None matches any.
        kind: Kind of objective to which this entry applies. None matches any.
        activities_per_second: Activations computed per second.
        parameters_per_second: Parameters read per second, including their update if it is fused with the gradient.
        updates_per_second: Parameters updated per second in a separate optimizer step.
        step_seconds: Fixed overhead of a training step.
        update_seconds: Fixed overhead of a separate optimizer step.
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
            checks.check_name("precision", self.precision, get_args(Precision))
        if self.kind is not None:
            checks.check_name("kind of objective", self.kind, get_args(LoadKind))
        checks.check_positive("The matmul throughput (flop_per_second)", self.flop_per_second, "FLOP/s")
        for item in ("activities", "parameters", "updates"):
            checks.check_positive(f"The throughput {item}_per_second", getattr(self, f"{item}_per_second"), f"{item}/s")
        checks.check_at_least("The overhead of a step (step_seconds)", self.step_seconds, 0, "s")
        checks.check_at_least("The overhead of an update (update_seconds)", self.update_seconds, 0, "s")

    @property
    def activations_per_second(self) -> float:
        """The number of neuron activations that a core computes per second. Alias of `activities_per_second`."""
        return self.activities_per_second


@dataclass(frozen=True)
class AugmentationSpeed:
    """The image augmentation throughput of one CPU core, which determines the simulated time to augment a batch.

    Work with an infinite throughput takes no time.

    Attributes:
        pixels_per_second: Pixels resampled per second, which is the same for rotations, shifts and flips.
        elastic_pixels_per_second: Pixels per second for the additional work of an elastic deformation.
        batch_seconds: Fixed overhead per minibatch.
    """

    pixels_per_second: float
    elastic_pixels_per_second: float = math.inf
    batch_seconds: float = 0.0

    def __post_init__(self) -> None:
        for option in ("pixels_per_second", "elastic_pixels_per_second"):
            checks.check_positive(f"The augmentation throughput ({option})", getattr(self, option), "pixels/s")
        checks.check_at_least("The augmentation overhead per minibatch (batch_seconds)", self.batch_seconds, 0, "s")


@dataclass(frozen=True)
class Measured:
    """Measured times of one collective operation among the ranks of a single node, for several message sizes.

    Attributes:
        operation: Name of the collective, such as "allreduce".
        ranks: Number of ranks in the group.
        bytes: Message sizes per rank, in increasing order.
        seconds: Time of the operation for each size.
    """

    operation: str
    ranks: int
    bytes: tuple[int, ...]
    seconds: tuple[float, ...]

    def __post_init__(self) -> None:
        checks.check_at_least(f"The number of ranks of a measured {self.operation}", self.ranks, 1)
        checks.check_same_length("sizes", self.bytes, f"times of a measured {self.operation}", self.seconds)
        checks.check_increasing(f"The sizes (bytes) of a measured {self.operation}", self.bytes, 0)
        if not self.bytes:
            raise UsageError(
                f"The [[measured]] entry for {self.operation} has an empty 'bytes' list. Add at least one message "
                "size, or remove the entry."
            )
        for seconds in self.seconds:
            checks.check_at_least(f"Each time of a measured {self.operation}", seconds, 0, "s")


@dataclass(frozen=True)
class Cluster:
    """The complete description of a simulated cluster. Use `load_cluster` to load a built-in one or a TOML file.

    Attributes:
        name: Name shown in tables and reports.
        about: Short description of the hardware and of the source of its values. It does not affect the simulation.
        nodes: Number and size of the machines.
        network: Links within and between nodes.
        compute: Speeds of a core. The first entry that matches the precision and objective is used, so list specific
            entries first.
        stragglers: Straggler models that slow down workers.
        failures: Faults to inject into workers.
        measured: Measured times of collectives within a node. Other collectives are modeled from the links.
        detection: Seconds until the other ranks can detect that a process has died.
        supervision: Seconds until a supervisor kills a process that hangs.
        seed: Seed for random stragglers and failures.
        augmentation: Image augmentation speed of a core. With None, augmentation takes no virtual time.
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
        checks.check_at_least("The time to detect a failed process (detection)", self.detection, 0, "s")
        checks.check_at_least("The time to kill a hanging process (supervision)", self.supervision, 0, "s")
        for node in (node for law in self.stragglers for node in law.nodes):
            if node >= self.nodes.count:
                raise UsageError(
                    f"The straggler law '{self._find_law_for_node(node)}' lists node {node}, but the cluster's "
                    f"node count is {self.nodes.count}. Use node indices from 0 to {self.nodes.count - 1}."
                )

    def _find_law_for_node(self, node: int) -> str:
        return next(law.law for law in self.stragglers if node in law.nodes)
