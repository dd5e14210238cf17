"""A cluster with so many workers on it, ready for runs in virtual time."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from zlib import crc32

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, VirtualTime, virtual_time
from anabranch.comm.costs import Account, Ledger
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data.augmentation.rows import picture_shape
from anabranch.data.examples import Rows
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.objectives import Objective, Precision
from anabranch.seeding import derive_seed
from anabranch.simulation.cluster import (
    Cluster,
    Load,
    NetworkCosts,
    Pace,
    Placement,
    augmentation_seconds,
    fates,
    losses,
    step_seconds,
    update_seconds,
)
from anabranch.simulation.cluster.workers import fitting
from anabranch.simulation.cost_wrappers import Charged, Seconds, Update, network_of, remaining, worked
from anabranch.simulation.loads import loads
from anabranch.strategies.shard import Renewed, rows_in, taken_each
from anabranch.training.backend import Backend, R
from anabranch.training.build import outlined
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch
from anabranch.utils.formatting import counted

_BACK = 2 / 3  # of a step's matrix products are those of back-propagation


@dataclass(frozen=True)
class Stage:
    """What a run in virtual time plays on.

    Attributes:
        cluster: its machines, links, and what disturbs them.
        workers: how many.
        per_node: workers on each node; None: as many as it has cores.
        loads: what a step asks of a core, by the name of the task.
        precision: of the arithmetic.
        servers: ranks that serve parameters; they come first, and take a core each.
        seed: of the run.
        split: ranks of each worker, and of each server.
        data_servers: ranks that make minibatches for the workers; they come last, and take a core each.
        augmenting: seconds of an undisturbed core for changing so many pictures; None: nobody does, or it is free.
        checkpoints: seconds between those from which workers in step begin again; 0 of others.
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

    @property
    def ranks(self) -> int:
        """Those of servers, workers and data servers."""
        return (self.servers + self.workers) * self.split + self.data_servers

    @cached_property
    def placement(self) -> Placement:
        """Who sits where."""
        return Placement(self.cluster.nodes, self.ranks, self.per_node)

    def world(self, *, spans: int = 0, start: Sequence[Account] = ()) -> SimulatedWorld:
        """A world of these ranks, as `SimulatedWorld` describes `spans` and `start`."""
        lost = losses(self.cluster, self.ranks)
        if start:  # what was lost before the checkpoint is not lost again
            lost = {rank: [(at, delay) for at, delay in lost[rank] if at >= start[rank].clock] for rank in lost}
        costs = NetworkCosts(self.cluster, self.placement, lost, self.split)
        return SimulatedWorld(self.ranks, costs, fates=fates(self.cluster, self.ranks), spans=spans, start=start)

    def staged(self, objective: Objective, name: str, comm: Communicator) -> Objective:
        """`objective` of the task so named, charged to the clock of this worker."""
        time = _clock(comm)
        makers = range(self.ranks - self.data_servers, self.ranks) if self.augmenting else ()
        pace = self._pace(time, name, (*time.members, *makers) if self.split == 1 else None)
        load = self.loads[name]
        back = 0.0 if load.kind == "contrastive" else _BACK
        network = network_of(objective)
        if network or self.split > 1:
            if network:
                network.worked = worked(network, time, pace, fitting(self.cluster.compute, "autograd", self.precision))
            load, back = remaining(load, objective), 0.0
        return Charged(objective, time, pace, self.seconds(name, load), self.update(name), back)

    def read(self, rows: Rows, comm: Communicator) -> Rows:
        """`rows` as this rank reads them: if they are augmented, that is charged to its clock."""
        if (price := self.augmenting) is None:
            return rows
        time = _clock(comm)
        if time.world_rank >= self.ranks - self.data_servers:  # others have a pace in each task
            self._pace(time, "data server", None)

        def charge(pictures: int) -> None:
            pace = self._paces[time.world_rank]
            time.elapse(pace.stretch(price(pictures), time.clock()), "augmenting")

        return ChargedRows(rows, charge)

    def seconds(self, name: str, load: Load | None = None) -> Seconds:
        """What a step of the task so named takes an undisturbed core, or one with this `load`."""

        def seconds(load: Load, batch: int, fused: bool) -> float:
            return step_seconds(self.cluster.compute, load, batch, self.precision, fused=fused)

        return partial(seconds, load or self.loads[name])

    def update(self, name: str) -> Update:
        """What an update of weights takes a core that serves the task so named."""
        compute, load = self.cluster.compute, self.loads[name]
        return lambda weights: update_seconds(compute, load, weights, self.precision)

    @cached_property
    def _paces(self) -> dict[int, Pace]:
        """Of the core of each rank that is at work: one, whatever it does, so that it is disturbed once."""
        return {}

    def _pace(self, time: VirtualTime, name: str, busy: Sequence[int] | None) -> Pace:
        """A new one for the task so named, in which the ranks `busy` compute."""
        pace = self._paces[time.world_rank] = Pace(
            self.cluster, self.placement, time.world_rank, busy, self.checkpoints
        )
        pace.start(derive_seed(self.seed, crc32(name.encode())), time.clock())  # for servers, which begin no epoch
        return pace


class ClusterBackend(Backend):
    """The backend that runs all ranks in this process and charges their work to the virtual clock of a cluster.

    Args:
        stage: The cluster and the costs of the run's tasks.
        spans: The maximum number of timeline spans to record.
        start: Each rank's time so far, if the run resumes.

    Attributes:
        ledger: The ranks' virtual time, and what it was spent on.
    """

    virtual_time = True

    def __init__(self, stage: Stage, *, spans: int = 0, start: Sequence[Account] = ()) -> None:
        self.stage, self._world = stage, stage.world(spans=spans, start=start)

    @property
    def ledger(self) -> Ledger:
        return self._world.ledger

    def _run(self, program: Callable[[Communicator], R], ranks: int) -> list[R]:
        return self._world.run(program)

    def wrap_objective(self, objective: Objective, name: str, comm: Communicator) -> Objective:
        return self.stage.staged(objective, name, comm)

    def wrap_rows(self, rows: Rows, comm: Communicator) -> Rows:
        return self.stage.read(rows, comm)


def _clock(comm: Communicator) -> VirtualTime:
    """That of this rank."""
    time = virtual_time(comm)
    if time is None:
        raise UsageError(f"{type(comm).__name__} has no virtual clock to charge: run in a SimulatedWorld.")
    return time


@dataclass(frozen=True, eq=False)
class ChargedRows:
    """`rows`, with a price for changing them.

    Attributes:
        rows: what is read.
        charge: is told how many were changed, when they are.
        changing: whether they are read in an epoch, outside of which they are as they are.
    """

    rows: Rows
    charge: Callable[[int], None]
    changing: bool = False

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def in_turn(self) -> bool:
        """Whether they come one after another, as of a stream."""
        return isinstance(self.rows, Renewed) and self.rows.in_turn

    def in_epoch(self, epoch: int) -> "ChargedRows":
        """The same rows as they are in `epoch`."""
        return replace(self, rows=rows_in(epoch, self.rows), changing=True)

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """The examples at `index` [batch]."""
        return self._charged(self.rows.take(index, dtype))

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """What `take` gives for each of `indices`."""
        return map(self._charged, taken_each(self.rows, indices, dtype))

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them in order, at most `size` at a time."""
        return map(self._charged, self.rows.chunks(size, dtype))

    def _charged(self, batch: Batch) -> Batch:
        if self.changing:
            self.charge(len(batch))
        return batch


def make_stage(run: ResolvedRun, cluster: Cluster, per_node: int | None) -> Stage:
    """The stage for `run`."""
    model = outlined(run.parts.build, run.config.model, run.dataset, run.seed, run.numerics)
    network = None
    if isinstance(model, DBN) and run.finetuning is not None:
        with torch.device("meta"):
            network = run.classifier(model)
    work = loads(run, model, network)
    stage = Stage(
        cluster,
        run.workers,
        per_node,
        work,
        run.numerics.precision,
        run.servers,
        run.seed,
        run.span,
        run.data_servers,
        _augmenting(run, cluster),
        0.0 if run.hosting else run.config.run.checkpoint_seconds,
    )
    if run.one_node and (used := stage.placement.nodes_used) > 1:
        raise UsageError(
            f"the workers of {flag('strategy')} {run.one_node} share one memory, but lie on {used} nodes of "
            f"{cluster.name}: take fewer, or more on a node ({flag('tasks_per_node')}), or another strategy."
        )
    for name in work:
        stage.seconds(name)(1, True)
    _ = stage.world()  # refuses what a network cannot be, before hours of the first counts
    return stage


def unpriced(run: ResolvedRun, cluster: Cluster) -> str | None:
    """What to say where augmentation, or what data servers do, takes no virtual time; None where all has its price."""
    if run.config.data.augment is None:
        said = "reading takes no virtual time: without augmentation data servers gain nothing"
        return said if run.data_servers else None
    if cluster.augmentation is not None:
        return None
    gain = ", and data servers gain nothing" if run.data_servers else ""
    return f"{cluster.name} has no price for augmentation: it takes no virtual time{gain}"


def undisturbing(stage: Stage) -> str | None:
    """What to say where the cluster has a straggler or a failure for ranks that are not there; None without one."""
    cluster, place = stage.cluster, stage.placement
    idle = [
        f"its law '{law.law}'"
        for law in cluster.stragglers
        if not any(law.concerns(rank, place.node(rank)) for rank in range(stage.ranks))
    ]
    idle += [
        f"its failure '{failure.kind}' of rank {failure.rank}"
        for failure in cluster.failures
        if failure.rank is not None and failure.rank >= stage.ranks
    ]
    where = f"{counted(stage.ranks, 'rank')} on {counted(place.nodes_used, 'node')}"
    return f"{cluster.name}: no run meets {' or '.join(dict.fromkeys(idle))}, with at most {where}" if idle else None


def _augmenting(run: ResolvedRun, cluster: Cluster) -> Callable[[int], float] | None:
    """Seconds of a core for changing so many pictures of `run`; None where none is changed, or it has no price."""
    ranges = run.config.data.augmentation
    if ranges is None or cluster.augmentation is None:
        return None
    _, height, width = picture_shape(run.dataset, ranges)
    return partial(augmentation_seconds, cluster.augmentation, height * width, elastic=ranges.elastic > 0)
