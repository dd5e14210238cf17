"""A run, resolved once: everything that it is, decided and checked before it begins."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import nn

from anabranch.comm.base import Communicator
from anabranch.data import Dataset
from anabranch.models import DBN
from anabranch.models.parallel.layout import WORD
from anabranch.models.parallel.plan import SplitPlan, plan
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.measures import Metric
from anabranch.objectives.numerics import Numerics
from anabranch.strategies import Hosting
from anabranch.strategies.catalogue import UserStrategy
from anabranch.strategies.parameter_server.meeting import by_first
from anabranch.strategies.parameter_server.served import survivors
from anabranch.training import plans
from anabranch.training.build import Build, build_model, with_classes
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config
from anabranch.training.plans import Phase
from anabranch.training.pretrain import Pretraining
from anabranch.training.supervise import Supervision

C = TypeVar("C", bound=Communicator)
T = TypeVar("T")


def _nothing(_comm: Communicator, _model: nn.Module, _network: nn.Module | None, _summary: object) -> None:
    """The end of a run that was asked for by options alone."""


@dataclass(frozen=True)
class UserObjects:
    """What a Python program gives as objects in place of options.

    Attributes:
        build: makes each rank's model.
        loss: of a network, in place of its cross-entropy.
        classifies: whether a network's largest output is the class.
        finished: called on every rank at the end, with all that live, its model, what classifies in the end
            (if anything does), and at rank 0 the summary.
        metrics: further figures of the test part, by their names.
        replicas: each rank's own module and loss, where ranks of one process have several; in place of `build`, `loss`.
        strategy: the strategy object or class that `Config.user_strategy` describes.
        class_weight: the weight of each class, by its name or label.
    """

    build: Build = build_model
    loss: Loss | None = None
    classifies: bool = True
    finished: Callable[[Communicator, nn.Module, nn.Module | None, dict[str, Any] | None], None] = _nothing
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    replicas: Sequence[tuple[nn.Module, Loss | None]] = ()
    first_rank: int = 0  # whose the first of them is
    strategy: UserStrategy | None = None
    class_weight: Mapping[Any, float] | None = None

    def of(self, rank: int) -> "UserObjects":
        """Those of one rank, where each has a module of its own."""
        if not self.replicas:
            return self
        module, loss = self.replicas[rank - self.first_rank]
        return replace(self, build=lambda *_: module, loss=loss, replicas=())


NO_OBJECTS = UserObjects()


@dataclass(frozen=True, eq=False)
class ResolvedRun:
    """What is trained, on what, by whom and how. Who trains, simulates or sums it up asks no option again.

    Attributes:
        config: all options with nothing left open, as the run's folder keeps them.
        dataset: the data; every rank has them all, and trains on its shard.
        parts: what a program gave in place of options.
        hosting: where the parameters are; None where every worker has its own.
        threads: of each process.
        numerics: in what it computes.
        training: of each layer of a DBN, or of the whole of another model.
        finetuning: of a DBN as a classifier, if it becomes one.
        spare: whether this process is one worker, with more cores than threads.
        dealt: the data in the order that gives each worker its classes, unless they are dealt at random.
    """

    config: Config
    dataset: Dataset
    parts: UserObjects
    hosting: Hosting | None
    threads: int
    numerics: Numerics
    training: Phase[Pretraining] | Phase[Supervision]
    finetuning: Phase[Supervision] | None
    spare: bool = False
    dealt: Dataset | None = None

    @property
    def model(self) -> ModelDescription:
        """What is trained, with its sizes."""
        return self.config.model.description

    @property
    def workers(self) -> int:
        """Ranks that learn."""
        return self.config.parallel.workers

    @property
    def servers(self) -> int:
        """Ranks that serve parameters; they come before the workers."""
        return self.config.layout.servers

    @property
    def copied(self) -> bool:
        """Whether shards have copies, so that servers may die."""
        return self.hosting is not None and self.hosting.copies > 1

    @property
    def span(self) -> int:
        """Ranks of each worker, and of each server."""
        return self.config.layout.span

    @property
    def serving(self) -> int:
        """The ranks of the servers."""
        return self.servers * self.span

    @property
    def data_servers(self) -> int:
        """Ranks that make minibatches for the workers; they come last."""
        return self.config.parallel.data_servers

    @property
    def ranks(self) -> int:
        """All ranks."""
        return self.config.layout.ranks

    @property
    def uneven_shards(self) -> bool:
        """Whether the workers' examples may come from different distributions."""
        return self.dealt is not None or self.dataset.partitions is not None

    @property
    def one_node(self) -> str:
        """The strategy whose workers need a memory that they share; nothing where none does."""
        phases = (phase for phase in (self.training, self.finetuning) if phase and phase.entry.one_node)
        return next((phase.entry.name for phase in phases), "")

    def phase_of(self, task: str) -> Phase[Pretraining] | Phase[Supervision]:
        """The one to which the task of that name belongs."""
        return self.finetuning if task == plans.FINE_TUNING and self.finetuning else self.training

    def shared_out(self, network: nn.Module, inputs: tuple[int, ...], task: str) -> SplitPlan:
        """How `network`, of the task of that name, is cut for the ranks of a worker."""
        step = WORD if task == plans.FINE_TUNING else 1  # as the layers were cut that have the weights
        if self.phase_of(task).entry.parts is not None:
            return plan(network, inputs, self.span, "layers", alike=True)
        return plan(network, inputs, self.span, self.config.parallel.cut, step)

    @property
    def seed(self) -> int:
        """Of everything."""
        return self.config.training.seed

    def classifier(self, dbn: DBN) -> nn.Sequential:
        """What `dbn` is fine-tuned as."""
        return with_classes(dbn, self.dataset.outputs, self.config.finetuning.finetune_dropout, self.seed)

    def written_to(self, folder: Path) -> "ResolvedRun":
        """With its results there."""
        return replace(self, config=self.config.changed(out=str(folder)))

    def of(self, rank: int) -> "ResolvedRun":
        """As this rank has it: with its own module, and its own strategy objects."""
        finetuning = self.finetuning.own() if self.finetuning else None
        return replace(self, parts=self.parts.of(rank), training=self.training.own(), finetuning=finetuning)


def living(run: ResolvedRun, comm: C, servers: int) -> C:
    """Those of `comm` that live, where the others go on without the dead; else all. Its first ranks serve. Collective.

    Raises:
        PeerLost: a rank is dead that the run cannot do without.
    """
    return survivors(comm, servers, copied=run.copied) if servers else comm


def serving(run: ResolvedRun, alive: Communicator, comm: Communicator, servers: int) -> int:
    """How many of the first `servers` ranks of `comm` are among those `alive`. Collective among these."""
    if not (servers and run.copied):
        return servers
    count = torch.tensor(int(comm.rank < servers))
    alive.allreduce(count)
    return int(count)


def on_first(run: ResolvedRun, comm: Communicator, lead: Callable[[], None], work: Callable[[], T]) -> T | None:
    """What `work` returns on the first rank; None elsewhere.

    Where that may die, it is the first living one, which is to `lead` from now on. Collective then.
    """
    if not run.copied:
        return work() if comm.rank == 0 else None

    def leading() -> T:
        lead()
        return work()

    return by_first(comm, leading)
