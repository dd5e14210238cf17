"""The Python objects of a comparison, such as a module and its data, and the runs that use them in this process.

Such runs use the machinery of `fit`. They are described by the same command lines as any other run, and store the same
`result.json`, but no weights: a comparison has dozens of runs, and a user's model may take gigabytes.
"""

import dataclasses
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, lru_cache
from pathlib import Path
from types import FunctionType
from typing import Any

import numpy as np
from torch import Tensor, nn

from anabranch.api.inputs import FitInputs, load_fit_data, resolve_fit_run
from anabranch.api.module import make_replicas
from anabranch.api.options import describe_strategy
from anabranch.data import Dataset, Source, compute_fingerprint, with_validation_split
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.errors import DivergedError, Interrupted, UsageError
from anabranch.experiments.cell import Outcome, load_outcome, save_outcome
from anabranch.experiments.comparison.checksums import compute_checksum, find_variables
from anabranch.experiments.comparison.terms import Candidate, ComparisonRun
from anabranch.experiments.runner import ExperimentProgress
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.optim.factories import ScaledOptimizer, make_optimizers
from anabranch.seeding import private_generators
from anabranch.simulation.rows import make_timing_row, make_training_row
from anabranch.simulation.stage import ClusterBackend, SimulationContext
from anabranch.simulation.sweep import FINISHED
from anabranch.strategies.registry.catalogue import UserStrategy, inspect_strategy
from anabranch.strategies.registry.declaration import Capabilities, rule_of
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.callbacks.recorder import make_epoch_line
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config, group_options
from anabranch.training.config.tables import apply_tables
from anabranch.training.run import ResolvedRun, UserObjects
from anabranch.training.trainer import Trainer
from anabranch.types import Step
from anabranch.utils.cores import count_usable_cores, using_threads
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import hiding_status
from anabranch.utils.torch_compat import get_fingerprint

ModelSource = str | nn.Module | Callable[[], nn.Module]
"""The name of a model, a module, or a function that builds a module."""

_PLACEMENT = ("strategy", "server", "copies")
_AROUND_FUNCTION = ("clip_norm", "schedule", "epochs", "steps", "warm_up", "warm_up_steps")
_CHECKED_TOKENS = 1024
_CHECKED = ("loss", "metrics", "weights", "class_weight", "collate_fn", "optimizer", "scheduler", "steps_per_epoch")


class RunObjects:
    """The Python objects that all runs of a comparison share. Every run gets its own copy of the module and the loss.

    Args:
        model: The model. A function is called with the global RNGs set to the seed of the run.
        validation: Data on which learning rates are tuned. Default: a part of the training set.
        arguments: The other fields of `FitInputs`.
    """

    def __init__(self, model: ModelSource, validation: Source | None, arguments: Mapping[str, Any]) -> None:
        self._model, self._validation, self._arguments = model, validation, arguments
        self._build = lru_cache(1)(self._build_model)  # Runs are ordered by seed.
        self._check_loss()

    @property
    def inputs(self) -> FitInputs:
        """The arguments of `fit` for the first seed. The module is the original, which must not be trained."""
        return FitInputs(self._build(0), **self._arguments)

    def _build_model(self, seed: int) -> nn.Module | str:
        if isinstance(self._model, str | nn.Module):
            return self._model
        if not callable(self._model):
            raise UsageError(
                f"Unsupported model type {type(self._model).__name__}. Pass a function that builds a torch.nn.Module, "
                "a module, or a model name such as 'mlp'."
            )
        with private_generators(seed):
            module: object = self._model()
        if not isinstance(module, nn.Module):
            raise UsageError(f"The model function returned {type(module).__name__}. Make it return a torch.nn.Module.")
        return module

    def _check_loss(self) -> None:
        """Reject a loss function that refers to the original module, whose weights never change."""
        model, loss = self.inputs.model, self.inputs.loss
        if isinstance(model, nn.Module) and isinstance(loss, FunctionType):
            parts = {id(part) for part in (*model.modules(), *model.parameters())}
            if name := next((name for name, value in find_variables(loss).items() if id(value) in parts), None):
                raise UsageError(
                    f"The loss refers to the model through the variable '{name}', but every run trains a copy of the "
                    "model. Make the loss a torch.nn.Module with the model as an attribute, so that both are copied."
                )

    @cached_property
    def function_rate(self) -> float | None:
        """The learning rate of the optimizer function's first parameter group, or None without such a function."""
        function, module = self.inputs.optimizer, self.inputs.module
        if function is None:
            return None
        if module is None:
            raise UsageError(
                "A comparison can tune an optimizer function only for your own module, but the model is "
                f"'{self.inputs.name}'. Pass a function that builds the module, or the name of an optimizer."
            )
        first = make_optimizers(function, make_replicas(module, None, 2)[1][0], "optimizer")[0]
        if not (rate := first.param_groups[0].get("lr")):
            raise UsageError(
                f"The first parameter group of {type(first).__name__} has the learning rate {rate}, which cannot be "
                "tuned. Give it a positive lr."
            )
        return float(rate)

    def compute_checksums(self, candidates: Sequence[Candidate], dataset: Dataset) -> dict[str, str]:
        """Return a checksum of each object, by argument name. `dataset` is the data of a tuning run."""
        inputs = self.inputs
        sampled = compute_fingerprint(dataset.train, dataset.test, dataset.classes, dataset.unlabeled).as_json()
        summarize = _sample_tokens if names_language_model(inputs.model) else _summarize_data
        objects = {name: getattr(inputs, name) for name in _CHECKED} | {
            "model": inputs.model,
            "data": (sampled, summarize(inputs.data)),
            "test": summarize(inputs.test),
            "validation": summarize(self._validation),
            "strategies": [candidate.user_strategy for candidate in candidates],
        }
        # Stateful metrics change as they are used, and none of them affects the ranking.
        objects["metrics"] = sorted(inputs.metrics) or None
        return {name: compute_checksum(value) for name, value in objects.items() if value is not None}

    @contextmanager
    def open_run(self, candidate: Candidate, config: Config, *, trains: bool, shards: int = 1) -> Iterator[ResolvedRun]:
        """Resolve `config` with a new copy of the module. The other workers get copies only if the run `trains`.

        `shards` is the number of workers whose part of a stream each worker of this run reads in an epoch.
        """
        inputs = self._make_inputs(config)
        if inputs.steps_per_epoch is not None:
            inputs = dataclasses.replace(inputs, steps_per_epoch=inputs.steps_per_epoch * shards)
        if (strategy := candidate.user_strategy) is not None:
            config = _with_strategy(config, strategy, candidate.capabilities, only=_PLACEMENT)
        if inputs.optimizer is not None:  # The rate of the run has become the scale of the function.
            config = config.with_options(learning_rate=Config().training.learning_rate)
        with using_threads(), inputs.converted_for_training(config):
            dataset, parts = load_fit_data(config, inputs)
            # Token ids are split as they are loaded. A random split would read all of them.
            is_split = config.model.description.is_language_model and dataset.train.mapped
            if config.data.validation_fraction and self._validation is None and not is_split:
                dataset = _hold_out_validation(dataset, config)
            if strategy is not None and not isinstance(strategy, type):
                resolved = _resolve(config, inputs, strategy, dataset, parts, trains=False).config
                rule = _choose_rule(candidate, resolved, has_function=inputs.optimizer is not None)
                strategy = dataclasses.replace(strategy, rule=rule) if candidate.tuned else strategy  # type: ignore[type-var]
                config = config.with_options(batch_size=resolved.training.batch_size)
                if candidate.capabilities.parts is not None:  # The heuristics would add clipping, which it rejects.
                    config = config.with_options(defaults="plain")
                only = None if inputs.optimizer is None else _PLACEMENT
                config = _with_strategy(config, strategy, inspect_strategy(strategy), only=only)
            yield _resolve(config, inputs, strategy, dataset, parts, trains=trains)

    def _make_inputs(self, config: Config) -> FitInputs:
        model, loss = self._build(config.training.seed), self._arguments.get("loss")
        original = model if isinstance(model, nn.Module) else None
        if isinstance(model, nn.Module):  # A function may return the same module, or parts of it, every time.
            model, loss = make_replicas(model, loss, 2)[1]
        changes: dict[str, Any] = {"loss": loss, "original": original}
        if self.function_rate is not None:
            scale = config.training.learning_rate / self.function_rate
            changes["optimizer"] = ScaledOptimizer(self._arguments["optimizer"], scale)
        if config.data.validation_fraction and self._validation is not None:
            changes["test"] = self._validation
        return FitInputs(model, **{**self._arguments, **changes})


def names_language_model(model: object) -> bool:
    """Return whether `model` is the name of a language model, for which an array holds token ids."""
    return isinstance(model, str) and ModelDescription.parse(model).is_language_model


def _sample_tokens(data: Any) -> object:
    """Return the part of a language model's `data` that a checksum covers. An array may map a huge file."""
    if isinstance(data, Tensor | np.ndarray) and data.ndim:
        return tuple(data.shape), data[:: max(1, len(data) // _CHECKED_TOKENS)]
    return _summarize_data(data)


def _summarize_data(data: Any) -> object:
    """Return the part of `data` that a checksum covers: all of arrays and tables, and else only the length.

    The examples of other datasets may be slow to read, so a fingerprint covers a sample of them.
    """
    if isinstance(data, tuple) and len(data) <= 2:
        return [_summarize_data(part) for part in data]
    if isinstance(data, Tensor | np.ndarray | str | list | dict | None):
        return data
    if hasattr(data, "to_numpy"):
        return data.to_numpy()
    return get_fingerprint(data), type(data).__name__


def _hold_out_validation(dataset: Dataset, config: Config) -> Dataset:
    """Return `dataset` with a part of its training set in place of its test set."""
    if isinstance(dataset.train, LazyExamples) and not dataset.train.can_split:
        raise UsageError(
            "Learning rates are tuned on a validation set, but one cannot be split from an IterableDataset or a "
            "DataLoader with a custom sampler. Pass other examples as the validation argument."
        )
    dataset = with_validation_split(dataset, config.data.validation_fraction, config.training.seed, config.data.holdout)
    assert dataset.validation is not None
    return dataclasses.replace(dataset, test=dataset.validation, validation=None)


def _with_strategy(
    config: Config, strategy: UserStrategy, capabilities: Capabilities, only: Sequence[str] | None
) -> Config:
    """Return `config` with the options that describe a strategy class or object, or `only` some of them."""
    described = describe_strategy(strategy)
    options = {name: value for name, value in described.items() if value is not None and (not only or name in only)}
    if options.get("optimizer", "sgd") != "sgd":  # The momentum of the comparison is for other candidates.
        options |= {"momentum": 0.0, "early_momentum": 0.0}
    return dataclasses.replace(apply_tables(config, group_options(options), "compare"), user_strategy=capabilities)


def _choose_rule(candidate: Candidate, resolved: Config, *, has_function: bool) -> Rule:
    """Return the optimizer settings of a strategy object: those that its class would get, unless it has its own."""
    shared, own_rule = PhaseOptions.of(resolved.training).rule, candidate.own_rule
    if has_function:
        return own_rule or without_optimizer(shared, type(candidate.user_strategy))
    return shared if own_rule is None else dataclasses.replace(own_rule, learning_rate=shared.learning_rate)


def without_optimizer(rule: Rule, kind: type) -> Rule:
    """Return the default rule of the strategy class `kind`, with the clipping and the schedule of `rule`.

    Only these apply to an optimizer function, and `fit` rejects other settings beside one.
    """
    return dataclasses.replace(
        rule_of(kind) or DEFAULT_RULE, **{name: getattr(rule, name) for name in _AROUND_FUNCTION}
    )


def _resolve(
    config: Config,
    inputs: FitInputs,
    strategy: UserStrategy | None,
    dataset: Dataset,
    parts: UserObjects,
    *,
    trains: bool,
) -> ResolvedRun:
    inputs = dataclasses.replace(inputs, strategy=strategy)
    if not trains:  # `parts` holds the module. Naming it here avoids a copy for each worker.
        inputs = dataclasses.replace(inputs, model=config.model.model, loss=None)
    return resolve_fit_run(config, inputs, dataset, parts, count_usable_cores())


class _EpochLog(Callback):
    """A callback that collects the lines of a run's log, and abandons the run when a stop signal has arrived."""

    def __init__(self, flag: StopFlag) -> None:
        self.lines: list[dict[str, Any]] = []
        self._flag = flag

    def on_step(self, _task: str, _step: Step) -> None:
        if self._flag.signal_number:
            raise Interrupted(self._flag.signal_number, "The comparison was interrupted.")

    def on_epoch(self, epoch: Epoch) -> None:
        self.lines.append(make_epoch_line(epoch))


def train_in_process(run: ResolvedRun, context: SimulationContext, flag: StopFlag) -> Outcome:
    """Train `run` on the simulated cluster without writing files. The outcome's wall time is left at 0."""
    backend, log = ClusterBackend(context), _EpochLog(flag)
    try:
        summary = Trainer(run, backend, callbacks=[log]).train()
    except DivergedError:
        return Outcome(0.0, diverged=True)
    row = make_timing_row(context, backend.ledger.accounts(), summary["tasks"], FINISHED) | make_training_row(summary)
    return Outcome(0.0, rows=[row], epochs={str(run.workers): log.lines}, test_examples=len(run.dataset.test))


def run_in_process(
    cells: Sequence[ComparisonRun],
    folder: Path,
    progress: ExperimentProgress,
    train: Callable[[ComparisonRun], Outcome],
) -> dict[str, Outcome]:
    """Call `train` for each unfinished run among `cells`, and return the results of all runs by name."""
    outcomes = {cell.name: done for cell in cells if (done := load_outcome(cell, folder))}
    pending = [cell for cell in cells if cell.name not in outcomes]
    progress.begin(pending, len(outcomes))
    try:
        for cell in pending:
            progress.on_cell_started()
            start_time = time.monotonic()
            with hiding_status():
                outcome = dataclasses.replace(train(cell), seconds=time.monotonic() - start_time)
            save_outcome(cell, folder, outcome)
            outcomes[cell.name] = outcome
            progress.on_cell_finished(cell, outcome)
    except KeyboardInterrupt as error:  # a second Ctrl-C
        raise Interrupted(signal.SIGINT, "The comparison was interrupted.") from error
    finally:
        progress.end()
    return outcomes
