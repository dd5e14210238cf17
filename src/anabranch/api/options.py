"""Conversion of the arguments of `fit` to a run's configuration."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from anabranch.api.inputs import FitInputs, make_trial_strategy
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.simulation.cluster import Cluster, customize_cluster
from anabranch.strategies.registry.catalogue import UserStrategy, check_is_strategy, format_strategy, inspect_strategy
from anabranch.strategies.registry.declaration import capabilities_of, rule_of
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.resolution import with_default_scale
from anabranch.training.config.schema import Config, group_options
from anabranch.training.config.tables import apply_tables, with_model_defaults


def build_fit_config(inputs: FitInputs, options: dict[str, Any]) -> Config:
    """Build and validate the `Config` for the arguments of `fit`. Options that are None keep their defaults."""
    explicit = {name: value for name, value in (options | inputs.to_options()).items() if value is not None}
    custom = dict(explicit.pop("custom_options", ()))
    if not isinstance(partition := explicit.get("partition", ""), str):
        raise UsageError(
            f"{flag('partition')} must be 'shuffled', 'sorted', 'sorted:K' or 'dirichlet:ALPHA', got a "
            f"{type(partition).__name__}. To divide the data yourself, pass each process its own, with "
            f"{flag('partitioned', True)}."
        )
    tables = group_options(_apply_functions(inputs, explicit))
    config = apply_tables(with_model_defaults(Config(), inputs.name, options["target"]), tables, "fit")
    config = dataclasses.replace(config, parallel=config.parallel.with_custom_options(custom))
    if inputs.optimizer is not None:
        config = config.with_options(clip_norm=explicit.get("clip_norm"))  # not a named model's default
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
        make_trial_strategy(config, inputs)  # rejects invalid strategy options before any data is loaded
    return config


_SCHEDULE_OFF = {"schedule": "constant", "warm_up": 0, "warm_up_steps": 0}
_OPTIMIZER_OPTIONS = ("learning_rate", "momentum", "decay", "weight_decay", "beta2", "muon_momentum")
_APPLIED_TO_FUNCTIONS = ("clip_norm", "epochs", "steps", *_SCHEDULE_OFF)  # fields of `Rule`


def _apply_functions(inputs: FitInputs, explicit: dict[str, Any]) -> dict[str, Any]:
    """Reject the options that an optimizer or scheduler function replaces, and turn off a model's default schedule."""
    if not isinstance(name := explicit.get("optimizer", ""), str):
        raise UsageError(
            f"optimizer must be a name or a function, but got an object of type {type(name).__name__}. Each worker "
            "needs its own optimizer, so pass a function such as lambda module: torch.optim.AdamW(module.parameters())."
        )
    scheduler: object = inputs.scheduler
    if scheduler is not None and not callable(scheduler):
        raise UsageError(
            f"scheduler must be a function, but got an object of type {type(scheduler).__name__}. Pass a function "
            f"from an optimizer to a torch scheduler, or name a built-in schedule with {flag('schedule')}."
        )
    if inputs.optimizer is not None and (ignored := _find_optimizer_settings(inputs.strategy, explicit)):
        raise UsageError(
            f"{' and '.join(ignored)} cannot be combined with an optimizer function, which would ignore the setting. "
            "Set the hyperparameters in that function."
        )
    if scheduler is not None and (
        ignored := [key for key, off in _SCHEDULE_OFF.items() if explicit.get(key, off) != off]
    ):
        raise UsageError(
            f"{' and '.join(ignored)} cannot be combined with a scheduler function, because both set the learning "
            "rate. Remove one of them."
        )
    return explicit if inputs.optimizer is None and scheduler is None else _SCHEDULE_OFF | explicit


def _find_optimizer_settings(strategy: UserStrategy | None, explicit: Mapping[str, Any]) -> list[str]:
    """Return the settings of a named optimizer that the user passed, to `fit` or in the rule of a strategy object."""
    if strategy is None or isinstance(strategy, type):
        return [name for name in _OPTIMIZER_OPTIONS if name in explicit]
    if (rule := rule_of(strategy)) is None:
        return []
    defaults = DEFAULT_RULE, rule_of(type(strategy)) or DEFAULT_RULE  # a field's default is a class attribute
    names = [field.name for field in dataclasses.fields(rule) if field.name not in _APPLIED_TO_FUNCTIONS]
    return [f"rule.{name}" for name in names if all(getattr(rule, name) != getattr(each, name) for each in defaults)]


def as_cluster(cluster: object, **changes: Any) -> Cluster | None:
    """Convert the `cluster` argument of `fit` (a name, a path, a `Cluster` or None) to a `Cluster` or None.

    `changes` are keyword arguments of `customize_cluster`.
    """
    if cluster is None:
        for name in (name for name, value in changes.items() if value is not None):
            raise UsageError(f"{flag(name)} describes a simulated cluster. Pass cluster too, or remove it.")
        return None
    if not isinstance(cluster, Cluster | str | Path):
        kind = type(cluster).__name__
        raise UsageError(
            f"Unsupported cluster type {kind}. Pass a name such as 'ethernet-1g', a .toml file or a Cluster."
        )
    return customize_cluster(cluster, **changes)


def describe_strategy(strategy: str | UserStrategy) -> dict[str, Any]:
    """Return the config.toml entries that describe `strategy`, which is a name, a class or an object.

    For a strategy object they include its optimizer settings and parameter placement.
    """
    if isinstance(strategy, str):
        return {"strategy": strategy}
    if isinstance(strategy, type):
        return {"strategy": f"{PYTHON_OBJECT_PREFIX}{strategy.__name__}"}
    check_is_strategy(strategy, type(strategy).__name__)
    rule, capabilities = rule_of(strategy), capabilities_of(strategy)
    recorded: dict[str, Any] = {"strategy": f"{PYTHON_OBJECT_PREFIX}{format_strategy(strategy)}"}
    if capabilities.hosted and (hosting := capabilities.hosting):
        recorded |= {"server": str(hosting), "copies": hosting.copies}
    return recorded | _rule_options(rule) if rule else recorded


def _rule_options(rule: Rule) -> dict[str, Any]:
    """Convert the optimizer settings `rule` to configuration options."""
    names = ["learning_rate", "schedule", "warm_up", "clip_norm", "decay", "weight_decay"]
    if rule.name == "sgd":
        names += ["momentum", "early_momentum", "early_epochs"]
    return {"optimizer": rule.name} | {name: getattr(rule, name) for name in names}
