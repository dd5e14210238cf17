"""Validation of the objects passed to `fit`, and their conversion to a run's configuration and dataset."""

import dataclasses
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from anabranch.api.module import bundle_with_loss, converted_in_place, make_replicas
from anabranch.api.run_directory import LegacyBehavior, infer_legacy_behavior, warn_broadcast_targets
from anabranch.api.targets import align_targets
from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESS_BACKENDS
from anabranch.comm.tensors import all_gather_object
from anabranch.data import DataRecord, Dataset, Source, as_dataset
from anabranch.data.division import FindIds
from anabranch.data.lazy.lazy_dataset import ArraySource, LazyArray
from anabranch.data.magnitude import MAX_INPUT_RMS
from anabranch.data.program.loader import batch_size_of
from anabranch.data.tensors import Array
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.models.state import preserving
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.measures import Metric
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.simulation.cluster import Cluster, load_cluster
from anabranch.strategies import Strategy
from anabranch.strategies.catalogue import UserStrategy, check_is_strategy, inspect_strategy
from anabranch.strategies.declaration import capabilities_of, rule_of
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX, ModelDescription
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.resolution import with_default_scale
from anabranch.training.config.schema import Config, group_options
from anabranch.training.config.tables import apply_tables, with_model_defaults
from anabranch.training.data import log_dataset, make_config_id_finder, with_validation
from anabranch.training.input_types import InputTrace, make_id_finder
from anabranch.training.model_checks import check_user_module, limit_trial_batch, reshape_for_module
from anabranch.training.partitions import (
    check_one_worker_per_process,
    check_partitioned,
    pool_partitions,
    with_partition_info,
)
from anabranch.training.plans import strategy_factory
from anabranch.training.resolve import SCALE_INSENSITIVE_MODULES, resolve
from anabranch.training.run import ResolvedRun, UserObjects
from anabranch.training.run_directory import RunDirectory
from anabranch.types import Batch
from anabranch.utils.notices import notice

_SAMPLE_ROWS = 100  # rows that are inspected to decide whether integer features need scaling


def needs_integer_scaling(module: nn.Module, x: Array, batch_size: int | None = None) -> bool:
    """Return whether the integer features `x` should be scaled to [0, 1] before they are fed to `module`.

    They are left unscaled if the module uses them as ids, as an embedding does, or if it can learn from inputs of any
    magnitude. A notice tells the user when they are scaled.
    """
    if any(isinstance(submodule, SCALE_INSENSITIVE_MODULES) for submodule in module.modules()):
        return False
    rows = np.linspace(0, len(x) - 1, min(_SAMPLE_ROWS, len(x))).astype(np.int64)
    if isinstance(x, LazyArray) and not isinstance(x.source, ArraySource):
        return False  # these examples are read again in every epoch and may then have any values
    sample = x.source.read(rows, 0).args[0] if isinstance(x, LazyArray) else x[rows]
    if not sample.size or sample.min() < 0 or float(np.square(sample, dtype=np.float64).mean()) <= MAX_INPUT_RMS**2:
        return False
    parameter = next(module.parameters(), torch.empty(0))
    batch = torch.from_numpy(sample[:2].astype(np.float64)).to(parameter)
    trace = InputTrace(module, Batch(batch), batch_size)
    if trace.failed or trace.made_integers or trace.uses_ids:
        return False
    notice(
        f"The features are integers as large as {sample.max():,}, which train poorly, so they are scaled to [0, 1]. "
        "Scale the inputs of the trained module in the same way, or pass scale='none' to disable scaling."
    )
    return True


@dataclass(frozen=True)
class FitInputs:
    """The arguments of `fit` that are Python objects, such as the model and data, and do not fit in a `Config`.

    Attributes:
        model: A module, or the name of a model.
        data: Training data.
        test: Test data.
        loss: Loss to use instead of cross-entropy.
        cache: Whether the items of a torch `Dataset` are read once instead of in every epoch.
        steps_per_epoch: Minibatches per worker in an epoch of an `IterableDataset`.
        legacy: Behavior of an earlier release that a resumed run must keep.
        metrics: Additional test metrics by name.
        partitioned: Whether each rank passes only its own shard of the data.
        weights: Sample weights, unless they were passed as a column name.
        data_note: Stored dataset fingerprint and preprocessing of the run that is resumed.
        strategy: Strategy object or class, or None if the strategy was passed by name.
        class_weight: Weight of each class, unless the weights were passed as a string.
    """

    model: nn.Module | str
    data: Source
    test: Source | None = None
    loss: Loss | None = None
    cache: bool = False
    steps_per_epoch: int | None = None
    legacy: LegacyBehavior = field(default_factory=LegacyBehavior)
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    partitioned: bool = False
    weights: object = None
    data_note: DataRecord | None = None
    strategy: UserStrategy | None = None
    class_weight: Mapping[Any, float] | None = None

    def __post_init__(self) -> None:
        if self.loss is not None and isinstance(self.model, str | DBN):
            raise UsageError(
                "A custom loss cannot be used with a named model or a DBN, which have built-in losses. Remove loss, or "
                "pass your own torch.nn.Module."
            )
        if self.loss is not None and not callable(self.loss):
            raise UsageError(
                f"loss must be callable, got {self.loss!r}. Pass a function such as torch.nn.functional.mse_loss."
            )
        metrics: Mapping[str, object] = self.metrics
        if invalid := next((name for name, metric in metrics.items() if not callable(metric)), None):
            raise UsageError(
                f"The metric {invalid} is not callable. Pass a function that maps (outputs, targets) to a number."
            )
        if not isinstance(self.model, str | nn.Module):
            raise UsageError(
                f"Unsupported model type {type(self.model).__name__}. Pass a torch.nn.Module or a model name such as "
                "'mlp:784-500-10'."
            )

    def to_options(self) -> dict[str, Any]:
        """Return the config.toml options that describe the model and data passed to `fit`."""
        data = self.data if isinstance(self.data, str) else f"{PYTHON_OBJECT_PREFIX}{type(self.data).__name__}"
        model: dict[str, Any] = {"model": self.model}
        if isinstance(self.model, DBN):
            description = ModelDescription("dbn", tuple(self.model.sizes))
            model = {"model": str(description), "units": self.model.layers[0].units}
            model["groups"] = ",".join(map(str, self.model.layers[0].groups)) or None
        elif isinstance(self.model, nn.Module):
            model = {"model": str(ModelDescription("object", name=type(self.model).__name__))}
        return {"data": data, **model}

    def load(self, config: Config, comm: Communicator | None = None) -> tuple[Dataset, UserObjects]:
        """Load the dataset and check that the module can train on it.

        Return the dataset together with the Python objects that the trainer needs.

        Pass `comm` only if each of its ranks has its own shard of the data. The call is then collective.
        """
        batch_size = config.training.batch_size
        dataset, shape = as_dataset(
            self.data,
            self.test,
            regression=self.loss is not None,
            **config.load_arguments,
            binarise=config.data.binarise,
            weights=self.weights,
            scale=config.data.scale,
            own_module=self.module is not None and not isinstance(self.model, DBN),
            reload_each_epoch=not self.cache,
            length=self._compute_epoch_length(config, 1 if comm else config.parallel.workers),
            pool=None if comm is None else partial(pool_partitions, comm),
            dtype=config.training.feature_dtype,
            as_pictures=partial(self._needs_scaling, batch_size),
            find_ids=self._make_id_finder(config, comm),
        )
        if not config.model.description.is_built_in:
            if test_batch_size := batch_size_of(self.test):
                test = dataclasses.replace(dataset.test, max_batch=test_batch_size)
                dataset = dataclasses.replace(dataset, test=test)
            dataset = limit_trial_batch(dataset, batch_size)
        if self.module is None:
            return dataset, UserObjects()
        module, name, has_copies = self.module, type(self.model).__name__, _count_local_replicas(config) > 1
        if isinstance(self.model, DBN):
            return dataset, UserObjects(lambda *_: module)
        trial_module, loss = make_replicas(module, self.loss, 1 + has_copies)[-1]
        dataset = (
            reshape_for_module(trial_module, dataset, _get_numerics(config))
            if shape is None
            else dataset.with_shape(shape)
        )
        if (
            aligned_dataset := align_targets(dataset, trial_module, loss, _get_numerics(config))
        ) is not dataset and self.legacy.class_targets:
            warn_broadcast_targets()
        else:
            dataset = aligned_dataset
        sharing = None if config.layout.span == 1 else "split" if config.layout.parts is None else "parts"
        classifies = check_user_module(
            name, trial_module, dataset, _get_numerics(config), loss, module if has_copies else None, sharing
        )
        return dataset, UserObjects(lambda *_: module, self.loss, classifies)

    def _needs_scaling(self, batch_size: int | None, x: Array) -> bool:
        if self.data_note and self.data_note.preparation:
            return not self.data_note.preparation.scaling.changes_nothing
        return self.module is not None and needs_integer_scaling(self.module, x, batch_size)

    def _make_id_finder(self, config: Config, comm: Communicator | None) -> FindIds | None:
        if isinstance(self.model, DBN):
            return None
        if (module := self.module) is None:
            find = make_config_id_finder(config, self.data_note)
        else:
            find = make_id_finder(lambda: module, config.training.batch_size, self.data_note, config.data.scale)
        if comm is None or find is None:
            return find
        # The ranks' partitions may be stored in different dtypes, but all ranks must prepare them alike.
        return lambda *part: max(
            all_gather_object(comm, find(*part)), key=lambda ids: (ids is not None, ids == "int64")
        )

    def _compute_epoch_length(self, config: Config, workers: int) -> int | None:
        """Return the total number of examples that the workers read per epoch from an `IterableDataset`, or None."""
        stream = self.data.dataset if isinstance(self.data, DataLoader) else self.data
        if self.steps_per_epoch is None:
            return None
        if not isinstance(stream, IterableDataset):
            raise UsageError(
                "steps_per_epoch applies only to an IterableDataset, but this data has a length. Remove "
                "steps_per_epoch."
            )
        if self.steps_per_epoch < 1:
            raise UsageError(f"steps_per_epoch must be at least 1, got {self.steps_per_epoch}.")
        if config.training.batch_size is None:
            raise UsageError(
                f"Cannot choose a batch size for an IterableDataset, which has no length. Pass {flag('batch_size')}."
            )
        return self.steps_per_epoch * config.training.batch_size * workers

    @property
    def name(self) -> str:
        """The model name, or "" if the model was passed as a module."""
        return self.model if isinstance(self.model, str) else ""

    @cached_property
    def module(self) -> nn.Module | None:
        """The module to train, or None if the model was given by name.

        If the loss has trainable parameters, the module is bundled with it.
        """
        if isinstance(self.model, str):
            return None
        return self.model if self.legacy.frozen_loss else bundle_with_loss(self.model, self.loss)

    def for_resuming(self, folder: RunDirectory) -> "FitInputs":
        """Return a copy of these inputs that is set up to resume the run in `folder`.

        The copy uses that run's stored preprocessing, and the behavior of the release that started it.
        """
        begun = self.legacy if isinstance(self.model, str) else infer_legacy_behavior(folder, self.model)
        return dataclasses.replace(self, legacy=begun, data_note=folder.read_data_record())

    @contextmanager
    def converted_for_training(self, config: Config) -> Iterator[None]:
        """Temporarily convert the user's module to the run's dtype and device."""
        if self.module is None:
            yield
            return
        with converted_in_place(self.module, self.loss, _get_numerics(config)):
            yield


def _get_numerics(config: Config) -> Numerics:
    """Return the dtype and device settings in which the user's module is checked and trained.

    "auto" is treated as float32, because the weights are float32 whichever precision it selects later.
    """
    training = config.training
    return dataclasses.replace(FLOAT32, device=training.torch_device) if training.dtype == "auto" else training.numerics


def build_fit_config(inputs: FitInputs, options: dict[str, Any]) -> Config:
    """Build and validate the `Config` for the arguments of `fit`. Options that are None keep their defaults."""
    tables = group_options(
        {name: value for name, value in (options | inputs.to_options()).items() if value is not None}
    )
    config = apply_tables(with_model_defaults(Config(), inputs.name, options["target"]), tables, "fit")
    if inputs.strategy is not None:
        config = dataclasses.replace(config, user_strategy=inspect_strategy(inputs.strategy))
    config = with_default_scale(config) if inputs.name else config
    PhaseOptions.of(config.training).check_momentum()
    if config.data.validation_fraction and not config.monitored_fraction:
        raise UsageError(
            f"{flag('validation_fraction')} requires {flag('patience')} or {flag('keep', 'best')}. Without either, "
            "the validation set would be unused. Add one of them, or pass the held-out examples as the test argument."
        )
    if inputs.strategy is not None:
        _make_trial_strategy(config, inputs)  # rejects invalid strategy options before any data is loaded
    return config


def _make_trial_strategy(config: Config, inputs: FitInputs) -> Strategy:
    """Create a throwaway instance of the training strategy, for checking the options before the data is loaded.

    The run's actual optimizer settings depend on the data.
    """
    return strategy_factory(config, config.parallel.strategy, DEFAULT_RULE, inputs.strategy)()


def load_fit_data(config: Config, inputs: FitInputs, comm: Communicator | None = None) -> tuple[Dataset, UserObjects]:
    """Load the data passed to `fit`, and hold out a validation set if the run needs one.

    Pass `comm` only if each of its ranks has its own shard of the data. The call is then collective.
    """
    if comm:
        check_one_worker_per_process(config.layout.ranks, comm)
        check_partitioned(_make_trial_strategy(config, inputs), config.layout.span)
    # Loading calls the loss on a trial batch, which must not change the state of a loss module.
    with preserving(inputs.loss) if isinstance(inputs.loss, nn.Module) else nullcontext():
        dataset, user_objects = inputs.load(config, comm)
    log_dataset(dataset)
    dataset = with_validation(dataset, config)
    return (with_partition_info(dataset, comm) if comm else dataset), user_objects


def resolve_fit_run(config: Config, inputs: FitInputs, dataset: Dataset, parts: UserObjects, cores: int) -> ResolvedRun:
    """Fill in the automatic settings of `fit`, and return a `ResolvedRun` that is ready for training.

    The user's module is copied for the other workers in this process.
    """
    parts = dataclasses.replace(
        parts, metrics=inputs.metrics, strategy=inputs.strategy, class_weight=inputs.class_weight
    )
    run = resolve(config, dataset, cores, parts)
    if inputs.module is None or (count := _count_local_replicas(run.config)) == 1:
        return run
    return dataclasses.replace(
        run, user_objects=dataclasses.replace(parts, replicas=make_replicas(inputs.module, inputs.loss, count))
    )


def _count_local_replicas(config: Config) -> int:
    """Return the largest number of ranks that run in one process. Each needs its own copy of the module."""
    return -(-config.layout.ranks // (config.layout.processes if config.parallel.world in PROCESS_BACKENDS else 1))


def as_cluster(cluster: object) -> Cluster | None:
    """Convert the `cluster` argument of `fit` (a name, a path, a `Cluster` or None) to a `Cluster` or None."""
    if cluster is None or isinstance(cluster, Cluster):
        return cluster
    if not isinstance(cluster, str | Path):
        kind = type(cluster).__name__
        raise UsageError(
            f"Unsupported cluster type {kind}. Pass a name such as 'ethernet-1g', a .toml file or a Cluster."
        )
    return load_cluster(str(cluster))


StrategyLike = str | UserStrategy
"""A strategy name, an object with its own optimizer settings, or a class that gets them from the arguments of `fit`."""

_RULE_OPTIONS = ("optimizer", "learning_rate", "momentum", "schedule", "warm_up", "clip_norm", "decay", "weight_decay")


def describe_strategy(strategy: StrategyLike, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config.toml entries that describe `strategy`, which is a name, a class or an object.

    For a strategy object they include its optimizer settings and parameter placement. An object is rejected if the
    `options` of `fit` contain optimizer settings too.
    """
    if isinstance(strategy, str):
        return {"strategy": strategy}
    if isinstance(strategy, type):
        return {"strategy": f"{PYTHON_OBJECT_PREFIX}{strategy.__name__}"}
    if ignored := [name for name in _RULE_OPTIONS if options[name] is not None]:
        raise UsageError(
            f"{' and '.join(ignored)} cannot be combined with a strategy object, which has its own optimizer settings. "
            f"Pass them to its constructor, as in {type(strategy).__name__}(Rule('sgd', learning_rate=0.1)), or pass "
            "the strategy class instead of an object."
        )
    check_is_strategy(strategy, type(strategy).__name__)
    rule, capabilities = rule_of(strategy), capabilities_of(strategy)
    recorded: dict[str, Any] = {"strategy": f"{PYTHON_OBJECT_PREFIX}{_format_strategy(strategy, rule)}"}
    if capabilities.hosted and (hosting := capabilities.hosting):
        recorded |= {"server": str(hosting), "copies": hosting.copies}
    return recorded | _rule_options(rule) if rule else recorded


def _format_strategy(strategy: object, rule: object) -> str:
    """Format `strategy` like a constructor call, such as `DiLoCo(every=100)`, for storing in config.toml.

    It lists the non-default fields, and the optimizer settings that have no configuration option of their own.
    """
    name = type(strategy).__name__
    if not dataclasses.is_dataclass(strategy):
        return name
    fields = [(f.name, _stable_repr(getattr(strategy, f.name)), _default_repr(f)) for f in dataclasses.fields(strategy)]
    settings = [f"{field}={text}" for field, text, default in fields if field != "rule" and text != default]
    if isinstance(rule, Rule) and rule.schedule != "constant":
        settings.append(f"rule.epochs={rule.epochs}")
    if isinstance(rule, Rule) and rule.nesterov:
        settings.append("rule.nesterov=True")
    return f"{name}({', '.join(settings)})" if settings else name


def _default_repr(field: dataclasses.Field[Any]) -> str:
    return _stable_repr(field.default if field.default_factory is dataclasses.MISSING else field.default_factory())


def _stable_repr(value: object) -> str:
    """Return `repr(value)` without memory addresses, so that it is the same in every process."""
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def _rule_options(rule: Rule) -> dict[str, Any]:
    """Convert the optimizer settings `rule` to configuration options."""
    names = ["learning_rate", "schedule", "warm_up", "clip_norm", "decay", "weight_decay"]
    if rule.name == "sgd":
        names += ["momentum", "early_momentum", "early_epochs"]
    return {"optimizer": rule.name} | {name: getattr(rule, name) for name in names}
