"""Parsing of a command's arguments into its dataclass of options.

tyro converts the values. Help and errors come from `list_options` instead, because tyro would show every option at
once, under its stored name, and with None as a default.
"""

import ast
import dataclasses
import inspect
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache, reduce
from itertools import pairwise
from typing import Annotated, Any, TypeVar, get_args, get_origin, get_type_hints

import tyro

from anabranch.errors import UsageError, find_closest_name
from anabranch.utils.files import check_local_path
from anabranch.utils.formatting import shell_quote
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.option_names import to_standard_value
from anabranch.utils.type_hints import split_type

T = TypeVar("T")

NOT_NEGATABLE: Any = getattr(tyro.conf, "FlagCreatePairsOff", "not negatable")
"""The annotation of a switch without the form --no-NAME. tyro 0.8 lacks its own, but `check_arguments` enforces it."""

_SWITCH_VALUES = ("True", "False", "None")
_NO_SETTINGS: Any = tyro.conf.arg()
_SYNONYMS = {
    **dict.fromkeys(("--nproc", "--nprocs", "--nproc-per-node", "--np", "-np", "-n", "--world-size"), "--workers"),
    **dict.fromkeys(("--port", "--host", "--bind", "--address"), "--listen"),
    "--token": "--token-file",
}
"""Our flags for those of other tools that are spelled too differently to be found as typos."""
_ADDRESSES = ("join", "address", "coordinator", "listen")
_COLUMNS_AND_CLASSES = ("labels", "target", "ignore", "categorical", "numeric", "sample_weight", "keep", "label")
_BACKUPS = ("backup", "init_from")
_MAY_HOLD_URL = frozenset((*_ADDRESSES, *_BACKUPS, *_COLUMNS_AND_CLASSES, "classes", "class_weight", "prompt"))
"""The fields whose value is an address or the user's own text. In any other, a URL would be mistaken for a path."""
# The field, a pattern for an invalid value, and advice.
_VALUE_HINTS = (
    ("world", "nccl", " For NCCL, use --device cuda with mpi or torch."),
    ("workers", r"\d+(,\d+)+", " To try several numbers of workers, use `anabranch simulate`."),
    ("steps", r"\d+", " For the length of training, use --max-steps. --steps is an old name of --defaults."),
    ("device", r"gpu|cuda:\d+", " For a GPU, use cuda. CUDA_VISIBLE_DEVICES selects among several."),
)


@dataclasses.dataclass(frozen=True)
class CommandOption:
    """One option or positional argument of a command.

    Attributes:
        path: Names of the fields that lead to its value, such as ("parallel", "world").
        name: Its flag without the leading dashes, such as "backend".
        members: The types and the literal values that it accepts.
        default: The default of its field, or `dataclasses.MISSING`.
        owner: The class that declares the field.
        settings: The field's `tyro.conf.arg`.
        is_positional: Whether it has no flag.
        is_negatable: Whether it is a switch that also has the form --no-NAME.
    """

    path: tuple[str, ...]
    name: str
    members: tuple[Any, ...]
    default: Any
    owner: type
    settings: Any
    is_positional: bool
    is_negatable: bool

    @property
    def is_switch(self) -> bool:
        """Whether it takes no value."""
        return self.members == (bool,)

    @property
    def is_optional_switch(self) -> bool:
        """Whether it is a switch that may also be unset. It takes the forms --NAME, --no-NAME and --NAME True|False."""
        return self.members == (bool, None)

    @property
    def choices(self) -> list[str]:
        """The literal values that it accepts, as users spell them."""
        values = (x for member in self.members for x in ((True, False) if member is bool else (member,)))
        return [str(to_standard_value(self.path[-1], x)) for x in values if isinstance(x, str | int)]

    @property
    def help(self) -> str:
        """The description of the option: the `help` of its settings, or else the docstring of its field."""
        text: str | None = self.settings.help
        return _read_field_docstrings(self.owner).get(self.path[-1], "") if text is None else text


class ArgumentError(UsageError):
    """An argument that the parser rejects: an unknown flag, a missing or invalid value, or a stray word."""


class HelpRequest(Exception):
    """The signal that the arguments contain --help, with what the command line needs to print it.

    Attributes:
        options: The options of the command.
        description: What the command does.
        defaults: An instance of the command's dataclass that holds the default values, or None for those of its fields.
    """

    def __init__(self, options: Sequence[CommandOption], description: str, defaults: Any) -> None:
        super().__init__("Only the command line can print --help. Remove it.")
        self.options, self.description, self.defaults = options, description, defaults


@dataclasses.dataclass(frozen=True)
class Word:
    """An argument that is neither a flag nor a flag's value. `flag` and `value` are the option before it, if any."""

    index: int
    text: str
    flag: str = ""
    value: str | None = None

    def make_error(self, command: str) -> ArgumentError:
        """Return the error for a `command` that has no use for this word."""
        remedy = f"Run `{command} -h` for examples."
        if self.flag:
            remedy = f"{self.flag} takes {'no' if self.value is None else 'one'} value. {remedy}"
        return ArgumentError(f"Unexpected argument '{self.text}'. {remedy}")


def parse_options(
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
    options = list_options(kind)
    if "--help" in arguments:
        raise HelpRequest(options, description, defaults)
    arguments = _expand_optional_switches(arguments, options)
    words = check_arguments(arguments, options, command)
    positionals = [option for option in options if option.is_positional]
    if not any(get_origin(option.members[0]) is tuple for option in positionals):  # a tuple takes any number of words
        if len(words) > len(positionals):
            word = words[len(positionals)]
            if main_flag and main_flag not in _list_flags(arguments) and not word.flag:
                raise ArgumentError(f"Unexpected argument '{word.text}'. Write {main_flag} {shell_quote(word.text)}.")
            raise word.make_error(command)
        if missing := [x.settings.metavar for x in positionals[len(words) :] if x.default is dataclasses.MISSING]:
            raise ArgumentError(f"`{command}` needs {' and '.join(missing)}. Run `{command} -h` for examples.")
    if not any(option.path[-1] in (*_MAY_HOLD_URL, "run") for option in positionals):
        for word in words:
            check_local_path(word.text, "An argument")
    passed = _list_flags(arguments)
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
        if name in names and following not in _SWITCH_VALUES:
            expanded += [text, "True"]
        elif name.startswith("no-") and name[3:] in names and all(option.name != name for option in options):
            expanded += [f"--{name[3:]}", "False"]
        else:
            expanded.append(text)
    return expanded


def _list_flags(arguments: Sequence[str]) -> set[str]:
    return {text.partition("=")[0].replace("_", "-") for text in arguments}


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


def check_arguments(
    arguments: Sequence[str], options: Sequence[CommandOption], command: str, hints: Mapping[str, str] | None = None
) -> list[Word]:
    """Reject unknown flags and invalid values in `arguments`, and return the positional words.

    `hints` holds advice for flags that users may try although `command` does not have them.
    """
    known = {f"--{option.name}": option for option in options if not option.is_positional}
    known = {f"--no-{x.name}": x for x in options if x.is_optional_switch} | known
    known |= {f"--no-{option.name}": option for option in options if option.is_negatable}
    words, flag = list[Word](), ""
    value: str | None = None
    remaining = enumerate(arguments)
    for index, text in remaining:
        if text == "--":
            return [*words, *(Word(*item) for item in remaining)]
        if not re.match(r"--?[a-zA-Z]", text):
            words.append(Word(index, text, flag, value))
            continue
        typed, equals, value = text.partition("=")
        if (flag := typed.replace("_", "-")) not in known:
            closest = _SYNONYMS[flag] if _SYNONYMS.get(flag) in known else find_closest_name(flag, known, cutoff=0.7)
            advice = f"Did you mean {closest}?" if closest else f"Run `{command} --help` to see the options."
            raise ArgumentError(f"Unknown option {typed}. {(hints or {}).get(flag, advice)}")
        has_value = equals or (index + 1 < len(arguments) and arguments[index + 1] in _SWITCH_VALUES)
        is_bare = known[flag].is_optional_switch and not (has_value and flag == f"--{known[flag].name}")
        if known[flag].is_switch or is_bare:
            if equals:
                raise ArgumentError(f"{flag} takes no value. Remove '={value}'.")
            value = None
            continue
        if not equals:
            _, value = next(remaining, (0, None))
            if value is None or value.partition("=")[0].replace("_", "-") in known:
                raise ArgumentError(f"{flag} needs a value. {_describe_values(known[flag])}".strip())
        if not _accepts(known[flag], value):
            hint = "".join(
                x for name, bad, x in _VALUE_HINTS if name == known[flag].path[-1] and re.fullmatch(bad, value)
            )
            raise ArgumentError(f"Invalid value '{value}' for {flag}. {_describe_values(known[flag])}{hint}")
        if known[flag].path[-1] not in _MAY_HOLD_URL:
            check_local_path(value, flag)
    passed = _list_flags(arguments)
    if required := [x for x, option in known.items() if option.default is dataclasses.MISSING and x not in passed]:
        raise ArgumentError(f"`{command}` needs {' and '.join(required)}. Run `{command} -h` for examples.")
    return words


def _accepts(option: CommandOption, value: str) -> bool:
    for member in option.members:
        if member in (int, float):
            with suppress(ValueError):
                member(value)
                return True
        elif member is str or value in (("True", "False") if member is bool else (str(member),)):
            return True
    return False


def _describe_values(option: CommandOption) -> str:
    number = "a number" if float in option.members else "an integer" if int in option.members else ""
    if number:
        return f"Pass {' or '.join([number, *option.choices])}."
    return f"Choose one of: {', '.join(option.choices)}." if option.choices else ""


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


@cache
def _read_field_docstrings(kind: type) -> dict[str, str]:
    """Return the string that follows each field in the source of the class `kind`, by field name."""
    body = ast.parse(textwrap.dedent(inspect.getsource(kind))).body[0]
    return {
        ast.unparse(field.target): inspect.cleandoc(str(following.value.value))
        for field, following in pairwise(ast.iter_child_nodes(body))
        if isinstance(field, ast.AnnAssign)
        and isinstance(following, ast.Expr)
        and isinstance(following.value, ast.Constant)
    }
