"""The options of a command: their description, their checks, and a parser for plain values that needs no tyro."""

import ast
import dataclasses
import inspect
import re
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple, get_origin, get_type_hints

from anabranch.errors import UsageError, find_closest_name
from anabranch.utils.files import check_local_path
from anabranch.utils.formatting import shell_quote
from anabranch.utils.type_hints import split_type

SWITCH_VALUES = ("True", "False", "None")
_SYNONYMS = {
    **dict.fromkeys(("--nproc", "--nprocs", "--nproc-per-node", "--np", "-np", "-n", "--world-size"), ("--workers",)),
    **dict.fromkeys(("--port", "--host", "--bind", "--address"), ("--listen", "--join")),
    "--token": ("--token-file",),
}
"""Our flags for those of other tools that differ too much to be found as typos. A command offers its first."""
_OFF = ("false", "no", "off", "0")
_UNIT = re.compile(r"[kKMGT]?i?(bit|B|bps)(/s)?|[mu]?s|min|h")
_ADDRESSES = ("join", "relay", "address", "coordinator", "listen")
_COLUMNS_AND_CLASSES = ("labels", "target", "ignore", "categorical", "numeric", "sample_weight", "keep", "label")
_BACKUPS = ("backup", "init_from")
_MAY_HOLD_URL = frozenset((*_ADDRESSES, *_BACKUPS, *_COLUMNS_AND_CLASSES, "classes", "class_weight", "prompt"))
"""The fields whose value is an address or the user's own text. In any other, a URL would be mistaken for a path."""
# The field, a pattern for an invalid value, and advice.
_VALUE_HINTS = (
    ("backend", "nccl", " For NCCL, use --device cuda with mpi or torch."),
    ("workers", r"\d+(,\d+)+", " To try several numbers of workers, use `anabranch simulate`."),
    ("device", r"gpu|cuda:\d+", " For a GPU, use cuda. CUDA_VISIBLE_DEVICES selects among several."),
)


@dataclasses.dataclass(frozen=True)
class CommandOption:
    """One option or positional argument of a command.

    Attributes:
        path: Names of the fields that lead to its value, such as ("parallel", "backend").
        name: Its flag without the leading dashes, such as "backend".
        members: The types and the literal values that it accepts.
        default: The default of its field, or `dataclasses.MISSING`.
        owner: The class that declares the field.
        settings: The field's `tyro.conf.arg`.
        is_positional: Whether it has no flag.
        is_negatable: Whether it is a switch that also has the form --no-NAME.
        is_repeated: Whether it takes one value from each of its uses.
    """

    path: tuple[str, ...]
    name: str
    members: tuple[Any, ...]
    default: Any
    owner: type
    settings: Any
    is_positional: bool
    is_negatable: bool
    is_repeated: bool = False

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
        return [str(x) for x in values if isinstance(x, str | int)]

    @property
    def help(self) -> str:
        """The description of the option: the `help` of its settings, or else the docstring of its field."""
        text: str | None = self.settings.help
        return _read_field_docstrings(self.owner).get(self.path[-1], "") if text is None else text


class ArgumentError(UsageError):
    """An argument that the parser rejects: an unknown flag, a missing or invalid value, or a stray word."""


class ForeignOption(ArgumentError):
    """An unknown flag that resembles none of the command's."""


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
    """An argument that is neither a flag nor a flag's value. The other fields describe any option before it."""

    index: int
    text: str
    flag: str = ""
    value: str | None = None
    option: CommandOption | None = None

    def make_error(self, command: str) -> ArgumentError:
        """Return the error for a `command` that has no use for this word."""
        remedy = self._advise() or f"Run `{command} -h` for examples."
        if self.flag:
            remedy = f"{self.flag} takes {'no' if self.value is None else 'one'} value. {remedy}"
        return ArgumentError(f"Unexpected argument '{self.text}'. {remedy}")

    def _advise(self) -> str:
        if self.option is None:
            return ""
        if self.value is None:
            can_be_off = self.option.is_negatable or self.option.is_optional_switch
            if self.text.lower() not in _OFF:
                return "Remove that word."
            return f"To turn it off, write --no-{self.option.name}." if can_be_off else "To turn it off, leave it out."
        if self.option.is_repeated:
            return (
                f"Repeat it for each, as in {self.flag} {shell_quote(self.value)} {self.flag} {shell_quote(self.text)}."
            )
        if self.option.path[-1] in _ADDRESSES and self.text.isdecimal():
            return f"Put a colon before the port: {self.flag} HOST:{self.text}"
        if str in self.option.members and self.value[-1:].isdecimal() and _UNIT.fullmatch(self.text):
            return f"Write the unit without a space: {self.flag} {self.value}{self.text}"
        return "Put a value with spaces in quotes." if str in self.option.members else ""


class _PlainSettings(NamedTuple):
    """The counterpart of `tyro.conf.arg`."""

    metavar: str | None
    help: None = None
    help_behavior_hint: None = None


def plain_option(metavar: str, default: Any = None) -> Any:
    """Return a field for `parse_plain_options` whose value the help shows as `metavar`."""
    return dataclasses.field(default=default, metadata={"metavar": metavar})


def parse_plain_options[T](
    kind: type[T], arguments: Sequence[str], command: str, description: str, hints: Mapping[str, str] | None = None
) -> T:
    """Do what `parse_options` does for a dataclass of texts, integers and switches, none of which is positional.

    A tuple of texts takes one from each use of its option.
    """
    fields = dataclasses.fields(kind)  # type: ignore[arg-type]
    types = get_type_hints(kind)
    repeated = {name for name, hint in types.items() if hint == tuple[str, ...] | None}
    options = [
        CommandOption(
            (field.name,),
            field.name.replace("_", "-"),
            (str,) if field.name in repeated else split_type(types[field.name]),
            field.default,
            next(base for base in kind.__mro__ if field.name in inspect.get_annotations(base)),
            _PlainSettings(field.metadata.get("metavar")),
            is_positional=False,
            is_negatable=False,
            is_repeated=field.name in repeated,
        )
        for field in fields
    ]
    options.sort(key=lambda option: option.owner is not kind)  # The help begins with the command's own.
    if "--help" in arguments:
        raise HelpRequest(options, description, None)
    check_positionals(arguments, options, command, hints=hints)
    by_flag = {f"--{option.name}": option for option in options}
    values: dict[str, Any] = {}
    words = list(arguments)
    while words:
        typed, equals, value = words.pop(0).partition("=")
        flag = typed.replace("_", "-")
        option = by_flag.get(flag) or by_flag[flag.replace("no-", "", 1)]
        if bool not in option.members:
            value = value if equals else words.pop(0)
            if option.is_repeated:
                values[option.path[0]] = (*values.get(option.path[0], ()), value)
            else:
                values[option.path[0]] = int(value) if int in option.members else value
            continue
        if words and words[0] in SWITCH_VALUES:
            value = words.pop(0)
        values[option.path[0]] = ast.literal_eval(value) if value else flag in by_flag
    return kind(**values)


def check_positionals(
    arguments: Sequence[str],
    options: Sequence[CommandOption],
    command: str,
    main_flag: str = "",
    hints: Mapping[str, str] | None = None,
) -> None:
    """Call `check_arguments`, and reject positional words that are missing or too many."""
    words = check_arguments(arguments, options, command, hints)
    positionals = [option for option in options if option.is_positional]
    if not any(get_origin(option.members[0]) is tuple for option in positionals):  # a tuple takes any number of words
        if len(words) > len(positionals):
            word = words[len(positionals)]
            if main_flag and main_flag not in list_typed_flags(arguments) and not word.flag:
                raise ArgumentError(f"Unexpected argument '{word.text}'. Write {main_flag} {shell_quote(word.text)}.")
            raise word.make_error(command)
        if missing := [x.settings.metavar for x in positionals[len(words) :] if x.default is dataclasses.MISSING]:
            raise ArgumentError(f"`{command}` needs {' and '.join(missing)}. Run `{command} -h` for examples.")
    if not any(option.path[-1] in (*_MAY_HOLD_URL, "run") for option in positionals):
        for word in words:
            check_local_path(word.text, "An argument")


def list_typed_flags(arguments: Sequence[str]) -> set[str]:
    """Return `arguments` without the values that follow an equals sign, and with dashes for underscores."""
    return {text.partition("=")[0].replace("_", "-") for text in arguments}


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
            words.append(Word(index, text, flag, value, known.get(flag)))
            continue
        typed, equals, value = text.partition("=")
        previous = flag
        if (flag := typed.replace("_", "-")) not in known:
            synonym = next((name for name in _SYNONYMS.get(flag, ()) if name in known), None)
            closest = synonym or find_closest_name(flag, known, cutoff=0.7)
            advice = f"Did you mean {closest}?" if closest else f"Run `{command} --help` to see the options."
            if not closest and previous == "--strategy":
                advice += f' If it belongs to the strategy, quote both, as in --strategy "NAME {typed} VALUE".'
            kind = ArgumentError if closest or flag in (hints or {}) else ForeignOption
            raise kind(f"Unknown option {typed}. {(hints or {}).get(flag, advice)}")
        has_value = equals or (index + 1 < len(arguments) and arguments[index + 1] in SWITCH_VALUES)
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
    passed = list_typed_flags(arguments)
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
