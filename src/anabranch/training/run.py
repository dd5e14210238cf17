"""A run, resolved once: everything that it is, decided and checked before it begins."""

from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from anabranch.data import Dataset, check_sharding, check_unit_interval, smallest_batch
from anabranch.data.augmentation.rows import augmented
from anabranch.data.magnitude import (
    offset_of,
    tell_absent_classes,
    tell_large_inputs,
    tell_large_targets,
    tell_regression,
    variance_of,
)
from anabranch.errors import UsageError, flag
from anabranch.models import DBN, mlp
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.options.checks import check_ranges, check_settled
from anabranch.options.config import Config
from anabranch.options.model import ModelDescription
from anabranch.options.phase import PhaseOptions
from anabranch.options.settled import chosen_steps, settled
from anabranch.options.steps import TRIAL
from anabranch.records.eventfiles import check_tensorboard
from anabranch.records.progress import Display
from anabranch.split.layout import WORD
from anabranch.split.plan import Plan, plan
from anabranch.strategies import Hosting
from anabranch.system.launch import useful_threads
from anabranch.training import plans
from anabranch.training.autodtype import decided, decided_on_gpu
from anabranch.training.build import fitting_model, outlined, with_classes
from anabranch.training.crowding import tell_idle
from anabranch.training.device import with_device
from anabranch.training.parts import COMMON, Parts
from anabranch.training.plans import Phase
from anabranch.training.pretrain import Pretraining
from anabranch.training.ready import make_ready
from anabranch.training.supervise import Supervision
from anabranch.training.trial import as_taken, try_alone
from anabranch.wording import wrapped

TAKING_ANY_SIZE = (nn.Embedding, nn.EmbeddingBag, _NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)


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
    """

    config: Config
    dataset: Dataset
    parts: Parts
    hosting: Hosting | None
    threads: int
    numerics: Numerics
    training: Phase[Pretraining] | Phase[Supervision]
    finetuning: Phase[Supervision] | None
    spare: bool = False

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
    def one_node(self) -> str:
        """The strategy whose workers need a memory that they share; nothing where none does."""
        phases = (phase for phase in (self.training, self.finetuning) if phase and phase.entry.one_node)
        return next((phase.entry.name for phase in phases), "")

    def phase_of(self, task: str) -> Phase[Pretraining] | Phase[Supervision]:
        """The one to which the task of that name belongs."""
        return self.finetuning if task == plans.FINE_TUNING and self.finetuning else self.training

    def shared_out(self, network: nn.Module, inputs: tuple[int, ...], task: str) -> Plan:
        """How `network`, of the task of that name, is cut for the ranks of a worker.

        Raises:
            UsageError: as `anabranch.split.plan`.
        """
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
        return with_classes(dbn, self.dataset.classes, self.config.finetuning.finetune_dropout, self.seed)

    def written_to(self, folder: Path) -> "ResolvedRun":
        """With its results there."""
        return replace(self, config=self.config.changed(out=str(folder)))

    def of(self, rank: int) -> "ResolvedRun":
        """As this rank has it: with its own module, and its own strategy objects."""
        finetuning = self.finetuning.own() if self.finetuning else None
        return replace(self, parts=self.parts.of(rank), training=self.training.own(), finetuning=finetuning)


def resolve(config: Config, dataset: Dataset, cores: int, display: Display, parts: Parts = COMMON) -> ResolvedRun:
    """Decide what `config` leaves open, and check everything; the run's threads are in force from now on.

    Args:
        config: all options, their world decided.
        dataset: the data.
        cores: for this process.
        display: shows a dtype that is decided here.
        parts: what a program gave.

    Raises:
        UsageError: an option is out of its range, does not fit the data, or two do not go together; or the model
            cannot be built.
        DataError: the data do not suit the model's units.
    """
    check_ranges(config)
    config, dataset = with_device(config, display.say), dataset.fitting(config.model.description.outputs)
    model = replace(config.model, model=str(fitting_model(config.model.description, dataset, config.run.rules)))
    outline = outlined(parts.build, model, dataset)
    if not config.model.description.layered:
        dataset = as_taken(outline, dataset, FLOAT32)
    gaussian = isinstance(outline, DBN) and outline.layers[0].units == "gaussian"
    variance = variance_of(dataset.train) if gaussian else None
    made = settled(
        replace(config, model=model),
        len(dataset.train),
        layerwise=isinstance(outline, DBN),
        variance=variance,
        offset=0.0 if dataset.train.shape else offset_of(dataset.train),
    )
    if len(dataset.train) >= TRIAL and (told := chosen_steps(config, made)):
        for line in wrapped(told, 80):
            display.say(line)
    config = made
    parameters = sum(p.numel() for p in outline.parameters())
    threads = config.parallel.threads or useful_threads(parameters, PhaseOptions.of(config.training).batch, cores)
    torch.set_num_threads(threads)
    choose = decided if config.training.device == "cpu" else decided_on_gpu
    precision = choose(config.training.dtype, display.say)
    config = config.changed(threads=threads, dtype=precision)
    run = _checked(config, dataset, parts, threads, layerwise=isinstance(outline, DBN))
    if not any(isinstance(part, TAKING_ANY_SIZE) for part in outline.modules()):
        tell_large_inputs(dataset.train, dataset.name, "choose the scale standard (or minmax, for pictures)")
    tell_idle(len(dataset.train), run.workers, run.training.entry)
    if parts.loss is None:  # else it may ignore classes
        if not tell_regression(dataset):
            tell_absent_classes(dataset)
    elif dataset.train.labels is not None:
        tell_large_targets(dataset.train.labels, dataset.name)
    if run.data_servers and config.data.augment is None and not dataset.train.mapped:
        display.say("the examples lie in memory as they are: without --augment data servers gain next to nothing")
    if isinstance(run.training.plan, Supervision) and not run.model.layered:
        _check_smallest(run, outline)
    make_ready(precision, display, pictures=run.model.of_pictures, augmented=config.data.augment is not None)
    return replace(run, spare=cores > threads and config.parallel.world != "simulated")


def _checked(config: Config, dataset: Dataset, parts: Parts, threads: int, *, layerwise: bool) -> ResolvedRun:
    """The run that `config`, with nothing left open, describes."""
    options, examples, kind = PhaseOptions.of(config.training), len(dataset.train), config.model.description.kind
    if config.run.tensorboard:
        check_tensorboard()
    check_sharding(examples, config.parallel.workers, options.batch)
    _check_accumulated(options, examples // config.parallel.workers)
    training = plans.pretraining(config) if layerwise else plans.training(config)
    check_settled(config)
    augmented(dataset, config.data.augmentation, config.training.seed)  # refuses what are no pictures
    if kind == "dbn" and config.model.units == "bernoulli":
        check_unit_interval(dataset.train, dataset.name)
    labelled = config.finetuning.finetune_epochs and dataset.classes
    finetuning = _finetuning(config, examples) if layerwise and labelled else None
    if finetuning is None and (chosen := config.finetuning.finetune_strategy):
        raise UsageError(
            f"{flag('finetune_strategy')} {chosen} is for fine-tuning, which needs a dbn, labels and "
            f"{flag('finetune_epochs')} 1 or more: leave it out."
        )
    return ResolvedRun(
        config, dataset, parts, config.layout.hosting, threads, config.training.numerics, training, finetuning
    )


def _check_accumulated(options: PhaseOptions, share: int) -> None:
    """Refuse an update for no minibatch, or for more than an epoch has, where each worker has a `share` of examples."""
    most = max(1, share // options.batch)
    if not 1 <= options.accumulate <= most:
        raise UsageError(
            f"{flag('accumulate')} is {options.accumulate}, but a worker has {share:,} examples, in minibatches of "
            f"{options.batch}: use 1 to {most}."
        )


def _finetuning(config: Config, examples: int) -> Phase[Supervision]:
    options = PhaseOptions.of(config.finetuning)
    check_sharding(examples, config.finetuning_workers, options.batch)
    phase = plans.finetuning(config)
    options.check_momenta()
    mlp([1, 1], dropout=config.finetuning.finetune_dropout)  # refuses what is no probability, hours before it is needed
    return phase


def _check_smallest(run: ResolvedRun, network: nn.Module) -> None:
    """Refuse batches of one example where a user's own network cannot learn from one."""
    n, workers, parts = len(run.dataset.train), run.workers, run.training.plan.accumulate

    def learns(size: int) -> bool:
        return smallest_batch(n, workers, size * parts) // parts // run.config.parallel.microbatches > 1

    batch = run.training.batch // parts
    if learns(batch):
        return
    larger = next((size for size in range(batch + 1, n // workers // parts + 1) if learns(size)), None)
    remedy = f"use {flag('batch_size')} {larger}" if larger else "use fewer workers, or more data"
    try_alone(run.model.name, network, run.dataset, remedy)
