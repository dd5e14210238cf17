"""The backend that trains on a simulated cluster, where each rank's work advances a simulated clock."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Self
from zlib import crc32

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, VirtualTime, get_virtual_time
from anabranch.comm.costs import Account, Costs, Ledger
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data.augmentation.rows import augmentable_image_shape
from anabranch.data.examples import Rows
from anabranch.data.wrapped_rows import WrappedRows
from anabranch.errors import UsageError, flag
from anabranch.kernels.products import PLAIN
from anabranch.models import DBN, RBM
from anabranch.objectives import Objective, Precision
from anabranch.objectives.feedforward import find_fused_activation
from anabranch.seeding import derive_seed
from anabranch.simulation.allreduce import with_allreduce
from anabranch.simulation.cluster import (
    Cluster,
    Load,
    NetworkCosts,
    Pace,
    Placement,
    Speed,
    augmentation_seconds,
    schedule_failures,
    schedule_message_losses,
    step_seconds,
    update_seconds,
)
from anabranch.simulation.cluster.speeds import get_worker_speeds
from anabranch.simulation.cluster.workers import find_matching_speed
from anabranch.simulation.cost_wrappers import (
    ChargedObjective,
    StepCostFunction,
    UpdateCostFunction,
    find_split_network,
    get_remaining_load,
    make_batch_costs,
    make_stage_charger,
)
from anabranch.simulation.loads import add_profile, estimate_task_loads
from anabranch.simulation.parallelism.worker import ModeledWorker
from anabranch.training.backend import Backend, R
from anabranch.training.build import build_for_shapes
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch
from anabranch.utils.formatting import format_count

_BACKWARD_FRACTION = 2 / 3  # The backward pass accounts for this fraction of a step's matmuls.


@dataclass(frozen=True)
class SimulationContext:
    """The setup of one simulated run: its cluster, its rank layout and the computation per training step.

    Attributes:
        cluster: The simulated cluster.
        workers: Number of workers.
        per_node: Number of ranks on each node. None places one per core.
        loads: Amount of computation per step, keyed by task name.
        precision: Precision of the computation.
        servers: Number of dedicated parameter servers. They have the lowest ranks, and each rank takes a core.
        seed: Seed of the run.
        split: Model-parallel size, the number of ranks per worker and per server.
        data_servers: Number of ranks that prepare minibatches. They have the highest ranks and take a core each.
        augmenting: Function that returns the seconds that a core needs to augment a given number of images. None if
            the run uses no augmentation or the cluster has no cost for it.
        checkpoints: Seconds between the checkpoints from which synchronous workers restart. 0 with parameter servers.
        accumulate: Number of minibatches per step, keyed by task name. Default: 1.
        worker: The model of a worker that prices each load with a profile. None uses `speeds` for all.
    """

    cluster: Cluster
    workers: int
    per_node: int | None
    loads: Mapping[str, Load]
    precision: Precision
    servers: int = 0
    seed: int = 0
    split: int = 1
    data_servers: int = 0
    augmenting: Callable[[int], float] | None = None
    checkpoints: float = 0.0
    accumulate: Mapping[str, int] = field(default_factory=dict)
    worker: ModeledWorker | None = None

    @property
    def ranks(self) -> int:
        """The total number of ranks, counting parameter servers, workers and data servers."""
        return (self.servers + self.workers) * self.split + self.data_servers

    @cached_property
    def placement(self) -> Placement:
        """The assignment of ranks to nodes."""
        return Placement(self.cluster.nodes, self.ranks, self.per_node)

    @cached_property
    def speeds(self) -> tuple[Speed, ...]:
        """The speeds of one rank, on its GPU or its cores."""
        return get_worker_speeds(self.cluster, self.precision)

    def make_costs(self, start: Sequence[Account] = ()) -> NetworkCosts:
        """Create the cost model of the network. `start` holds each rank's time so far, if the run resumes."""
        lost = schedule_message_losses(self.cluster, self.ranks)
        if start:  # A resumed run must not repeat the message losses from before its checkpoint.
            lost = {rank: [(at, delay) for at, delay in lost[rank] if at >= start[rank].clock] for rank in lost}
        return NetworkCosts(self.cluster, self.placement, lost, self.split)

    def make_world(
        self, *, spans: int = 0, start: Sequence[Account] = (), costs: Costs | None = None
    ) -> SimulatedWorld:
        """Create the `SimulatedWorld` that runs the ranks with this cluster's network speed and injected faults.

        `spans` is the maximum number of timeline intervals to record. `start` holds each rank's time so far, if the run
        resumes. `costs` replaces the result of `make_costs`.
        """
        failures = schedule_failures(self.cluster, self.ranks)
        return SimulatedWorld(self.ranks, costs or self.make_costs(start), failures=failures, spans=spans, start=start)

    def wrap_objective(self, objective: Objective, name: str, comm: Communicator) -> Objective:
        """Wrap `objective` so that each training step advances this rank's simulated clock.

        `name` is the training phase, such as a DBN layer or fine-tuning, whose step cost applies.
        """
        time = _require_virtual_time(comm)
        data_server_ranks = range(self.ranks - self.data_servers, self.ranks) if self.augmenting else ()
        pace = self._create_pace(time, name, (*time.members, *data_server_ranks) if self.split == 1 else None)
        load = self.loads[name]
        # Only the last backward pass completes the gradient.
        backward_fraction = self._get_backward_fraction(load) / self.accumulate.get(name, 1)
        network = find_split_network(objective)
        if network or self.split > 1:
            if network:
                network.on_stage = make_stage_charger(
                    network, time, pace, find_matching_speed(self.speeds, "autograd", self.precision)
                )
            load, backward_fraction = get_remaining_load(load, objective), 0.0
        by_batch = make_batch_costs(load, partial(self.make_step_cost, name))
        return ChargedObjective(
            objective,
            time,
            pace,
            self.make_step_cost(name, load),
            self.make_update_cost(name),
            backward_fraction,
            by_batch,
            on_gpu=self.cluster.nodes.accelerator is not None,
        )

    def wrap_rows(self, rows: Rows, comm: Communicator) -> Rows:
        """Wrap the training examples `rows` so that data augmentation advances this rank's simulated clock.

        Return `rows` unchanged if augmentation has no cost.
        """
        if (get_seconds := self.augmenting) is None:
            return rows
        time = _require_virtual_time(comm)
        if time.world_rank >= self.ranks - self.data_servers:  # Other ranks get a speed model with each task.
            self._create_pace(time, "data server", None)

        def charge(images: int) -> None:
            pace = self._paces[time.world_rank]
            time.elapse(pace.stretch(get_seconds(images), time.clock()), "augmenting")

        return ChargedRows(rows, charge)

    def make_step_cost(self, name: str, load: Load | None = None) -> StepCostFunction:
        """Return a function that estimates the seconds of one training step, before any slowdowns.

        The step's computation is `load`, or by default the load of the training phase `name`.
        """

        def seconds(load: Load, batch: int, fused: bool) -> float:
            if self.worker and load.profile:
                return self.worker.estimate(load, batch).seconds
            return step_seconds(self.speeds, load, batch, self.precision, fused=fused)

        return partial(seconds, load or self.loads[name])

    def make_update_cost(self, name: str) -> UpdateCostFunction:
        """Return a function that estimates the seconds of a parameter server's weight update, before any slowdowns.

        `name` is the training phase, such as a DBN layer or fine-tuning.
        """
        compute, load = self.speeds, self.loads[name]
        devices = self.worker.layout.gpus if self.worker else 1
        return lambda weights: update_seconds(compute, load, weights // devices, self.precision)

    def _get_backward_fraction(self, load: Load) -> float:
        """Return the fraction of a step during which the gradient becomes ready."""
        if self.worker and load.profile:
            step = self.worker.estimate(load)
            return step.overlap_window / step.seconds
        return 0.0 if load.kind == "contrastive" else _BACKWARD_FRACTION

    @cached_property
    def _paces(self) -> dict[int, Pace]:
        """The simulated slowdowns (contention, straggling and pauses) of each active rank, keyed by rank.

        Training and augmentation share one entry, so a pause applies only once.
        """
        return {}

    def _create_pace(self, time: VirtualTime, name: str, busy: Sequence[int] | None) -> Pace:
        """Create and store the model of this rank's slowdowns (contention, straggling and pauses).

        `name` is the training phase, and `busy` lists the ranks that compute during it.
        """
        pace = self._paces[time.world_rank] = Pace(
            self.cluster, self.placement, time.world_rank, busy, self.checkpoints
        )
        # Seeded here because servers never start an epoch, which is when workers reseed it.
        pace.start(derive_seed(self.seed, crc32(name.encode())), time.clock())
        return pace


class ClusterBackend(Backend):
    """A backend that runs all ranks in this process and simulates the time that they would take on a cluster.

    Args:
        context: The cluster and the costs of the run's tasks.
        spans: The maximum number of timeline spans to record.
        start: Each rank's time so far, if the run resumes.
        costs: The cost model of the network. Default: that of `context`.

    Attributes:
        ledger: The ranks' virtual time, and what it was spent on.
    """

    virtual_time = True

    def __init__(
        self,
        context: SimulationContext,
        *,
        spans: int = 0,
        start: Sequence[Account] = (),
        costs: Costs | None = None,
    ) -> None:
        self.context, self._world = context, context.make_world(spans=spans, start=start, costs=costs)

    @property
    def ledger(self) -> Ledger:
        return self._world.ledger

    def _run(self, program: Callable[[Communicator], R], ranks: int) -> list[R]:
        return self._world.run(program)

    def wrap_objective(self, objective: Objective, name: str, comm: Communicator) -> Objective:
        return self.context.wrap_objective(objective, name, comm)

    def wrap_rows(self, rows: Rows, comm: Communicator) -> Rows:
        return self.context.wrap_rows(rows, comm)


def _require_virtual_time(comm: Communicator) -> VirtualTime:
    """Return the virtual clock of this rank, or raise `UsageError` if `comm` is not simulated."""
    time = get_virtual_time(comm)
    if time is None:
        raise UsageError(
            f"Simulated costs need a virtual clock, but {type(comm).__name__} has none. Run in a SimulatedWorld."
        )
    return time


@dataclass(frozen=True, eq=False)
class ChargedRows(WrappedRows):
    """A wrapper for training examples that advances the simulated clock by the cost of augmenting them.

    Attributes:
        charge: Callback that receives the number of augmented examples in each batch.
        is_augmenting: Whether the examples are read for an epoch. Outside an epoch they are not augmented.
    """

    charge: Callable[[int], None]
    is_augmenting: bool = False

    def in_epoch(self, epoch: int) -> Self:
        return replace(super().in_epoch(epoch), is_augmenting=True)

    def process(self, batch: Batch, index: Tensor, dtype: torch.dtype) -> Batch:
        if self.is_augmenting:
            self.charge(len(batch))
        return batch


def make_simulation_context(run: ResolvedRun, cluster: Cluster, per_node: int | None) -> SimulationContext:
    """Create the simulation context for `run` on `cluster`, and check that the cluster can execute the run."""
    model = build_for_shapes(run.user_objects.build, run.config.model, run.dataset, run.seed, run.numerics)
    network = None
    if isinstance(model, DBN) and run.finetuning is not None:
        with torch.device("meta"):
            network = run.build_classifier(model)
    task_loads, worker = estimate_task_loads(run, model, network), None
    if cluster.nodes.accelerator and run.model_parallel_size == 1 and not isinstance(model, DBN):
        task_loads = {name: add_profile(load, model, run) for name, load in task_loads.items()}
        worker = ModeledWorker.on_one_gpu(cluster, run.numerics.precision, run.training.batch)
    context = SimulationContext(
        with_allreduce(_select_speeds(cluster, run, model), run.config.parallel.allreduce),
        run.workers,
        per_node,
        task_loads,
        run.numerics.precision,
        run.servers,
        run.seed,
        run.model_parallel_size,
        run.data_servers,
        _make_augmentation_cost(run, cluster),
        0.0 if run.hosting else run.config.run.checkpoint_seconds,
        {name: run.get_phase(name).plan.accumulate for name in task_loads},
        worker,
    )
    if run.shared_memory_strategy and (used := context.placement.nodes_used) > 1:
        raise UsageError(
            f"{flag('strategy')} {run.shared_memory_strategy} needs all workers on one node to share memory, but they "
            f"span {used} nodes of {cluster.name}. Fit them on one node with fewer workers or a larger "
            f"{flag('tasks_per_node')}, or use another strategy."
        )
    for name in task_loads:
        context.make_step_cost(name)(1, True)
    _ = context.make_world()  # Reject an invalid network now, not after hours of runs with fewer workers.
    return context


def _select_speeds(cluster: Cluster, run: ResolvedRun, model: torch.nn.Module) -> Cluster:
    """Return `cluster` with the compute speeds that apply to the matmul backend of `run`, best match first."""
    speeds = [speed for speed in cluster.compute if speed.matmul in (None, PLAIN)]
    if len(speeds) == len(cluster.compute):
        return cluster
    backend = run.numerics.matmul
    if backend != PLAIN and (isinstance(model, DBN | RBM) or find_fused_activation(model)):
        tuned = [speed for speed in cluster.compute if speed.matmul not in (None, PLAIN)]
        speeds = sorted(tuned, key=lambda speed: speed.matmul != backend) + speeds
    return replace(cluster, compute=tuple(speeds or cluster.compute))


def describe_unmodeled_costs(run: ResolvedRun, cluster: Cluster) -> str | None:
    """Return a notice for the user if the simulation ignores the time of something that the run does, else None."""
    parallel, notices = run.config.parallel, []
    if (parallel.parallelism == "fsdp" and parallel.model_parallel != 1) or (
        parallel.recompute and run.model_parallel_size == 1
    ):
        notices.append("The times are those of whole workers, without FSDP or recomputation. `plan` prices both.")
    if run.config.training.optimizer == "muon":
        notices.append("The times leave out Muon's orthogonalization, which is noticeable with few tokens per step.")
    if loading := _describe_unmodeled_loading(run, cluster):
        notices.append(loading)
    return " ".join(notices) or None


def _describe_unmodeled_loading(run: ResolvedRun, cluster: Cluster) -> str | None:
    if run.config.data.augment is None:
        notice = "Data servers bring no speed-up: without augmentation, loading takes no time."
        return notice if run.data_servers else None
    if cluster.augmentation is not None:
        return None
    gain = ", and data servers bring no speed-up" if run.data_servers else ""
    return f"{cluster.name} has no [augmentation] table, so augmentation takes no time{gain}."


def leaves_network_unused(run: ResolvedRun, context: SimulationContext) -> bool:
    """Return whether the default placement puts all workers on one node, although they could use the network."""
    needs_no_network = run.workers == 1 or context.cluster.nodes.count == 1 or bool(run.shared_memory_strategy)
    return context.per_node is None and context.placement.nodes_used == 1 and not needs_no_network


def describe_unused_faults(context: SimulationContext) -> str | None:
    """Return a notice for the user if a configured straggler or failure matches no rank of the run, else None."""
    cluster, placement = context.cluster, context.placement
    unused = [
        f"the straggler law '{law.law}'"
        for law in cluster.stragglers
        if not any(law.concerns(rank, placement.node(rank)) for rank in range(context.ranks))
    ]
    unused += [
        f"the failure '{failure.kind}' of rank {failure.rank}"
        for failure in cluster.failures
        if failure.rank is not None and failure.rank >= context.ranks
    ]
    largest_run = f"{format_count(context.ranks, 'rank')} on {format_count(placement.nodes_used, 'node')}"
    if not unused:
        return None
    return f"{cluster.name}: no run is affected by {' or '.join(dict.fromkeys(unused))}. The largest has {largest_run}."


def _make_augmentation_cost(run: ResolvedRun, cluster: Cluster) -> Callable[[int], float] | None:
    """Return a function that gives the seconds to augment a number of images, or None if that takes no time."""
    ranges = run.config.data.augmentation
    if ranges is None or cluster.augmentation is None:
        return None
    _, height, width = augmentable_image_shape(run.dataset, ranges)
    return partial(augmentation_seconds, cluster.augmentation, height * width, elastic=ranges.elastic > 0)
