"""Timing-only runs, which simulate the duration of training and communication without computing gradients.

The real strategies run on meta tensors. The virtual times therefore equal those of a full simulated run (a test checks
this), while a step takes only microseconds of real time.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed
from anabranch.data.examples import Rows
from anabranch.data.wrapped_rows import EpochVaryingRows, WrappedRows
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.objectives.base import Objective, matmul_dtype
from anabranch.simulation.cost_wrappers import TimingOnlyObjective, make_timing_only_shard
from anabranch.simulation.loads import VariableLoad
from anabranch.simulation.stage import ClusterBackend
from anabranch.strategies import EpochReport, NullJournal, Strategy, Task, TaskState, run_task
from anabranch.strategies.runtime.shard import Shard
from anabranch.training.allreduce import open_allreduce
from anabranch.training.build import build_for_shapes
from anabranch.training.callbacks.base import Callback, Epoch, TaskInfo
from anabranch.training.callbacks.progress import Display
from anabranch.training.inputs.data_servers import Prefetcher, run_with_data_servers, with_prefetching
from anabranch.training.model_phases import ResolvedPhases, collate_separately
from anabranch.training.plans import FINE_TUNING, Phase
from anabranch.training.pretrain import CHUNK, Pretraining, layer_name, layer_seed
from anabranch.training.replica import split_into_replicas
from anabranch.training.run import ResolvedRun, get_surviving_ranks
from anabranch.training.supervise import supervised_seed
from anabranch.training.trainer import Trainer
from anabranch.training.workload import RunPhases, Summary, Workload
from anabranch.types import Batch, Step
from anabranch.utils.imports import wrap_user_exception


def simulate_layer_outputs(run: ResolvedRun, task: str, comm: Communicator, shard: Shard) -> Shard:
    """Simulate the communication that collects a sharded DBN layer's outputs to train the next layer.

    Each layer trains on the outputs of the layer below (`training/pretrain.py`). If that layer is sharded, the ranks
    of the replica must gather its outputs: once for data in memory, and on every read otherwise.

    Args:
        run: The resolved run.
        task: Name of the task that trained the layer.
        comm: Communicator of the replica's ranks.
        shard: Training data of that task.

    Returns:
        The training data for the next layer, or `shard` itself if there is no next layer.
    """
    model = build_for_shapes(run.user_objects.build, run.config.model, run.dataset, run.seed, run.numerics)
    layers = model.layers[:-1] if isinstance(model, DBN) else []
    layer = next((rbm for number, rbm in enumerate(layers) if layer_name(number, rbm) == task), None)
    if layer is None:
        return shard
    sharded_layer = SplitRBM(layer, comm)
    if isinstance(shard.source, EpochVaryingRows) or run.dataset.train.mapped:
        return replace(shard, source=GatheredOutputRows(shard.source, sharded_layer))
    for batch in shard.in_order(CHUNK):
        _simulate_gather(sharded_layer, batch)
    return shard


@dataclass(frozen=True, eq=False)
class GatheredOutputRows(WrappedRows):
    """A dataset of the outputs of a sharded RBM, where each read simulates gathering them from the ranks."""

    part: SplitRBM

    @property
    def is_stream(self) -> bool:
        """Always False, because pretraining does not support streaming datasets."""
        return False

    def process(self, batch: Batch, index: Tensor, dtype: torch.dtype) -> Batch:
        return _simulate_gather(self.part, batch)


def _simulate_gather(layer: SplitRBM, batch: Batch) -> Batch:
    layer(layer.weight.new_empty(len(batch), layer.visible))
    return batch


@dataclass(frozen=True)
class PlaceholderRows:
    """A placeholder dataset that has `count` examples but holds no data, for simulations that only measure time.

    Batches have no features, unless data servers send them: they are then meta tensors with the shapes of `like`.
    """

    count: int
    like: Batch | None = None

    def __len__(self) -> int:
        return self.count

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """Return a placeholder batch with one example for each entry of `index`."""
        return self._make_batch(len(index), dtype)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """Yield placeholder batches of at most `size` examples that add up to the length of the dataset."""
        return (self._make_batch(min(size, self.count - at), dtype) for at in range(0, self.count, size))

    def _make_batch(self, count: int, dtype: torch.dtype) -> Batch:
        if self.like is None:
            return Batch(torch.empty(count, 0, dtype=dtype))
        x, y = self.like.x, self.like.y
        return Batch(
            torch.empty(count, *x.shape[1:], dtype=dtype, device="meta"),
            None if y is None else torch.empty(count, *y.shape[1:], dtype=y.dtype, device="meta"),
        )


class TimingMonitor(NullJournal):
    """A training monitor for timing-only simulations, which records simulated durations and displays progress.

    Args:
        comm: Communicator of all training ranks.
        replica: Communicator of the ranks that share this rank's model replica.
        display: The progress display.
    """

    def __init__(self, comm: Communicator, replica: Communicator, display: Display) -> None:
        self.tasks: list[dict[str, Any]] = []
        self._comm, self._replica, self._display, self._began = comm, get_untimed(replica), display, 0.0
        self._max_steps: int | None = None
        self._steps_per_epoch = 0

    def expect_steps(self, steps: int | None) -> None:
        """Remember the maximum number of steps for the progress display."""
        self._max_steps = steps

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        """Start timing the training phase named `task`, and show it in the progress display."""
        self.tasks.append({"task": task, "epochs": 0, "virtual_seconds": 0.0})
        self._began, self._steps_per_epoch = self._comm.clock(), steps
        self._display.on_task_begin(TaskInfo(task, epochs, steps, done, max_steps=self._max_steps))

    def on_step(self, step: Step) -> None:
        """Pass a finished training step to the progress display."""
        self._display.on_step(self.tasks[-1]["task"], step)

    def stop_signal(self) -> int:
        """Return 0 (no stop signal), because a timing-only simulation never stops early on request.

        The replica's ranks are synchronized first, as they are by the check in a real run.
        """
        self._sync_replica()
        return 0

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Simulate saving a checkpoint: synchronize the ranks of this model replica, but write no file."""
        self._sync_replica()

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """Record the communication statistics of the training phase that has just ended."""
        self.tasks[-1]["traffic"] = traffic

    def on_epoch(self, report: EpochReport) -> None:
        """Record the current training phase's epoch count and simulated time, and show them in the progress display."""
        seconds = self._comm.clock() - self._began
        self.tasks[-1] |= {"epochs": report.epoch + 1, "virtual_seconds": seconds}
        if self._max_steps is not None:
            self.tasks[-1] |= {"steps": report.steps, "steps_per_epoch": self._steps_per_epoch}
        self._display.on_epoch(replace(Epoch.from_report(report, 0.0), error=seconds, quantity="virtual seconds"))

    def _sync_replica(self) -> None:
        if self._replica.size > 1:
            self._replica.barrier()


def check_timing_only(run: ResolvedRun) -> None:
    """Raise `UsageError` if the run cannot be timed without training, for example because it stops on convergence."""
    if "convergence" in (run.config.training.stop, run.config.finetuning.finetune_stop):
        raise UsageError(
            f"A timing-only run computes no loss, so it cannot detect convergence. Use {flag('stop')} epochs, or "
            f"remove {flag('timing_only')}."
        )
    if run.config.training.patience is not None:
        raise UsageError(
            f"{flag('patience')} cannot be combined with {flag('timing_only')}, which computes no loss. Remove one of "
            "them."
        )
    phases = [phase for phase in (run.training, run.finetuning) if phase]
    if name := next((phase.capabilities.name for phase in phases if phase.capabilities.minimises), None):
        raise UsageError(
            f"A timing-only run cannot simulate the line search of {flag('strategy')} {name}, whose length depends on "
            f"the loss. Remove {flag('timing_only')}, or use another strategy."
        )


def time_task(strategy: Strategy, task: Task, comm: Communicator, journal: NullJournal, remedy: str) -> None:
    """Run `strategy` on the meta tensors of `task`. `remedy` says what to do if the strategy needs their values."""
    try:
        run_task(strategy, task, comm, journal)
    except (RuntimeError, TypeError) as error:
        if "meta" not in str(error).lower():
            raise
        failure = wrap_user_exception(f"The strategy {type(strategy).__name__}", error)
        raise UsageError(
            f"{failure.marked} When only time is simulated, tensors have shapes but no values. Skip reading them if "
            f"`tensor.is_meta`, or {remedy}."
        ) from error


@dataclass(frozen=True)
class TimingWorkload:
    """The code that each rank runs in a simulation that measures training time without computing gradients."""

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
            get_surviving_ranks(self.run, trainers, self.run.servers).barrier()
            return {"tasks": phases.timekeeper.tasks}

        with open_allreduce(self.run, self.backend, comm) as summing:
            return run_with_data_servers(summing, self.run, self.make_rows, time_rank)

    def make_rows(self, comm: Communicator, *, is_pretraining: bool = False) -> Rows:
        run = self.run
        if any(isinstance(load, VariableLoad) for load in self.backend.context.loads.values()):
            # Only reading a batch tells its shape.
            return self.backend.wrap_rows((run.reordered_dataset or run.dataset).train, comm)
        dataset = run.dataset.for_pretraining if is_pretraining else run.dataset
        example = run.dataset.train.take(torch.arange(1), run.numerics.weight_dtype) if run.data_servers else None
        return self.backend.wrap_rows(PlaceholderRows(len(dataset.train), example), comm)


class TimingPhases(ResolvedPhases):
    """A stand-in for pretraining and fine-tuning on one rank, which only simulates how long they take."""

    def __init__(self, workload: TimingWorkload, comm: Communicator, prefetcher: Prefetcher | None) -> None:
        run = workload.run
        self._replica, data_parallel_comm = (
            split_into_replicas(comm, run.model_parallel_size) if run.model_parallel_size > 1 else (comm.alone(), comm)
        )
        super().__init__(run, data_parallel_comm)
        self._backend, self._make_rows, self._prefetcher = workload.backend, workload.make_rows, prefetcher
        self.timekeeper = TimingMonitor(comm, self._replica, workload.display if comm.rank == 0 else Display())

    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        run, plan = self._run, phase.plan
        rows = with_prefetching(self._make_rows(comm, is_pretraining=isinstance(plan, Pretraining)), self._prefetcher)
        shard = Shard.with_servers(rows, comm, phase.servers, phase.batch, run.seed, run.numerics.weight_dtype)
        shard = collate_separately(shard, run, phase)
        task_names = [task for task in self._backend.context.loads if (task == FINE_TUNING) == (name == FINE_TUNING)]
        for number, task_name in enumerate(task_names):
            pretrains = isinstance(plan, Pretraining)
            seed = layer_seed(plan, number, shard.rank) if pretrains else supervised_seed(plan.seed, shard.rank)
            objective = self._backend.wrap_objective(self._make_objective(task_name), task_name, comm)
            task = Task(objective, shard, plan.stopping, seed=seed, name=task_name, monitor=self.timekeeper)
            time_task(plan.strategy, task, comm, self.timekeeper, f"remove {flag('timing_only')}")
            if self._replica.size > 1:
                shard = simulate_layer_outputs(run, task_name, self._replica, shard)

    def _make_objective(self, task: str) -> Objective:
        if self._replica.size > 1:
            return make_timing_only_shard(self._run, task, self._replica)
        load, numerics = self._backend.context.loads[task], self._run.numerics
        vectors = matmul_dtype(numerics.precision)
        for_batch = load.for_batch if isinstance(load, VariableLoad) else None
        return TimingOnlyObjective(
            load.parameters, numerics.weight_dtype, load.buffers, load.matrices, vectors, load.shapes, for_batch
        )


@dataclass(frozen=True)
class TimingTrainer(Trainer):
    """A `Trainer` that only simulates how long training takes on a cluster, without computing gradients.

    Its summary has only the key "tasks", with the name, number of epochs and virtual seconds of each task.
    """

    run: ResolvedRun
    backend: ClusterBackend = field(kw_only=True)

    def __post_init__(self) -> None:
        check_timing_only(self.run)

    def _make_workload(self) -> Workload:
        return TimingWorkload(self.run, self.backend, self.display)
