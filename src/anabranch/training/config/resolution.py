"""Resolution of the options that a user left unset, with the heuristics in `anabranch.training.config.defaults`."""

import math
from dataclasses import replace
from typing import Any

from anabranch.backup import is_object_store
from anabranch.errors import flag
from anabranch.strategies.registry.catalogue import CATALOGUE, find
from anabranch.strategies.registry.declaration import AUTO
from anabranch.training.config.defaults import (
    DEFAULT_BATCH_SIZE,
    FEW_STEPS,
    SHORT_RUN_FINETUNE_RATE,
    SHORT_RUN_LARGE_STD,
    SHORT_RUN_STD,
    SMALL_MODULE,
    TABLE_MLP_SIZES,
    TARGET_EPOCH_STEPS,
    Heuristics,
    RBMHeuristics,
    default_batch_size,
)
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config, FineTuningOptions, ModelOptions, ParallelOptions, TrainingOptions
from anabranch.training.config.tables import ReplacedOptimizer
from anabranch.utils.fields import DefaultFloat, DefaultStr
from anabranch.utils.formatting import format_count
from anabranch.utils.status import log_wrapped

SITE_CHECKPOINT_SECONDS = 300
_BUCKET_CHECKPOINT_SECONDS = 60
"""The default interval of a site. The other sites have the job's state too."""

SHORT_RUN_STRATEGY = "allreduce"


def with_site_strategy(config: Config) -> Config:
    """Return `config` with auto, if it is a site that has named no strategy and cannot train with the default one."""
    parallel = config.parallel
    if parallel.join is None or not isinstance(parallel.strategy, DefaultStr):
        return config
    options = parallel.explicit_strategy_options().keys()
    suits_default = "every" in options and options <= find(parallel.strategy).takes.keys()
    return config if suits_default or not options <= find(AUTO).takes.keys() else config.with_options(strategy=AUTO)


def resolve_strategy(config: Config, examples: int) -> Config:
    """Return `config` with allreduce, if the default strategy would synchronize the workers only at the end.

    `examples` is the number of training examples over all workers.
    """
    parallel, training, model = config.parallel, config.training, config.model.description
    if not isinstance(parallel.strategy, DefaultStr):
        return config
    config = config.with_options(strategy=str(parallel.strategy))
    if not 1 < parallel.workers <= examples or parallel.join is not None or model.kind == "dbn":
        return config
    if not parallel.explicit_strategy_options().keys() <= set(CATALOGUE[SHORT_RUN_STRATEGY].takes):  # such as `every`
        return config
    if parallel.split_batches:  # It gives the result of one worker.
        return config.with_options(strategy=SHORT_RUN_STRATEGY)
    batch = max(1, PhaseOptions.of(resolve_defaults(config, examples).training).batch * training.accumulate)
    steps_per_epoch = math.ceil(math.ceil(examples / parallel.workers) / batch)
    is_one_pass = model.is_language_model and training.epoch_limit == 1
    if not is_one_pass and (training.max_steps is None or training.max_steps > steps_per_epoch):
        return config
    message = (
        f"Using {SHORT_RUN_STRATEGY}, because training ends within its first epoch, and averaging would synchronize "
        f"the workers only once. For local steps, pass {flag('every', 16)}."
    )
    log_wrapped(message)
    return config.with_options(strategy=SHORT_RUN_STRATEGY)


def resolve_defaults(
    config: Config,
    examples: int,
    *,
    layerwise: bool | None = None,
    variance: float | None = None,
    offset: float = 0.0,
    parameters: int | None = None,
    unlabeled: int = 0,
) -> Config:
    """Return `config` with default values for its unset hyperparameters and validation fraction.

    Args:
        config: Options of the run.
        examples: Number of training examples over all workers.
        layerwise: Whether a DBN is trained layer by layer. Default: inferred from the `model` option.
        variance: Variance of the features, if the visible units are Gaussian.
        offset: Squared norm of the mean example, if the network takes flat inputs.
        parameters: Number of model parameters, if known.
        unlabeled: Number of the `examples` that have no label, and are not used for fine-tuning.
    """
    if layerwise is None:
        layerwise = config.model.description.kind == "dbn"
    if config.data.partition.startswith("dirichlet") and config.parallel.dirichlet_prior is None:
        config = config.with_options(dirichlet_prior="frequencies")  # Stored, because runs without it load as uniform.
    workers = config.parallel.batches_per_step
    if config.training.batch_size is None and (limit := config.model.description.max_default_batch):
        config = config.with_options(batch_size=min(limit, default_batch_size(examples, workers)))
    labeled = examples - unlabeled
    if (site := config.parallel.site) is not None:  # The defaults should suit the job, not its one site.
        _, parts = parse_site_part(site) or (0, 1)
        workers = parts if parts > 1 else config.parallel.min_sites or 1
        if config.parallel.split_batches:  # The job has the recipe of its first site alone.
            workers = 1
            config = config.with_options(order_site=config.parallel.order_site or site)
        examples = examples * workers // parts
        labeled = labeled * workers // parts
        if isinstance(config.run.checkpoint_seconds, DefaultFloat):
            config = config.with_options(checkpoint_seconds=float(SITE_CHECKPOINT_SECONDS))
    if is_object_store(config.run.backup or "") and isinstance(config.run.checkpoint_seconds, DefaultFloat):
        # A bucket may keep and bill each deleted backup for days.
        config = config.with_options(checkpoint_seconds=float(_BUCKET_CHECKPOINT_SECONDS))
    entry = config.capabilities()
    if config["carry"]:  # It has no outer momentum by default.
        entry = replace(entry, gain=1 / (1 - min(config["outer_momentum"] or 0, 0.9)))
    common_arguments = entry, workers, examples
    if layerwise:
        units = config.model.units
        heuristics: Heuristics = RBMHeuristics(
            *common_arguments,
            persistent=config.training.persistent,
            variance=variance,
            served=config.layout.servers > 0,
            learns_variance=units == "learnt-gaussian" or (units == "mixed" and variance is not None),
        )
    else:
        model = config.model.description
        sigmoid = model.has_activation_option and config.model.activation == "sigmoid"
        small = not model.is_built_in and parameters is not None and parameters < SMALL_MODULE
        has_target = bool(config.data.target)
        is_table_mlp = has_target and not sigmoid and model.sizes[1:-1] == TABLE_MLP_SIZES
        is_regression = config.model.outputs == "linear"
        # Filters see small patches of an image, so the offset of the full input does not matter to them.
        heuristics = Heuristics(
            *common_arguments,
            0.0 if model.is_convolutional else offset,
            model.is_convolutional,
            sigmoid=sigmoid,
            small_module=small,
            table_epochs=config.training.epoch_limit if is_table_mlp and is_regression else None,
        )
    is_short_run = (
        layerwise and config.training.epochs * max(TARGET_EPOCH_STEPS, examples // DEFAULT_BATCH_SIZE) < FEW_STEPS
    )
    return replace(
        config,
        data=replace(config.data, validation_fraction=config.monitored_fraction or config.data.validation_fraction),
        model=_resolve_initial_std(config, heuristics) if is_short_run else config.model,
        parallel=_resolve_strategy_options(config, heuristics),
        training=_resolve_training(config, heuristics),
        finetuning=_resolve_finetuning(
            config,
            labeled,
            workers if site or workers == 1 else config.finetuning_workers,
            layerwise=layerwise,
            few=is_short_run,
        ),
    )


def _resolve_training(config: Config, heuristics: Heuristics) -> TrainingOptions:
    """Return the training options with default values for the unset hyperparameters."""
    phase = PhaseOptions.of(config.training)
    if _uses_heuristics(config, phase):
        return phase.with_heuristic_defaults(heuristics).apply_to(config.training)
    arguments = config.capabilities(), heuristics.workers, heuristics.examples
    return phase.with_fixed_defaults(*arguments).apply_to(config.training)


def _resolve_initial_std(config: Config, heuristics: Heuristics) -> ModelOptions:
    """Return the model options with larger initial weights by default, which helps a DBN in a short run."""
    if not (
        isinstance(config.model.initial_std, DefaultFloat)
        and _uses_heuristics(config, PhaseOptions.of(config.training))
    ):
        return config.model
    use_large_std = config.training.persistent or heuristics.learns_slowly or not heuristics.entry.ruled
    return replace(config.model, initial_std=SHORT_RUN_LARGE_STD if use_large_std else SHORT_RUN_STD)


def _resolve_strategy_options(config: Config, heuristics: Heuristics) -> ParallelOptions:
    """Return `config.parallel` with heuristic defaults for the strategy's options.

    The options are unchanged if fine-tuning uses a different strategy.
    """
    options = config.parallel
    if config.finetuning_strategy != options.strategy or not _uses_heuristics(config, PhaseOptions.of(config.training)):
        return options
    chosen: dict[str, Any] = heuristics.choose_strategy_options(
        config.training.epochs, options.explicit_strategy_options()
    )
    return replace(options, **chosen)


def _resolve_finetuning(
    config: Config, examples: int, workers: int, *, layerwise: bool, few: bool
) -> FineTuningOptions:
    """Return the fine-tuning options with default values for the unset hyperparameters."""
    phase = PhaseOptions.of(config.finetuning)
    strategy = config.capabilities(config.finetuning_strategy)
    if not (layerwise and _uses_heuristics(config, phase)):
        return phase.with_fixed_defaults(strategy, workers, examples).apply_to(config.finetuning)
    heuristics = Heuristics(strategy, workers, examples, pretrained=True)
    if few and not heuristics.learns_slowly and isinstance(phase.learning_rate, DefaultFloat):
        phase = replace(phase, learning_rate=DefaultFloat(SHORT_RUN_FINETUNE_RATE))
    return phase.with_heuristic_defaults(heuristics).apply_to(config.finetuning)


def describe_hyperparameters(config: Config, resolved: Config) -> str:
    """Return a log line with the automatically chosen training hyperparameters, or "" if there are none.

    Fine-tuning hyperparameters are not included.

    The first argument holds the user's options, and the second the same config with its defaults resolved.
    """
    options, workers = PhaseOptions.of(resolved.training), resolved.parallel.batches_per_step
    if not (
        isinstance(config.training.learning_rate, DefaultFloat)
        and _uses_heuristics(config, PhaseOptions.of(config.training))
    ):
        return ""
    optimizer_values = {"lr": options.learning_rate, "momentum": options.momentum, "batch": options.batch}
    chosen: dict[str, Any] = optimizer_values | {"clip": options.clip_norm} if resolved.capabilities().ruled else {}
    user_options = config.parallel.explicit_strategy_options()
    chosen |= {
        name.replace("_", " "): value
        for name, value in resolved.parallel.explicit_strategy_options().items()
        if name not in user_options
    }
    summary = ", ".join(f"{name} {str(value).removesuffix('.0')}" for name, value in chosen.items() if value)
    optimizer = resolved.training.optimizer
    if "lr" in chosen and optimizer != "sgd" and not isinstance(optimizer, ReplacedOptimizer):
        summary = f"{optimizer}, {summary}"
    strategy = resolved.parallel.strategy
    if resolved.parallel.keeps_exact:  # The job has the recipe of one machine, and the user has named no strategy.
        return summary and f"hyperparameters: {summary}"
    if resolved.parallel.site is not None:
        return summary and f"hyperparameters for {strategy} across sites: {summary}"
    is_default = workers == 1 and strategy == Config().parallel.strategy
    scope = "" if is_default else f" for {strategy} with {format_count(workers, 'worker')}"
    return summary and f"hyperparameters{scope}: {summary}"


def with_default_scale(config: Config) -> Config:
    """Return `config` with feature standardization enabled by default if the RBM has Gaussian visible units.

    A scaling that the user chose is kept.
    """
    needs_scaling = config.model.units.endswith("gaussian") and config.data.scale == "auto"
    if not (needs_scaling and _uses_heuristics(config, PhaseOptions.of(config.training))):
        return config
    return config.with_options(scale="standard")


def get_defaults_mode(config: Config) -> str:
    """Return "suited" or "plain", whichever the option `defaults` means for the training of `config`."""
    return "suited" if _uses_heuristics(config, PhaseOptions.of(config.training)) else "plain"


def resolve_epoch_steps(config: Config, examples: int, unlabeled: int = 0) -> Config:
    """Return `config` without the job's lengths of an epoch, if a site with that many `examples` has the same.

    A DBN's pretraining also reads some `unlabeled` ones.
    """
    numbers, parts = parse_site_part(config.parallel.site or "") or (range(1), 1)
    for option, phase, count in (
        ("epoch_steps", PhaseOptions.of(config.training), examples + unlabeled),
        ("finetune_epoch_steps", PhaseOptions.of(config.finetuning), examples),
    ):
        own_steps = math.ceil(math.ceil(count / parts) / max(1, phase.batch * phase.accumulate))
        if len(numbers) == 1 and own_steps == phase.epoch_steps:
            config = config.with_options(**{option: None})
    if config.training.epoch_steps and config.training.epoch_limit:
        epochs = format_count(config.training.epochs, "epoch")
        log_wrapped(
            f"This site has other data or batches than the first ({examples:,} examples and "
            f"--batch-size {config['batch_size']} here), and takes the steps of that site's {epochs}."
        )
    return config


def _uses_heuristics(config: Config, phase: PhaseOptions) -> bool:
    """Return whether default hyperparameters are chosen by heuristics instead of being fixed values.

    `phase` holds the options of either training or fine-tuning.
    """
    mode = config.training.defaults
    return mode == "suited" or (mode == "auto" and isinstance(phase.learning_rate, DefaultFloat))
