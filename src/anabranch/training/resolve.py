"""Conversion of a `Config` into a `ResolvedRun`, by choosing a value for every automatic setting.

The settings are chosen in this order: device, data, model, hyperparameters, threads and precision.
"""

from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch
from torch import nn

from anabranch.data import Dataset, check_sharding, check_unit_interval, smallest_batch
from anabranch.data.augmentation.rows import augment_training_set
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.magnitude import (
    MAX_INPUT_RMS,
    mean_feature_variance,
    squared_mean_norm,
    warn_if_regression,
    warn_large_inputs,
    warn_large_targets,
    warn_unseen_classes,
)
from anabranch.data.sharding import SHUFFLED, order_for_partition
from anabranch.data.tables.encoding import MAX_CATEGORIES
from anabranch.errors import UsageError, flag
from anabranch.hosted.site import may_publish
from anabranch.job.shared_settings import describe_strategy, with_period
from anabranch.models import DBN, mlp
from anabranch.models.mlp import ACTIVATION_MODULES
from anabranch.models.rbm import GAUSSIAN
from anabranch.objectives import Precision, warm_up
from anabranch.objectives.evaluation.partition import is_valid_one_hot
from anabranch.objectives.feedforward import find_fused_activation
from anabranch.objectives.model_loss import ModelLoss
from anabranch.objectives.numerics import FLOAT32
from anabranch.objectives.outputs import LOSSES
from anabranch.optim.settings import ADAMS
from anabranch.strategies.one_process import OneProcess
from anabranch.strategies.registry.declaration import rule_of
from anabranch.training import plans
from anabranch.training.build import (
    build_for_shapes,
    building_in_files,
    call_without_weights,
    is_building_on_meta,
    resolve_model,
)
from anabranch.training.callbacks.trackers import check_tensorboard, check_tracker
from anabranch.training.config.checks import check_minimums, check_resolved_config
from anabranch.training.config.defaults import SMOKE_TEST_EXAMPLES, warn_of_excess_workers
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.resolution import (
    describe_hyperparameters,
    resolve_defaults,
    resolve_epoch_steps,
    resolve_strategy,
)
from anabranch.training.config.schema import Config
from anabranch.training.device import resolve_cpu_precision, resolve_device, resolve_gpu_precision, resolve_matmul
from anabranch.training.initial_weights import check_source
from anabranch.training.inputs.data import apply_class_weights
from anabranch.training.inspection.final_activation import adapt_loss, find_output_kind
from anabranch.training.inspection.input_gain import find_own_scaling
from anabranch.training.inspection.label_counting import find_label_counter
from anabranch.training.inspection.model_checks import (
    check_single_example,
    limit_trial_batch,
    reshape_for_module,
    trial_rows,
)
from anabranch.training.inspection.part_comparison import compare_minibatches, count_least_examples
from anabranch.training.language import check_model_fits
from anabranch.training.muon import describe_muon
from anabranch.training.outer_settings import resolve_outer_settings, resolve_period
from anabranch.training.plans import Phase
from anabranch.training.run import NO_OBJECTS, ResolvedRun, UserObjects
from anabranch.training.supervise import Supervision
from anabranch.training.units import resolve_units
from anabranch.training.user_optimizer import prepare_user_optimizer, with_user_optimizer
from anabranch.utils.cores import choose_thread_count, set_threads
from anabranch.utils.launch_info import count_local_ranks, is_checked
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped, logger, logging_after
from anabranch.utils.torch_compat import is_batch_or_instance_norm

_SCALE_INSENSITIVE_MODULES = (nn.Embedding, nn.EmbeddingBag, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)

COMPILE_NOTICE_SECONDS = 2.5  # log a message if compiling takes longer than this


def resolve(config: Config, dataset: Dataset, cores: int, user_objects: UserObjects = NO_OBJECTS) -> ResolvedRun:
    """Choose a value for every unset or automatic option in `config`, validate the result, and return the run.

    This also sets the number of torch threads.

    Args:
        config: The options, with the backend already resolved.
        dataset: The loaded data.
        cores: Number of cores available to this process.
        user_objects: Python objects that the caller passed in addition to the options, such as a module or a loss.
    """
    check_minimums(config)
    config = resolve_device(config)
    if config.model.description.shape and not is_building_on_meta() and config.training.device == "cpu":
        copies = 4 if config.training.optimizer in ADAMS else 2  # weights, gradients, and any moments
        check_model_fits(config.model.description, config.layout.span, copies * max(1, count_local_ranks()))
    choose_settings = partial(_resolve, config, dataset, cores, user_objects)
    if config.parallel.parallelism != "fsdp" or config.layout.span == 1:
        return choose_settings()
    with building_in_files(None):
        is_language_model = config.model.description.is_language_model
        return call_without_weights(choose_settings) if is_language_model else choose_settings()


def _resolve(config: Config, dataset: Dataset, cores: int, user_objects: UserObjects) -> ResolvedRun:
    if config.data.tokenizer and not config.model.description.is_language_model:
        raise UsageError(f"{flag('tokenizer')} applies only to a named language model, such as 125M. Remove it.")
    if config.model.description.is_language_model:
        omits_logits = config.model.description.shape is not None and not user_objects.metrics
        user_objects = replace(user_objects, loss=ModelLoss(omits_logits=omits_logits), classifies=False)
    config, dataset, meta_model = _fit_model_to_data(config, dataset, user_objects)
    dataset = _apply_weights(config, dataset, meta_model, user_objects)
    config = resolve_strategy(config, dataset.examples)
    config = prepare_user_optimizer(config, meta_model, user_objects)
    no_automatic_clipping = {"clip_norm": config.training.clip_norm} if user_objects.optimizer is not None else {}
    given_period = config.parallel.every
    gain = _find_input_gain(config, dataset, meta_model)
    config = _choose_hyperparameters(config, dataset, meta_model, gain).with_options(**no_automatic_clipping)
    unlabeled = len(dataset.unlabeled or ()) if isinstance(meta_model, DBN) else 0
    config = resolve_epoch_steps(config, dataset.examples, unlabeled)
    config = resolve_period(config, meta_model, dataset.examples, given_period)
    config = resolve_outer_settings(config, meta_model, dataset.examples)
    if config.parallel.processes:
        cores = 1  # results must not depend on the process count, and torch's rounding depends on the thread count
    threads = _choose_threads(config, meta_model, cores)
    set_threads(threads)
    choose_precision = resolve_cpu_precision if config.training.device == "cpu" else resolve_gpu_precision
    config = config.with_options(threads=threads, dtype=choose_precision(config.training.dtype))

    run = _plan_run(config, dataset, user_objects, threads, layerwise=isinstance(meta_model, DBN))
    if isinstance(run.training.plan, Supervision):
        run = replace(run, training=with_user_optimizer(run.training, meta_model, user_objects))
    if config.training.optimizer == "muon":
        log_wrapped(describe_muon(meta_model))
    if size := plans.evaluation_batch_size(config, dataset.examples):
        run = replace(run, dataset=dataset.with_max_batch(size))
    if isinstance(meta_model, DBN) and (config.model.units == "potts" or config.model.groups):
        _check_one_hot(meta_model.layers[0].groups, run.dataset.for_pretraining)
    _check_split_batches(run, meta_model)
    _warn_about_data(run, takes_large_inputs=gain < 1 or accepts_any_scale(meta_model))
    check_source(run, meta_model)
    if isinstance(run.training.plan, Supervision) and not run.model.is_built_in:
        _check_smallest_batch(run, meta_model)
        run = _follow_final_activation(run, meta_model)
        is_dense = run.model.is_language_model  # Its windows of text are never padded.
        counter = None if is_dense else find_label_counter(meta_model, run.user_objects.loss, run.dataset)
        phase = cast(Phase[Supervision], run.training)
        run = replace(run, training=replace(phase, plan=replace(phase.plan, counter=counter)))
        run = _compare_parts(run, meta_model)
    run = _prepare_kernels(run, meta_model)
    return replace(
        run,
        has_spare_cores=cores > threads and config.parallel.backend != "simulated",
        reordered_dataset=_partition_by_class(run),
    )


def _follow_final_activation(run: ResolvedRun, module: nn.Module) -> ResolvedRun:
    """Return `run` with the loss for probabilities, if the user's `module` ends in a softmax or a sigmoid."""
    if not run.model.is_user_module:
        return run
    phase = cast(Phase[Supervision], run.training)
    kind = find_output_kind(module, run.dataset.train, run.config.model.outputs)
    if kind != "final softmax" and kind != "final sigmoid":
        return run
    user_loss = run.user_objects.loss
    loss = None if user_loss is None else adapt_loss(user_loss, module, run.dataset.train, kind)
    if loss is None or loss is not user_loss:
        log_wrapped(f"The module has a {kind}, so the loss takes its outputs as probabilities, and not as logits.")
    training = replace(phase, plan=replace(phase.plan, outputs=kind))
    return replace(run, training=training, user_objects=replace(run.user_objects, loss=loss))


def _check_split_batches(run: ResolvedRun, module: nn.Module) -> None:
    """Raise if the workers split their batches, and a batch of any phase is too small to give each a part."""
    if run.config.parallel.batches_per_step == run.workers:
        return
    least = count_least_examples(module)
    for phase, option in ((run.training, "batch_size"), (run.finetuning, "finetune_batch_size")):
        if phase and phase.batch < phase.workers * least:
            raise UsageError(
                f"A batch of {phase.batch:,} is too small for {phase.workers:,} parts of at least {least:,}. "
                f"Use a {flag(option)} of {phase.workers * least:,} or more, or fewer workers."
            )


def _compare_parts(run: ResolvedRun, module: nn.Module) -> ResolvedRun:
    """Return `run` with what a trial shows of the parts of its minibatches, if it may have to cut those."""
    parallel = run.config.parallel
    phase = cast(Phase[Supervision], run.training)
    plan = phase.plan
    splits = parallel.split_batches
    if not (is_checked() or (splits and (parallel.join or run.workers > 1))) or run.model.is_language_model:
        return run
    if any(p.is_meta for p in module.parameters()):
        return run
    size = min(run.training.batch // plan.accumulate, parallel.microbatch_size or run.training.batch)
    loss = run.user_objects.loss or LOSSES[plan.outputs]
    finding = compare_minibatches(module, loss, run.dataset.train, plan.counter, size)
    if finding.difference and not (parallel.join or is_checked()) and plan.accumulate < run.workers:
        raise UsageError(
            f"{finding.difference} So {flag('split_batches')} would change the result. Use a loss that is a mean over "
            f"its examples, or {flag('accumulate', run.workers)} so that each worker takes whole minibatches, or "
            f"remove {flag('split_batches')}."
        )
    return replace(run, training=replace(phase, plan=replace(plan, finding=finding)))


def _fit_model_to_data(
    config: Config, dataset: Dataset, user_objects: UserObjects
) -> tuple[Config, Dataset, nn.Module]:
    """Infer the model's sizes from the data, and convert the data to the model's input format.

    The returned module has the model's structure and shapes, and need not have weights.
    """
    description = config.model.description
    dataset = _drop_unusable_unlabeled(config, dataset).align_labels(description.outputs)
    config = resolve_units(_choose_outputs(config, dataset), dataset)
    config = config.with_options(model=str(resolve_model(description, dataset)))
    if not description.is_built_in:
        dataset = limit_trial_batch(dataset, config.training.batch_size)
    meta_model = build_for_shapes(user_objects.build, config.model, dataset)
    if not description.is_built_in:
        dataset = reshape_for_module(meta_model, dataset, FLOAT32)
    return config, dataset, meta_model


def _drop_unusable_unlabeled(config: Config, dataset: Dataset) -> Dataset:
    conflicts = {"partition": config.data.partition != SHUFFLED, "data_servers": config.parallel.data_servers}
    option = next((name for name, applies in conflicts.items() if applies), None)
    if dataset.unlabeled is None or option is None:
        return dataset
    notice(f"With {flag(option)}, pretraining cannot use the {len(dataset.unlabeled):,} rows without a target.")
    return replace(dataset, unlabeled=None)


def _apply_weights(config: Config, dataset: Dataset, meta_model: nn.Module, user_objects: UserObjects) -> Dataset:
    supervised = bool(dataset.outputs and (config.finetuning.finetune_epochs or not isinstance(meta_model, DBN)))
    class_weight = config.data.class_weight if user_objects.class_weight is None else user_objects.class_weight
    return apply_class_weights(dataset, class_weight, builtin_loss=supervised and user_objects.loss is None)


def _find_input_gain(config: Config, dataset: Dataset, module: nn.Module) -> float:
    """Return the factor by which a user's `module` scales large inputs for its first layer, or else 1."""
    train = dataset.train
    if not config.model.description.is_user_module or train.ids:
        return 1.0
    batch = train.take(trial_rows(train), next(module.parameters()).dtype)
    if batch.inputs or not batch.x.numel() or (largest := float(batch.x.abs().max())) <= MAX_INPUT_RMS:
        return 1.0
    return find_own_scaling(module, batch, largest, train.max_batch) or 1.0


def _choose_hyperparameters(config: Config, dataset: Dataset, meta_model: nn.Module, gain: float) -> Config:
    """Choose the learning rates, momenta and batch sizes that the user did not set, and log the choice.

    `gain` is the factor by which the model scales its inputs.
    """
    unlabeled = len(dataset.unlabeled or ())
    if isinstance(meta_model, DBN):
        dataset = dataset.for_pretraining
    partitions, variance = dataset.partitions, None
    if isinstance(meta_model, DBN) and ((rbm := meta_model.layers[0]).gaussian or GAUSSIAN in rbm.groups):
        variance = partitions.variance if partitions else mean_feature_variance(dataset.train)
        if rbm.groups:  # One-hot inputs lower the mean variance, but the Gaussian units still limit the rate.
            variance = max(variance, 1.0)
    offset = 0.0 if dataset.train.shape else partitions.offset if partitions else squared_mean_norm(dataset.train)
    resolved = resolve_defaults(
        config,
        dataset.examples,
        layerwise=isinstance(meta_model, DBN),
        unlabeled=unlabeled if isinstance(meta_model, DBN) else 0,
        variance=variance,
        parameters=_count_parameters(meta_model),
        offset=offset * gain**2,
    )
    if dataset.examples >= SMOKE_TEST_EXAMPLES and (message := describe_hyperparameters(config, resolved)):
        log_wrapped(message)
    return resolved


def _choose_threads(config: Config, meta_model: nn.Module, cores: int) -> int:
    batch = PhaseOptions.of(config.training).batch
    return config.parallel.threads or choose_thread_count(_count_parameters(meta_model), batch, cores)


def _count_parameters(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def accepts_any_scale(model: nn.Module) -> bool:
    """Return whether `model` has an embedding or a normalization, so that inputs of any magnitude may suit it."""
    return any(
        isinstance(part, _SCALE_INSENSITIVE_MODULES) or is_batch_or_instance_norm(part) for part in model.modules()
    )


def _warn_about_data(run: ResolvedRun, *, takes_large_inputs: bool) -> None:
    """Warn about properties of the dataset that would hurt training, such as very large feature values."""
    dataset = run.dataset
    if not takes_large_inputs:
        warn_large_inputs(dataset.train, dataset.name, "set the scale option to standard, or to minmax for images")
    warn_of_excess_workers(dataset.examples, run.config.parallel.batches_per_step, run.training.capabilities)
    if run.user_objects.loss is None:  # a user's loss may ignore classes on purpose
        if not (dataset.partitions or warn_if_regression(dataset)):
            warn_unseen_classes(dataset)
    elif dataset.train.labels is not None:
        warn_large_targets(dataset.train.labels, dataset.name)
    if run.data_servers and run.config.data.augment is None and not dataset.train.mapped:
        logger.info("data servers give almost no speed-up for in-memory data without --augment")


def _prepare_kernels(run: ResolvedRun, meta_model: nn.Module) -> ResolvedRun:
    """Choose the matmul backend, and compile the kernels that the run needs."""
    config, dataset = run.config, run.dataset
    plain_softmax = run.user_objects.loss is None and run.outputs == "softmax" and dataset.train.weights is None
    fused, batch = plain_softmax and run.model_parallel_size == 1, PhaseOptions.of(config.training).batch
    with _announce_compiling():
        numerics = resolve_matmul(run.numerics, meta_model, dataset.examples, batch, fused=fused)
        if not is_building_on_meta():
            with numerics.activate():
                augments = config.data.augment is not None
                warm_up(config.training.precision, augmented=augments, only=_list_needed_kernels(run, meta_model))
    if config.run.verbose and numerics.device.type == "cpu":
        logger.info(f"matmul backend: {numerics.matmul}")
    return replace(run, config=config.with_options(matmul=numerics.matmul), numerics=numerics)


def _partition_by_class(run: ResolvedRun) -> Dataset | None:
    """Return the dataset reordered so that classes are distributed across workers as `--partition` specifies.

    Return None if the workers get random shards.
    """
    dataset, train, partition = run.dataset, run.dataset.train, run.config.data.partition
    if partition == SHUFFLED:
        return None
    if isinstance(train, LazyExamples) or train.labels is None or not dataset.classes or dataset.partitions:
        raise UsageError(
            f"{flag('partition')} {partition} distributes the examples by class, so it requires the complete dataset "
            f"with class labels, in arrays or a file. Remove {flag('partition')}."
        )
    if not run.training.capabilities.prefetchable or run.config["balance"]:
        raise UsageError(
            f"{flag('partition')} {partition} requires each worker to train on a fixed shard of the data, but this "
            f"run's strategy or {flag('balance')} assigns examples to workers itself. Remove {flag('partition')}."
        )
    uniform = run.config.parallel.dirichlet_prior == "uniform"
    strategy = run.training.plan.strategy
    workers = strategy.as_workers if isinstance(strategy, OneProcess) else run.workers
    order = order_for_partition(train.labels, partition, workers, run.seed, uniform_prior=uniform)
    return replace(dataset, train=train.subset(order))


def _list_needed_kernels(run: ResolvedRun, network: nn.Module) -> set[str]:
    """Return the names of the kernels that `warm_up` must compile for the run."""
    train = run.dataset.train
    input_kernels = {"bytes"} if train.features.dtype == torch.uint8 else set()
    if run.numerics.device.type != "cpu":
        return input_kernels
    if isinstance(network, DBN):
        options = run.config.training
        chains = options.persistent or options.gibbs_steps > 1 or options.draw
        return (
            input_kernels | {"chains" if chains else options.pretraining} | ({"sigmoid"} if run.finetuning else set())
        )
    if run.model.is_convolutional:
        return input_kernels | {"pictures"}
    return input_kernels | {name for name, kind in ACTIVATION_MODULES.items() if kind is find_fused_activation(network)}


def _choose_outputs(config: Config, dataset: Dataset) -> Config:
    """Return `config` with linear outputs if the dataset has regression targets. Raise if the options conflict."""
    outputs = config.model.outputs
    if dataset.targets and outputs != "logistic":
        return config.with_options(outputs="linear")
    if dataset.targets or config.load_arguments["problem"] == "regression" or outputs == "linear":
        raise UsageError(
            "The options and the data disagree on whether this is a regression. Regression requires "
            f"{flag('outputs', 'linear')} and numeric targets in arrays or a file. Check the targets, "
            f"{flag('outputs')} and {flag('problem')}."
        )
    return config


def _plan_run(
    config: Config, dataset: Dataset, user_objects: UserObjects, threads: int, *, layerwise: bool
) -> ResolvedRun:
    """Validate `config` and return the `ResolvedRun`, with its plans for training and fine-tuning.

    All defaults in `config` must have been filled in.
    """
    options, kind = PhaseOptions.of(config.training), config.model.description.kind
    first_dataset = dataset.for_pretraining if layerwise else dataset
    examples = first_dataset.examples
    if config.run.tensorboard and may_publish():
        check_tensorboard()
    if config.run.track and may_publish():
        check_tracker(config.run.track)
    check_sharding(examples, config.parallel.batches_per_step, options.batch)
    _check_accumulated(options, examples // config.parallel.batches_per_step)
    training = (
        plans.plan_pretraining(config, user_objects.strategy)
        if layerwise
        else plans.plan_training(config, user_objects.strategy)
    )
    check_resolved_config(config, training.plan.strategy)
    _check_schedule_in_steps(training)
    augment_training_set(dataset, config.data.augmentation, config.training.seed)  # rejects data that are not images
    if kind == "dbn" and config.model.units in ("bernoulli", "potts"):
        check_unit_interval(first_dataset.train, dataset.name)
    wants_finetuning = config.finetuning.finetune_epochs and dataset.outputs
    finetuning = _plan_finetuning(config, dataset.examples, user_objects) if layerwise and wants_finetuning else None
    if finetuning is None and (strategy_name := config.finetuning.finetune_strategy):
        raise UsageError(
            f"{flag('finetune_strategy')} {strategy_name} has no effect, because fine-tuning requires a dbn model, "
            f"labels and {flag('finetune_epochs')} of at least 1. Remove {flag('finetune_strategy')}."
        )
    return ResolvedRun(
        config, dataset, user_objects, config.layout.hosting, threads, config.training.numerics, training, finetuning
    )


def _check_schedule_in_steps(phase: Phase[Any]) -> None:
    rule, strategy = rule_of(phase.plan.strategy), phase.capabilities
    if rule and rule.is_per_update and (strategy.asynchronous or strategy.parts is not None):
        raise UsageError(
            "A learning rate schedule in steps requires workers that take their steps together, which "
            f"{strategy.name or type(phase.plan.strategy).__name__} does not have. Use a schedule in epochs, or a "
            "strategy such as allreduce."
        )


def _check_one_hot(groups: tuple[int, ...], dataset: Dataset) -> None:
    if not all(is_valid_one_hot(groups, batch.x).all() for batch in dataset.train.chunks()):
        raise UsageError(
            f"Potts units require each row to be one-hot within every group, but {dataset.name} has rows that are not. "
            f"Check that {flag('groups')} matches the data, and that no column has more than {MAX_CATEGORIES} "
            "categories."
        )


def _check_accumulated(options: PhaseOptions, shard_size: int) -> None:
    """Raise unless `--accumulate` is between 1 and the number of minibatches in a worker's shard."""
    max_batches = max(1, shard_size // options.batch)
    if not 1 <= options.accumulate <= max_batches:
        raise UsageError(
            f"{flag('accumulate')} must be between 1 and {max_batches}, but got {options.accumulate}. Each worker has "
            f"{shard_size:,} examples, in minibatches of {options.batch}."
        )


def _plan_finetuning(config: Config, examples: int, user_objects: UserObjects) -> Phase[Supervision]:
    options = PhaseOptions.of(config.finetuning)
    check_sharding(examples, min(config.finetuning_workers, config.parallel.batches_per_step), options.batch)
    phase = plans.plan_finetuning(config, user_objects.strategy)
    options.check_momentum()
    if config.parallel.join is not None:
        describe_strategy(with_period(phase.plan.strategy, 1), "join")
        if config.finetuning.finetune_workers == "one":
            notice(
                f"All sites of a job fine-tune, so {flag('finetune_workers', 'one')} has no effect, even in a preset."
            )
    # Reject an invalid dropout probability now, and not after hours of pretraining.
    mlp([1, 1], dropout=config.finetuning.finetune_dropout, generator=torch.Generator())
    return phase


def _check_smallest_batch(run: ResolvedRun, network: nn.Module) -> None:
    """Raise if training would produce a batch of one example that the user's network cannot handle."""
    n, workers, accumulate = run.dataset.examples, run.config.parallel.batches_per_step, run.training.plan.accumulate

    def avoids_single_examples(size: int) -> bool:
        return smallest_batch(n, workers, size * accumulate) // accumulate // run.config.parallel.microbatches > 1

    batch = run.training.batch // accumulate
    if avoids_single_examples(batch):
        return
    larger = next(
        (size for size in range(batch + 1, n // workers // accumulate + 1) if avoids_single_examples(size)), None
    )
    remedy = f"use {flag('batch_size')} {larger}" if larger else "use fewer workers or more data"
    check_single_example(run.model.name, network, run.dataset, remedy, run.user_objects.loss)


def compile_all_kernels(precision: Precision, *, augmented: bool = False) -> None:
    """Compile all kernels, and log a message if compilation is slow."""
    with _announce_compiling():
        warm_up(precision, augmented=augmented)


def _announce_compiling() -> AbstractContextManager[None]:
    return logging_after(COMPILE_NOTICE_SECONDS, lambda: "compiling kernels for this CPU (cached for later runs) …")
