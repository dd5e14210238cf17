"""The parser of the `strategy` argument, which the command line and every Python entry point share.

It accepts a name, a name with options such as "diloco --every 4", a class, an object, or a pair of one of these and a
dict of keywords. The options and their types come from the fields that the strategy declares.
"""

import os
import re
import reprlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, get_args, get_type_hints

from anabranch.comm.compression import NONE
from anabranch.errors import ANY_TOKEN_PREFIX, UsageError, find_closest_name, flag
from anabranch.optim import Rule
from anabranch.strategies.base import Strategy
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.strategies.parameter_server.vectors import GRADIENTS
from anabranch.strategies.registry.catalogue import (
    CATALOGUE,
    UserStrategy,
    check_is_strategy,
    find,
    format_strategy,
    inspect_strategy,
    make_strategy,
    unsupported_option,
)
from anabranch.strategies.registry.declaration import FIELD_PREFIX, Capabilities, CustomField
from anabranch.utils.fields import Option
from anabranch.utils.imports import is_import_path
from anabranch.utils.option_names import resolve_alias
from anabranch.utils.platforms import split_arguments
from anabranch.utils.type_hints import split_type

StrategyLike = str | UserStrategy | tuple[str | UserStrategy, Mapping[str, Any]]
"""A name, which options may follow, a class, an object, or a pair such as `("diloco", {"every": 4})`."""
Strategies = StrategyLike | Sequence[StrategyLike] | Mapping[str, StrategyLike]
"""Several strategies: comma-separated names, or a list, or a dict that labels them."""

SERVER_OPTIONS: dict[str, tuple[Any, ...]] = {
    "server": (str,),
    "shards": get_args(Placing),
    "reassign": (bool,),
    "copies": (int,),
}
"""The options that together set a strategy's field `hosting`, and the types or values that each accepts."""
_FLAG = re.compile(r"--?[a-zA-Z]")
_TOKEN = re.compile(rf"{ANY_TOKEN_PREFIX.pattern}\S+|\S*\.token")
_SWITCH_VALUES = ("True", "False", "None")


@dataclass(frozen=True)
class ParsedStrategy:
    """A strategy and its options, before it has optimizer settings.

    Attributes:
        name: The name of the strategy, or a description of the class or object.
        user_strategy: The class or object, if one was passed in place of a name.
        options: The strategy's own options that were set, by name.
        others: The command-line words of all other options. Each entry point decides which of them it allows.
        words: All options as they were written, with keywords in the form of flags.
        label: The name and the options as they were written.
    """

    name: str
    user_strategy: UserStrategy | None
    options: Mapping[str, Any]
    others: tuple[str, ...]
    words: tuple[str, ...]
    label: str

    @property
    def capabilities(self) -> Capabilities:
        """The options and requirements of the strategy."""
        return find(self.name) if self.user_strategy is None else inspect_strategy(self.user_strategy)

    def reject_others(self) -> None:
        """Raise `UsageError` if there is an option that the strategy does not have."""
        if not self.others:
            return
        typed = self.others[0].partition("=")[0]
        name = typed.lstrip("-").replace("-", "_").removeprefix("no_")
        if name in list_strategy_options() and name not in SERVER_OPTIONS:
            raise unsupported_option(name, True, self.name)
        known = [_to_flag(x) for x in _list_fields(self.capabilities) if not x.startswith(FIELD_PREFIX)]
        closest = find_closest_name(typed, known, cutoff=0.7)
        advice = f"Did you mean {closest}?" if closest else "A strategy takes only its own options here. Remove it."
        listed = f" Its options are: {', '.join(known)}." if known and not closest else ""
        raise UsageError(f"Cannot parse the strategy '{self.label}'. Unknown option {typed}. {advice}{listed}")

    def make(self, rule: Rule) -> Strategy:
        """Create the strategy with the optimizer settings `rule`. An object is returned unchanged."""
        self.reject_others()
        options, capabilities = dict(self.options), self.capabilities
        if capabilities.hosted and options and "hosting" not in options:
            server = {name: options.pop(name) for name in SERVER_OPTIONS if name in options}
            is_needed = needs_server_ranks([capabilities], self.options)
            options["hosting"] = choose_hosting(**server, needs_server=is_needed)
        return make_strategy(self.name, rule, options, self.user_strategy)


def parse_strategy(
    argument: StrategyLike,
    keywords: Mapping[str, Any] | None = None,
    reserved: Collection[str] = (),
    *,
    parameters: Collection[str] = (),
) -> ParsedStrategy:
    """Split `argument` into a strategy and its options, and check their types.

    Args:
        argument: The strategy in any form.
        keywords: More options of the strategy, by name. Its constructor gets their values unchanged.
        reserved: The caller's own options. In a text, they win over a user's fields of the same name.
        parameters: The caller's own keywords, one of which an unknown keyword may have meant.

    Raises:
        UsageError: The strategy is unknown, or an option is set twice or has an invalid value.
    """
    check_strategy_form(argument)
    strategy, paired = split_keywords(argument)
    words: list[str] = []
    if isinstance(strategy, str):
        written, *words = _split_text(strategy)
        name, user_strategy, capabilities = resolve_alias("strategy", written), None, find(written)
    else:
        if not isinstance(strategy, type):
            check_is_strategy(strategy, type(strategy).__name__)
        name = written = format_strategy(strategy)
        user_strategy = strategy
        kind = strategy if isinstance(strategy, type) else type(strategy)
        capabilities = inspect_strategy(kind if paired or keywords else strategy)
    fields, text = _list_fields(capabilities), " ".join([written, *words])
    unreserved = {key: x for key, x in fields.items() if not (key in reserved and x in capabilities.custom_fields)}
    try:
        options, others = _read_words(words, unreserved)
    except UsageError as error:
        raise UsageError(f"Cannot parse the strategy '{text}'. {error.marked}") from None
    added: list[tuple[str, Any]] = []
    for keyword, value in paired.items():
        key = keyword if keyword in fields else None
        if value is None and not (key and fields[key] in capabilities.custom_fields and None in fields[key].members):
            continue
        words += to_option_arguments(keyword, value)
        if key is None:
            others += to_option_arguments(keyword, value)
        else:
            added.append((key, fields[key].convert(value, key)))
    for key in sorted((keywords or {}).keys() - fields.keys() - capabilities.takes.keys()):
        raise _make_keyword_error(name, key, fields, parameters)
    for key, value in (*added, *(keywords or {}).items()):
        if key in options:
            raise UsageError(f"{flag(key)} is set both as an argument and in '{text}'. Remove one of them.")
        options[key] = value
    if options and not isinstance(strategy, str | type):
        raise UsageError(
            f"{flag(next(iter(options)))} cannot be combined with a strategy object, which has its own options. Pass "
            "it to the constructor, as in DiLoCo(every=100), or pass the class instead of an object."
        )
    return ParsedStrategy(name, user_strategy, options, tuple(others), tuple(words), " ".join([written, *words]))


def check_strategy_form(argument: object) -> None:
    """Raise a `UsageError` if `argument` is none of the forms of a strategy, as when another argument has its place."""
    strategy = split_keywords(argument)[0]
    is_token = isinstance(strategy, str) and bool(_TOKEN.fullmatch(strategy.strip())) and not is_import_path(strategy)
    if is_token or isinstance(strategy, os.PathLike):
        raise UsageError(
            f"The argument for the strategy is a token or a file. Pass a site's token as {flag('token_file', 'FILE')}, "
            "and name a strategy such as diloco, or none."
        )
    if isinstance(strategy, str | type) or callable(getattr(strategy, "run", None)):
        return
    if isinstance(strategy, Mapping):
        raise UsageError(
            "The argument for the strategy is a dict. To pass its entries as keywords, put two stars before it, as in "
            "spread(model, optimizer, **site) or SpreadCallback(**site)."
        )
    raise UsageError(
        f"Got an object of type {type(strategy).__name__}, which is not a strategy. Pass a name such as 'diloco', or "
        "an object with a run(task, comm) method. For spread, a scheduler goes to scheduler=, and a loader to "
        "replica.prepare."
    )


def _make_keyword_error(name: str, keyword: str, fields: Collection[str], parameters: Collection[str]) -> UsageError:
    """Return the error for a `keyword` that is none of the `fields` of the strategy `name`, nor of the `parameters`."""
    known = [x for x in fields if not x.startswith(FIELD_PREFIX)]
    closest = find_closest_name(keyword, [*known, *parameters], cutoff=0.7)
    if closest in parameters:
        return UsageError(f"There is no argument {keyword}. Did you mean {closest}?")
    return UsageError(f"Strategy {name} has no option {keyword}. Its options are: {', '.join(known) or 'none'}.")


def split_keywords(argument: Any) -> tuple[Any, Mapping[str, Any]]:
    """Return the name, class or object in `argument`, and its keywords if it is a pair."""
    is_pair = isinstance(argument, tuple | list) and len(argument) == 2 and isinstance(argument[1], Mapping)
    return (argument[0], argument[1]) if is_pair else (argument, {})


def list_strategies(strategies: Strategies) -> list[tuple[str | None, Any]]:
    """Return each entry of `strategies` with its label, or with None if `strategies` is not a dict."""
    entries: list[tuple[str | None, Any]] = []
    if isinstance(strategies, Mapping):
        entries = [(" ".join(str(label).split()), entry) for label, entry in strategies.items()]
    else:
        is_single = isinstance(strategies, str) or split_keywords(strategies)[0] is not strategies
        items: Any = strategies if isinstance(strategies, Sequence) and not is_single else [strategies]
        for item in items:
            if isinstance(item, str) and not all(map(str.strip, item.split(","))):
                raise UsageError(
                    f"The strategy list '{item}' has an empty entry. Separate names with commas, as in "
                    "allreduce,averaging."
                )
            entries += [(None, entry) for entry in (item.split(",") if isinstance(item, str) else [item])]
    if not entries:
        raise UsageError("The strategy list is empty. Pass at least one strategy, such as allreduce.")
    for _, entry in entries:
        if not (isinstance(strategy := split_keywords(entry)[0], str) or callable(getattr(strategy, "run", None))):
            raise UsageError(
                f"strategies contains {reprlib.repr(entry)}, which is not a strategy. Pass names, or classes or "
                "objects with a run(task, comm) method."
            )
    return entries


def repeated_strategy(label: str, strategies: Strategies) -> UsageError:
    """Return the error for two entries of `strategies` that have the same `label`."""
    remedy = "give it different options" if isinstance(strategies, str) else "label them differently in a dict"
    return UsageError(f"{label} appears twice in {flag('strategies')}. Remove one, or {remedy}.")


def to_option_arguments(name: str, value: Any) -> list[str]:
    """Return the command-line arguments that set the option `name` to `value`."""
    spelled = name.replace("_", "-")
    if isinstance(value, bool):
        return [f"--{spelled}" if value else f"--no-{spelled}"]
    return [f"--{spelled}", str(value)]


def needs_server_ranks(strategies: Collection[Capabilities], options: Mapping[str, Any]) -> bool:
    """Return whether MPI windows are not enough for `strategies` with the `options` that were set."""
    per_replica = max(each.defaults.get("workers_per_replica", 1) for each in strategies)
    return (
        any(each.served for each in strategies)
        or options.get("compress", NONE) != NONE
        or options.get("push", GRADIENTS) != GRADIENTS
        or max(options.get("workers_per_replica", per_replica), options.get("copies", 1)) > 1
        or "quorum" in options
    )


def choose_hosting(
    server: str = "auto", shards: Placing = "contiguous", *, reassign: bool = False, copies: int = 1, needs_server: bool
) -> Hosting:
    """Return the `Hosting` for the values of the `SERVER_OPTIONS`."""
    chosen = f"ranks:{max(copies, 1)}" if needs_server else "window"
    return Hosting.parse(chosen if server == "auto" else server, shards, reassign=reassign, copies=copies)


@cache
def list_strategy_options() -> dict[str, tuple[Any, ...]]:
    """Return the types or values that each option of the built-in strategies accepts. None means that it is unset."""
    members: dict[str, tuple[Any, ...]] = {}
    for entry in CATALOGUE.values():
        hints, defaults = get_type_hints(entry.kind), entry.defaults
        for name, field in entry.takes.items():
            is_plain_switch = hints[field] is bool and not defaults[field]
            accepted = (*members.get(name, ()), *split_type(hints[field]), *([None] if not is_plain_switch else []))
            members[name] = tuple(dict.fromkeys(accepted))
    del members["hosting"]
    return members | SERVER_OPTIONS


def _list_fields(capabilities: Capabilities) -> dict[str, CustomField]:
    """Return the declaration of each option of a strategy, by every name that sets it."""
    built_in = {
        name: CustomField(Option(name=name), name, members, required=False)
        for name, members in list_strategy_options().items()
    }
    custom = {field.option.name: field for field in capabilities.custom_fields}
    fields = {name: custom.get(parameter) or built_in.get(name) for name, parameter in capabilities.takes.items()}
    fields |= {name: built_in[name] for name in SERVER_OPTIONS if capabilities.hosted}
    return {name: field for name, field in fields.items() if field}


def _split_text(text: str) -> list[str]:
    try:
        words = split_arguments(text)
    except ValueError as error:
        raise UsageError(f"Cannot parse the strategy '{text}': {error}. Check its quotes and backslashes.") from None
    if not words:
        raise UsageError("The strategy is empty. Pass a name such as allreduce.")
    return words


def _to_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _group_words(words: Sequence[str]) -> Iterator[list[str]]:
    """Yield each flag with the words that follow it."""
    starts = [index for index, word in enumerate(words) if index == 0 or _FLAG.match(word)]
    for start, end in zip(starts, [*starts[1:], len(words)], strict=False):
        yield list(words[start:end])


def _read_words(words: Sequence[str], fields: Mapping[str, CustomField]) -> tuple[dict[str, Any], list[str]]:
    """Return the values that `words` give to `fields`, and the words of all other options."""
    values: dict[str, Any] = {}
    others: list[str] = []
    for first, *following in _group_words(words):
        if not _FLAG.match(first):
            raise UsageError(f"Unexpected argument '{first}'. Write options as in 'diloco --every 4'.")
        typed, equals, attached = first.partition("=")
        spelled, texts = typed.removeprefix("--").replace("-", "_"), ([attached] if equals else []) + following
        name = next((x for x in (spelled, spelled.removeprefix("no_")) if x in fields), None)
        is_negated = spelled not in fields
        is_switch = name is not None and set(fields[name].members) - {None} == {bool}
        if name is None or (is_negated and not is_switch):
            others += [first, *following]
            continue
        members = fields[name].members
        can_be_unset = None in list_strategy_options().get(name, ())
        if is_switch and not texts:
            values[name] = not is_negated
        elif is_switch and (is_negated or texts[0] not in _SWITCH_VALUES or not (can_be_unset or None in members)):
            raise UsageError(f"{typed} takes no value. Remove '{texts[0]}'.")
        elif not texts:
            raise UsageError(f"{typed} needs a value. {_describe_values(members)}".strip())
        elif len(texts) > 1:
            raise UsageError(f"Unexpected argument '{texts[1]}'. {typed} takes one value.")
        elif texts[0] == "None" and can_be_unset and not (None in members and fields[name].option.default is not None):
            values.pop(name, None)
        else:
            values[name] = _read_value(texts[0], name, members)
    return values, others


def _read_value(text: str, name: str, members: Sequence[Any]) -> Any:
    if text == "None" and None in members:
        return None
    for member in members:
        if member in (int, float, str):
            with suppress(ValueError):
                return member(text)
        for literal in (True, False) if member is bool else (member,):
            if text == str(literal):
                return literal
    raise UsageError(f"Invalid value '{text}' for {_to_flag(name)}. {_describe_values(members)}")


def _describe_values(members: Sequence[Any]) -> str:
    choices = [str(member) for member in members if isinstance(member, str | int)]
    if number := "a number" if float in members else "an integer" if int in members else "":
        return f"Pass {' or '.join([number, *choices])}."
    return f"Choose one of: {', '.join(choices)}." if choices else ""
