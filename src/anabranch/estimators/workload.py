"""The training jobs that estimators pass to the `Trainer`, and callbacks that record or print progress."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import Any

import numpy as np
import torch
from torch import nn

from anabranch.comm.base import Communicator
from anabranch.comm.staging import wrap_for_device
from anabranch.data.examples import Rows
from anabranch.estimators.holdout import EarlyStopping, ValidationSet
from anabranch.estimators.workers import Workers
from anabranch.models import DBN
from anabranch.objectives.numerics import Numerics
from anabranch.strategies import Shard
from anabranch.training.build import build_network
from anabranch.training.callbacks.base import Callback, Epoch, TaskInfo
from anabranch.training.checkpoint.manager import CheckpointManager, MemoryCheckpoints
from anabranch.training.config.schema import Config
from anabranch.training.device import resolve_matmul
from anabranch.training.inputs.placed import place_on_device
from anabranch.training.journal import RunJournal
from anabranch.training.plans import Phase
from anabranch.training.pretrain import pretrain
from anabranch.training.setup import broadcast_matmul_choice
from anabranch.training.supervise import Supervision, supervise
from anabranch.training.workload import RankPhases, RunPhases, Summary
from anabranch.utils.signals import StopFlag


class LossCurves(Callback):
    """A callback that records each epoch's training loss, with one curve per pretrained layer or training phase.

    `losses` maps the task name to its curve.
    """

    def __init__(self) -> None:
        self.losses: dict[str, list[float]] = {}

    def on_epoch(self, epoch: Epoch) -> None:
        self.losses.setdefault(epoch.task, []).append(epoch.loss)


class EpochPrinter(Callback):
    """A callback that prints a progress line after each epoch.

    The line is `describe(epoch, seconds)`, where `seconds` is the duration of the epoch.
    """

    def __init__(self, describe: Callable[[Epoch, float], str]) -> None:
        self._describe, self._began = describe, time.monotonic()

    def on_task_begin(self, task: TaskInfo) -> None:
        self._began = time.monotonic()

    def on_epoch(self, epoch: Epoch) -> None:
        print(self._describe(epoch, time.monotonic() - self._began), flush=True)
        self._began = time.monotonic()


class EstimatorWorkload(ABC):
    """The base class of the training jobs that estimators pass to the `Trainer`.

    It implements `Workload` for in-memory data. Every rank is a worker, and no files are written.

    All processes must create it together, because they agree on the matmul backend.

    Args:
        workers: The workers that train.
        numerics: The precision, matmul backend and device.
        model: A model of the right size, used to choose the number of threads and the matmul backend.
        rows: This process's training examples.
        batch: The batch size of one worker.
        seed: The seed for shuffling the examples.

    Attributes:
        memories: In-memory checkpoints of this process's ranks, by rank. Only `partial_fit` uses them.
    """

    def __init__(
        self, workers: Workers, numerics: Numerics, model: nn.Module, rows: Rows, batch: int, seed: int
    ) -> None:
        matmul = resolve_matmul(numerics, model, workers.count_examples(len(rows)), batch).matmul
        if workers.comm and numerics.matmul == "auto":
            matmul = broadcast_matmul_choice(workers.comm, matmul)
        self.workers, self.numerics = workers, replace(numerics, matmul=matmul)
        self.ranks, self.threads = workers.count, 1 if workers.is_multiplexed else workers.choose_threads(model, batch)
        self.memories: dict[int, MemoryCheckpoints] = {}
        self._rows, self._seed = place_on_device(rows, numerics.device), seed

    def run_rank(self, comm: Communicator, callbacks: Sequence[Callback], run_phases: RunPhases) -> Summary:
        """Train on one rank. The returned summary is always an empty dict.

        The estimator reads the results from this object and from the callbacks instead.
        """
        with self.numerics.activate():
            comm = wrap_for_device(comm, self.numerics.device)
            no_files = CheckpointManager(None, comm.rank, dict, inf)
            memory = self.memories.get(comm.rank)
            with closing(RunJournal(comm, no_files, StopFlag(), callbacks, memory=memory)) as journal:
                run_phases(self._make_phases(comm, journal))
        return {}

    def make_shard(self, comm: Communicator, batch: int, dtype: torch.dtype) -> Shard:
        """Return this rank's shard of the training examples."""
        return self.workers.make_shard(self._rows, comm, batch, self._seed, dtype)

    @abstractmethod
    def _make_phases(self, comm: Communicator, journal: RunJournal) -> RankPhases:
        """Build the model for one rank, and return the training phases, such as pretraining and fine-tuning."""


@dataclass(frozen=True)
class NetworkPlan:
    """A recipe for building an estimator's network and training it, with optional pretraining and fine-tuning.

    Attributes:
        make_model: Returns the initial model of a rank.
        training: The first phase, supervised training or pretraining. None if it is skipped.
        finetuning: The fine-tuning phase of a DBN, or None.
        make_classifier: Turns a DBN into the network that is fine-tuned. None if the model is that network already.
    """

    make_model: Callable[[], nn.Module]
    training: Phase[Any] | None
    finetuning: Phase[Supervision] | None = None
    make_classifier: Callable[[DBN], nn.Module] | None = None


class NetworkWorkload(EstimatorWorkload):
    """The training job that a classifier or regressor passes to the `Trainer`.

    Attributes:
        network: The trained network of this process's first rank.
        pretrained: That rank's DBN before fine-tuning, if the plan begins with one.
    """

    network: nn.Module
    pretrained: DBN | None = None

    def __init__(
        self, plan: NetworkPlan, workers: Workers, config: Config, rows: Rows, early_stopping: EarlyStopping | None
    ) -> None:
        supervised, numerics = plan.finetuning or plan.training, config.training.numerics
        assert supervised is not None
        with torch.device("meta"):
            meta_model = build_network(config.model, 0, numerics)
        super().__init__(workers, numerics, meta_model, rows, supervised.batch, config.training.seed)
        self.plan, self.early_stopping = plan, early_stopping

    def _make_phases(self, comm: Communicator, journal: RunJournal) -> RankPhases:
        return _NetworkPhases(self, comm, journal)


class _NetworkPhases(RankPhases):
    def __init__(self, workload: NetworkWorkload, comm: Communicator, journal: RunJournal) -> None:
        plan = workload.plan
        training, finetuning = (
            phase and replace(phase, workers=comm.size, servers=0) for phase in (plan.training, plan.finetuning)
        )
        super().__init__(comm, training, finetuning)
        self._workload, self._journal, self._is_first = (
            workload,
            journal,
            comm.rank == workload.workers.first_local_rank,
        )
        self._model = plan.make_model().to(workload.numerics.device)

    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        if isinstance(phase.plan, Supervision):
            self._supervise(name, phase, comm)
        else:
            assert isinstance(self._model, DBN)
            shard = self._workload.make_shard(comm, phase.batch, self._workload.numerics.matmul_dtype)
            pretrain(self._model, shard, phase.plan, comm, self._journal)

    def finish_pretraining(self) -> None:
        if make_classifier := self._workload.plan.make_classifier:
            assert isinstance(self._model, DBN)
            if self._is_first:
                self._workload.pretrained = self._model
            self._model = make_classifier(self._model).to(self._workload.numerics.device)

    def _supervise(self, name: str, phase: Phase[Supervision], comm: Communicator) -> None:
        workload, network, stopping = self._workload, self._model, self._workload.early_stopping
        shard = workload.make_shard(comm, phase.batch, workload.numerics.weight_dtype)
        measure = None
        if stopping:
            shard_position = (0, 1) if workload.workers.sizes else (comm.rank, comm.size)
            measure = partial(stopping.held_out.sum_errors, network, *shard_position)
            score = self._score(stopping.held_out) if stopping.warm and self._is_first else -inf
            if comm.rank == 0:
                stopping.best.track(network, score)
        plan = replace(phase.plan, progress_check=None) if comm.rank else phase.plan
        supervise(network, shard, plan, comm, self._journal, name, held_out=measure)
        if stopping and comm.rank == 0:
            stopping.best.restore()
        if self._is_first:
            workload.network = network.cpu()

    def _score(self, held_out: ValidationSet) -> float:
        """Return the validation score of the current weights.

        If each rank holds different data, all ranks must call this.
        """
        workers, local = self._workload.workers, held_out.sum_errors(self._model)
        total_error, examples = np.sum(workers.all_gather_object(local), 0).tolist() if workers.sizes else local
        return float(1 - total_error / examples)
