"""A run in virtual time alone: every task and its communication, without the mathematics.

The strategies are those of a real run, on tensors without memory; so the times are those of a run with the mathematics
(a test holds them equal), at the cost of some microseconds a step.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, offstage
from anabranch.data.examples import Rows
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.objectives.base import Objective, pattern_dtype
from anabranch.simulation.cost_wrappers import Uncomputed, uncomputed_part
from anabranch.simulation.stage import ClusterBackend
from anabranch.strategies import EpochReport, Silent, Task, TaskState, carry_out
from anabranch.strategies.shard import Renewed, Shard, rows_in, taken_each
from anabranch.training.build import outlined
from anabranch.training.callbacks.base import Callback, Epoch, TaskInfo
from anabranch.training.callbacks.progress import Display
from anabranch.training.data_servers import Prefetcher, prefetched, with_data_servers
from anabranch.training.model_phases import ResolvedPhases
from anabranch.training.plans import FINE_TUNING, Phase
from anabranch.training.pretrain import CHUNK, Pretraining, layer_name, layer_seed
from anabranch.training.replica import divided
from anabranch.training.run import ResolvedRun, living
from anabranch.training.supervise import supervised_seed
from anabranch.training.trainer import Trainer
from anabranch.training.workload import RunPhases, Summary, Workload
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
        self._display.on_task_begin(TaskInfo(task, epochs, steps, done))

    def on_step(self, step: Step) -> None:
        """A step was made."""
        self._display.on_step(self.tasks[-1]["task"], step)

    def stop_signal(self) -> int:
        """None came. The ranks of a replica agree on that, for which they wait for the slowest of them."""
        self._meet()
        return 0

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Nothing is written; likewise."""
        self._meet()

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """A task has ended."""
        self.tasks[-1]["traffic"] = traffic

    def on_epoch(self, report: EpochReport) -> None:
        """An epoch has ended."""
        seconds = self._comm.clock() - self._began
        self.tasks[-1] |= {"epochs": report.epoch + 1, "virtual_seconds": seconds}
        self._display.on_epoch(replace(Epoch.from_report(report, 0.0), error=seconds, quantity="virtual seconds"))

    def _meet(self) -> None:
        if self._replica.size > 1:
            self._replica.barrier()


def check_timing_only(run: ResolvedRun) -> None:
    """Raise `UsageError` if the length of a task depends on what it learns."""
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


@dataclass(frozen=True)
class TimingWorkload:
    """The `Workload` that runs a run's tasks with objectives that only charge their cost."""

    run: ResolvedRun
    backend: ClusterBackend
    display: Display

    @property
    def ranks(self) -> int:
        return self.run.ranks

    @property
    def threads(self) -> int:
        return self.run.threads

    def run_rank(self, comm: Communicator, callbacks: Sequence[Callback], run_phases: RunPhases) -> Summary | None:
        def time_rank(trainers: Communicator, prefetcher: Prefetcher | None) -> Summary:
            phases = TimingPhases(self, trainers, prefetcher)
            run_phases(phases)
            living(self.run, trainers, self.run.servers).barrier()
            return {"tasks": phases.timekeeper.tasks}

        return with_data_servers(comm, self.run, self.make_rows, time_rank)

    def make_rows(self, comm: Communicator) -> Rows:
        run = self.run
        example = run.dataset.train.take(torch.arange(1), run.numerics.weights) if run.data_servers else None
        return self.backend.wrap_rows(Lengths(len(run.dataset.train), example), comm)


class TimingPhases(ResolvedPhases):
    """One rank's tasks in each phase, without the mathematics."""

    def __init__(self, workload: TimingWorkload, comm: Communicator, prefetcher: Prefetcher | None) -> None:
        run = workload.run
        self._replica, team = divided(comm, run.span) if run.span > 1 else (comm.alone(), comm)
        super().__init__(run, team)
        self._backend, self._make_rows, self._prefetcher = workload.backend, workload.make_rows, prefetcher
        self.timekeeper = Timekeeper(comm, self._replica, workload.display if comm.rank == 0 else Display())

    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        run, plan = self._run, phase.plan
        rows = prefetched(self._make_rows(comm), self._prefetcher)
        shard = Shard.at(rows, comm, phase.servers, phase.batch, run.seed, run.numerics.weights)
        task_names = [task for task in self._backend.stage.loads if (task == FINE_TUNING) == (name == FINE_TUNING)]
        for number, task_name in enumerate(task_names):
            pretrains = isinstance(plan, Pretraining)
            seed = layer_seed(plan, number, shard.rank) if pretrains else supervised_seed(plan.seed, shard.rank)
            objective = self._backend.wrap_objective(self._make_objective(task_name), task_name, comm)
            task = Task(objective, shard, plan.stopping, seed=seed, name=task_name, monitor=self.timekeeper)
            carry_out(plan.strategy, task, comm, self.timekeeper)
            if self._replica.size > 1:
                shard = passed_up(run, task_name, self._replica, shard)

    def _make_objective(self, task: str) -> Objective:
        if self._replica.size > 1:
            return uncomputed_part(self._run, task, self._replica)
        load, numerics = self._backend.stage.loads[task], self._run.numerics
        vectors = pattern_dtype(numerics.precision)
        return Uncomputed(load.parameters, numerics.weights, load.buffers, load.matrices, vectors, load.shapes)


@dataclass(frozen=True)
class TimingTrainer(Trainer):
    """A `Trainer` on a `ClusterBackend` whose objectives charge their cost without computing anything.

    Its summary has only "tasks", with the name, epochs and virtual seconds of each.
    """

    run: ResolvedRun
    backend: ClusterBackend = field(kw_only=True)

    def __post_init__(self) -> None:
        check_timing_only(self.run)

    def _make_workload(self) -> Workload:
        return TimingWorkload(self.run, self.backend, self.display)
