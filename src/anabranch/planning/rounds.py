"""Timing-only simulations of a few rounds of a strategy, from which the cost of a step in a long run follows.

Two runs that differ by whole rounds have the same start (the broadcast of the weights) and the same end (the last
synchronization). Their difference is therefore the steady state, whatever the strategy does.
"""

from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from itertools import repeat
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data.sharding import materialize
from anabranch.errors import UsageError, flag
from anabranch.optim import FlatOptimizer, Rule
from anabranch.optim.settings import ADAMS
from anabranch.planning.candidates import to_choice
from anabranch.planning.memory import MemoryMeter
from anabranch.planning.topology import SiteTraffic, Topology
from anabranch.simulation.cluster import Load
from anabranch.simulation.cost_wrappers import TimingOnlyObjective
from anabranch.simulation.parallelism import StepEstimate
from anabranch.simulation.parallelism.worker import ModeledWorker
from anabranch.simulation.profiles import ModelProfile
from anabranch.simulation.stage import ClusterBackend, SimulationContext
from anabranch.simulation.timing import PlaceholderRows, time_task
from anabranch.strategies import DiLoCo, NullJournal, Strategy, StreamingDiLoCo, Task
from anabranch.strategies.registry.declaration import get_capabilities
from anabranch.strategies.runtime.shard import Shard
from anabranch.strategies.runtime.stopping import FixedEpochs
from anabranch.strategies.runtime.task_state import Scope
from anabranch.strategies.sync.choice import (
    Choice,
    Conditions,
    count_round_bytes,
    predict_serving,
    predict_step_seconds,
    predict_trial_wait,
    predict_work,
)
from anabranch.training.plans import TRAINING
from anabranch.types import Batch

_OUTER_UPDATES = 2  # An outer step also forms the outer gradient and resets the local weights.
_MIN_STEPS, _MIN_IRREGULAR_STEPS = 2, 12
_FEW_FRAGMENTS = 4  # These are all simulated, which averages out the order in which their messages queue.
_MAX_ROUND = 20_000


class Cost(NamedTuple):
    """The virtual seconds of a run or a step, the bytes that all ranks send, and those that leave a site."""

    seconds: float
    sent: float
    between_sites: float


def add_link(conditions: Conditions, topology: Topology, scale: float = 1.0) -> Conditions:
    """Return `conditions` with what `auto` would measure of the link of `topology`, at `scale` times its bandwidth."""
    link = topology.share_link(scale)
    # The data and the vote cross the link, as do the mean of more than two sites and the direct path's request.
    crossings = 2 + (topology.workers > 2) + (topology.relay is None)
    latency = crossings * link.latency + predict_serving(conditions.sites, conditions.all_processes)
    return conditions._replace(latency=latency, bytes_per_second=link.bandwidth)


def predict_mean_step(conditions: Conditions, choice: Choice, trial: Choice | None) -> float:
    """Return the seconds of a step of `auto` with that `choice`. Local steps also pay for any `trial` before them."""
    seconds = predict_step_seconds(conditions, choice)
    if trial and conditions.steps and not choice.is_exact:
        seconds += predict_trial_wait(conditions, trial) / conditions.steps
    return seconds


@dataclass(frozen=True)
class RoundSimulator:
    """A simulator of `strategy` between the workers of `topology`, which are all like `worker`.

    It runs on the context and backend of a timing-only sweep, with each worker as one rank. Gradients travel in the
    dtype of the weights, or with `has_half_gradients` in 16 bits. With `has_commits`, sites that may fail and join
    agree on each round at their coordinator, and `conditions` describes them apart from their link.
    With `parameters`, the strategy sees only that many of the model's.
    With `exact`, the sites take those steps, and only keep room for the strategy. Local steps follow a `trial`.
    """

    strategy: Strategy
    profile: ModelProfile
    topology: Topology
    worker: ModeledWorker
    has_half_gradients: bool = False
    has_commits: bool = False
    parameters: int | None = None
    conditions: Conditions | None = None
    trial: Choice | None = None
    exact: Choice | None = None

    @property
    def step(self) -> StepEstimate:
        """The step of a worker that does not communicate with the others."""
        return self.worker.estimate(self._load)

    @property
    def _load(self) -> Load:
        return Load("autograd", self.profile.trainable_parameters, 0, 0, profile=self.profile)

    def measure_step(self, scale: float = 1.0) -> Cost:
        """Return the mean cost of a step in steady state, with `scale` times the bandwidth of the outermost link."""
        strategy, least = self.strategy, 0.0
        if self.conditions and isinstance(strategy, DiLoCo | StreamingDiLoCo):
            choice = self.exact or to_choice(strategy)
            if getattr(strategy, "carry", False) and not self.topology.cluster.stragglers:
                return self._apply_rule(add_link(self.conditions, self.topology, scale), choice)
            if self.conditions.is_on_cpu:  # The same cores compress and encrypt.
                least = self.step.seconds + predict_work(self.conditions, choice) * choice.fragments / choice.every
            # The coordinator works while the data travel, so it only limits how often there can be a round.
            serving = predict_serving(self.conditions.sites, self.conditions.all_processes)
            least = max(least, serving * choice.fragments / choice.every)
        simulator = self._keep_two_fragments()
        steps = simulator.count_steps()
        short, long = simulator.simulate(steps, scale), simulator.simulate(2 * steps, scale)
        cost = Cost(*((more - less) / steps for less, more in zip(short, long, strict=True)))
        return cost._replace(seconds=max(cost.seconds, least))

    def _apply_rule(self, conditions: Conditions, choice: Choice) -> Cost:
        """Return the cost by the rule of `auto`. A real round advances within a step, and a simulated one does not."""
        topology, workers = self.topology, self.topology.workers
        sent = workers * count_round_bytes(conditions.weights, workers, choice) / choice.round_steps
        leaving = (workers - workers / topology.ends) / (workers - 1) if topology.link_key == "between_sites" else 0
        return Cost(predict_mean_step(conditions, choice, self.trial), sent, leaving * sent)

    def measure_memory(self) -> int:
        """Return the bytes that the strategy keeps on a worker between steps, beside the model and its optimizer."""
        simulator = self
        if type(self.strategy) is StreamingDiLoCo and self.topology.workers > 2:  # Its state is the same with two.
            simulator = replace(self, topology=replace(self.topology, workers=2, relay=None))
        simulator.simulate(self.count_steps() + _MIN_STEPS, meter=(meter := MemoryMeter()))
        return meter.peak

    def _keep_two_fragments(self) -> "RoundSimulator":
        """Return a faster simulator with the same steps, if the strategy sends equal fragments at equal intervals."""
        strategy = self.strategy
        if type(strategy) is not StreamingDiLoCo or strategy.outer_optimizer or self.topology.cluster.stragglers:
            return self
        schedule = strategy.make_schedule()
        if schedule.count <= _FEW_FRAGMENTS or 2 * schedule.every % schedule.count:
            return self
        shorter = replace(strategy, every=2 * schedule.every // schedule.count, fragments=2, delay=schedule.delay)
        return replace(self, strategy=shorter, parameters=-(-2 * self.profile.trainable_parameters // schedule.count))

    def count_steps(self) -> int:
        """Return the number of steps in a few whole rounds."""
        capabilities = get_capabilities(self.strategy)
        if capabilities.exchange.round_length == "epoch":
            raise UsageError(f"It synchronizes once per epoch, and a plan has no epochs. Add {flag('every')} N.")
        length = capabilities.exchange.cycle
        if length > _MAX_ROUND:
            raise UsageError(f"A round of {length:,} steps is too long to simulate. Use at most {_MAX_ROUND:,}.")
        is_regular = capabilities.steps in ("together", "in rounds") and not capabilities.asynchronous
        least = _MIN_STEPS if is_regular and not self.topology.cluster.stragglers else _MIN_IRREGULAR_STEPS
        return length * -(-least // length)

    def simulate(self, steps: int, scale: float = 1.0, meter: MemoryMeter | None = None) -> Cost:
        """Run the strategy for `steps` steps per worker, and return the cost including the start and the end."""
        topology, capabilities = self.topology, get_capabilities(self.strategy)
        servers = capabilities.hosting.servers if capabilities.hosting else 0
        cluster = topology.merge_workers(scale, servers)
        loads, precision = {TRAINING: self._load}, self.worker.precision
        context = SimulationContext(
            cluster, topology.workers, topology.per_node, loads, precision, servers, worker=self.worker
        )
        if capabilities.one_node and (cluster.nodes.accelerator or context.placement.nodes_used > 1):
            raise UsageError("It needs all workers on the CPU of one node, to share memory.")
        sites = [topology.get_site(rank) for rank in range(context.ranks)]
        network = SiteTraffic(context.make_costs(), sites, self._time_commit() if self.has_commits else 0.0)
        backend = ClusterBackend(context, costs=network)
        parameters = self.parameters or self.profile.trainable_parameters
        shapes = [torch.Size(shape) for shape in ([[parameters]] if self.parameters else self.profile.shapes)]
        batches = PlaceholderRows(steps * topology.workers * self.worker.batch)

        def run_rank(comm: Communicator) -> None:
            model = _Model(parameters, shapes, *self._get_dtypes(), meter)
            objective, journal = backend.wrap_objective(model, TRAINING, comm), NullJournal()
            shard = _Shard.with_servers(batches, comm, servers, self.worker.batch, 0)
            task = _Task(objective, shard, FixedEpochs(1), seed=comm.rank, monitor=journal)
            task.meter, task.charges_outer_steps = meter, not capabilities.asynchronous
            time_task(self.strategy, task, comm, journal, "use `anabranch simulate`")

        with meter or nullcontext():
            backend.run(run_rank, context.ranks, 1)
        accounts = backend.ledger.accounts()
        return Cost(max(each.clock for each in accounts), sum(each.sent for each in accounts), network.bytes)

    def _time_commit(self) -> float:
        """Return the seconds by which a round between sites takes longer than its messages."""
        # A vote crosses the link once. On the direct path, so does the request for the data.
        return (1 if self.topology.relay else 2) * self.topology.share_link().latency

    def _get_dtypes(self) -> tuple[torch.dtype, torch.dtype]:
        """Return the dtypes of the weights and the gradient. Mixed precision keeps float32 weights."""
        weights = torch.float64 if self.worker.layout.value_bytes == 8 else torch.float32
        # The other built-in strategies add the gradient to state in the weights' dtype before they send anything.
        capabilities = get_capabilities(self.strategy)
        is_sent = capabilities.kind is None or capabilities.averages_gradients
        return weights, torch.bfloat16 if self.has_half_gradients and is_sent else weights


class _Model(TimingOnlyObjective):
    """A stand-in model with a gradient of its own dtype, which samples the strategy's memory at every step."""

    def __init__(
        self,
        parameters: int,
        shapes: list[torch.Size],
        dtype: torch.dtype,
        gradient_dtype: torch.dtype,
        meter: MemoryMeter | None,
    ) -> None:
        super().__init__(parameters, dtype)
        self._shapes, self._meter = shapes, meter
        self._gradient = torch.empty(parameters, dtype=gradient_dtype, device="meta")
        if meter:
            meter.reset()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        if self._meter:
            self._meter.sample()
        return super().gradient(batch)

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        return self.gradient(batch)[0]


class _Shard(Shard):
    """A shard that repeats its first batch, so that long rounds are simulated quickly."""

    def batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:  # noqa: ARG002
        return repeat(self.source.take(materialize(self.members[: self.batch_size]), self.dtype), self.steps - start)


class _Task(Task):
    """A task that counts the time and the state of outer optimizers, which do nothing on meta tensors."""

    meter: MemoryMeter | None = None
    charges_outer_steps = False

    def optimizer(self, rule: Rule, weights: Tensor, *, scope: Scope = "per rank") -> FlatOptimizer:
        optimizer = super().optimizer(rule, weights, scope=scope)
        if weights is self.objective.weights or not self.charges_outer_steps:
            return optimizer
        if self.meter:
            self.meter.add(weights.nbytes * (2 if rule.name in ADAMS else bool(rule.momentum)))
        step, charge = optimizer.step, self.objective.applied

        def step_and_charge(gradient: Tensor, skip: tuple[int, ...] = ()) -> None:
            step(gradient, skip)
            charge(_OUTER_UPDATES * len(weights))

        optimizer.step = step_and_charge  # type: ignore[method-assign,assignment]
        return optimizer
