"""A strategy as a program gives it, a name, an object or a class, and the options that say the same."""

import dataclasses
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import Strategy
from anabranch.strategies.catalogue import entry_of, lent, registered
from anabranch.training.config.model import PROGRAM

StrategyLike = str | Strategy | type[Strategy]
"""A name; an object, with its own update rule; or a class, which gets the rule that `fit` is told of."""


@contextmanager
def named_strategy(strategy: StrategyLike, rule: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The options of `strategy`, which is found by them for a while, and of the update rule of an object.

    Args:
        strategy: as `fit` has it.
        rule: what was said of the update rule.

    Raises:
        UsageError: it is no strategy, or an object with a rule of its own, beside which another was given.
    """
    if isinstance(strategy, str):
        yield {"strategy": strategy}
        return
    if isinstance(strategy, type):
        with registered(name := f"{PROGRAM}{strategy.__name__}", entry_of(strategy, strategy.__name__)):
            yield {"strategy": name}
        return
    given = [option for option, value in rule.items() if value is not None]
    if given:
        raise UsageError(
            f"{' and '.join(given)} would be overlooked, for a strategy that is an object has its own rule: "
            f"{type(strategy).__name__}(Rule('sgd', learning_rate=0.1)), or give the class."
        )
    with registered(name := f"{PROGRAM}{_described(strategy)}", entry := lent(strategy)):
        hosting: Any = getattr(strategy, "hosting", None)
        where = {"server": str(hosting), "copies": getattr(hosting, "copies", 1)} if entry.hosted else {}
        yield {"strategy": name} | where | _options_of(getattr(strategy, "rule", None))


def _described(strategy: object) -> str:
    """Its class, with those of its fields that are not as usual; its rule has options of its own."""
    name = type(strategy).__name__
    if not dataclasses.is_dataclass(strategy):
        return name
    fields = [(f.name, _text(getattr(strategy, f.name)), _usual(f)) for f in dataclasses.fields(strategy)]
    told = [f"{field}={text}" for field, text, usual in fields if field != "rule" and text != usual]
    told += _unsaid(getattr(strategy, "rule", None))
    return f"{name}({', '.join(told)})" if told else name


def _unsaid(rule: object) -> list[str]:
    """What no option can say of an update rule."""
    if not isinstance(rule, Rule):
        return []
    length = [f"rule.epochs={rule.epochs}"] if rule.schedule != "constant" else []
    return [*length, *(["rule.nesterov=True"] if rule.nesterov else [])]


def _usual(field: dataclasses.Field[Any]) -> str:
    made = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    return _text(made)


def _text(value: object) -> str:
    """The same in every process: without addresses in its memory."""
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def _options_of(rule: object) -> dict[str, Any]:
    """What options would say of the update rule of a strategy that is an object, for the record of the run."""
    if not isinstance(rule, Rule):
        return {}
    said: dict[str, Any] = {"optimizer": rule.name, "learning_rate": rule.learning_rate, "schedule": rule.schedule}
    said |= {"warm_up": rule.warm_up, "clip_norm": rule.clip_norm, "decay": rule.decay}
    said |= {"weight_decay": rule.weight_decay}
    if rule.name != "sgd":
        return said
    early = {"early_momentum": rule.early_momentum, "early_epochs": rule.early_epochs}
    return said | {"momentum": rule.momentum} | early
