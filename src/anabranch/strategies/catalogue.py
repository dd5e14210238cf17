"""The catalogue: every strategy by its name on the command line; and those of a user's own, by their Python path."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from pkgutil import resolve_name
from types import MappingProxyType
from typing import Any

from anabranch.errors import UsageError, flag, unknown_name
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.base import Strategy
from anabranch.strategies.declaration import Entry, declaration_of, declared_names, is_served
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.utils.imports import Named, imported, is_path, raised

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
"""Module and class of every strategy, by name and not by import, so that each is one line. `--help` and `config.toml`
have their options in this order: add a new one at the end."""


class Options(dict[str, Any]):
    """What is said to a strategy beside its update rule: values by the names of their flags; None says nothing."""

    def __init__(self, every: int | None = None, **others: Any) -> None:
        super().__init__({flag: value for flag, value in {"every": every, **others}.items() if value is not None})


def _declared(path: str) -> Entry:
    entry = declaration_of(resolve_name(f"anabranch.strategies.{path}"))
    if entry is None:
        raise TypeError(f"{path} has no `declared` above its class")
    return entry


CATALOGUE: dict[str, Entry] = {entry.name: entry for entry in map(_declared, _CLASSES)}

SELF_CONTAINED = (
    *("allreduce", "averaging", "post-local", "bmuf", "diloco", "easgd-sync"),
    *("streaming-diloco", "slowmo", "gossip", "signsgd", "demo"),
)
"""Strategies whose workers go in step, and need nothing but their own minibatches, one after another."""

_REGISTERED: ContextVar[Mapping[str, Entry]] = ContextVar("registered", default=MappingProxyType({}))

_NAMED = Named("strategy", "class", "use a strategy of `anabranch train --help`, or a module in this folder.")


def find(name: str) -> Entry:
    """The entry called `name`, or of the class at that Python path.

    Raises:
        UsageError: there is none.
    """
    if entry := _REGISTERED.get().get(name) or CATALOGUE.get(name):
        return entry
    if is_path(name):
        return entry_of(imported(name, _NAMED), name)
    raise unknown_name("strategy", name, CATALOGUE)


def entry_of(make: Callable[..., Strategy], name: str) -> Entry:
    """The entry of a strategy of a user's own, which `name` says where to find.

    It gets the update rule if it has a field `rule`, those options that it declares, and those whose names are fields
    of its own; its other fields keep their defaults.

    Raises:
        UsageError: nothing tells how it is made.
    """
    try:
        own = set(inspect.signature(make).parameters)
    except (TypeError, ValueError) as error:
        raise UsageError(f"{name} is no strategy: that is a class with run(task, comm).") from error
    known = {flag for entry in CATALOGUE.values() for flag in entry.takes}
    declared = {flag: field for flag, field in declared_names(make).items() if field in own}
    takes = declared | {name: name for name in sorted(known & own)}

    def made(rule: Rule, **options: Any) -> Strategy:
        try:
            found = make(**options, **({"rule": rule} if "rule" in own else {}))
        except UsageError:
            raise
        except Exception as error:  # a user's code may raise anything
            raise raised(f"{name}()", error) from error
        return check_strategy_kind(found, name)

    ours = declaration_of(make) or Entry(made, takes)  # which may be given by its class
    ours = replace(ours, make=made, takes=takes, name="", summary="", kind=None, counted=False)
    return replace(ours, hosted="hosting" in own, served=is_served(make), ruled="rule" in own)


def check_strategy_kind(found: Any, name: str) -> Strategy:
    """Refuse what has no `run`.

    Raises:
        UsageError: naming its type.
    """
    if not callable(getattr(found, "run", None)):
        raise UsageError(f"{name} gives a {type(found).__name__} without run(task, comm): a strategy has that.")
    strategy: Strategy = found
    return strategy


def lent(given: Strategy) -> Entry:
    """The entry of an object: this very strategy, whatever the options of a run say beside it."""
    check_strategy_kind(given, type(given).__name__)
    hosting = getattr(given, "hosting", None)
    takes = {"hosting": "hosting"} if isinstance(hosting, Hosting) and hosting.kind != "shared" else {}
    parts = getattr(given, "parts", None) if (ours := declaration_of(type(given))) and ours.parts else None
    return Entry(lambda _rule, **_: given, takes, hosted=bool(takes), counted=False, parts=parts)


@contextmanager
def registered(name: str, entry: Entry) -> Iterator[None]:
    """Make `find` return `entry` for `name` in this thread and in the simulated ranks that it starts."""
    token = _REGISTERED.set({**_REGISTERED.get(), name: entry})
    try:
        yield
    finally:
        _REGISTERED.reset(token)


def name_of(strategy: Strategy) -> str | None:
    """What the catalogue calls strategies of this class; None of one that is not in it."""
    made = {name: entry.make(DEFAULT_RULE) for name, entry in CATALOGUE.items()}
    return next((name for name, one in made.items() if type(one) is type(strategy)), None)


def is_self_contained(strategy: Strategy) -> bool:
    """Whether it is like those of `SELF_CONTAINED`, as a user's own without a parameter server is taken to be."""
    ours = next(filter(None, map(declaration_of, type(strategy).__mro__)), None)
    known = ours.name in SELF_CONTAINED if ours else not hasattr(strategy, "hosting")
    return known and not getattr(strategy, "balance", False)


def strategy(name: str, rule: Rule, options: Mapping[str, Any]) -> Strategy:
    """The strategy called `name`, with its update rule and options.

    Args:
        name: in the catalogue, or a Python path.
        rule: its update rule, if it has one.
        options: values by the names of their flags, as `Options` has them.

    Raises:
        UsageError: no such name, an option that the strategy does not have, or one out of its range.
    """
    entry = find(name)
    for option, value in options.items():
        if option not in entry.takes:
            raise _foreign(option, value, name)
    return entry.make(rule, **{entry.takes[option]: value for option, value in options.items()})


def _foreign(option: str, value: Any, name: str) -> UsageError:
    those = ", ".join(each for each, entry in sorted(CATALOGUE.items()) if option in entry.takes)
    if isinstance(value, Hosting):
        said = f"{flag('server')} {value}"
    else:
        said = flag(option) if isinstance(value, bool) else f"{flag(option)} {value}"
    return UsageError(f"{said} does not go with {flag('strategy')} {name}: it goes with {those}.")
