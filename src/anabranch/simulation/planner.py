"""The cheapest way to share work out: how many replicas of a network, of how many ranks each, cut by what.

The processes and the examples of an update are given; the gradients of the replicas are averaged at every step
(`allreduce`). A way costs a step of one replica in virtual time, and the average of the largest part over the replicas.
What comes before any simulation, arithmetic and that average, is a lower bound: no way is simulated that is beyond the
best so far by that alone.

Chance and failures are left out.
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

MICROBATCHES = (1, 2, 4, 8, 16)
"""That a pipeline is tried with."""
MARGIN = 0.05
"""By what part a way must be cheaper than one with fewer ranks a replica, for prices are not so exact."""


@dataclass(frozen=True)
class Way:
    """How processes share work.

    Attributes:
        replicas: of the network; each trains on its part of an update's examples.
        sharing: of each replica.
    """

    replicas: int
    sharing: Sharing

    def __str__(self) -> str:
        """For example "4 replicas of 2 ranks by units"."""
        ranks, cut, microbatches = self.sharing.ranks, self.sharing.cut, self.sharing.microbatches
        if ranks == 1:
            return f"{counted(self.replicas, 'replica')} of 1 rank"
        parts = f" in {microbatches} microbatches" if microbatches > 1 else ""
        again = ", computed again on the way back" if self.sharing.recompute else ""
        return f"{counted(self.replicas, 'replica')} of {ranks} ranks by {cut}{parts}{again}"


@dataclass(frozen=True)
class Cost:
    """What a way takes.

    Attributes:
        way: which.
        step: seconds of a step of one replica.
        exchange: seconds in which the replicas average their gradients.
        parameters: of the rank that has the most.
    """

    way: Way
    step: float
    exchange: float
    parameters: int

    @property
    def seconds(self) -> float:
        """Of an update."""
        return self.step + self.exchange


@dataclass(frozen=True, eq=False)
class Job:
    """What is to be shared out, and where.

    Attributes:
        network: an outline, without values.
        width: of an example.
        batch: examples of an update, over all replicas.
        processes: how many there are, all of which take part.
        cluster: on which.
        per_node: processes on each node; None: as many as it has cores.
        precision: of the arithmetic.
        memory: bytes that a process has.
        copies: numbers that training keeps for each weight, as `anabranch.simulation.replica` counts them.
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
        """Who sits where."""
        return Placement(self.cluster.nodes, self.processes, self.per_node)

    def costs(self, ranks: int = 1) -> NetworkCosts:
        """The price list, without losses, for replicas of so many ranks."""
        return NetworkCosts(self.cluster, self.placement, span=ranks)

    @cached_property
    def slow(self) -> float:
        """By which factor the slowest process computes more slowly than alone, without chance."""
        laws = self.cluster.stragglers
        return slowdown(self.cluster.nodes, self.placement.most) * max(
            math.prod(law.factor for law in laws if law.concerns(rank, self.placement.node(rank)))
            for rank in range(self.processes)
        )

    @cached_property
    def evenly_slow(self) -> Cluster:
        """The cluster as one replica sees it, whose neighbours are at work: every process is as slow as the slowest."""
        cores = max(self.cluster.nodes.cores, self.placement.full)
        nodes = replace(self.cluster.nodes, cores=cores, processes=(1,), slowdown=(self.slow,))
        return replace(self.cluster, nodes=nodes, stragglers=(), failures=())

    @cached_property
    def weight(self) -> int:
        """Bytes of a weight."""
        return next(self.network.parameters()).element_size()

    @cached_property
    def weights(self) -> int:
        """Of the whole network."""
        return sum(p.numel() for p in self.network.parameters())

    def around(self, ranks: int) -> tuple[Cluster, int]:
        """The cluster as a replica of so many ranks sees it, and how many of them are on a node.

        Where replicas do not fill nodes evenly, two of them meet on some. All then count as such a one, which lies on
        two nodes or more, and shares their cards.
        """
        full = self.placement.full
        if self.placement.nodes_used == 1 or full % ranks == 0 or ranks % full == 0:
            return self.evenly_slow, full
        return sharing_cards(self.evenly_slow, 2), min(full, -(-ranks // 2))

    def examples(self, replicas: int) -> int:
        """Of a step of the replica that has the most."""
        return -(-self.batch // replicas)

    def needed(self, candidate: "Candidate") -> float:
        """Bytes in the process that has the most, without the activities of a minibatch."""
        return self.weight * self.copies * candidate.parameters


@dataclass(frozen=True, eq=False)
class Candidate:
    """A way that there is, not yet simulated.

    Attributes:
        way: which.
        cut: of the network; None: it is whole.
        step: seconds that a step of a replica takes at least; exactly where the network is whole.
        exchange: as of `Cost`.
        parameters: likewise.
    """

    way: Way
    cut: SplitPlan | None
    step: float
    exchange: float
    parameters: int

    @property
    def least(self) -> float:
        """Seconds that an update takes at least."""
        return self.step + self.exchange


@dataclass(frozen=True)
class Choice:
    """What came out.

    Attributes:
        best: the cheapest way, or a simpler one that takes hardly longer.
        costs: of all ways that were simulated, the cheapest first.
        too_large: bytes that a process would need with all of the network, where it has not got them.
        uncut: why the network cannot be cut at all, a sentence; nothing where it can.
    """

    best: Cost
    costs: tuple[Cost, ...]
    too_large: float | None = None
    uncut: str = ""


def choose(job: Job) -> Choice:
    """The cheapest way, but for one with fewer ranks a replica that takes hardly longer."""
    reasons = list[str]()
    found = list(candidates(job, reasons))
    if not found:
        why = f", and the network cannot be cut: {reasons[0]}" if reasons else ": take fewer processes."
        raise UsageError(f"{job.processes} processes are too many for {job.batch} examples an update{why}")
    room = [each for each in found if job.needed(each) <= job.memory]
    if not room:
        least = min(found, key=job.needed)
        raise UsageError(
            f"no way fits into {memory_text(job.memory)} a process: {least.way} would take the least, "
            f"{memory_text(job.needed(least))} for weights, gradient and the optimizer's state: give each process more "
            "memory, or take a smaller network."
        )
    costs = [priced(job, each) for each in room if each.cut is None]  # a formula
    for each in sorted((each for each in room if each.cut is not None), key=lambda each: each.least):
        if costs and costs[-1].way.sharing.ranks > 1 and each.least >= _enough(costs):
            break
        costs.append(priced(job, each))
    costs.sort(key=lambda cost: cost.seconds)
    too_large = next((job.needed(each) for each in found if each.cut is None and each not in room), None)
    is_cut = any(each.cut is not None for each in found)
    best = min((cost for cost in costs if cost.seconds <= _enough(costs)), key=_complexity)
    return Choice(best, tuple(costs), too_large, "" if is_cut or not reasons else reasons[0])


def _enough(costs: Sequence[Cost]) -> float:
    """Seconds of ways that are as good as the cheapest of these."""
    return (1 + MARGIN) * min(cost.seconds for cost in costs)


def _complexity(cost: Cost) -> tuple[int, int, float]:
    sharing = cost.way.sharing
    return sharing.ranks, sharing.microbatches, cost.seconds


def candidates(job: Job, reasons: list[str] | None = None) -> Iterator[Candidate]:
    """Every way to employ all processes; `reasons` hears why there is not one more."""
    if job.processes <= job.batch:
        yield _whole(job)
    for ranks in range(2, job.processes + 1):
        replicas = job.processes // ranks
        if job.processes % ranks or replicas > job.batch:
            continue
        for cut in CUTS:
            try:
                found = plan(job.network, (job.width,), ranks, cut)
            except UsageError as error:
                if reasons is not None:
                    reasons.append(error.marked)
                continue
            if cut == "examples" and not any(cell.shared for stage in found.stages for cell in stage.cells):
                continue  # nothing but fully connected layers: the same as by units
            for microbatches in MICROBATCHES if cut == "layers" else (1,):
                if microbatches <= job.examples(replicas):
                    yield _split(job, Way(replicas, Sharing(ranks, cut, microbatches)), found)


def priced(job: Job, candidate: Candidate) -> Cost:
    """What a way takes: a step of one replica is simulated."""
    way, step = candidate.way, candidate.step
    if candidate.cut is not None:
        examples, (cluster, per_node) = job.examples(way.replicas), job.around(way.sharing.ranks)
        step = step_time(job.network, job.width, examples, way.sharing, cluster, per_node, job.precision).seconds
    return Cost(way, step, candidate.exchange, candidate.parameters)


def _whole(job: Job) -> Candidate:
    """Every process has all of the network, and a step is a formula."""
    load = load_of(of_layers(job.network, job.width), "backprop" if fits(job.network) else "autograd")
    load = replace(load, parameters=job.weights)
    seconds = step_seconds(job.cluster.compute, load, job.examples(job.processes), job.precision, fused=False)
    way = Way(job.processes, Sharing(1))
    return Candidate(way, None, job.slow * seconds, exchange(job, 1, [load.parameters]), load.parameters)


def _split(job: Job, way: Way, cut: SplitPlan) -> Candidate:
    own = [parameters(cut, rank) for rank in range(cut.ranks)]
    speed = fitting(job.cluster.compute, "autograd", job.precision)
    examples, computing = job.examples(way.replicas), 0.0
    for rank, weights in enumerate(own):
        works = work(cut, rank)
        flop, units = sum(each.ahead + each.back for each in works), 2 * sum(each.units for each in works)
        once = step_seconds(job.cluster.compute, Load("autograd", weights, 0, 0), 0, job.precision, fused=False)
        each = flop / speed.flop_per_second + units / speed.activities_per_second
        computing = max(computing, once + examples * each)
    return Candidate(way, cut, job.slow * computing, exchange(job, cut.ranks, own), max(own))


def exchange(job: Job, ranks: int, own: list[int]) -> float:
    """Seconds until all replicas of so many ranks have averaged their gradients, of which each rank has its `own`."""
    costs = job.costs(ranks)
    teams = (tuple(range(first, job.processes, ranks)) for first in range(ranks))
    return max(
        costs.price("allreduce", job.weight * weights, shape_of(team, job.placement.node), parts=ranks > 1).seconds
        for weights, team in zip(own, teams, strict=True)
    )


def describe_choice(choice: Choice) -> str:
    """The choice and its reason, in one sentence.

    It stands beside one process a replica, which is what most would do; and that beside the next best.
    """
    best = choice.best
    whole = best.way.sharing.ranks == 1
    other = next((cost for cost in choice.costs if cost is not best and (whole or cost.way.sharing.ranks == 1)), None)
    sentence = f"{best.way}: {_explained(best)}"
    if other:
        return f"{sentence}; {other.way}: {_explained(other)}"
    if choice.too_large:
        return (
            f"{sentence}; all of the network would take {memory_text(choice.too_large)} in a process, which is too much"
        )
    return f"{sentence}; it cannot be shared out: {choice.uncut.rstrip('.')}" if choice.uncut else sentence


def _explained(cost: Cost) -> str:
    if cost.way.replicas == 1:
        return f"{seconds_text(cost.seconds)} a step"
    weights = f"{cost.parameters / 1e6:.3g} million" if cost.parameters >= 1e6 else f"{cost.parameters:,}"
    parts = f"{seconds_text(cost.step)} in each replica, {seconds_text(cost.exchange)} to average {weights} weights"
    return f"{seconds_text(cost.seconds)} a step ({parts})"


_STRATEGY = "allreduce"  # whose exchange is priced


def choice(config: Config, processes: int, cluster: Cluster, per_node: int | None, memory: float | None) -> Choice:
    """The cheapest way for so many processes, each of which would have a minibatch of `--batch-size` examples alone.

    Args:
        config: of the run.
        processes: how many.
        cluster: whose prices count.
        per_node: processes on each node; None: as many as it has cores.
        memory: bytes of a node; None: enough.
    """
    _check(config)
    options = config.training
    precision = "float32" if options.dtype == "auto" else options.dtype
    try:
        network, width = outline(config.model, precision)
    except UsageError as error:
        raise UsageError(f"{error.marked.rstrip('.')}; or give {flag('split')} a number.") from error
    shared = {} if memory is None else {"memory": memory / Placement(cluster.nodes, processes, per_node).most}
    kept = copies(options.optimizer, options.momentum)
    batch = processes * (options.batch_size or 0)
    return choose(Job(network, width, batch, processes, cluster, per_node, precision, copies=kept, **shared))


def decided(config: Config, found: Choice) -> Config:
    """`config` in the way that was found; an update has as many examples as before."""
    way = found.best.way
    sharing, batch = way.sharing, (config.training.batch_size or 0) * way.sharing.ranks
    return config.changed(
        workers=way.replicas, split=sharing.ranks, cut=sharing.cut, microbatches=sharing.microbatches, batch_size=batch
    )


def decisions(config: Config) -> dict[str, Any]:
    """What `decided` has set."""
    return {name: config[name] for name in ("workers", "split", "cut", "microbatches", "batch_size")}


def agreed(config: Config, comm: Communicator) -> Config:
    """`config` with what the first rank has decided, whose machine may have more memory. Collective."""
    return config.changed(**json.loads(share_text(comm, json.dumps(decisions(config)))))


def as_options(config: Config) -> list[str]:
    """What was decided, for a command line."""
    found = {f"--{name.replace('_', '-')}": value for name, value in decisions(config).items() if value is not None}
    return [str(word) for pair in found.items() for word in pair]


def _check(config: Config) -> None:
    """Refuse what the price would not be that of."""
    p, t, usual, auto = config.parallel, config.training, ParallelOptions(), f"{flag('split')} auto"
    number = f"or give {flag('split')} a number"
    check_minimums(config)
    if p.strategy != _STRATEGY:
        raise UsageError(
            f"{auto} counts with gradients that are averaged at every step, and {flag('strategy')} is {p.strategy}: "
            f"use {flag('strategy')} {_STRATEGY}, {number}."
        )
    if options := [flag(name) for name in p.of_strategy()]:
        raise UsageError(f"{auto} has no price for {', '.join(options)}: leave it out, {number}.")
    if (p.cut, p.microbatches) != (usual.cut, usual.microbatches):
        raise UsageError(f"{auto} decides {flag('cut')} and {flag('microbatches')}, too: leave them out, {number}.")
    if p.recompute:
        raise UsageError(
            f"{auto} does not count the memory that {flag('recompute')} spares, but its time: leave it out, {number}."
        )
    if t.device != "cpu":
        raise UsageError(f"{auto} has the prices of processor cores, and {flag('device')} is {t.device}: {number[3:]}.")
    if t.batch_size is None or t.batch_size < 1:
        raise UsageError(
            f"{auto} keeps the examples of an update as many as they are, and must know them: give "
            f"{flag('batch_size')}, those of one process, such as 100."
        )
