"""`ResolvedRun`, the validated description of a training run, and helpers for runs in which ranks can fail."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from anabranch.backup import Uploader
from anabranch.comm.base import Communicator
from anabranch.data import Dataset
from anabranch.models import DBN
from anabranch.models.parallel.layout import UNIT_ALIGNMENT
from anabranch.models.parallel.plan import SplitPlan, build_split_plan
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.measures import Metric
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.outputs import OutputKind
from anabranch.optim.factories import OptimizerFactory, SchedulerFactory
from anabranch.strategies import Hosting
from anabranch.strategies.parameter_server.membership import run_on_first_survivor
from anabranch.strategies.parameter_server.served import get_surviving_comm
from anabranch.strategies.registry.catalogue import UserStrategy
from anabranch.training import plans
from anabranch.training.build import ModelBuilder, build_dbn_classifier, build_model
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config
from anabranch.training.plans import Phase
from anabranch.training.pretrain import Pretraining
from anabranch.training.supervise import Supervision


def _do_nothing(_comm: Communicator, _model: nn.Module, _network: nn.Module | None, _summary: object) -> None:
    """Do nothing. This is the default `finished` hook of `UserObjects`."""


@dataclass(frozen=True)
class UserObjects:
    """Python objects that a caller passes for a run in addition to the options, such as a module or a loss.

    Attributes:
        build: Function that builds each rank's model.
        loss: Loss function to use instead of the network's cross-entropy.
        classifies: Whether the index of the network's largest output is the predicted class.
        finished: Hook that every rank calls at the end, with a communicator of the surviving ranks, its model, the
            supervised network (or None), and the summary (None except on the leader).
        metrics: Additional metrics to compute on the test set, by name.
        replicas: A module and a loss for each rank, if one process runs several ranks. Overrides `build` and `loss`.
        first_rank: The rank to which `replicas[0]` belongs.
        strategy: The strategy object or class that `Config.user_strategy` describes.
        class_weight: Weight of each class, by its name or label.
        optimizer: Function that creates the optimizers of each worker's module, in place of a named optimizer.
        scheduler: Function that creates the learning rate scheduler of an optimizer.
    """

    build: ModelBuilder = build_model
    loss: Loss | None = None
    classifies: bool = True
    finished: Callable[[Communicator, nn.Module, nn.Module | None, dict[str, Any] | None], None] = _do_nothing
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    replicas: Sequence[tuple[nn.Module, Loss | None]] = ()
    first_rank: int = 0
    strategy: UserStrategy | None = None
    class_weight: Mapping[Any, float] | None = None
    optimizer: OptimizerFactory | None = None
    scheduler: SchedulerFactory | None = None

    def for_rank(self, rank: int) -> "UserObjects":
        """Return a copy that holds `rank`'s private copies of the user's module and loss.

        Return `self` if there are no per-rank copies.
        """
        if not self.replicas:
            return self
        module, loss = self.replicas[rank - self.first_rank]
        return replace(self, build=lambda *_: module, loss=loss, replicas=())


NO_OBJECTS = UserObjects()


@dataclass(frozen=True, eq=False)
class ResolvedRun:
    """A validated description of a training run, with a concrete value for every option.

    Training, simulation and reporting all read their settings from this object.

    Attributes:
        config: The resolved options, as stored in the run directory.
        dataset: The data. Every rank has access to the dataset, and trains on its own shard.
        user_objects: Python objects that the caller passed, such as a module or a loss.
        hosting: Placement of the shared parameters, or None if every worker has its own parameters.
        threads: Number of torch threads per process.
        numerics: Device, precision and matmul backend.
        training: The first phase: layer-wise pretraining of a DBN, or supervised training of another model.
        finetuning: The phase that fine-tunes a DBN as a classifier, if there is one.
        has_spare_cores: Whether this process has more cores than threads, and the backend is not simulated.
        reordered_dataset: The dataset in the order that `--partition` requires, or None for random shards.
        may_start_job: For a site, whether it may start its job from untrained weights.
        uploader: The thread that backs up the run, in the process that has one.
        has_new_plan: For a site, whether this start changes the plan of its job, or follows such a change.
    """

    config: Config
    dataset: Dataset
    user_objects: UserObjects
    hosting: Hosting | None
    threads: int
    numerics: Numerics
    training: Phase[Pretraining] | Phase[Supervision]
    finetuning: Phase[Supervision] | None
    has_spare_cores: bool = False
    reordered_dataset: Dataset | None = None
    may_start_job: bool = True
    uploader: Uploader | None = None
    has_new_plan: bool = False

    @property
    def model(self) -> ModelDescription:
        """The description of the model, including its layer sizes."""
        return self.config.model.description

    @property
    def outputs(self) -> OutputKind:
        """The meaning of the supervised network's outputs."""
        plan = self.training.plan
        return plan.outputs if isinstance(plan, Supervision) else self.config.model.outputs

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.config.parallel.workers

    @property
    def servers(self) -> int:
        """The number of parameter servers. Their ranks come before the workers' ranks."""
        return self.config.layout.servers

    @property
    def has_replicated_servers(self) -> bool:
        """Whether the parameter shards are replicated, so that the run survives the failure of a server."""
        return self.hosting is not None and self.hosting.copies > 1

    @property
    def model_parallel_size(self) -> int:
        """The model-parallel size: the number of ranks per worker and per parameter server."""
        return self.config.layout.span

    @property
    def server_ranks(self) -> int:
        """The total number of ranks that belong to parameter servers."""
        return self.servers * self.model_parallel_size

    @property
    def data_servers(self) -> int:
        """The number of ranks that prepare minibatches for the workers. They are the last ranks."""
        return self.config.parallel.data_servers

    @property
    def ranks(self) -> int:
        """The total number of ranks, including parameter servers and data servers."""
        return self.config.layout.ranks

    @property
    def uneven_shards(self) -> bool:
        """Whether the workers' data may be non-IID, because it is partitioned by class or loaded per rank."""
        return self.reordered_dataset is not None or self.dataset.partitions is not None

    @property
    def shared_memory_strategy(self) -> str:
        """The name of the run's strategy that requires shared memory, or "" if none does."""
        phases = (phase for phase in (self.training, self.finetuning) if phase and phase.capabilities.one_node)
        return next((phase.capabilities.name for phase in phases), "")

    def get_phase(self, task: str) -> Phase[Pretraining] | Phase[Supervision]:
        """Return the settings for the stage of training named `task`, such as "training" or "fine-tuning".

        Any name other than "fine-tuning" selects the main training settings.
        """
        return self.finetuning if task == plans.FINE_TUNING and self.finetuning else self.training

    def plan_model_parallelism(self, network: nn.Module, inputs: tuple[int, ...], task: str) -> SplitPlan:
        """Plan how to shard `network` across the ranks of one worker.

        `inputs` is the network's input shape, and `task` is the name of the task that trains it.
        """
        step = UNIT_ALIGNMENT if task == plans.FINE_TUNING else 1  # match the shard boundaries of the pretrained RBMs
        if self.get_phase(task).capabilities.parts is not None:
            return build_split_plan(network, inputs, self.model_parallel_size, "pipeline", balance_by_count=True)
        cut = self.config.parallel.parallelism
        assert cut != "fsdp"
        return build_split_plan(network, inputs, self.model_parallel_size, cut, step)

    @property
    def seed(self) -> int:
        """The base seed from which all of the run's random seeds are derived."""
        return self.config.training.seed

    def build_classifier(self, dbn: DBN) -> nn.Sequential:
        """Build the classifier for fine-tuning: the layers of `dbn` followed by a new output layer."""
        return build_dbn_classifier(dbn, self.dataset.outputs, self.config.finetuning.finetune_dropout, self.seed)

    def with_output_dir(self, folder: Path) -> "ResolvedRun":
        """Return a copy of the run that writes its results to `folder`."""
        return replace(self, config=self.config.with_options(out=str(folder)))

    def for_rank(self, rank: int) -> "ResolvedRun":
        """Return a copy of the run with separate module and strategy objects for `rank`."""
        finetuning = self.finetuning.with_new_strategy() if self.finetuning else None
        return replace(
            self,
            user_objects=self.user_objects.for_rank(rank),
            training=self.training.with_new_strategy(),
            finetuning=finetuning,
        )


def get_surviving_ranks[C: Communicator](run: ResolvedRun, comm: C, servers: int) -> C:
    """Return a communicator that excludes the failed ranks of a parameter server run. Collective.

    Without parameter servers, `comm` itself is returned. The first `servers` ranks of `comm` are servers. `PeerLost` is
    raised if a rank that the run needs has failed.
    """
    return get_surviving_comm(comm, servers, replicated=run.has_replicated_servers) if servers else comm


def count_surviving_servers(run: ResolvedRun, alive: Communicator, comm: Communicator, servers: int) -> int:
    """Return the number of parameter servers that have not failed.

    The servers are the first `servers` ranks of `comm`. The call is collective over `alive`.
    """
    if not (servers and run.has_replicated_servers):
        return servers
    count = torch.tensor(int(comm.rank < servers))
    alive.allreduce(count)
    return int(count)


def run_on_leader[T](
    run: ResolvedRun, comm: Communicator, take_over: Callable[[], None], fn: Callable[[], T]
) -> T | None:
    """Call `fn` on the lead rank only, and return its result there and None on the other ranks.

    The lead rank is rank 0, or its successor if rank 0 has failed. With replicated servers rank 0 may have failed. The
    call is then collective, and the first surviving rank calls `take_over` before `fn`.
    """
    if not run.has_replicated_servers:
        return fn() if comm.rank == 0 else None

    def take_over_and_call() -> T:
        take_over()
        return fn()

    return run_on_first_survivor(comm, take_over_and_call)
