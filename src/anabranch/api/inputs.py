"""Validation of the objects passed to `fit`, and their conversion to a run's dataset and model."""

import dataclasses
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from anabranch.api.module import bundle_with_loss, converted_in_place, make_replicas
from anabranch.api.targets import align_targets
from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESS_BACKENDS
from anabranch.comm.tensors import all_gather_object
from anabranch.data import DataRecord, Dataset, Preparation, Source, as_dataset
from anabranch.data.division import FindIds
from anabranch.data.lazy.columns import Columns
from anabranch.data.lazy.lazy_dataset import ArraySource, LazyArray
from anabranch.data.magnitude import MAX_INPUT_RMS
from anabranch.data.program.loader import batch_size_of
from anabranch.data.sources import find_loader
from anabranch.data.tensors import Array
from anabranch.errors import UsageError, flag
from anabranch.migrations.data import find_stored_reading
from anabranch.migrations.first_release import match_first_scaling
from anabranch.models import DBN
from anabranch.models.state import preserving
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.measures import Metric, is_stateful_metric
from anabranch.objectives.model_loss import ModelLoss
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.optim import DEFAULT_RULE
from anabranch.optim.factories import OptimizerFactory, SchedulerFactory
from anabranch.strategies import Strategy
from anabranch.strategies.registry.catalogue import UserStrategy
from anabranch.training.config.kinds import JOB_TOPICS
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX, ModelDescription
from anabranch.training.config.schema import Config
from anabranch.training.initial_weights import is_needed, open_source_run
from anabranch.training.inputs.data import (
    is_run_data,
    log_dataset,
    make_config_id_finder,
    read_source_plan,
    with_validation,
)
from anabranch.training.inputs.partitions import (
    PartitionPool,
    check_one_worker_per_process,
    check_partitioned,
    with_partition_info,
)
from anabranch.training.inputs.text_data import check_text_inputs, load_text_data
from anabranch.training.inspection.input_gain import find_own_scaling
from anabranch.training.inspection.input_types import InputTrace, make_id_finder
from anabranch.training.inspection.model_checks import check_user_module, limit_trial_batch, reshape_for_module
from anabranch.training.inspection.own_loss import choose_loss, find_columns, warn_if_partly_evaluating
from anabranch.training.model_advice import suggesting_language_model
from anabranch.training.plans import strategy_factory
from anabranch.training.resolve import accepts_any_scale, resolve
from anabranch.training.run import ResolvedRun, UserObjects
from anabranch.training.run_directory import RunDirectory
from anabranch.types import Batch
from anabranch.utils.notices import notice

_SAMPLE_ROWS = 100  # rows that are inspected to decide whether integer features need scaling


def needs_integer_scaling(module: nn.Module, x: Array, batch_size: int | None = None) -> bool:
    """Return whether the integer features `x` should be scaled to [0, 1] before they are fed to `module`.

    They are left unscaled if the module uses them as ids, as an embedding does, or if it can learn from inputs of any
    magnitude or scales them itself. A notice tells the user when they are scaled.
    """
    if accepts_any_scale(module):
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
    if find_own_scaling(module, Batch(batch), float(sample.max()), batch_size):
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
        metrics: Additional test metrics by name.
        partitioned: Whether each rank passes only its own shard of the data.
        weights: Sample weights, unless they were passed as a column name.
        data_note: Stored dataset fingerprint and preprocessing of the run that is resumed.
        strategy: Strategy object or class, or None if the strategy was passed by name.
        class_weight: Weight of each class, unless the weights were passed as a string.
        collate_fn: Function that merges a list of items into a batch.
        optimizer: Function that creates the optimizers of a module, or None if the optimizer was passed by name.
        scheduler: Function that creates the learning rate scheduler of an optimizer.
        original: The user's module, if `model` is a copy of it.
        named: The options that the caller has passed, which a site does not adopt from its job.
        shared: The preparation of the data in the job of which the run is a new site.
    """

    model: nn.Module | str
    data: Source
    test: Source | None = None
    loss: Loss | None = None
    cache: bool = False
    steps_per_epoch: int | None = None
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    partitioned: bool = False
    weights: object = None
    data_note: DataRecord | None = None
    strategy: UserStrategy | None = None
    class_weight: Mapping[Any, float] | None = None
    collate_fn: Callable[[list[Any]], Any] | None = None
    optimizer: OptimizerFactory | None = None
    scheduler: SchedulerFactory | None = None
    original: nn.Module | None = None
    named: frozenset[str] = frozenset()
    shared: Preparation | None = None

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
        if invalid := next(
            (name for name, metric in metrics.items() if not (callable(metric) or is_stateful_metric(metric))), None
        ):
            raise UsageError(
                f"The metric {invalid} is not callable. Pass a function that maps (outputs, targets) to a number."
            )
        if self.collate_fn is not None and not callable(self.collate_fn):
            raise UsageError(
                f"collate_fn must be callable, got {self.collate_fn!r}. Pass a function of a list of items."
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
        has_test_file = isinstance(self.data, str) and isinstance(self.test, str | os.PathLike)
        return {"data": data, **model} | ({"test_data": str(self.test)} if has_test_file else {})

    def load(self, config: Config, comm: Communicator | None = None) -> tuple[Dataset, UserObjects]:
        """Load the dataset and check that the module can train on it.

        Return the dataset together with the Python objects that the trainer needs.

        Pass `comm` only if each of its ranks has its own shard of the data. The call is then collective.
        """
        if config.model.description.is_language_model:
            others = {
                "collate_fn": self.collate_fn,
                "steps_per_epoch": self.steps_per_epoch,
                "sample_weight": self.weights,
            }
            check_text_inputs(self.data, self.test, partitioned=self.partitioned, others=others)
            dataset = load_text_data(config, self.data, self.test, self.data_note)
            return dataset, UserObjects(loss=ModelLoss(), classifies=False)
        if isinstance(self.model, str | DBN):
            with suggesting_language_model(config, self.data):
                dataset, model = self._load_dataset(config, comm, None)[0], self.model
            return dataset, UserObjects() if isinstance(model, str) else UserObjects(lambda *_: model)
        module, name, has_copies = self.module, type(self.model).__name__, _count_local_replicas(config) > 1
        assert module is not None
        columns, numerics = find_columns(self.model), _get_numerics(config)
        for any_targets in (columns.takes_labels, False):
            dataset, shape = self._load_dataset(config, comm, columns, any_targets=any_targets)
            trial_module, user_loss = make_replicas(module, self.loss, 1 + has_copies)[-1]
            dataset = (
                reshape_for_module(trial_module, dataset, numerics) if shape is None else dataset.with_shape(shape)
            )
            weighted = (self.class_weight or config.data.class_weight) is not None or dataset.train.weights is not None
            loss = choose_loss(trial_module, user_loss, dataset, numerics, columns, weighted=weighted)
            # If the module has no loss of its own after all, the targets are read again, as class labels.
            if not (any_targets and loss is None and dataset.train.has_targets and not dataset.targets):
                break
        if loss is user_loss:
            dataset = align_targets(dataset, trial_module, loss, numerics)
        sharing = None if config.layout.span == 1 else "model_parallel" if config.layout.parts is None else "parts"
        originals = [each for each in (self.original, module if has_copies else None) if each is not None]
        original = None if not originals else originals[0] if len(originals) == 1 else nn.ModuleList(originals)
        classifies = check_user_module(name, trial_module, dataset, numerics, loss, original, sharing)
        warn_if_partly_evaluating(module)
        # `user_loss` may be a copy that belongs to the trial module.
        if self.loss is not None:
            loss = dataclasses.replace(loss, function=self.loss) if isinstance(loss, ModelLoss) else self.loss
        return dataset, UserObjects(lambda *_: module, loss, classifies)

    def _load_dataset(
        self, config: Config, comm: Communicator | None, columns: Columns | None, *, any_targets: bool = False
    ) -> tuple[Dataset, tuple[int, ...] | None]:
        batch_size = config.training.batch_size
        # Other runs take the number of classes from their labels, and must do so again when they are resumed.
        takes_classes = config.parallel.join is not None or isinstance(config.data.classes, str)
        own_test: dict[str, Any] = {} if self.test is None else {"test": self.test}
        dataset, shape = as_dataset(
            self._find_stored_data(config),
            regression=self.loss is not None,
            **config.load_arguments | own_test,
            binarise=config.data.binarise,
            weights=self.weights,
            scale=config.data.scale,
            own_module=self.module is not None and not isinstance(self.model, DBN),
            reload_each_epoch=not self.cache,
            length=self._compute_epoch_length(config, 1 if comm else config.parallel.batches_per_step),
            pool=None if comm is None else PartitionPool(comm),
            dtype=config.training.feature_dtype,
            as_pictures=partial(self._needs_scaling, batch_size),
            find_ids=self._make_id_finder(config, comm),
            collate_fn=self.collate_fn,
            columns=columns,
            any_targets=any_targets,
            classes=config.data.listed_classes if takes_classes else None,
            shared=self.data_note.preparation if self.data_note else self.shared,
            source=read_source_plan(config),
        )
        dataset = match_first_scaling(dataset, self.data_note)
        if not config.model.description.is_built_in:
            if test_batch_size := batch_size_of(self.test):
                test = dataclasses.replace(dataset.test, max_batch=test_batch_size)
                dataset = dataclasses.replace(dataset, test=test)
            dataset = limit_trial_batch(dataset, batch_size)
        return dataset, shape

    def _find_stored_data(self, config: Config) -> Source:
        """Return the data. A result of `load` is read again if the run that this one continues has other test rows."""
        load = find_loader(self.data)
        if load is None or not isinstance(self.data, Dataset):
            return self.data
        record = self.data_note or (open_source_run(config)[0].read_data_record() if is_needed(config) else None)
        if record is None:
            return self.data
        matches = partial(is_run_data, config, record)
        reading = None if matches(self.data) else find_stored_reading(load, record, matches)
        holdout = reading[0]["holdout"] if reading else "auto"
        if self.data_note:
            dataset = reading[1] if reading else self.data
        else:
            dataset = load(source=read_source_plan(config), **({"holdout": holdout} if reading else {}))
        advice = "" if holdout == "auto" else f" For the run's own, pass holdout={holdout!r} to load."
        if dataset.fingerprint != self.data.fingerprint:
            notice(
                "This run has other test rows than anabranch.load has returned, since those may have rows that the "
                f"stored run has learned.{advice}"
            )
        return dataset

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
        return bundle_with_loss(self.model, self.loss)

    def list_replaced_options(self) -> list[str]:
        """Return the options of a job that the caller's objects replace, so that a site cannot adopt them."""
        names = list[str]()
        if self.optimizer is not None:
            names += [name for name in JOB_TOPICS["optimizer"] if name != "clip_norm"]
        if self.scheduler is not None:
            names += JOB_TOPICS["schedule"]
        if self.strategy is not None:
            names.append("strategy")
        if self.strategy is not None and not isinstance(self.strategy, type):
            names += [*JOB_TOPICS["strategy"], *JOB_TOPICS["optimizer"], *JOB_TOPICS["schedule"]]
        return names

    def with_shared(self, shared: Preparation | None) -> "FitInputs":
        """Return these inputs for a site that adopts the `shared` preparation of the data."""
        if shared is None:
            return self
        inputs = dataclasses.replace(self, shared=shared)
        vars(inputs)["module"] = self.module  # A second bundle with the loss would not be the one that is trained.
        return inputs

    def for_resuming(self, folder: RunDirectory) -> "FitInputs":
        """Return a copy of these inputs that has the stored preprocessing of the run in `folder`."""
        return dataclasses.replace(self, data_note=folder.read_data_record())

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


def make_trial_strategy(config: Config, inputs: FitInputs) -> Strategy:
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
        check_partitioned(make_trial_strategy(config, inputs), config.layout.span)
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
        parts,
        metrics=inputs.metrics,
        strategy=inputs.strategy,
        class_weight=inputs.class_weight,
        optimizer=inputs.optimizer,
        scheduler=inputs.scheduler,
    )
    run = resolve(config, dataset, cores, parts)
    if inputs.module is None or (count := _count_local_replicas(run.config)) == 1:
        return run
    replicas = make_replicas(inputs.module, run.user_objects.loss, count)
    return dataclasses.replace(run, user_objects=dataclasses.replace(run.user_objects, replicas=replicas))


def _count_local_replicas(config: Config) -> int:
    """Return the largest number of ranks that run in one process. Each needs its own copy of the module."""
    return -(-config.layout.ranks // (config.layout.processes if config.parallel.backend in PROCESS_BACKENDS else 1))
