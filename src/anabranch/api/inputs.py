"""What a Python program gives to `fit`, and the options that a run makes of it."""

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

from anabranch.api.folder import Begun, as_begun, tell_spread_targets
from anabranch.api.module import in_place, learner, replicas
from anabranch.api.targets import aligned
from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESSES
from anabranch.comm.tensors import gather_all
from anabranch.data import Dataset, Note, Source, as_dataset
from anabranch.data.division import FindIds
from anabranch.data.lazy.lazy_dataset import Columns, Unread
from anabranch.data.magnitude import LEARNABLE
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
from anabranch.training.config.model import PROGRAM, ModelDescription
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config, grouped
from anabranch.training.config.settled import with_scale
from anabranch.training.config.tables import updated, with_usual
from anabranch.training.data import named_id_finder, tell_data, with_validation
from anabranch.training.input_types import InputTrace, id_finder
from anabranch.training.model_checks import as_taken, for_trials, try_out
from anabranch.training.partitions import as_partition, check_partitioned, check_uncarried, pooled
from anabranch.training.plans import strategy_factory
from anabranch.training.resolve import TAKING_ANY_SIZE, resolve
from anabranch.training.run import ResolvedRun, UserObjects
from anabranch.training.run_directory import RunDirectory
from anabranch.types import Batch
from anabranch.utils.notices import notice

# Whole numbers that a program gives to its own module: names of things, as an embedding takes them, or quantities.


_ROWS = 100  # looked at


def are_quantities(module: nn.Module, x: Array, batch_size: int | None = None) -> bool:
    """Whether `x` [n, …] are to be scaled to [0, 1] for `module`, which would hardly learn from them as they are.

    It does not, if it makes whole numbers of what it is given, for then they name things; nor if it learns from numbers
    of any size. A notice says that they are.
    """
    if any(isinstance(part, TAKING_ANY_SIZE) for part in module.modules()):
        return False
    rows = np.linspace(0, len(x) - 1, min(_ROWS, len(x))).astype(np.int64)
    if isinstance(x, Unread) and not isinstance(x.source, Columns):
        return False  # whose examples are asked for anew, and may have any values
    some = x.source.read(rows, 0).places[0] if isinstance(x, Unread) else x[rows]
    if not some.size or some.min() < 0 or float(np.square(some, dtype=np.float64).mean()) <= LEARNABLE**2:
        return False
    parameter = next(module.parameters(), torch.empty(0))
    batch = torch.from_numpy(some[:2].astype(np.float64)).to(parameter)
    trace = InputTrace(module, Batch(batch), batch_size)
    if trace.failed or trace.made_integers or trace.uses_ids:
        return False
    notice(
        f"the data are integers as large as {some.max():,}, from which a network hardly learns: they are "
        "scaled to [0, 1], and so must be what you give to the trained module; scale='none' leaves them as they "
        "are."
    )
    return True


@dataclass(frozen=True)
class FitInputs:
    """A model, data and a loss, as they were given.

    Attributes:
        model: a module, or the name of one.
        data: to train on.
        test: to be tested on.
        loss: in place of the cross-entropy.
        cache: whether items of a data set of PyTorch are asked for once, and not in every epoch.
        steps_per_epoch: of each worker, on a stream.
        begun: how a run that goes on treats them.
        metrics: further figures of the test part, by their names.
        partitioned: whether each rank brings its own part of the data.
        weights: of the examples, where they are no column.
        noted: the data note of the run that is resumed.
        strategy: the strategy, unless it was given by name.
        class_weight: the weight of each class, unless it was given as text.
    """

    model: nn.Module | str
    data: Source
    test: Source | None = None
    loss: Loss | None = None
    cache: bool = False
    steps_per_epoch: int | None = None
    begun: Begun = field(default_factory=Begun)
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    partitioned: bool = False
    weights: object = None
    noted: Note | None = None
    strategy: UserStrategy | None = None
    class_weight: Mapping[Any, float] | None = None

    def __post_init__(self) -> None:
        if self.loss is not None and isinstance(self.model, str | DBN):
            raise UsageError("a loss goes with a module of your own: what has a name, or is a DBN, has its own loss.")
        if self.loss is not None and not callable(self.loss):
            raise UsageError(f"the loss is {self.loss!r}: give a function, such as torch.nn.functional.mse_loss.")
        metrics: Mapping[str, object] = self.metrics
        if wrong := next((name for name, metric in metrics.items() if not callable(metric)), None):
            raise UsageError(f"the metric {wrong} is no function: give one of outputs and targets to a number.")
        if not isinstance(self.model, str | nn.Module):
            raise UsageError(
                f"a {type(self.model).__name__} is no model: give a torch.nn.Module, or a name: 'mlp:784-500-10'."
            )

    def options(self) -> dict[str, Any]:
        """What the run's options say of them."""
        data = self.data if isinstance(self.data, str) else f"{PROGRAM}{type(self.data).__name__}"
        model: dict[str, Any] = {"model": self.model}
        if isinstance(self.model, DBN):
            description = ModelDescription("dbn", tuple(self.model.sizes))
            model = {"model": str(description), "units": self.model.layers[0].units}
            model["groups"] = ",".join(map(str, self.model.layers[0].groups)) or None
        elif isinstance(self.model, nn.Module):
            model = {"model": str(ModelDescription("object", name=type(self.model).__name__))}
        return {"data": data, **model}

    def load(self, config: Config, comm: Communicator | None = None) -> tuple[Dataset, UserObjects]:
        """The data, and what the trainer needs of the rest. Collective, if the ranks of `comm` have a part each."""
        batch_size = config.training.batch_size
        dataset, shape = as_dataset(
            self.data,
            self.test,
            regression=self.loss is not None,
            **config.reading,
            binarise=config.data.binarise,
            weights=self.weights,
            scale=config.data.scale,
            own_module=self.module is not None and not isinstance(self.model, DBN),
            anew=not self.cache,
            length=self._length(config, 1 if comm else config.parallel.workers),
            pool=None if comm is None else partial(pooled, comm),
            dtype=config.training.kept,
            as_pictures=partial(self._are_quantities, batch_size),
            find_ids=self._id_finder(config, comm),
        )
        if not config.model.description.layered:
            if test_batch_size := batch_size_of(self.test):
                test = dataclasses.replace(dataset.test, max_batch=test_batch_size)
                dataset = dataclasses.replace(dataset, test=test)
            dataset = for_trials(dataset, batch_size)
        if self.module is None:
            return dataset, UserObjects()
        module, name, several = self.module, type(self.model).__name__, _modules(config) > 1
        if isinstance(self.model, DBN):
            return dataset, UserObjects(lambda *_: module)
        tried, loss = replicas(module, self.loss, 1 + several)[-1]
        dataset = as_taken(tried, dataset, _numerics(config)) if shape is None else dataset.in_shape(shape)
        if (columns := aligned(dataset, tried, loss, _numerics(config))) is not dataset and self.begun.counted:
            tell_spread_targets()
        else:
            dataset = columns
        sharing = None if config.layout.span == 1 else "split" if config.layout.parts is None else "parts"
        classifies = try_out(name, tried, dataset, _numerics(config), loss, module if several else None, sharing)
        return dataset, UserObjects(lambda *_: module, self.loss, classifies)

    def _are_quantities(self, batch_size: int | None, x: Array) -> bool:
        if self.noted and self.noted.preparation:
            return not self.noted.preparation.scaling.changes_nothing
        return self.module is not None and are_quantities(self.module, x, batch_size)

    def _id_finder(self, config: Config, comm: Communicator | None) -> FindIds | None:
        if isinstance(self.model, DBN):
            return None
        if (module := self.module) is None:
            find = named_id_finder(config, self.noted)
        else:
            find = id_finder(lambda: module, config.training.batch_size, self.noted, config.data.scale)
        if comm is None or find is None:
            return find
        # The ranks' partitions may be stored in different dtypes, but all ranks must prepare them alike.
        return lambda *part: max(gather_all(comm, find(*part)), key=lambda ids: (ids is not None, ids == "int64"))

    def _length(self, config: Config, workers: int) -> int | None:
        """How many examples of a stream an epoch has, on all `workers` that read it."""
        stream = self.data.dataset if isinstance(self.data, DataLoader) else self.data
        if self.steps_per_epoch is None:
            return None
        if not isinstance(stream, IterableDataset):
            raise UsageError("steps_per_epoch is for a stream (an IterableDataset): other data have a length.")
        if self.steps_per_epoch < 1:
            raise UsageError(f"steps_per_epoch is {self.steps_per_epoch}: it must be 1 or more.")
        if config.training.batch_size is None:
            raise UsageError(f"a stream has no length that {flag('batch_size')} could follow from: give it.")
        return self.steps_per_epoch * config.training.batch_size * workers

    @property
    def name(self) -> str:
        """Of the model, where it has one."""
        return self.model if isinstance(self.model, str) else ""

    @cached_property
    def module(self) -> nn.Module | None:
        """What is trained, if it is no name: the model, perhaps with its loss."""
        if isinstance(self.model, str):
            return None
        return self.model if self.begun.alone else learner(self.model, self.loss)

    def as_in(self, folder: RunDirectory) -> "FitInputs":
        """The same, treated as the run in `folder` began, if there is one."""
        begun = self.begun if isinstance(self.model, str) else as_begun(folder, self.model)
        return dataclasses.replace(self, begun=begun, noted=folder.read_data_note())

    @contextmanager
    def in_training(self, config: Config) -> Iterator[None]:
        """Have the module in a run's hands for a while: see `in_place`."""
        if self.module is None:
            yield
            return
        with in_place(self.module, self.loss, _numerics(config)):
            yield


def _numerics(config: Config) -> Numerics:
    """In what a module is tried out, and kept while it trains: weights are the same whatever auto will stand for."""
    training = config.training
    return dataclasses.replace(FLOAT32, device=training.place) if training.dtype == "auto" else training.numerics


def as_config(given: FitInputs, options: dict[str, Any]) -> Config:
    """All options of a run, their types checked; those that are None keep their defaults."""
    said = grouped({name: value for name, value in (options | given.options()).items() if value is not None})
    config = updated(with_usual(Config(), given.name, options["target"]), said, "fit")
    if given.strategy is not None:
        config = dataclasses.replace(config, user_strategy=inspect_strategy(given.strategy))
    config = with_scale(config) if given.name else config
    PhaseOptions.of(config.training).check_momenta()
    if config.data.validation_fraction and not config.watched_fraction:
        raise UsageError(
            f"{flag('validation_fraction')} is of what {flag('patience')} and {flag('keep')} best look at: give one of "
            "them, or the examples to measure errors on as test."
        )
    if given.strategy is not None:
        _trial_strategy(config, given)  # rejects its options before any data are loaded
    return config


def _trial_strategy(config: Config, given: FitInputs) -> Strategy:
    """Create the strategy with the default update rule, because the run's own rule depends on the data."""
    return strategy_factory(config, config.parallel.strategy, DEFAULT_RULE, given.strategy)()


def loaded(config: Config, given: FitInputs, comm: Communicator | None = None) -> tuple[Dataset, UserObjects]:
    """As `FitInputs.load`, with a validation part where one is needed."""
    if comm:
        check_uncarried(config.layout.ranks, comm)
        check_partitioned(_trial_strategy(config, given), config.layout.span)
    with preserving(given.loss) if isinstance(given.loss, nn.Module) else nullcontext():  # loading tries the loss
        dataset, parts = given.load(config, comm)
    tell_data(dataset)
    dataset = with_validation(dataset, config)
    return (as_partition(dataset, comm) if comm else dataset), parts


def resolved(config: Config, given: FitInputs, dataset: Dataset, parts: UserObjects, own_cores: int) -> ResolvedRun:
    """The run of what was given.

    Raises:
        UsageError, DataError: the data, the options or what was given beside them are wrong, or do not fit together.
    """
    parts = dataclasses.replace(parts, metrics=given.metrics, strategy=given.strategy, class_weight=given.class_weight)
    run = resolve(config, dataset, own_cores, parts)
    if given.module is None or (count := _modules(run.config)) == 1:
        return run
    return dataclasses.replace(
        run, parts=dataclasses.replace(parts, replicas=replicas(given.module, given.loss, count))
    )


def _modules(config: Config) -> int:
    """How many this process trains, at most."""
    return -(-config.layout.ranks // (config.layout.processes if config.parallel.world in PROCESSES else 1))


def as_cluster(given: object) -> Cluster | None:
    """The cluster, by its name or file or as it is."""
    if given is None or isinstance(given, Cluster):
        return given
    if not isinstance(given, str | Path):
        kind = type(given).__name__
        raise UsageError(f"a {kind} is no cluster: give a name ('ethernet-1g'), a file (.toml), or a Cluster.")
    return load_cluster(str(given))


# The options by which `config.toml` records a strategy that was given to `fit` as a name, an object or a class.


StrategyLike = str | UserStrategy
"""A name, an object with its own update rule, or a class that receives the rule which the options of `fit` describe."""

_RULE_OPTIONS = ("optimizer", "learning_rate", "momentum", "schedule", "warm_up", "clip_norm", "decay", "weight_decay")


def describe_strategy(strategy: StrategyLike, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that record `strategy`, including the update rule and the hosting of an object.

    An object is rejected if the other `options` of `fit` describe an update rule too.
    """
    if isinstance(strategy, str):
        return {"strategy": strategy}
    if isinstance(strategy, type):
        return {"strategy": f"{PROGRAM}{strategy.__name__}"}
    if ignored := [name for name in _RULE_OPTIONS if options[name] is not None]:
        raise UsageError(
            f"{' and '.join(ignored)} would be overlooked, for a strategy that is an object has its own rule: "
            f"{type(strategy).__name__}(Rule('sgd', learning_rate=0.1)), or give the class."
        )
    check_is_strategy(strategy, type(strategy).__name__)
    rule, capabilities = rule_of(strategy), capabilities_of(strategy)
    recorded: dict[str, Any] = {"strategy": f"{PROGRAM}{_format_strategy(strategy, rule)}"}
    if capabilities.hosted and (hosting := capabilities.hosting):
        recorded |= {"server": str(hosting), "copies": hosting.copies}
    return recorded | _rule_options(rule) if rule else recorded


def _format_strategy(strategy: object, rule: object) -> str:
    """Return the class name with the non-default fields, and the settings of the rule that no option records."""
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
    """Return the options that describe `rule`."""
    names = ["learning_rate", "schedule", "warm_up", "clip_norm", "decay", "weight_decay"]
    if rule.name == "sgd":
        names += ["momentum", "early_momentum", "early_epochs"]
    return {"optimizer": rule.name} | {name: getattr(rule, name) for name in names}
