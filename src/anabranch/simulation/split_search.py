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
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import UsageError, flag
from anabranch.models.parallel.plan import (
    PARALLELISMS,
    SplitPlan,
    build_split_plan,
    compute_stage_costs,
    count_rank_parameters,
)
from anabranch.objectives import Precision
from anabranch.objectives.feedforward import is_sigmoid_mlp
from anabranch.simulation.allreduce import with_allreduce
from anabranch.simulation.cluster import Cluster, Load, NetworkCosts, Placement, slowdown, step_seconds
from anabranch.simulation.cluster.collectives import get_group_shape
from anabranch.simulation.cluster.network import with_shared_nics
from anabranch.simulation.cluster.speeds import get_worker_speeds
from anabranch.simulation.cluster.workers import find_matching_speed
from anabranch.simulation.loads import estimate_step_load
from anabranch.simulation.replica import ReplicaLayout, build_meta_network, count_values_per_weight, simulate_step_time
from anabranch.training.config.checks import check_minimums
from anabranch.training.config.schema import Config, ParallelOptions
from anabranch.training.roofline import trace_matmuls
from anabranch.utils.formatting import format_bytes, format_count, format_duration

MICROBATCHES = (1, 2, 4, 8, 16)
"""The numbers of microbatches to try for pipeline parallelism."""
MARGIN = 0.05
"""The relative gain that a plan needs over one with fewer ranks per replica, because the cost model is approximate."""


@dataclass(frozen=True)
class ParallelPlan:
    """A parallelism plan: the number of data-parallel replicas, and how each replica is split across ranks.

    Attributes:
        replicas: Number of data-parallel replicas. Each trains on its share of the global batch.
        layout: Model parallelism settings of each replica.
    """

    replicas: int
    layout: ReplicaLayout

    def __str__(self) -> str:
        """Describe the plan, as in "4 replicas of 2 ranks with tensor parallelism"."""
        ranks, parallelism, microbatches = self.layout.ranks, self.layout.parallelism, self.layout.microbatches
        if ranks == 1:
            return f"{format_count(self.replicas, 'replica')} of 1 rank"
        features = [f"{parallelism} parallelism"]
        if microbatches > 1:
            features.append(f"{microbatches} microbatches")
        if self.layout.recompute:
            features.append("recomputation")
        return f"{format_count(self.replicas, 'replica')} of {ranks} ranks with {' and '.join(features)}"


@dataclass(frozen=True)
class PlanCost:
    """The predicted time per update of a parallelism plan.

    Attributes:
        plan: The parallelism plan.
        step: Seconds of one replica's training step.
        exchange: Seconds of the allreduce that averages the replicas' gradients.
        parameters: Largest number of parameters on one rank.
    """

    plan: ParallelPlan
    step: float
    exchange: float
    parameters: int

    @property
    def seconds(self) -> float:
        """The total seconds per update: the training step plus the gradient allreduce."""
        return self.step + self.exchange


@dataclass(frozen=True, eq=False)
class PlanningProblem:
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
        _ = self.make_network_costs()

    @cached_property
    def placement(self) -> Placement:
        """The assignment of processes to nodes."""
        return Placement(self.cluster.nodes, self.processes, self.per_node)

    def make_network_costs(self, ranks: int = 1) -> NetworkCosts:
        """Return the communication cost model for model replicas that span `ranks` ranks each.

        Message losses are not modeled.
        """
        return NetworkCosts(self.cluster, self.placement, span=ranks)

    @cached_property
    def max_slowdown(self) -> float:
        """The slowdown factor of the slowest process, from contention on its node and from constant stragglers."""
        laws = self.cluster.stragglers
        return slowdown(self.cluster.nodes, self.placement.max_per_node) * max(
            math.prod(law.factor for law in laws if law.concerns(rank, self.placement.node(rank)))
            for rank in range(self.processes)
        )

    @cached_property
    def uniform_cluster(self) -> Cluster:
        """A simplified copy of the cluster in which all processes are as slow as the slowest one.

        The slowdown is that of a fully loaded cluster.
        """
        cores = max(self.cluster.nodes.cores, self.placement.node_capacity * self.cluster.nodes.threads)
        nodes = replace(self.cluster.nodes, cores=cores, processes=(1,), slowdown=(self.max_slowdown,))
        return replace(self.cluster, nodes=nodes, stragglers=(), failures=())

    @cached_property
    def bytes_per_weight(self) -> int:
        """The size of one weight in bytes."""
        return next(self.network.parameters()).element_size()

    @cached_property
    def parameter_count(self) -> int:
        """The number of parameters of the full network."""
        return sum(p.numel() for p in self.network.parameters())

    def get_replica_cluster(self, ranks: int) -> tuple[Cluster, int]:
        """Return the (cluster, ranks per node) on which the planner simulates one model replica of `ranks` ranks.

        If replicas do not fill nodes evenly, some nodes hold parts of two replicas. That worst case is then assumed
        for all replicas: each spans at least two nodes and shares their NICs.
        """
        capacity = self.placement.node_capacity
        if self.placement.nodes_used == 1 or capacity % ranks == 0 or ranks % capacity == 0:
            return self.uniform_cluster, capacity
        return with_shared_nics(self.uniform_cluster, 2), min(capacity, -(-ranks // 2))

    def get_replica_batch_size(self, replicas: int) -> int:
        """Return the batch size per replica: the global batch size divided by `replicas`, rounded up."""
        return -(-self.batch // replicas)

    def estimate_memory(self, candidate: "PlanCandidate") -> float:
        """Return the peak bytes per process that the parallelism plan `candidate` needs, excluding activations."""
        return self.bytes_per_weight * self.copies * candidate.parameters


@dataclass(frozen=True, eq=False)
class PlanCandidate:
    """A feasible parallelism plan that has not been simulated yet, with a lower bound on its time per update.

    Attributes:
        plan: The parallelism plan.
        cut: Partition of the network, or None without model parallelism.
        step: Lower bound on the seconds of one replica's step. It is exact without model parallelism.
        exchange: Seconds of the allreduce that averages the replicas' gradients.
        parameters: Largest number of parameters on one rank.
    """

    plan: ParallelPlan
    cut: SplitPlan | None
    step: float
    exchange: float
    parameters: int

    @property
    def min_seconds(self) -> float:
        """A lower bound on the seconds per update."""
        return self.step + self.exchange


@dataclass(frozen=True)
class PlanChoice:
    """The result of the parallelism planner: the chosen plan and the alternatives that it evaluated.

    Attributes:
        best: The fastest plan, or a simpler one that is at most `MARGIN` slower.
        costs: All evaluated plans, fastest first.
        too_large: Bytes per process that the full network would need, if that exceeds the available memory.
        uncut: The reason why the network cannot be partitioned, or an empty string if it can.
    """

    best: PlanCost
    costs: tuple[PlanCost, ...]
    too_large: float | None = None
    uncut: str = ""


def choose_plan(job: PlanningProblem) -> PlanChoice:
    """Choose the fastest parallelism plan for `job`, preferring fewer ranks per replica if that is nearly as fast."""
    reasons = list[str]()
    feasible = list(generate_plan_candidates(job, reasons))
    if not feasible:
        advice = f"Model parallelism is not possible either. {reasons[0]}" if reasons else "Use fewer processes."
        raise UsageError(f"{job.processes} processes are too many for a global batch size of {job.batch}. {advice}")
    within_memory = [candidate for candidate in feasible if job.estimate_memory(candidate) <= job.memory]
    if not within_memory:
        smallest = min(feasible, key=job.estimate_memory)
        raise UsageError(
            f"No parallelism plan fits into {format_bytes(job.memory)} per process. The smallest, "
            f"{smallest.plan}, needs {format_bytes(job.estimate_memory(smallest))} for weights, gradients and "
            "optimizer state. Give each process more memory, or use a smaller network."
        )
    costs = [
        estimate_plan_cost(job, candidate) for candidate in within_memory if candidate.cut is None
    ]  # closed form, without a simulation
    for candidate in sorted(
        (candidate for candidate in within_memory if candidate.cut is not None),
        key=lambda candidate: candidate.min_seconds,
    ):
        if costs and costs[-1].plan.layout.ranks > 1 and candidate.min_seconds >= _get_tie_threshold(costs):
            break
        costs.append(estimate_plan_cost(job, candidate))
    costs.sort(key=lambda cost: cost.seconds)
    too_large = next(
        (
            job.estimate_memory(candidate)
            for candidate in feasible
            if candidate.cut is None and candidate not in within_memory
        ),
        None,
    )
    can_partition = any(candidate.cut is not None for candidate in feasible)
    best = min((cost for cost in costs if cost.seconds <= _get_tie_threshold(costs)), key=_complexity)
    return PlanChoice(best, tuple(costs), too_large, "" if can_partition or not reasons else reasons[0])


def _get_tie_threshold(costs: Sequence[PlanCost]) -> float:
    """Return the slowest update time that still counts as a tie with the fastest parallelism plan."""
    return (1 + MARGIN) * min(cost.seconds for cost in costs)


def _complexity(cost: PlanCost) -> tuple[int, int, float]:
    layout = cost.plan.layout
    return layout.ranks, layout.microbatches, cost.seconds


def generate_plan_candidates(job: PlanningProblem, reasons: list[str] | None = None) -> Iterator[PlanCandidate]:
    """Yield every feasible parallelism plan that uses all processes.

    If the network cannot be partitioned in some way, the error message is appended to `reasons`.
    """
    if job.processes <= job.batch:
        yield _make_data_parallel_candidate(job)
    for ranks in range(2, job.processes + 1):
        replicas = job.processes // ranks
        if job.processes % ranks or replicas > job.batch:
            continue
        for parallelism in PARALLELISMS:
            try:
                split_plan = build_split_plan(job.network, (job.width,), ranks, parallelism)
            except UsageError as error:
                if reasons is not None:
                    reasons.append(error.marked)
                continue
            if parallelism == "hybrid" and not any(cell.shared for stage in split_plan.stages for cell in stage.layers):
                continue  # With only fully connected layers, hybrid parallelism equals tensor parallelism.
            for microbatches in MICROBATCHES if parallelism == "pipeline" else (1,):
                if microbatches <= job.get_replica_batch_size(replicas):
                    yield _make_model_parallel_candidate(
                        job, ParallelPlan(replicas, ReplicaLayout(ranks, parallelism, microbatches)), split_plan
                    )


def estimate_plan_cost(job: PlanningProblem, candidate: PlanCandidate) -> PlanCost:
    """Predict the time per update of the parallelism plan `candidate`.

    For a model-parallel plan, this simulates one replica's training step.
    """
    parallel_plan, step = candidate.plan, candidate.step
    if candidate.cut is not None:
        examples, (cluster, per_node) = (
            job.get_replica_batch_size(parallel_plan.replicas),
            job.get_replica_cluster(parallel_plan.layout.ranks),
        )
        step = simulate_step_time(
            job.network, job.width, examples, parallel_plan.layout, cluster, per_node, job.precision
        ).seconds
    return PlanCost(parallel_plan, step, candidate.exchange, candidate.parameters)


def _make_data_parallel_candidate(job: PlanningProblem) -> PlanCandidate:
    """Return the purely data-parallel plan for `job`, with its estimated step time.

    The step time comes from a formula instead of a simulation.
    """
    load = estimate_step_load(
        trace_matmuls(job.network, job.width), "backprop" if is_sigmoid_mlp(job.network) else "autograd"
    )
    load = replace(load, parameters=job.parameter_count)
    seconds = step_seconds(
        get_worker_speeds(job.cluster, job.precision),
        load,
        job.get_replica_batch_size(job.processes),
        job.precision,
        fused=False,
    )
    parallel_plan = ParallelPlan(job.processes, ReplicaLayout(1))
    return PlanCandidate(
        parallel_plan,
        None,
        job.max_slowdown * seconds,
        estimate_allreduce_seconds(job, 1, [load.parameters]),
        load.parameters,
    )


def _make_model_parallel_candidate(
    job: PlanningProblem, parallel_plan: ParallelPlan, split_plan: SplitPlan
) -> PlanCandidate:
    shard_sizes = [count_rank_parameters(split_plan, rank) for rank in range(split_plan.ranks)]
    speed = find_matching_speed(get_worker_speeds(job.cluster, job.precision), "autograd", job.precision)
    examples, computing = job.get_replica_batch_size(parallel_plan.replicas), 0.0
    for rank, weights in enumerate(shard_sizes):
        works = compute_stage_costs(split_plan, rank)
        flop, units = (
            sum(each.forward_flops + each.backward_flops for each in works),
            2 * sum(each.units for each in works),
        )
        fixed = step_seconds(
            get_worker_speeds(job.cluster, job.precision),
            Load("autograd", weights, 0, 0),
            0,
            job.precision,
            fused=False,
        )
        each = flop / speed.flop_per_second + units / speed.activities_per_second
        computing = max(computing, fixed + examples * each)
    return PlanCandidate(
        parallel_plan,
        split_plan,
        job.max_slowdown * computing,
        estimate_allreduce_seconds(job, split_plan.ranks, shard_sizes),
        max(shard_sizes),
    )


def estimate_allreduce_seconds(job: PlanningProblem, ranks: int, shard_sizes: list[int]) -> float:
    """Estimate the seconds to average gradients across data-parallel replicas that each span `ranks` ranks.

    `shard_sizes` has the number of parameters on each rank of a replica. The slowest shard determines the time.
    """
    costs = job.make_network_costs(ranks)
    groups = (tuple(range(first, job.processes, ranks)) for first in range(ranks))
    return max(
        costs.price(
            "allreduce", job.bytes_per_weight * weights, get_group_shape(group, job.placement.node), parts=ranks > 1
        ).seconds
        for weights, group in zip(shard_sizes, groups, strict=True)
    )


def describe_choice(choice: PlanChoice) -> str:
    """Describe the chosen parallelism plan and its predicted time in one sentence.

    A model-parallel plan is compared with pure data parallelism, the usual default. Pure data parallelism is compared
    with the second-best plan.
    """
    best = choice.best
    is_data_parallel = best.plan.layout.ranks == 1
    other = next(
        (cost for cost in choice.costs if cost is not best and (is_data_parallel or cost.plan.layout.ranks == 1)), None
    )
    sentence = f"{best.plan}: {_describe_cost(best)}"
    if other:
        return f"{sentence}; {other.plan}: {_describe_cost(other)}"
    if choice.too_large:
        return f"{sentence}; the full network would need {format_bytes(choice.too_large)} per process and does not fit"
    return f"{sentence}. Model parallelism is not possible. {choice.uncut.rstrip('.')}" if choice.uncut else sentence


def _describe_cost(cost: PlanCost) -> str:
    if cost.plan.replicas == 1:
        return f"{format_duration(cost.seconds)} per step"
    weights = f"{cost.parameters / 1e6:.3g} million" if cost.parameters >= 1e6 else f"{cost.parameters:,}"
    parts = (
        f"{format_duration(cost.step)} in each replica, {format_duration(cost.exchange)} to average {weights} weights"
    )
    return f"{format_duration(cost.seconds)} per step ({parts})"


_STRATEGY = "allreduce"  # The only strategy whose communication the planner models.


def choose_plan_for_config(
    config: Config, processes: int, cluster: Cluster, per_node: int | None, memory: float | None
) -> PlanChoice:
    """Choose the fastest parallelism plan for a run, with a global batch of `processes` times `--batch-size`.

    Args:
        config: Configuration of the run.
        processes: Number of processes to use.
        cluster: The cluster whose cost model is used.
        per_node: Number of processes on each node. None places one per core.
        memory: Bytes of memory per node. None means unlimited.
    """
    _check_supported_options(config)
    options, cluster = config.training, with_allreduce(cluster, config.parallel.allreduce)
    precision = "float32" if options.dtype == "auto" else options.dtype
    try:
        network, width = build_meta_network(config.model, precision)
    except UsageError as error:
        raise UsageError(
            f"{error.marked.rstrip('.')}. Alternatively, set {flag('model_parallel')} to a number."
        ) from error
    memory_limit = (
        {} if memory is None else {"memory": memory / Placement(cluster.nodes, processes, per_node).max_per_node}
    )
    values_per_weight = count_values_per_weight(options.optimizer, options.momentum)
    batch = processes * (options.batch_size or 0)
    return choose_plan(
        PlanningProblem(
            network, width, batch, processes, cluster, per_node, precision, copies=values_per_weight, **memory_limit
        )
    )


def apply_plan(config: Config, chosen: PlanChoice) -> Config:
    """Return `config` with the chosen parallelism plan applied. The global batch size stays the same."""
    parallel_plan = chosen.best.plan
    layout, batch = parallel_plan.layout, (config.training.batch_size or 0) * parallel_plan.layout.ranks
    return config.with_options(
        workers=parallel_plan.replicas,
        model_parallel=layout.ranks,
        parallelism=layout.parallelism,
        microbatches=layout.microbatches,
        batch_size=batch,
    )


def get_plan_options(config: Config) -> dict[str, Any]:
    """Return the values of the options that the parallelism planner sets in `config`."""
    return {name: config[name] for name in ("workers", "model_parallel", "parallelism", "microbatches", "batch_size")}


def broadcast_plan(config: Config, comm: Communicator) -> Config:
    """Return `config` with the parallelism plan that rank 0 chose, so that all ranks use the same plan.

    Ranks with less memory may have chosen another one. All ranks must call this function.
    """
    return config.with_options(**json.loads(broadcast_text(comm, json.dumps(get_plan_options(config)))))


def format_plan_arguments(config: Config) -> list[str]:
    """Return the options that the parallelism planner sets in `config` as command-line arguments."""
    options = {
        f"--{name.replace('_', '-')}": value for name, value in get_plan_options(config).items() if value is not None
    }
    return [str(argument) for pair in options.items() for argument in pair]


def _check_supported_options(config: Config) -> None:
    """Raise `UsageError` if `config` uses an option that the planner's cost model does not cover."""
    parallel, training, defaults = config.parallel, config.training, ParallelOptions()
    check_minimums(config)
    if parallel.strategy != _STRATEGY:
        raise UsageError(
            f"{flag('model_parallel')} auto assumes that gradients are averaged in every step, but {flag('strategy')} "
            f"is {parallel.strategy}. Use {flag('strategy')} {_STRATEGY}, or set {flag('model_parallel')} to a number."
        )
    if options := [flag(name) for name in parallel.explicit_strategy_options()]:
        raise UsageError(
            f"{flag('model_parallel')} auto cannot predict the cost of {', '.join(options)}. Remove these options, or "
            f"set {flag('model_parallel')} to a number."
        )
    if (parallel.parallelism, parallel.microbatches) != (defaults.parallelism, defaults.microbatches):
        raise UsageError(
            f"{flag('model_parallel')} auto also chooses {flag('parallelism')} and {flag('microbatches')}, so they "
            f"cannot be set by hand. Remove these options, or set {flag('model_parallel')} to a number."
        )
    if parallel.recompute:
        raise UsageError(
            f"{flag('model_parallel')} auto does not model the memory that {flag('recompute')} saves. Remove "
            f"{flag('recompute')}, or set {flag('model_parallel')} to a number."
        )
    if training.device != "cpu":
        raise UsageError(
            f"{flag('model_parallel')} auto has a cost model only for CPUs, but {flag('device')} is {training.device}. "
            f"Choose the number of ranks per worker yourself, as in {flag('model_parallel')} 2."
        )
    if training.batch_size is None or training.batch_size < 1:
        raise UsageError(
            f"{flag('model_parallel')} auto needs an explicit batch size to keep the global batch size constant. Set "
            f"{flag('batch_size')} to the number of examples per process, such as 100."
        )
