"""The `strategy` argument of `fit`: options after its name, and optimizer arguments beside an object."""

import inspect
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from functools import cache
from pkgutil import resolve_name
from typing import Any

from anabranch.api.inputs import FitInputs
from anabranch.api.options import build_fit_config, describe_strategy
from anabranch.errors import EntryPoint, UsageError, flag
from anabranch.optim import Rule
from anabranch.strategies.registry.catalogue import CATALOGUE, UserStrategy, check_is_strategy
from anabranch.strategies.registry.declaration import has_default_rule, rule_of
from anabranch.strategies.registry.parser import (
    ParsedStrategy,
    StrategyLike,
    list_strategy_options,
    parse_strategy,
    split_keywords,
    to_option_arguments,
)
from anabranch.training.config.arguments import TRAINING_FLAGS, Arguments, find_custom_flags, parse, to_run_options
from anabranch.training.config.parallel import DEFAULT_STRATEGY
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.utils.command_options import ArgumentError

_SCHEDULE = ("schedule", "warm_up", "warm_up_steps", "epochs", "steps")
_RULE_FIELDS = {
    "optimizer": ("name",),
    "learning_rate": ("learning_rate",),
    "momentum": ("momentum", "early_momentum", "early_epochs"),
    **dict.fromkeys(("schedule", "warm_up", "warm_up_steps"), _SCHEDULE),
    **{name: (name,) for name in ("clip_norm", "decay", "weight_decay")},
}
"""The fields of `Rule` that each optimizer argument of `fit` sets."""


@dataclass(frozen=True)
class StrategyWithOptions:
    """A strategy class or object with options of `anabranch train` for which `fit` has no parameter.

    It is the counterpart of "allreduce --penalty 2" for a strategy that has no name. `Comparison.fit_arguments`
    returns one if it has to.

    Attributes:
        strategy: The strategy class or object.
        options: The options, by name.
    """

    strategy: UserStrategy
    options: Mapping[str, Any]


@cache
def get_fit_options() -> frozenset[str]:
    """Return the names of the options for which `fit` has a parameter."""
    parameters = inspect.signature(resolve_name("anabranch.api.fit:fit")).parameters  # That module imports this one.
    return frozenset(parameters).intersection(GROUP_OF)


@cache
def _list_options_after_strategy() -> frozenset[str]:
    """Return the options that are neither parameters of `fit` nor of a strategy's class."""
    names = GROUP_OF.keys() - get_fit_options() - {*list_strategy_options(), "data", "test_data", "model", "strategy"}
    return frozenset(names)


FIT = EntryPoint({"test_data": "test"}, _list_options_after_strategy)
"""The way in which messages name the options of `fit`."""


def configure_fit(
    inputs: FitInputs, strategy: StrategyLike | StrategyWithOptions, options: Mapping[str, Any]
) -> tuple[Config, FitInputs]:
    """Return the `Config` for `strategy` and the other `options` of `fit`, and `inputs` with the strategy to train."""
    if isinstance(strategy, StrategyWithOptions):
        parsed, values = parse_strategy(strategy.strategy), dict(strategy.options)
    else:
        parsed = parse_strategy(strategy, reserved=TRAINING_FLAGS)
        values = to_run_options(parsed) | _parse_training_options(parsed)
        for name in (name for name in values if options.get(name) is not None):
            raise UsageError(f"{flag(name)} is set both as an argument and in '{parsed.label}'. Remove one of them.")
    custom = {name: values.pop(name) for name in list(values) if name not in GROUP_OF}
    options = {**options, **values, "custom_options": custom}
    named = {"model", "strategy", *values, *(name for name, x in options.items() if _is_set(x))}
    inputs = replace(inputs, strategy=parsed.user_strategy, named=frozenset(named & GROUP_OF.keys()))
    if not (inputs.strategy is None or isinstance(inputs.strategy, type)):
        inputs = replace(inputs, strategy=_with_optimizer_arguments(inputs, inputs.strategy, options))
    name = DEFAULT_STRATEGY if strategy is DEFAULT_STRATEGY else parsed.name
    described = describe_strategy(name if inputs.strategy is None else inputs.strategy)
    return build_fit_config(inputs, {**options, **described}), inputs


def _is_set(value: object) -> bool:
    return value is not None and not (isinstance(value, str) and value == "auto")


def advise_on_keyword(name: str, arguments: Mapping[str, Any]) -> str | None:
    """Return advice for the keyword `name` among the `arguments` of `fit`, if it is an option of a strategy."""
    strategy, value = split_keywords(arguments.get("strategy", "averaging"))[0], arguments[name]
    if name == "token_dtype":
        example = f"{strategy if isinstance(strategy, str) else 'diloco'} --token-dtype {value}"
        return f"Pass the ids as a numpy.memmap, or write the option after the strategy, as in strategy={example!r}."
    if not isinstance(strategy, str):
        kind = strategy if isinstance(strategy, type) else type(strategy)
        if hasattr(kind, name) or name in getattr(kind, "__dataclass_fields__", ()):
            return f"Pass it to the strategy's constructor, as in strategy={kind.__name__}({name}={value!r})."
        return None
    strategy_name, *_ = strategy.split() or [""]
    try:
        is_option = name in (*list_strategy_options(), *find_custom_flags(strategy_name))
        is_option = is_option or name in _list_options_after_strategy()
    except UsageError:  # The strategy is unknown, which the next call reports.
        return None
    if not is_option:
        return None
    option = " ".join(to_option_arguments(name, value))
    return f"Write the options of a strategy after its name, as in strategy={f'{strategy} {option}'!r}."


def _parse_training_options(strategy: ParsedStrategy) -> dict[str, Any]:
    """Return the options that follow a strategy but are not its own. `fit` must have no parameter for them."""
    if not strategy.others:
        return {}
    text, named = strategy.label, ["--strategy", strategy.name] if strategy.user_strategy is None else []
    words = [word for item in to_run_options(strategy).items() for word in to_option_arguments(*item) if named]
    try:
        parsed = parse([*named, *words, *strategy.others], "anabranch train", "", Arguments, takes_data=False)
    except ArgumentError as error:
        raise UsageError(f"Cannot parse the strategy '{text}'. {error.marked}") from None
    values = dict(parsed.parallel.custom_options or ())
    for word in (word.partition("=")[0] for word in strategy.others if word.startswith("--")):
        spelled = word[2:].replace("-", "_")
        if (option := spelled.removeprefix("no_")) in values or spelled in values:
            continue
        if option not in GROUP_OF or option in ("strategy", "data", "test_data", "model"):
            raise UsageError(f"The strategy '{text}' has {word}, which is not an option of a strategy. Remove it.")
        if option not in list_strategy_options() and option in get_fit_options():
            raise UsageError(
                f"The strategy '{text}' has {word}, which is not an option of a strategy. Remove it, or pass "
                f"{option} as an argument of fit."
            )
        values[option] = parsed[option]
    return values


def _with_optimizer_arguments(inputs: FitInputs, strategy: Any, options: Mapping[str, Any]) -> Any:
    """Return the object `strategy` with the optimizer arguments among `options` applied to its default rule."""
    if not (passed := {name: options[name] for name in _RULE_FIELDS if options.get(name) is not None}):
        return strategy
    name, rule = type(strategy).__name__, rule_of(strategy)
    check_is_strategy(strategy, name)
    refusal = f"{' and '.join(passed)} cannot be combined with a strategy object"
    if rule is None:
        raise UsageError(f"{refusal} that has no field rule. Remove the setting, or give {name} that field.")
    # A rule that has no schedule of its own can take one, which then spans the run.
    adds_schedule = passed.keys() <= set(_SCHEDULE) and all(getattr(rule, x) == getattr(Rule(), x) for x in _SCHEDULE)
    if not ((has_default_rule(strategy) or adds_schedule) and _can_replace_rule(strategy)):
        raise UsageError(
            f"{refusal} that has its own optimizer settings. Put all settings in its rule, as in "
            f"{name}(rule={_format_rule(rule, passed)}), or create it without a rule."
        )
    if passed.get("optimizer", rule.name) != rule.name and "learning_rate" not in passed:
        raise UsageError(
            f"{flag('optimizer', passed['optimizer'])} would keep the learning rate {rule.learning_rate:g}, which "
            f"{name} has for {rule.name}. Pass learning_rate too."
        )
    # A configuration validates the arguments, and knows the length of a schedule.
    unchanged = {"strategy": None, "optimizer": rule.name, "schedule": rule.schedule, "warm_up": rule.warm_up}
    config = build_fit_config(replace(inputs, strategy=None), {**options, **unchanged, **passed})
    configured = PhaseOptions.of(config.training).with_fixed_defaults(CATALOGUE["averaging"], 1, 1).rule
    changes = {field: getattr(configured, field) for option in passed for field in _RULE_FIELDS[option]}
    return replace(strategy, rule=replace(rule, **changes))


def _can_replace_rule(strategy: Any) -> bool:
    return "rule" in getattr(strategy, "__dataclass_fields__", ()) and all(each.init for each in fields(strategy))


def _format_rule(rule: Rule, passed: Mapping[str, Any]) -> str:
    """Return a call of `Rule` with the settings of `rule` and the optimizer arguments that the user `passed`."""
    settings = {f.name: value for f in fields(rule) if (value := getattr(rule, f.name)) != f.default} | dict(passed)
    settings.pop("name", None)
    optimizer = settings.pop("optimizer", rule.name)
    return f"Rule({', '.join([repr(optimizer), *(f'{key}={value!r}' for key, value in settings.items())])})"
