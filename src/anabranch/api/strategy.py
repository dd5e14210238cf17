"""The options by which `config.toml` records a strategy that was given to `fit` as a name, an object or a class."""

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies.catalogue import UserStrategy, check_is_strategy
from anabranch.strategies.declaration import capabilities_of
from anabranch.training.config.model import PROGRAM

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
    rule, capabilities = getattr(strategy, "rule", None), capabilities_of(strategy)
    recorded: dict[str, Any] = {"strategy": f"{PROGRAM}{_format_strategy(strategy, rule)}"}
    if capabilities.hosted and (hosting := capabilities.hosting):
        recorded |= {"server": str(hosting), "copies": hosting.copies}
    return recorded | _rule_options(rule) if isinstance(rule, Rule) else recorded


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
