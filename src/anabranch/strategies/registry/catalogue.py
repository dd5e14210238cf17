"""Lookup and creation of strategies: built-in ones by name, and user-defined ones by Python path, class or object."""

import dataclasses
import inspect
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from pkgutil import resolve_name
from typing import Any

from anabranch.errors import UsageError, flag, unknown_name
from anabranch.optim import Rule
from anabranch.strategies.base import Strategy
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.registry.declaration import (
    AUTO,
    FIELD_PREFIX,
    Capabilities,
    capabilities_of,
    check_declared_ranges,
    declaration_of,
    declared_flags,
    find_custom_fields,
    hosting_of,
    rule_of,
)
from anabranch.utils.fields import is_unset_switch, options_of
from anabranch.utils.imports import ImportOption, import_callable, is_import_path, wrap_user_exception
from anabranch.utils.option_names import STRATEGY_ALIASES

UserStrategy = Strategy | type[Strategy]
"""A strategy object or class that a program passes in place of a name."""

_CLASSES = (
    "allreduce:Allreduce",
    "averaging:Averaging",
    "downpour:Downpour",
    "fetch_push:FetchPut",
    "fetch_push:FetchAdd",
    "hogwild:Hogwild",
    "elastic:Elastic",
    "elastic:ElasticSync",
    "bmuf:BMUF",
    "diloco:DiLoCo",
    "post_local:PostLocal",
    "sampled_averaging:SampledAveraging",
    "sandblaster:Sandblaster",
    "admm:ADMM",
    "project_adam:ProjectAdam",
    "streaming_diloco:StreamingDiLoCo",
    "decoupled_diloco:DecoupledDiLoCo",
    "async_local:AsyncLocal",
    "slowmo:SlowMo",
    "gossip:Gossip",
    "signsgd:SignSGD",
    "demo:DeMo",
)
"""Module and class of every built-in strategy. `--help` and `config.toml` list their options in this order, so add a
new one at the end."""


class Options(dict[str, Any]):
    """A dict of a strategy's options, keyed by command-line flag name.

    It excludes the optimizer settings. Values of None are dropped.
    """

    def __init__(self, every: int | None = None, **others: Any) -> None:
        super().__init__({flag: value for flag, value in {"every": every, **others}.items() if value is not None})


def _load_declaration(path: str) -> Capabilities:
    capabilities = declaration_of(resolve_name(f"anabranch.strategies.{path}"))
    if capabilities is None:
        raise TypeError(f"The strategy class {path} has no declared capabilities. Decorate it with @declared.")
    return capabilities


CATALOGUE: dict[str, Capabilities] = {entry.name: entry for entry in map(_load_declaration, _CLASSES)}

SELF_CONTAINED = tuple(name for name, entry in CATALOGUE.items() if entry.self_contained)

_NAMED = ImportOption(
    "strategy", "class", "Use a strategy listed in `anabranch train --help`, or a module in the current directory."
)
_SHARDED = (
    "Sharding happens inside each worker, and works with a strategy such as allreduce. To train, pass "
    f"{flag('parallelism', 'fsdp')} and {flag('model_parallel', 8)}, or another number of processes. In your own loop, "
    "call fully_shard before spread. To predict its time and memory, run `anabranch plan --zero 3`."
)
_NEAREST = {
    **dict.fromkeys(("fsdp", "fsdp2", "zero", "zero1", "zero2", "zero3", "deepspeed"), _SHARDED),
    **dict.fromkeys(("asgd", "async-sgd"), "Asynchronous SGD is fetch-put, or downpour with a parameter server."),
    "distbelief": "DistBelief has the two strategies downpour and sandblaster.",
    "fedprox": f"FedProx is the strategy averaging with a proximal term, such as {flag('proximal', 0.01)}.",
    **dict.fromkeys(
        ("fedadam", "fedopt"),
        "It is averaging with an optimizer on the server. In Python, pass "
        "anabranch.Averaging(rule, outer_optimizer=lambda weights: torch.optim.Adam(weights, 0.01)).",
    ),
}
"""Advice for well-known algorithms that are not the name of a strategy."""


def find(name: str) -> Capabilities:
    """Look up a strategy by built-in name or Python import path, and return its `Capabilities`."""
    if entry := CATALOGUE.get(STRATEGY_ALIASES.get(name, name)):
        return entry
    if name == AUTO:
        return _load_declaration("auto:Auto")
    if is_import_path(name):
        return _inspect_factory(import_callable(name, _NAMED), name)
    if advice := _NEAREST.get(name.lower()):
        raise UsageError(f"Unknown strategy '{name}'. {advice}")
    raise unknown_name("strategy", name, [*CATALOGUE, *STRATEGY_ALIASES, AUTO])


def inspect_strategy(user_strategy: UserStrategy) -> Capabilities:
    """Return the `Capabilities` (options and requirements) of a strategy class or object."""
    return (
        _inspect_factory(user_strategy, user_strategy.__name__)
        if isinstance(user_strategy, type)
        else capabilities_of(user_strategy)
    )


def _inspect_factory(factory: Callable[..., Strategy], name: str) -> Capabilities:
    """Infer the `Capabilities` of a user-defined strategy from the signature of its class or factory function.

    The factory receives the optimizer settings if it has a parameter `rule`, the options that it declares, its
    fields of simple types, and any built-in options that match its parameter names. Its other parameters keep their
    defaults.
    """
    try:
        parameters = set(inspect.signature(factory).parameters)
    except (TypeError, ValueError) as error:
        raise UsageError(f"{name} is not a strategy. Pass a class with a run(task, comm) method.") from error
    known_flags = {flag for entry in CATALOGUE.values() for flag in entry.takes}
    takes = {flag: field for flag, field in declared_flags(factory).items() if field in parameters}
    takes |= {flag: flag for flag in sorted(known_flags & parameters)}
    is_built_in = any(entry.kind is factory for entry in CATALOGUE.values())
    custom_fields = () if is_built_in else tuple(f for f in find_custom_fields(factory) if f.option.name in parameters)
    # The command line chooses between the two spellings, because only it knows which names are taken.
    for field in custom_fields:
        if field.flag != "hosting":  # that key says that the strategy has parameter servers
            takes.setdefault(field.flag, field.option.name)
        takes.setdefault(FIELD_PREFIX + field.flag, field.option.name)
    return replace(
        declaration_of(factory) or Capabilities(takes),  # a built-in class may be passed too
        takes=takes,
        hosting=hosting_of(factory),
        ruled="rule" in parameters,
        counted=False,
        name="",
        summary="",
        kind=None,
        custom_fields=custom_fields,
    )


def check_is_strategy(candidate: object, name: str) -> None:
    """Raise `UsageError` if `candidate` has no `run` method, or a field outside its declared range.

    `name` identifies the source of `candidate` in the message.
    """
    if not callable(getattr(candidate, "run", None)):
        raise UsageError(
            f"{name} produced an object of type {type(candidate).__name__}, which is not a strategy. A strategy needs "
            "a run(task, comm) method."
        )
    check_declared_ranges(candidate)


def name_of(strategy: Strategy) -> str | None:
    """Return the name of a built-in strategy, or None for an object of any other class."""
    if type(strategy).__module__ == "anabranch.strategies.auto":
        return AUTO
    return next((name for name, entry in CATALOGUE.items() if entry.kind is type(strategy)), None)


def is_self_contained(strategy: Strategy) -> bool:
    """Return whether `strategy` is synchronous and each worker reads only its own batches."""
    return capabilities_of(strategy).self_contained


def strategy(name: str, rule: Rule, options: Mapping[str, Any]) -> Strategy:
    """Create the strategy called `name`.

    Args:
        name: The name of a built-in strategy, or a Python path `module:Class`.
        rule: Optimizer settings, used if the strategy has an optimizer.
        options: The strategy's other options, by flag.

    Raises:
        UsageError: The name is unknown, the strategy does not have an option, or a value is out of range.
    """
    return make_strategy(name, rule, options)


def make_strategy(
    name: str, rule: Rule, options: Mapping[str, Any], user_strategy: UserStrategy | None = None
) -> Strategy:
    """Create a strategy from its `name`, or from `user_strategy` (a class or object) if that is given.

    A user's object is returned unchanged, with its own optimizer and options. With a user's class or object, `name`
    only appears in error messages.
    """
    capabilities = find(name) if user_strategy is None else inspect_strategy(user_strategy)
    for option, value in options.items():
        if option in capabilities.takes:
            continue
        if user_strategy is not None and (field := inspect_strategy(_get_class(user_strategy)).takes.get(option)):
            raise UsageError(
                f"{flag(option)} cannot be combined with a strategy object, which has its own options. Pass it to the "
                f"constructor, as in {type(user_strategy).__name__}({field}={value!r})."
            )
        raise unsupported_option(option, value, name)
    arguments = _to_arguments(capabilities, options, name)
    if capabilities.kind is not None:
        return capabilities.make(rule, **arguments)
    if capabilities.ruled:
        arguments["rule"] = rule
    if user_strategy is None:
        return _call_factory(import_callable(name, _NAMED), name, arguments)
    return (
        _call_factory(user_strategy, user_strategy.__name__, arguments)
        if isinstance(user_strategy, type)
        else user_strategy
    )


def _get_class(user_strategy: UserStrategy) -> type[Strategy]:
    return user_strategy if isinstance(user_strategy, type) else type(user_strategy)


def _to_arguments(capabilities: Capabilities, options: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Convert `options`, by flag, to arguments of the strategy's constructor, and validate those of a user's class."""
    flags: dict[str, str] = {}
    for option in options:
        if (other := flags.setdefault(capabilities.takes[option], option)) != option:
            raise UsageError(f"{flag(other)} and {flag(option)} set the same field of {name}. Remove one of them.")
    arguments = {parameter: options[option] for parameter, option in flags.items()}
    for switch in capabilities.automatic_switches:
        if is_unset_switch(arguments.get(switch)):  # A 0 that is passed by name turns the switch off.
            arguments[switch] = False
    for field in capabilities.custom_fields:
        if (parameter := field.option.name) in arguments:
            arguments[parameter] = field.convert(arguments[parameter], flags[parameter])
        elif field.required:
            raise UsageError(
                f"The field '{parameter}' of {name} has no default. Give it one, or create the strategy with a value."
            )
    return arguments


def _call_factory(factory: Callable[..., Strategy], name: str, arguments: Mapping[str, Any]) -> Strategy:
    try:
        created = factory(**arguments)
    except UsageError:
        raise
    except Exception as error:  # a user's code may raise anything
        raise wrap_user_exception(f"{name}()", error) from error
    check_is_strategy(created, name)
    return created


def format_strategy(strategy: object) -> str:
    """Format `strategy` like a constructor call, such as `DiLoCo(every=100)`, for labels and config.toml.

    It lists the non-default fields, and the optimizer settings that have no configuration option of their own. A
    class has only its name.
    """
    if isinstance(strategy, type):
        return strategy.__name__
    name, rule = type(strategy).__name__, rule_of(strategy)
    if not dataclasses.is_dataclass(strategy):
        return name
    fields = [(f.name, _stable_repr(getattr(strategy, f.name)), _default_repr(f)) for f in dataclasses.fields(strategy)]
    # Labels are stored, and have never named an automatic switch that is set to the Boolean of its default.
    switches = (each for each in options_of(type(strategy)) if each.is_automatic)
    omitted = {"rule", *(each.name for each in switches if getattr(strategy, each.name) is bool(each.default))}
    settings = [f"{field}={text}" for field, text, default in fields if field not in omitted and text != default]
    if isinstance(rule, Rule) and rule.schedule != "constant":
        settings.append(f"rule.epochs={rule.epochs}")
    if isinstance(rule, Rule) and rule.is_per_update:
        settings.append(f"rule.steps={rule.steps}, rule.warm_up_steps={rule.warm_up_steps}")
    if isinstance(rule, Rule) and rule.nesterov:
        settings.append("rule.nesterov=True")
    return f"{name}({', '.join(settings)})" if settings else name


def _default_repr(field: dataclasses.Field[Any]) -> str:
    return _stable_repr(field.default if field.default_factory is dataclasses.MISSING else field.default_factory())


def _stable_repr(value: object) -> str:
    """Return `repr(value)` without memory addresses, so that it is the same in every process."""
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def unsupported_option(option: str, value: Any, name: str) -> UsageError:
    """Return the error for an `option` that the strategy `name` does not have."""
    supporting = ", ".join(supported for supported, entry in sorted(CATALOGUE.items()) if option in entry.takes)
    if isinstance(value, Hosting):
        setting = f"{flag('server')} {value}"
    else:
        setting = flag(option) if isinstance(value, bool) else f"{flag(option)} {value}"
    alternative = f", or use a strategy that supports it: {supporting}" if supporting else ""
    return UsageError(f"{setting} cannot be combined with {flag('strategy')} {name}. Remove it{alternative}.")
