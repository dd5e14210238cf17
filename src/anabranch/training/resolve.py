"""From options to a run: device, data, model, steps, threads and precision, decided in this order and checked."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from anabranch.data import Dataset, check_sharding, check_unit_interval, smallest_batch
from anabranch.data.augmentation.rows import augmented
from anabranch.data.encoding import MOST_CATEGORIES
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.magnitude import (
    offset_of,
    tell_absent_classes,
    tell_large_inputs,
    tell_large_targets,
    tell_regression,
    variance_of,
)
from anabranch.data.sharding import SHUFFLED, arranged
from anabranch.errors import UsageError, flag
from anabranch.models import DBN, mlp
from anabranch.models.mlp import UNITS
from anabranch.objectives import Precision, warm_up
from anabranch.objectives.evaluation.likelihood import possible
from anabranch.objectives.feedforward import units_of
from anabranch.objectives.numerics import FLOAT32
from anabranch.training import plans
from anabranch.training.build import fitting_model, outlined
from anabranch.training.config.checks import check_ranges, check_settled
from anabranch.training.config.defaults import TRIAL, tell_idle
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.config.settled import chosen_steps, settled
from anabranch.training.device import decided, decided_on_gpu, with_device, with_products
from anabranch.training.eventfiles import check_tensorboard
from anabranch.training.model_checks import as_taken, for_trials, try_alone
from anabranch.training.plans import Phase
from anabranch.training.progress import Display
from anabranch.training.run import NO_OBJECTS, ResolvedRun, UserObjects
from anabranch.training.supervise import Supervision
from anabranch.training.trackers import check_tracker
from anabranch.training.weighting import weighed
from anabranch.utils.cores import set_threads, useful_threads
from anabranch.utils.formatting import COLUMNS, wrapped

TAKING_ANY_SIZE = (nn.Embedding, nn.EmbeddingBag, _NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)

PATIENCE = 2.5  # seconds of getting ready after which a word is due


def resolve(
    config: Config, dataset: Dataset, cores: int, display: Display, parts: UserObjects = NO_OBJECTS
) -> ResolvedRun:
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
    config = _with_outputs(config, dataset)
    model = replace(config.model, model=str(fitting_model(config.model.description, dataset, config.run.rules)))
    if not config.model.description.layered:
        dataset = for_trials(dataset, config.training.batch_size)
    outline = outlined(parts.build, model, dataset)
    if not config.model.description.layered:
        dataset = as_taken(outline, dataset, FLOAT32)
    supervised = bool(dataset.outputs and (config.finetuning.finetune_epochs or not isinstance(outline, DBN)))
    class_weight = config.data.class_weight if parts.class_weight is None else parts.class_weight
    dataset = weighed(dataset, class_weight, usual_loss=supervised and parts.loss is None)
    gaussian = isinstance(outline, DBN) and outline.layers[0].gaussian
    pooled = dataset.partitions
    variance = (pooled.variance if pooled else variance_of(dataset.train)) if gaussian else None
    made = settled(
        replace(config, model=model),
        dataset.examples,
        layerwise=isinstance(outline, DBN),
        variance=variance,
        parameters=sum(p.numel() for p in outline.parameters()),
        offset=0.0 if dataset.train.shape else pooled.offset if pooled else offset_of(dataset.train),
    )
    if dataset.examples >= TRIAL and (told := chosen_steps(config, made)):
        for line in wrapped(told, COLUMNS):
            display.say(line)
    config = made
    parameters, batch = sum(p.numel() for p in outline.parameters()), PhaseOptions.of(config.training).batch
    cores = 1 if config.parallel.processes else cores  # torch may round otherwise on other threads
    threads = config.parallel.threads or useful_threads(parameters, batch, cores)
    set_threads(threads)
    choose = decided if config.training.device == "cpu" else decided_on_gpu
    precision = choose(config.training.dtype, display.say)
    config = config.changed(threads=threads, dtype=precision)
    run = _checked(config, dataset, parts, threads, layerwise=isinstance(outline, DBN))
    if size := plans.evaluation_batch_size(config, dataset.examples):
        dataset = dataset.with_max_batch(size)
        run = replace(run, dataset=dataset)
    if isinstance(outline, DBN) and (groups := outline.layers[0].groups):
        _check_one_hot(groups, dataset)
    if not any(isinstance(part, TAKING_ANY_SIZE) for part in outline.modules()):
        tell_large_inputs(dataset.train, dataset.name, "choose the scale standard (or minmax, for pictures)")
    tell_idle(dataset.examples, run.workers, run.training.entry)
    if parts.loss is None:  # else it may ignore classes
        if not (pooled or tell_regression(dataset)):
            tell_absent_classes(dataset)
    elif dataset.train.labels is not None:
        tell_large_targets(dataset.train.labels, dataset.name)
    if run.data_servers and config.data.augment is None and not dataset.train.mapped:
        display.say("the examples lie in memory as they are: without --augment data servers gain next to nothing")
    if isinstance(run.training.plan, Supervision) and not run.model.layered:
        _check_smallest(run, outline)
    fused = parts.loss is None and config.model.outputs == "softmax" and dataset.train.weights is None and run.span == 1
    with _compiling(display):
        numerics = with_products(run.numerics, outline, dataset.examples, batch, fused=fused)
        with numerics.in_force():
            warm_up(precision, augmented=config.data.augment is not None, only=_passes(run, outline))
    if config.run.verbose and numerics.device.type == "cpu":
        display.say(f"matrix products: {numerics.products}")
    spare = cores > threads and config.parallel.world != "simulated"
    return replace(
        run, config=config.changed(products=numerics.products), numerics=numerics, spare=spare, dealt=_dealt(run)
    )


def _dealt(run: ResolvedRun) -> Dataset | None:
    dataset, train, deal = run.dataset, run.dataset.train, run.config.data.deal
    if deal == SHUFFLED:
        return None
    if isinstance(train, Asked) or train.labels is None or not dataset.classes or dataset.partitions:
        raise UsageError(
            f"{flag('deal')} {deal} needs all examples with their classes, in arrays or a file: leave it out."
        )
    if not run.training.entry.foreseen or run.config["balance"]:
        raise UsageError(f"{flag('deal')} {deal} is for workers that keep to their own minibatches: leave it out.")
    uniform = run.config.parallel.dirichlet_prior == "uniform"
    order = arranged(train.labels, deal, run.workers, run.seed, uniform_prior=uniform)
    return replace(dataset, train=train.subset(order))


def _passes(run: ResolvedRun, network: nn.Module) -> set[str]:
    """Which of those that `warm_up` compiles the run needs."""
    train = run.dataset.train
    reading = {"bytes"} if train.features.dtype == torch.uint8 else set()
    if run.numerics.device.type != "cpu":
        return reading
    if isinstance(network, DBN):
        options = run.config.training
        chains = options.persistent or options.gibbs_steps > 1 or options.draw
        return reading | {"chains" if chains else options.pretraining} | ({"sigmoid"} if run.finetuning else set())
    if run.model.of_pictures:
        return reading | {"pictures"}
    return reading | {name for name, kind in UNITS.items() if kind is units_of(network)}


def _with_outputs(config: Config, dataset: Dataset) -> Config:
    """With the linear outputs of a regression, if the data are one."""
    outputs = config.model.outputs
    if dataset.targets and outputs != "logistic":
        return config.changed(outputs="linear")
    if dataset.targets or config.reading["problem"] == "regression" or outputs == "linear":
        raise UsageError(
            f"a regression has {flag('outputs')} linear and its own loss, and needs numbers in arrays or a file: leave "
            "out what says otherwise."
        )
    return config


def _checked(config: Config, dataset: Dataset, parts: UserObjects, threads: int, *, layerwise: bool) -> ResolvedRun:
    """The run that `config`, with nothing left open, describes."""
    options, examples, kind = PhaseOptions.of(config.training), dataset.examples, config.model.description.kind
    if config.run.tensorboard:
        check_tensorboard()
    if config.run.track:
        check_tracker(config.run.track)
    check_sharding(examples, config.parallel.workers, options.batch)
    _check_accumulated(options, examples // config.parallel.workers)
    training = plans.pretraining(config, parts.strategy) if layerwise else plans.training(config, parts.strategy)
    check_settled(config, training.plan.strategy)
    augmented(dataset, config.data.augmentation, config.training.seed)  # refuses what are no pictures
    if kind == "dbn" and config.model.units in ("bernoulli", "potts"):
        check_unit_interval(dataset.train, dataset.name)
    labelled = config.finetuning.finetune_epochs and dataset.outputs
    finetuning = _finetuning(config, examples, parts) if layerwise and labelled else None
    if finetuning is None and (chosen := config.finetuning.finetune_strategy):
        raise UsageError(
            f"{flag('finetune_strategy')} {chosen} is for fine-tuning, which needs a dbn, labels and "
            f"{flag('finetune_epochs')} 1 or more: leave it out."
        )
    return ResolvedRun(
        config, dataset, parts, config.layout.hosting, threads, config.training.numerics, training, finetuning
    )


def _check_one_hot(groups: tuple[int, ...], dataset: Dataset) -> None:
    if not all(possible(groups, batch.x).all() for batch in dataset.train.chunks()):
        raise UsageError(
            f"Potts units need one category of each group in every row, which {dataset.name} has not: see that "
            f"{flag('groups')} fits, and that no column has more than {MOST_CATEGORIES} categories."
        )


def _check_accumulated(options: PhaseOptions, share: int) -> None:
    """Refuse an update for no minibatch, or for more than an epoch has, where each worker has a `share` of examples."""
    most = max(1, share // options.batch)
    if not 1 <= options.accumulate <= most:
        raise UsageError(
            f"{flag('accumulate')} is {options.accumulate}, but a worker has {share:,} examples, in minibatches of "
            f"{options.batch}: use 1 to {most}."
        )


def _finetuning(config: Config, examples: int, parts: UserObjects) -> Phase[Supervision]:
    options = PhaseOptions.of(config.finetuning)
    check_sharding(examples, config.finetuning_workers, options.batch)
    phase = plans.finetuning(config, parts.strategy)
    options.check_momenta()
    # Reject an invalid dropout probability now, and not after hours of pretraining.
    mlp([1, 1], dropout=config.finetuning.finetune_dropout, generator=torch.Generator())
    return phase


def _check_smallest(run: ResolvedRun, network: nn.Module) -> None:
    """Refuse batches of one example where a user's own network cannot learn from one."""
    n, workers, parts = run.dataset.examples, run.workers, run.training.plan.accumulate

    def learns(size: int) -> bool:
        return smallest_batch(n, workers, size * parts) // parts // run.config.parallel.microbatches > 1

    batch = run.training.batch // parts
    if learns(batch):
        return
    larger = next((size for size in range(batch + 1, n // workers // parts + 1) if learns(size)), None)
    remedy = f"use {flag('batch_size')} {larger}" if larger else "use fewer workers, or more data"
    try_alone(run.model.name, network, run.dataset, remedy)


def make_ready(precision: Precision, display: Display, *, augmented: bool = False) -> None:
    """`warm_up`, with a word to those who wait for it."""
    with _compiling(display):
        warm_up(precision, augmented=augmented)


@contextmanager
def _compiling(display: Display) -> Iterator[None]:
    notice = threading.Timer(PATIENCE, display.say, ["compiling for this processor, once for all runs …"])
    notice.start()
    try:
        yield
    finally:
        notice.cancel()
