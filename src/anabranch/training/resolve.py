"""Resolving a `Config` into a run: device, data, model, step sizes, threads and precision, in this order."""

from contextlib import AbstractContextManager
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
from anabranch.objectives.evaluation.partition import possible
from anabranch.objectives.feedforward import units_of
from anabranch.objectives.numerics import FLOAT32
from anabranch.training import plans
from anabranch.training.build import fitting_model, outlined
from anabranch.training.callbacks.trackers import check_tensorboard, check_tracker
from anabranch.training.config.checks import check_minimums, check_settled
from anabranch.training.config.defaults import TRIAL, tell_idle
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.config.settled import chosen_steps, settled
from anabranch.training.data import weighed
from anabranch.training.device import decided, decided_on_gpu, with_device, with_products
from anabranch.training.model_checks import as_taken, for_trials, try_alone
from anabranch.training.plans import Phase
from anabranch.training.run import NO_OBJECTS, ResolvedRun, UserObjects
from anabranch.training.supervise import Supervision
from anabranch.utils.cores import set_threads, useful_threads
from anabranch.utils.formatting import COLUMNS, wrapped
from anabranch.utils.status import logger, logging_after

TAKING_ANY_SIZE = (nn.Embedding, nn.EmbeddingBag, _NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)

PATIENCE = 2.5  # seconds of compiling before the user is told


def resolve(config: Config, dataset: Dataset, cores: int, parts: UserObjects = NO_OBJECTS) -> ResolvedRun:
    """Decide every option that `config` leaves open, and validate the result. This also sets the number of threads.

    Args:
        config: The options, with the world already decided.
        dataset: The loaded data.
        cores: The number of cores available to this process.
        parts: The objects that a program passed beside the options.
    """
    check_minimums(config)
    config = with_device(config)
    config, dataset, outline = _fit_model_to_data(config, dataset, parts)
    dataset = _apply_weights(config, dataset, outline, parts)
    config = _choose_steps(config, dataset, outline)
    if config.parallel.processes:
        cores = 1  # torch may round differently with another number of threads
    threads = _choose_threads(config, outline, cores)
    set_threads(threads)
    choose_precision = decided if config.training.device == "cpu" else decided_on_gpu
    config = config.changed(threads=threads, dtype=choose_precision(config.training.dtype))

    run = _plan_run(config, dataset, parts, threads, layerwise=isinstance(outline, DBN))
    if size := plans.evaluation_batch_size(config, dataset.examples):
        run = replace(run, dataset=dataset.with_max_batch(size))
    if isinstance(outline, DBN) and (groups := outline.layers[0].groups):
        _check_one_hot(groups, run.dataset)
    _warn_about_data(run, outline)
    if isinstance(run.training.plan, Supervision) and not run.model.layered:
        _check_smallest_batch(run, outline)
    run = _prepare_kernels(run, outline)
    return replace(run, spare=cores > threads and config.parallel.world != "simulated", dealt=_deal_by_class(run))


def _fit_model_to_data(config: Config, dataset: Dataset, parts: UserObjects) -> tuple[Config, Dataset, nn.Module]:
    """Fill in the model's sizes, and convert the data to the form that it takes. Also return the model's outline."""
    description = config.model.description
    dataset = dataset.fitting(description.outputs)
    config = _choose_outputs(config, dataset)
    config = config.changed(model=str(fitting_model(description, dataset, config.run.behavior)))
    if not description.layered:
        dataset = for_trials(dataset, config.training.batch_size)
    outline = outlined(parts.build, config.model, dataset)
    if not description.layered:
        dataset = as_taken(outline, dataset, FLOAT32)
    return config, dataset, outline


def _apply_weights(config: Config, dataset: Dataset, outline: nn.Module, parts: UserObjects) -> Dataset:
    supervised = bool(dataset.outputs and (config.finetuning.finetune_epochs or not isinstance(outline, DBN)))
    class_weight = config.data.class_weight if parts.class_weight is None else parts.class_weight
    return weighed(dataset, class_weight, usual_loss=supervised and parts.loss is None)


def _choose_steps(config: Config, dataset: Dataset, outline: nn.Module) -> Config:
    """Choose the learning rates, momenta and batch sizes that were not given, and report the choice."""
    gaussian = isinstance(outline, DBN) and outline.layers[0].gaussian
    pooled = dataset.partitions
    variance = (pooled.variance if pooled else variance_of(dataset.train)) if gaussian else None
    chosen = settled(
        config,
        dataset.examples,
        layerwise=isinstance(outline, DBN),
        variance=variance,
        parameters=_count_parameters(outline),
        offset=0.0 if dataset.train.shape else pooled.offset if pooled else offset_of(dataset.train),
    )
    if dataset.examples >= TRIAL and (message := chosen_steps(config, chosen)):
        for line in wrapped(message, COLUMNS):
            logger.info(line)
    return chosen


def _choose_threads(config: Config, outline: nn.Module, cores: int) -> int:
    batch = PhaseOptions.of(config.training).batch
    return config.parallel.threads or useful_threads(_count_parameters(outline), batch, cores)


def _count_parameters(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def _warn_about_data(run: ResolvedRun, outline: nn.Module) -> None:
    """Warn about data that are valid, but from which the run would learn badly or slowly."""
    dataset = run.dataset
    if not any(isinstance(part, TAKING_ANY_SIZE) for part in outline.modules()):
        tell_large_inputs(dataset.train, dataset.name, "choose the scale standard (or minmax, for pictures)")
    tell_idle(dataset.examples, run.workers, run.training.entry)
    if run.parts.loss is None:  # a user's loss may ignore classes on purpose
        if not (dataset.partitions or tell_regression(dataset)):
            tell_absent_classes(dataset)
    elif dataset.train.labels is not None:
        tell_large_targets(dataset.train.labels, dataset.name)
    if run.data_servers and run.config.data.augment is None and not dataset.train.mapped:
        logger.info("the examples lie in memory as they are: without --augment data servers gain next to nothing")


def _prepare_kernels(run: ResolvedRun, outline: nn.Module) -> ResolvedRun:
    """Choose the matmul backend, and compile the kernels that the run needs."""
    config, dataset = run.config, run.dataset
    plain_softmax = run.parts.loss is None and config.model.outputs == "softmax" and dataset.train.weights is None
    fused, batch = plain_softmax and run.span == 1, PhaseOptions.of(config.training).batch
    with _announce_compiling():
        numerics = with_products(run.numerics, outline, dataset.examples, batch, fused=fused)
        with numerics.in_force():
            augments = config.data.augment is not None
            warm_up(config.training.precision, augmented=augments, only=_needed_kernels(run, outline))
    if config.run.verbose and numerics.device.type == "cpu":
        logger.info(f"matrix products: {numerics.products}")
    return replace(run, config=config.changed(products=numerics.products), numerics=numerics)


def _deal_by_class(run: ResolvedRun) -> Dataset | None:
    """Return the data in the order that gives each worker its classes, or None if they are dealt at random."""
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


def _needed_kernels(run: ResolvedRun, network: nn.Module) -> set[str]:
    """Return the names of the kernels that `warm_up` must compile for the run."""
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


def _choose_outputs(config: Config, dataset: Dataset) -> Config:
    """Switch to linear outputs if the data are a regression."""
    outputs = config.model.outputs
    if dataset.targets and outputs != "logistic":
        return config.changed(outputs="linear")
    if dataset.targets or config.reading["problem"] == "regression" or outputs == "linear":
        raise UsageError(
            f"a regression has {flag('outputs')} linear and its own loss, and needs numbers in arrays or a file: leave "
            "out what says otherwise."
        )
    return config


def _plan_run(config: Config, dataset: Dataset, parts: UserObjects, threads: int, *, layerwise: bool) -> ResolvedRun:
    """Validate a config in which every option is decided, and plan its phases."""
    options, examples, kind = PhaseOptions.of(config.training), dataset.examples, config.model.description.kind
    if config.run.tensorboard:
        check_tensorboard()
    if config.run.track:
        check_tracker(config.run.track)
    check_sharding(examples, config.parallel.workers, options.batch)
    _check_accumulated(options, examples // config.parallel.workers)
    training = plans.pretraining(config, parts.strategy) if layerwise else plans.training(config, parts.strategy)
    check_settled(config, training.plan.strategy)
    augmented(dataset, config.data.augmentation, config.training.seed)  # rejects data that are not images
    if kind == "dbn" and config.model.units in ("bernoulli", "potts"):
        check_unit_interval(dataset.train, dataset.name)
    labelled = config.finetuning.finetune_epochs and dataset.outputs
    finetuning = _plan_finetuning(config, examples, parts) if layerwise and labelled else None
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
    """Reject accumulating fewer than one batch, or more batches than a worker's `share` of examples makes."""
    most = max(1, share // options.batch)
    if not 1 <= options.accumulate <= most:
        raise UsageError(
            f"{flag('accumulate')} is {options.accumulate}, but a worker has {share:,} examples, in minibatches of "
            f"{options.batch}: use 1 to {most}."
        )


def _plan_finetuning(config: Config, examples: int, parts: UserObjects) -> Phase[Supervision]:
    options = PhaseOptions.of(config.finetuning)
    check_sharding(examples, config.finetuning_workers, options.batch)
    phase = plans.finetuning(config, parts.strategy)
    options.check_momenta()
    # Reject an invalid dropout probability now, and not after hours of pretraining.
    mlp([1, 1], dropout=config.finetuning.finetune_dropout, generator=torch.Generator())
    return phase


def _check_smallest_batch(run: ResolvedRun, network: nn.Module) -> None:
    """Reject batches of one example if the user's network cannot train on them."""
    n, workers, parts = run.dataset.examples, run.workers, run.training.plan.accumulate

    def learns(size: int) -> bool:
        return smallest_batch(n, workers, size * parts) // parts // run.config.parallel.microbatches > 1

    batch = run.training.batch // parts
    if learns(batch):
        return
    larger = next((size for size in range(batch + 1, n // workers // parts + 1) if learns(size)), None)
    remedy = f"use {flag('batch_size')} {larger}" if larger else "use fewer workers, or more data"
    try_alone(run.model.name, network, run.dataset, remedy)


def make_ready(precision: Precision, *, augmented: bool = False) -> None:
    """Compile all kernels, and tell the user if that takes long."""
    with _announce_compiling():
        warm_up(precision, augmented=augmented)


def _announce_compiling() -> AbstractContextManager[None]:
    return logging_after(PATIENCE, lambda: "compiling for this processor, once for all runs …")
