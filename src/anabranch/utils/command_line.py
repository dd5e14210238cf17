"""Parsing of a command's arguments into its dataclass of options.

tyro converts the values. Help and errors come from `list_options` instead, because tyro would show every option at
once, under its stored name, and with None as a default.
"""

import dataclasses
import inspect
from collections.abc import Iterator, Sequence
from functools import lru_cache, reduce
from itertools import pairwise
from typing import Annotated, Any, get_args, get_origin, get_type_hints

import tyro

from anabranch.utils.command_options import (
    SWITCH_VALUES,
    CommandOption,
    HelpRequest,
    check_positionals,
    list_typed_flags,
)
from anabranch.utils.command_options import ArgumentError as ArgumentError  # Pickles look for it here.
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.packages import check_version
from anabranch.utils.type_hints import split_type

NOT_NEGATABLE: Any = getattr(tyro.conf, "FlagCreatePairsOff", "not negatable")
"""The annotation of a switch without the form --no-NAME. Beside tyro 0.8, which lacks it, this must still import."""

_NO_SETTINGS: Any = tyro.conf.arg()


def parse_options[T](
    kind: type[T],
    arguments: Sequence[str],
    command: str,
    description: str,
    defaults: T | None = None,
    *,
    main_flag: str = "",
) -> T:
    """Parse the `arguments` of `command`, such as "anabranch plan", into the dataclass `kind`.

    `main_flag` is the option whose value users tend to pass without it.

    Raises:
        HelpRequest: The arguments contain --help.
        ArgumentError: An option is unknown, or a value is missing or of the wrong type.
    """
    check_version("tyro", f"`{command}`")  # Old releases fail on Python 3.14.
    options = list_options(kind)
    if "--help" in arguments:
        raise HelpRequest(options, description, defaults)
    arguments = _expand_optional_switches(arguments, options)
    check_positionals(arguments, options, command, main_flag)
    passed = list_typed_flags(arguments)
    used = [x for x in options if x.is_positional or passed & {f"--{x.name}", f"--no-{x.name}"}]
    build = kind if defaults is None else _make_builder(defaults, used)
    # Under mpirun every rank parses the same options, so only rank 0 prints errors.
    parsed: T = tyro.cli(build, args=arguments, prog=command, console_outputs=get_launcher_rank() == 0)
    return parsed


def _expand_optional_switches(arguments: Sequence[str], options: Sequence[CommandOption]) -> list[str]:
    """Write out the value of each optional switch in `arguments`: --NAME True for --NAME, and False for --no-NAME."""
    names = {option.name for option in options if option.is_optional_switch}
    expanded = []
    for text, following in pairwise([*arguments, ""]):
        name = text[2:].replace("_", "-") if text.startswith("--") else ""
        if name in names and following not in SWITCH_VALUES:
            expanded += [text, "True"]
        elif name.startswith("no-") and name[3:] in names and all(option.name != name for option in options):
            expanded += [f"--{name[3:]}", "False"]
        else:
            expanded.append(text)
    return expanded


def _make_builder(defaults: Any, options: Sequence[CommandOption]) -> Any:
    """Return a function that has `options` as its parameters, and sets them in a copy of the dataclass `defaults`.

    tyro takes a millisecond per option to build a parser, so it gets only those that were passed.
    """
    by_name = {option.path[-1]: option for option in options}

    def build(**values: Any) -> Any:
        return reduce(lambda done, name: _replace_nested(done, by_name[name].path, values[name]), values, defaults)

    build.__annotations__ = {name: _resolve_hints(option.owner)[name] for name, option in by_name.items()}
    parameters = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=reduce(getattr, option.path, defaults))
        for name, option in by_name.items()
    ]
    build.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return build


def _replace_nested(instance: Any, path: Sequence[str], value: Any) -> Any:
    name, *rest = path
    new = _replace_nested(getattr(instance, name), rest, value) if rest else value
    return dataclasses.replace(instance, **{name: new})


def list_options(kind: type) -> tuple[CommandOption, ...]:
    """Return the options of the dataclass `kind`, including those of the dataclasses that it contains."""
    return tuple(_find_options(kind, ()))


@lru_cache(maxsize=64)
def _resolve_hints(kind: type) -> dict[str, Any]:
    return get_type_hints(kind, include_extras=True)


def _find_options(kind: Any, path: tuple[str, ...]) -> Iterator[CommandOption]:
    hints = _resolve_hints(kind)
    for field in dataclasses.fields(kind):
        hint, *extras = (
            get_args(hints[field.name]) if get_origin(hints[field.name]) is Annotated else [hints[field.name]]
        )
        if tyro.conf.Suppress in extras:
            continue
        if dataclasses.is_dataclass(hint):
            yield from _find_options(hint, (*path, field.name))
            continue
        settings = next((extra for extra in extras if isinstance(extra, type(_NO_SETTINGS))), _NO_SETTINGS)
        yield CommandOption(
            (*path, field.name),
            (settings.name or field.name).replace("_", "-"),
            split_type(hint),
            field.default,
            next(base for base in kind.__mro__ if field.name in inspect.get_annotations(base)),
            settings,
            is_positional=tyro.conf.Positional in extras,
            is_negatable=hint is bool and NOT_NEGATABLE not in extras,
        )
