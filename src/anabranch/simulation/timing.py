"""A run in virtual time alone: every task and its communication, without the mathematics.

The strategies are those of a real run, on tensors without memory; so the times are those of a run with the mathematics
(a test holds them equal), at the cost of some microseconds a step.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.abilities import offstage
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedCommunicator
from anabranch.data.examples import Rows
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.objectives.base import pattern_dtype
from anabranch.simulation.cluster import Load
from anabranch.simulation.cost_wrappers import Uncomputed, uncomputed_part
from anabranch.simulation.stage import Stage
from anabranch.strategies import EpochReport, Silent, Stopping, Strategy, Task, TaskState, carry_out
from anabranch.strategies.shard import Renewed, Shard, rows_in, taken_each
from anabranch.training.build import outlined
from anabranch.training.data_servers import Prefetcher, prefetched, with_data_servers
from anabranch.training.plans import FINE_TUNING, taking_part
from anabranch.training.pretrain import CHUNK, Pretraining, layer_name, layer_seed
from anabranch.training.progress import Display, Silence
from anabranch.training.replica import divided
from anabranch.training.run import ResolvedRun, living, serving
from anabranch.training.supervise import supervised_seed
from anabranch.types import Batch, Step

# What the ranks of a replica tell each other between the layers of a DBN, in virtual time and without the mathematics.
#
# Each layer is trained on what the one below makes of the examples (`training/pretrain.py`). Where a layer is shared
# out, no rank has all of that by itself.


def passed_up(run: ResolvedRun, task: str, comm: Communicator, shard: Shard) -> Shard:
    """`shard` as the layer above that of this `task` reads it; itself, where there is none.

    Args:
        run: whose task it is.
        task: its name.
        comm: of the replica's ranks.
        shard: of the task.
    """
    whole = outlined(run.parts.build, run.config.model, run.dataset, run.seed, run.numerics)
    layers = whole.layers[:-1] if isinstance(whole, DBN) else []
    found = next((rbm for number, rbm in enumerate(layers) if layer_name(number, rbm) == task), None)
    if found is None:
        return shard
    part = SplitRBM(found, comm)
    if isinstance(shard.source, Renewed) or run.dataset.train.mapped:
        return replace(shard, source=PassedUp(shard.source, part))
    for batch in shard.in_order(CHUNK):
        _tell(part, batch)
    return shard


@dataclass(frozen=True)
class PassedUp:
    """Rows of which the ranks tell each other what `part` makes of them, whenever they are read."""

    rows: Rows
    part: SplitRBM

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def in_turn(self) -> bool:
        """No: of a stream no layer is pretrained."""
        return False

    def in_epoch(self, epoch: int) -> "PassedUp":
        """Those of the examples as they are in `epoch`."""
        return replace(self, rows=rows_in(epoch, self.rows))

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """As many examples as `index` [batch] names."""
        return _tell(self.part, self.rows.take(index, dtype))

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """As `take`, for each of `indices`."""
        return (_tell(self.part, batch) for batch in taken_each(self.rows, indices, dtype))

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them, at most `size` at a time."""
        return (_tell(self.part, batch) for batch in self.rows.chunks(size, dtype))


def _tell(part: SplitRBM, batch: Batch) -> Batch:
    part(part.weight.new_empty(len(batch), part.visible))
    return batch


@dataclass(frozen=True)
class Lengths:
    """Examples that have a number and nothing else; or, where they are sent, the size of one that is `like` them."""

    count: int
    like: Batch | None = None

    def __len__(self) -> int:
        return self.count

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """As many examples as `index` [batch] names."""
        return self._of(len(index), dtype)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them, at most `size` at a time."""
        return (self._of(min(size, self.count - at), dtype) for at in range(0, self.count, size))

    def _of(self, count: int, dtype: torch.dtype) -> Batch:
        if self.like is None:
            return Batch(torch.empty(count, 0, dtype=dtype))
        x, y = self.like.x, self.like.y
        return Batch(
            torch.empty(count, *x.shape[1:], dtype=dtype, device="meta"),
            None if y is None else torch.empty(count, *y.shape[1:], dtype=y.dtype, device="meta"),
        )


class Timekeeper(Silent):
    """Notes what one rank's tasks take in virtual time, and shows their course.

    Args:
        comm: of all ranks.
        replica: the ranks that share out this one's network.
        display: shows the course.
    """

    def __init__(self, comm: Communicator, replica: Communicator, display: Display) -> None:
        self.tasks: list[dict[str, Any]] = []
        self._comm, self._replica, self._display, self._began = comm, offstage(replica), display, 0.0

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        """A task begins."""
        self.tasks.append({"task": task, "epochs": 0, "virtual_seconds": 0.0})
        self._began = self._comm.clock()
        self._display.start(task, epochs, steps, done)

    def on_step(self, step: Step) -> None:
        """A step was made."""
        self._display.on_step(step)

    def stop_signal(self) -> int:
        """None came. The ranks of a replica agree on that, for which they wait for the slowest of them."""
        self._meet()
        return 0

    def save(self, state: TaskState, comm: Communicator) -> None:  # noqa: ARG002
        """Nothing is written; likewise."""
        self._meet()

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """A task has ended."""
        self.tasks[-1]["traffic"] = traffic

    def on_epoch(self, report: EpochReport) -> None:
        """An epoch has ended."""
        seconds = self._comm.clock() - self._began
        self.tasks[-1] |= {"epochs": report.epoch + 1, "virtual_seconds": seconds}
        self._display.on_epoch(replace(report, error=seconds, quantity="virtual seconds"))

    def _meet(self) -> None:
        if self._replica.size > 1:
            self._replica.barrier()


@dataclass(frozen=True)
class TimedTask:
    """A task of a run, as far as its time goes; `seed` maps a rank to the seed of its chance."""

    name: str
    load: Load
    strategy: Strategy
    stopping: Stopping
    batch: int
    workers: int
    servers: int
    seed: Callable[[int], int]


def timed_tasks(run: ResolvedRun, loads: Mapping[str, Load]) -> list[TimedTask]:
    """The tasks of `run` in their order, like those that `Trainer` makes, with the `loads` that go by their names.

    Raises:
        UsageError: when a task ends depends on what it learns.
    """
    if "convergence" in (run.config.training.stop, run.config.finetuning.finetune_stop):
        raise UsageError(
            f"timing alone cannot know when training converges: use {flag('stop')} epochs, or leave "
            f"{flag('timing_only')} out."
        )
    if run.config.training.patience is not None:
        raise UsageError(f"timing alone knows no loss: leave out {flag('patience')}, or {flag('timing_only')}.")
    phases = [phase for phase in (run.training, run.finetuning) if phase]
    if name := next((phase.entry.name for phase in phases if phase.entry.minimises), None):
        raise UsageError(
            f"timing alone cannot know how long {flag('strategy')} {name} searches along a line: leave out "
            f"{flag('timing_only')}, or use another strategy."
        )
    return [_timed(run, number, name, load) for number, (name, load) in enumerate(loads.items())]


def _timed(run: ResolvedRun, number: int, name: str, load: Load) -> TimedTask:
    phase = run.phase_of(name)
    plan = phase.plan
    seed = partial(layer_seed, plan, number) if isinstance(plan, Pretraining) else partial(supervised_seed, plan.seed)
    return TimedTask(name, load, plan.strategy, plan.stopping, phase.batch, phase.workers, phase.servers, seed)


@dataclass(frozen=True)
class Timing:
    """A run without the mathematics, as each rank executes it.

    Attributes:
        resolved: the run.
        tasks: its own, in their order.
        stage: what it plays on.
        display: rank 0 shows the course there.
    """

    resolved: ResolvedRun
    tasks: list[TimedTask]
    stage: Stage
    display: Display

    def run(self, comm: SimulatedCommunicator) -> list[dict[str, Any]] | None:
        """Go through all tasks; return each one's name, epochs and virtual seconds; on data servers None."""
        return with_data_servers(comm, self.resolved, self._rows, self._train)

    def _train(self, comm: Communicator, prefetcher: Prefetcher | None) -> list[dict[str, Any]]:
        own, team = divided(comm, self.stage.split) if self.stage.split > 1 else (comm.alone(), comm)
        keeper = Timekeeper(comm, own, self.display if comm.rank == 0 else Silence())
        group: Communicator | None = None
        shard: Shard | None = None
        for number, timed in enumerate(self.tasks):
            if number == 0 or timed.name == FINE_TUNING:
                alive = living(self.resolved, team, self.resolved.servers) if number else team
                servers = serving(self.resolved, alive, team, timed.servers)
                timed = replace(timed, servers=servers)
                group = taking_part(alive, timed.workers, servers)
                shard = self._shard(timed, group, prefetcher) if group else None
            if group is not None and shard is not None:
                shard = self._carry_out(timed, group, own, keeper, shard)
        living(self.resolved, comm, self.resolved.servers).barrier()
        return keeper.tasks

    def _rows(self, comm: Communicator) -> Rows:
        run = self.resolved
        sent = run.dataset.train.take(torch.arange(1), run.numerics.weights) if run.data_servers else None
        return self.stage.read(Lengths(len(run.dataset.train), sent), comm)

    def _shard(self, timed: TimedTask, comm: Communicator, prefetcher: Prefetcher | None) -> Shard:
        run, rows = self.resolved, prefetched(self._rows(comm), prefetcher)
        return Shard.at(rows, comm, timed.servers, timed.batch, run.seed, run.numerics.weights)

    def _carry_out(
        self,
        timed: TimedTask,
        comm: Communicator,
        own: Communicator,
        keeper: Timekeeper,
        shard: Shard,
    ) -> Shard:
        """Do the task; its shard as the next one reads it."""
        run, dtype = self.resolved, self.resolved.numerics.weights
        if own.size > 1:
            uncomputed = uncomputed_part(run, timed.name, own)
        else:
            load, vectors = timed.load, pattern_dtype(run.numerics.precision)
            uncomputed = Uncomputed(load.parameters, dtype, load.buffers, load.matrices, vectors, load.shapes)
        objective = self.stage.staged(uncomputed, timed.name, comm)
        task = Task(objective, shard, timed.stopping, seed=timed.seed(shard.rank), name=timed.name, monitor=keeper)
        carry_out(timed.strategy, task, comm, keeper)
        return passed_up(run, timed.name, own, shard) if own.size > 1 else shard
