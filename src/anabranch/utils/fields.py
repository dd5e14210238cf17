"""Declaration of configuration options as dataclass fields, with help text and valid ranges.

The command line, `config.toml`, validation and the documentation are all derived from these declarations.
"""

from collections.abc import Sequence
from dataclasses import Field, dataclass, field, fields, is_dataclass, replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from anabranch.errors import UsageError, flag
from anabranch.migrations.pickles import find_moved_class

_KEY = "option"  # in a field's metadata
if not TYPE_CHECKING:  # The type checker should still find misspelled names.
    __getattr__ = partial(find_moved_class, __name__)


class DefaultFloat(float):
    """A float subclass for default values, which distinguishes them from values that the user set.

    Anabranch may adjust an option that was left at its default. Such markers are only for a run's configuration while
    it is resolved, and for the defaults of parameters. Pass a value through `to_plain` before a user can see it.
    """


class DefaultInt(int):
    """An int subclass for default values, which distinguishes them from values that the user set."""


class DefaultStr(str):
    """A str subclass for default values, which distinguishes them from values that the user set."""

    __slots__ = ()


@dataclass(frozen=True)
class Range:
    """The valid range of a numeric option.

    `least` and `most` are inclusive bounds, and `above` and `below` are exclusive bounds. None means no bound.
    """

    least: float | None = None
    above: float | None = None
    most: float | None = None
    below: float | None = None

    def __contains__(self, value: float) -> bool:
        return (
            abs(value) < inf  # also false for NaN
            and (self.least is None or value >= self.least)
            and (self.above is None or value > self.above)
            and (self.most is None or value <= self.most)
            and (self.below is None or value < self.below)
        )

    def __str__(self) -> str:
        """Return a phrase such as "0 or more and below 1", or "" if the range is unbounded."""
        bounds = {"{:g} or more": self.least, "a number above {:g}": self.above}
        bounds |= {"up to {:g}": self.most, "below {:g}": self.below}
        return " and ".join(words.format(bound) for words, bound in bounds.items() if bound is not None)


@dataclass(frozen=True)
class Option:
    """The declaration of one configuration option: its name, default, help text, valid range and other metadata."""

    help: str = ""
    flag: str | None = ""
    default_text: str = ""
    paper: str = ""
    metavar: str | None = None
    range: Range = Range()
    reason: str = ""
    needs: tuple[str, ...] = ()
    resumable: bool = False
    local: bool = False
    timing: bool = False
    name: str = ""
    default: Any = None
    is_automatic: bool = False


def option(
    default: Any,
    help: str = "",
    *,
    flag: str | None = "",
    default_text: str = "",
    paper: str = "",
    metavar: str | None = None,
    least: float | None = None,
    above: float | None = None,
    most: float | None = None,
    below: float | None = None,
    reason: str = "",
    needs: Sequence[str] = (),
    resumable: bool = False,
    local: bool = False,
    timing: bool = False,
) -> Any:
    """Declare a dataclass field as an option.

        every: int = option(16, "batches between two averages", least=1, paper="H")

    The arguments from `reason` on apply only to the options of a run (`anabranch.training.config`). Those take their
    help from the field's docstring, and `least` is their only bound.

    Args:
        default: The value if none is given.
        help: A description, as a phrase without a final period.
        flag: The name on the command line and in `config.toml`, if it is not the field's. None for a Python-only field.
        default_text: The default in words, if its value does not explain it, such as "one epoch".
        paper: The symbol that the paper uses for the option.
        metavar: The placeholder for the value in `--help`. By default it follows from the type.
        least: Inclusive lower bound.
        above: Exclusive lower bound.
        most: Inclusive upper bound.
        below: Exclusive upper bound.
        reason: The start of the error message for a value below `least`.
        needs: The features that a run must have for the option to take effect. Otherwise only the default is accepted.
        resumable: Whether a resumed run may change it. Most such options do not affect the result.
        local: Whether it may differ between ranks.
        timing: Whether it changes a run's virtual time but not its result. This implies `resumable`.
    """
    bounds = Range(least, above, most, below)
    declaration = Option(
        help, flag, default_text, paper, metavar, bounds, reason, tuple(needs), resumable or timing, local, timing
    )
    return field(default=default, metadata={_KEY: declaration})


def automatic_switch(help: str, *, default: bool, default_text: str) -> Any:
    """Declare a switch that Anabranch sets by itself, unless the user passes True or False.

    While it is unset, its value is the integer that equals `default`. A third state must be in the value itself to
    survive `dataclasses.replace`, and a subclass there would keep other programs from loading saved options.
    """
    declaration = Option(help, default_text=default_text, is_automatic=True)
    return field(default=int(default), metadata={_KEY: declaration})


def is_unset_switch(value: object, *, default: bool = False) -> bool:
    """Return whether `value` is that of an `automatic_switch` with this `default` that the user has not set."""
    return isinstance(value, int) and not isinstance(value, bool) and value == default


def find_unset_switches(record: Any) -> dict[str, bool]:
    """Return the automatic switches of the object `record` that are unset, each with the Boolean that it equals.

    Stored labels and checksums, and the settings that sites compare, spell these switches as Booleans.
    """
    declarations = options_of(type(record)) if is_dataclass(record) and not isinstance(record, type) else ()
    defaults = {each.name: bool(each.default) for each in declarations if each.is_automatic}
    return {name: x for name, x in defaults.items() if is_unset_switch(getattr(record, name), default=x)}


def options_of(cls: Any, *, undeclared: bool = False) -> tuple[Option, ...]:
    """Return the options that the dataclass `cls` declares with `option`, in field order.

    If `undeclared` is true, its other fields are included too.

    A subclass that only overrides the default of a field inherits the rest of its declaration.
    """
    fallback = Option() if undeclared else None
    declarations = ((_find_declaration(cls, member) or fallback, member) for member in fields(cls))
    return tuple(_bind(declaration, member) for declaration, member in declarations if declaration)


def check_ranges(record: Any) -> None:
    """Raise `UsageError` if an option of the dataclass instance `record` is outside its declared range.

    Call this function in the dataclass's `__post_init__`.
    """
    for declaration in options_of(type(record)):
        value = getattr(record, declaration.name)
        if value is None or not str(declaration.range) or value in declaration.range:
            continue
        option_name = declaration.name if declaration.flag is None else flag(declaration.flag)
        field_suffix = "" if declaration.flag in (None, declaration.name) else f" ({declaration.name})"
        raise UsageError(
            f"{option_name}{field_suffix} must be {declaration.range}, not {value}. "
            f"Default: {declaration.default_text}."
        )


def _find_declaration(cls: Any, member: Field[Any]) -> Option | None:
    if _KEY in member.metadata:
        declaration: Option = member.metadata[_KEY]
        return declaration
    base_fields = (vars(base).get("__dataclass_fields__", {}).get(member.name) for base in cls.__mro__)
    declarations = (f.metadata[_KEY] for f in base_fields if f is not None and _KEY in f.metadata)
    inherited: Option | None = next(declarations, None)
    if inherited is None:
        return None
    return replace(inherited, default_text="", is_automatic=inherited.is_automatic and type(member.default) is int)


def _bind(declaration: Option, member: Field[Any]) -> Option:
    """Complete an option's `declaration` with the name and default value of its dataclass field `member`."""
    default_text = f"{member.default:g}" if isinstance(member.default, float) else str(member.default)
    flag = member.name if declaration.flag == "" else declaration.flag
    return replace(
        declaration,
        name=member.name,
        default=member.default,
        flag=flag,
        default_text=declaration.default_text or default_text,
    )
