"""The planner that finds the fastest combination of data and model parallelism for a network on a cluster.

The number of processes and the global batch size are fixed, and the replicas average their gradients in every step
(the `allreduce` strategy). The cost of a plan is the simulated step of one replica plus the slowest allreduce of a
shard. Computation and allreduce alone give a closed-form lower bound, and plans whose bound exceeds the best cost so
far are not simulated.

Random slowdowns and failures are ignored.
"""

import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from torch import nn

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.errors import UsageError, flag
from anabranch.models.parallel.plan import CUTS, SplitPlan, parameters, plan, work
from anabranch.objectives import Precision
from anabranch.objectives.feedforward import fits
from anabranch.simulation.cluster import Cluster, Load, NetworkCosts, Placement, slowdown, step_seconds
from anabranch.simulation.cluster.collectives import shape_of
from anabranch.simulation.cluster.network import sharing_cards
from anabranch.simulation.cluster.workers import fitting
from anabranch.simulation.loads import load_of
from anabranch.simulation.replica import Sharing, copies, outline, step_time
from anabranch.training.config.checks import check_minimums
from anabranch.training.config.schema import Config, ParallelOptions
from anabranch.training.roofline import of_layers
from anabranch.utils.formatting import counted, memory_text, seconds_text
from anabranch.utils.option_names import to_standard_value

MICROBATCHES = (1, 2, 4, 8, 16)
"""The numbers of microbatches to try for pipeline parallelism."""
MARGIN = 0.05
"""The relative gain that a plan needs over one with fewer ranks per replica, because the cost model is approximate."""


@dataclass(frozen=True)
class Way:
    """A combination of data and model parallelism: a number of replicas, and the partitioning of each.

    Attributes:
        replicas: Number of data-parallel replicas. Each trains on its share of the global batch.
        layout: Model parallelism settings of each replica.
    """

    replicas: int
    sharing: Sharing

    def __str__(self) -> str:
        """Describe the plan, as in "4 replicas of 2 ranks with tensor parallelism"."""
        ranks, cut, microbatches = self.sharing.ranks, self.sharing.cut, self.sharing.microbatches
        if ranks == 1:
            return f"{counted(self.replicas, 'replica')} of 1 rank"
        features = [f"{to_standard_value('cut', cut)} parallelism"]
        if microbatches > 1:
            features.append(f"{microbatches} microbatches")
        if self.sharing.recompute:
            features.append("recomputation")
        return f"{counted(self.replicas, 'replica')} of {ranks} ranks with {' and '.join(features)}"


@dataclass(frozen=True)
class Cost:
    """The predicted time per update of a parallelism plan.

    Attributes:
        plan: The parallelism plan.
        step: Seconds of one replica's training step.
        exchange: Seconds of the allreduce that averages the replicas' gradients.
        parameters: Largest number of parameters on one rank.
    """

    way: Way
    step: float
    exchange: float
    parameters: int

    @property
    def seconds(self) -> float:
        """The total seconds per update: the training step plus the gradient allreduce."""
        return self.step + self.exchange


@dataclass(frozen=True, eq=False)
class Job:
    """The input of the parallelism planner: a network, a global batch size and the available hardware.

    Attributes:
        network: The network, on the meta device.
        width: Number of input features.
        batch: Global batch size, summed over all replicas.
        processes: Number of processes. Every plan uses all of them.
        cluster: The cluster whose cost model is used.
        per_node: Number of processes on each node. None places one per core.
        precision: Precision of the computation.
        memory: Bytes available to each process.
        copies: Number of values that training stores per weight. See `count_values_per_weight`.
    """

    network: nn.Module
    width: int
    batch: int
    processes: int
    cluster: Cluster
    per_node: int | None = None
    precision: Precision = "float32"
    memory: float = math.inf
    copies: int = 3

    def __post_init__(self) -> None:
        _ = self.costs()

    @cached_property
    def placement(self) -> Placement:
        """The assignment of processes to nodes."""
        return Placement(self.cluster.nodes, self.processes, self.per_node)

    def costs(self, ranks: int = 1) -> NetworkCosts:
        """Return the communication cost model, without message losses, for replicas of `ranks` ranks each."""
        return NetworkCosts(self.cluster, self.placement, span=ranks)

    @cached_property
    def slow(self) -> float:
        """The slowdown factor of the slowest process, from contention on its node and from constant stragglers."""
        laws = self.cluster.stragglers
        return slowdown(self.cluster.nodes, self.placement.most) * max(
            math.prod(law.factor for law in laws if law.concerns(rank, self.placement.node(rank)))
            for rank in range(self.processes)
        )

    @cached_property
    def evenly_slow(self) -> Cluster:
        """A copy of the cluster in which every process is as slow as the slowest one when all replicas are busy."""
        cores = max(self.cluster.nodes.cores, self.placement.node_capacity)
        nodes = replace(self.cluster.nodes, cores=cores, processes=(1,), slowdown=(self.slow,))
        return replace(self.cluster, nodes=nodes, stragglers=(), failures=())

    @cached_property
    def weight(self) -> int:
        """The size of one weight in bytes."""
        return next(self.network.parameters()).element_size()

    @cached_property
    def weights(self) -> int:
        """The number of parameters of the full network."""
        return sum(p.numel() for p in self.network.parameters())

    def around(self, ranks: int) -> tuple[Cluster, int]:
        """Return the cluster and the ranks per node with which to simulate a single replica of `ranks` ranks.

        If replicas do not fill nodes evenly, some nodes hold parts of two replicas. That worst case is then assumed
        for all replicas: each spans at least two nodes and shares their NICs.
        """
        capacity = self.placement.node_capacity
        if self.placement.nodes_used == 1 or capacity % ranks == 0 or ranks % capacity == 0:
            return self.evenly_slow, capacity
        return sharing_cards(self.evenly_slow, 2), min(capacity, -(-ranks // 2))

    def examples(self, replicas: int) -> int:
        """Return the largest per-replica batch size when the global batch is divided among `replicas` replicas."""
        return -(-self.batch // replicas)

    def needed(self, candidate: "Candidate") -> float:
        """Return the bytes that the most loaded process needs under `candidate`, excluding activations."""
        return self.weight * self.copies * candidate.parameters


@dataclass(frozen=True, eq=False)
class Candidate:
    """A feasible parallelism plan with a lower bound on its cost, before it is simulated.

    Attributes:
        plan: The parallelism plan.
        cut: Partition of the network, or None without model parallelism.
        step: Lower bound on the seconds of one replica's step. It is exact without model parallelism.
        exchange: Seconds of the allreduce that averages the replicas' gradients.
        parameters: Largest number of parameters on one rank.
    """

    way: Way
    cut: SplitPlan | None
    step: float
    exchange: float
    parameters: int

    @property
    def least(self) -> float:
        """A lower bound on the seconds per update."""
        return self.step + self.exchange


@dataclass(frozen=True)
class Choice:
    """The result of the parallelism planner: the chosen plan and the alternatives that it evaluated.

    Attributes:
        best: The fastest plan, or a simpler one that is at most `MARGIN` slower.
        costs: All evaluated plans, fastest first.
        too_large: Bytes per process that the full network would need, if that exceeds the available memory.
        uncut: The reason why the network cannot be partitioned, or an empty string if it can.
    """

    best: Cost
    costs: tuple[Cost, ...]
    too_large: float | None = None
    uncut: str = ""


def choose(job: Job) -> Choice:
    """Choose the fastest parallelism plan for `job`, preferring fewer ranks per replica if that is nearly as fast."""
    reasons = list[str]()
    feasible = list(candidates(job, reasons))
    if not feasible:
        advice = f"The network cannot be partitioned either: {reasons[0]}" if reasons else "Use fewer processes."
        raise UsageError(f"{job.processes} processes are too many for a global batch size of {job.batch}. {advice}")
    within_memory = [candidate for candidate in feasible if job.needed(candidate) <= job.memory]
    if not within_memory:
        smallest = min(feasible, key=job.needed)
        raise UsageError(
            f"No parallelism plan fits into {memory_text(job.memory)} per process. The smallest, {smallest.way}, needs "
            f"{memory_text(job.needed(smallest))} for weights, gradients and optimizer state. Give each process more "
            "memory, or use a smaller network."
        )
    costs = [
        priced(job, candidate) for candidate in within_memory if candidate.cut is None
    ]  # closed form, without a simulation
    for candidate in sorted(
        (candidate for candidate in within_memory if candidate.cut is not None), key=lambda candidate: candidate.least
    ):
        if costs and costs[-1].way.sharing.ranks > 1 and candidate.least >= _get_tie_threshold(costs):
            break
        costs.append(priced(job, candidate))
    costs.sort(key=lambda cost: cost.seconds)
    too_large = next(
        (job.needed(candidate) for candidate in feasible if candidate.cut is None and candidate not in within_memory),
        None,
    )
    can_partition = any(candidate.cut is not None for candidate in feasible)
    best = min((cost for cost in costs if cost.seconds <= _get_tie_threshold(costs)), key=_complexity)
    return Choice(best, tuple(costs), too_large, "" if can_partition or not reasons else reasons[0])


def _get_tie_threshold(costs: Sequence[Cost]) -> float:
    """Return the time per update up to which a plan counts as tied with the fastest of `costs`."""
    return (1 + MARGIN) * min(cost.seconds for cost in costs)


def _complexity(cost: Cost) -> tuple[int, int, float]:
    layout = cost.way.sharing
    return layout.ranks, layout.microbatches, cost.seconds


def candidates(job: Job, reasons: list[str] | None = None) -> Iterator[Candidate]:
    """Yield every parallelism plan that uses all processes. Errors of rejected partitions are appended to `reasons`."""
    if job.processes <= job.batch:
        yield _make_data_parallel_candidate(job)
    for ranks in range(2, job.processes + 1):
        replicas = job.processes // ranks
        if job.processes % ranks or replicas > job.batch:
            continue
        for cut in CUTS:
            try:
                split_plan = plan(job.network, (job.width,), ranks, cut)
            except UsageError as error:
                if reasons is not None:
                    reasons.append(error.marked)
                continue
            if cut == "examples" and not any(cell.shared for stage in split_plan.stages for cell in stage.cells):
                continue  # With only fully connected layers, hybrid parallelism equals tensor parallelism.
            for microbatches in MICROBATCHES if cut == "layers" else (1,):
                if microbatches <= job.examples(replicas):
                    yield _make_model_parallel_candidate(
                        job, Way(replicas, Sharing(ranks, cut, microbatches)), split_plan
                    )


def priced(job: Job, candidate: Candidate) -> Cost:
    """Return the predicted cost of a candidate plan, simulating one replica's step if it is model parallel."""
    parallel_plan, step = candidate.way, candidate.step
    if candidate.cut is not None:
        examples, (cluster, per_node) = job.examples(parallel_plan.replicas), job.around(parallel_plan.sharing.ranks)
        step = step_time(
            job.network, job.width, examples, parallel_plan.sharing, cluster, per_node, job.precision
        ).seconds
    return Cost(parallel_plan, step, candidate.exchange, candidate.parameters)


def _make_data_parallel_candidate(job: Job) -> Candidate:
    """Return the purely data-parallel candidate, whose step time has a closed form."""
    load = load_of(of_layers(job.network, job.width), "backprop" if fits(job.network) else "autograd")
    load = replace(load, parameters=job.weights)
    seconds = step_seconds(job.cluster.compute, load, job.examples(job.processes), job.precision, fused=False)
    parallel_plan = Way(job.processes, Sharing(1))
    return Candidate(parallel_plan, None, job.slow * seconds, exchange(job, 1, [load.parameters]), load.parameters)


def _make_model_parallel_candidate(job: Job, parallel_plan: Way, split_plan: SplitPlan) -> Candidate:
    shard_sizes = [parameters(split_plan, rank) for rank in range(split_plan.ranks)]
    speed = fitting(job.cluster.compute, "autograd", job.precision)
    examples, computing = job.examples(parallel_plan.replicas), 0.0
    for rank, weights in enumerate(shard_sizes):
        works = work(split_plan, rank)
        flop, units = sum(each.ahead + each.back for each in works), 2 * sum(each.units for each in works)
        fixed = step_seconds(job.cluster.compute, Load("autograd", weights, 0, 0), 0, job.precision, fused=False)
        each = flop / speed.flop_per_second + units / speed.activities_per_second
        computing = max(computing, fixed + examples * each)
    return Candidate(
        parallel_plan, split_plan, job.slow * computing, exchange(job, split_plan.ranks, shard_sizes), max(shard_sizes)
    )


def exchange(job: Job, ranks: int, shard_sizes: list[int]) -> float:
    """Return the seconds of the gradient allreduce between replicas of `ranks` ranks each.

    `shard_sizes` has the number of parameters on each rank of a replica. The slowest shard determines the time.
    """
    costs = job.costs(ranks)
    groups = (tuple(range(first, job.processes, ranks)) for first in range(ranks))
    return max(
        costs.price("allreduce", job.weight * weights, shape_of(group, job.placement.node), parts=ranks > 1).seconds
        for weights, group in zip(shard_sizes, groups, strict=True)
    )


def describe_choice(choice: Choice) -> str:
    """Describe the chosen parallelism plan and its predicted time in one sentence.

    A model-parallel plan is compared with pure data parallelism, the usual default. Pure data parallelism is compared
    with the second-best plan.
    """
    best = choice.best
    is_data_parallel = best.way.sharing.ranks == 1
    other = next(
        (cost for cost in choice.costs if cost is not best and (is_data_parallel or cost.way.sharing.ranks == 1)), None
    )
    sentence = f"{best.way}: {_describe_cost(best)}"
    if other:
        return f"{sentence}; {other.way}: {_describe_cost(other)}"
    if choice.too_large:
        return f"{sentence}; the full network would need {memory_text(choice.too_large)} per process and does not fit"
    return f"{sentence}; the network cannot be partitioned: {choice.uncut.rstrip('.')}" if choice.uncut else sentence


def _describe_cost(cost: Cost) -> str:
    if cost.way.replicas == 1:
        return f"{seconds_text(cost.seconds)} per step"
    weights = f"{cost.parameters / 1e6:.3g} million" if cost.parameters >= 1e6 else f"{cost.parameters:,}"
    parts = f"{seconds_text(cost.step)} in each replica, {seconds_text(cost.exchange)} to average {weights} weights"
    return f"{seconds_text(cost.seconds)} per step ({parts})"


_STRATEGY = "allreduce"  # The only strategy whose communication the planner models.


def choice(config: Config, processes: int, cluster: Cluster, per_node: int | None, memory: float | None) -> Choice:
    """Choose the fastest parallelism plan for a run, with a global batch of `processes` times `--batch-size`.

    Args:
        config: Configuration of the run.
        processes: Number of processes to use.
        cluster: The cluster whose cost model is used.
        per_node: Number of processes on each node. None places one per core.
        memory: Bytes of memory per node. None means unlimited.
    """
    _check_supported_options(config)
    options = config.training
    precision = "float32" if options.dtype == "auto" else options.dtype
    try:
        network, width = outline(config.model, precision)
    except UsageError as error:
        raise UsageError(f"{error.marked.rstrip('.')}. Alternatively, set {flag('split')} to a number.") from error
    memory_limit = {} if memory is None else {"memory": memory / Placement(cluster.nodes, processes, per_node).most}
    values_per_weight = copies(options.optimizer, options.momentum)
    batch = processes * (options.batch_size or 0)
    return choose(
        Job(network, width, batch, processes, cluster, per_node, precision, copies=values_per_weight, **memory_limit)
    )


def decided(config: Config, chosen: Choice) -> Config:
    """Return `config` with the chosen parallelism plan applied. The global batch size stays the same."""
    parallel_plan = chosen.best.way
    layout, batch = parallel_plan.sharing, (config.training.batch_size or 0) * parallel_plan.sharing.ranks
    return config.changed(
        workers=parallel_plan.replicas,
        split=layout.ranks,
        cut=layout.cut,
        microbatches=layout.microbatches,
        batch_size=batch,
    )


def decisions(config: Config) -> dict[str, Any]:
    """Return the values of the options that the parallelism planner sets in `config`."""
    return {name: config[name] for name in ("workers", "split", "cut", "microbatches", "batch_size")}


def agreed(config: Config, comm: Communicator) -> Config:
    """Return `config` with rank 0's parallelism plan, as ranks with less memory may choose another. Collective."""
    return config.changed(**json.loads(share_text(comm, json.dumps(decisions(config)))))


def as_options(config: Config) -> list[str]:
    """Return the options that the parallelism planner sets in `config` as command-line arguments."""
    options = {f"--{name.replace('_', '-')}": value for name, value in decisions(config).items() if value is not None}
    return [str(argument) for pair in options.items() for argument in pair]


def _check_supported_options(config: Config) -> None:
    """Raise `UsageError` if `config` uses an option that the planner's cost model does not cover."""
    parallel, training, defaults, auto = config.parallel, config.training, ParallelOptions(), f"{flag('split')} auto"
    alternative = f"set {flag('split')} to a number"
    check_minimums(config)
    if parallel.strategy != _STRATEGY:
        raise UsageError(
            f"{auto} assumes that gradients are averaged in every step, but {flag('strategy')} is {parallel.strategy}. "
            f"Use {flag('strategy')} {_STRATEGY}, or {alternative}."
        )
    if options := [flag(name) for name in parallel.of_strategy()]:
        raise UsageError(f"{auto} cannot predict the cost of {', '.join(options)}. Use the defaults, or {alternative}.")
    if (parallel.cut, parallel.microbatches) != (defaults.cut, defaults.microbatches):
        raise UsageError(
            f"{auto} also chooses {flag('cut')} and {flag('microbatches')}. Remove these options, or {alternative}."
        )
    if parallel.recompute:
        raise UsageError(
            f"{auto} does not model the memory that {flag('recompute')} saves. Remove {flag('recompute')}, or "
            f"{alternative}."
        )
    if training.device != "cpu":
        raise UsageError(
            f"{auto} has a cost model only for CPUs, but {flag('device')} is {training.device}. "
            f"Set {flag('split')} to a number."
        )
    if training.batch_size is None or training.batch_size < 1:
        raise UsageError(
            f"{auto} needs an explicit batch size to keep the global batch size constant. Set {flag('batch_size')} "
            "to the number of examples per process, such as 100."
        )
