"""Fields of a dataclass that are options: each says by itself what the command line, files and pages tell of it."""

from dataclasses import Field, dataclass, field, fields, replace
from math import inf
from typing import Any

from anabranch.errors import UsageError, flag

_KEY = "option"  # of a field's metadata


class Usual(float):
    """A number that nobody has asked for, but a default: what suits a run better may take its place."""


@dataclass(frozen=True)
class Range:
    """Where a number must lie: from `least` or `above`, up to `most` or `below`; None leaves a side open."""

    least: float | None = None
    above: float | None = None
    most: float | None = None
    below: float | None = None

    def __contains__(self, value: float) -> bool:
        return (
            abs(value) < inf  # nor is it NaN
            and (self.least is None or value >= self.least)
            and (self.above is None or value > self.above)
            and (self.most is None or value <= self.most)
            and (self.below is None or value < self.below)
        )

    def __str__(self) -> str:
        """As in "it must be 0 or more and below 1"; empty where all numbers will do."""
        bounds = {"{:g} or more": self.least, "a number above {:g}": self.above}
        bounds |= {"up to {:g}": self.most, "below {:g}": self.below}
        return " and ".join(words.format(bound) for words, bound in bounds.items() if bound is not None)


@dataclass(frozen=True)
class Option:
    """What is declared of a field.

    Attributes:
        help: what it is, in a phrase.
        flag: what the command line and `config.toml` call it; None: it is set in Python alone.
        usual: its default, in words.
        paper: what the paper calls it.
        metavar: what stands for its value in `--help`; None: what its type says.
        range: where its value must lie, if it is a number.
        name: of the field.
        default: where no value is given.
    """

    help: str
    flag: str | None
    usual: str
    paper: str
    metavar: str | None
    range: Range
    name: str = ""
    default: Any = None


def option(
    default: Any,
    help: str,
    *,
    flag: str | None = "",
    usual: str = "",
    paper: str = "",
    metavar: str | None = None,
    least: float | None = None,
    above: float | None = None,
    most: float | None = None,
    below: float | None = None,
) -> Any:
    """A field of a dataclass, and all that there is to say of it.

        every: int = option(16, "batches between two averages", least=1, paper="H")

    Args:
        default: its value where none is given.
        help: what it is, in a phrase without a full stop.
        flag: its name on the command line and in `config.toml`, if that is another; None: it is set in Python alone.
        usual: the default in words, where its value does not tell: "an epoch".
        paper: what the paper calls it.
        metavar: what stands for its value in `--help`; FLOAT and the like unless given.
        least: the lowest value.
        above: what its values are above.
        most: the highest value.
        below: what its values are below.
    """
    said = Option(help, flag, usual, paper, metavar, Range(least, above, most, below))
    return field(default=default, metadata={_KEY: said})


def options_of(kind: Any) -> tuple[Option, ...]:
    """The options of a dataclass, in their order.

    Where a class gives a field of its base another default and no more, the rest is as the base declares it.
    """
    return tuple(_named(found, f) for f in fields(kind) if (found := _declared(kind, f)))


def check_ranges(record: Any) -> None:
    """Refuse numbers out of their ranges: the `__post_init__` of a dataclass whose options have some.

    Raises:
        UsageError: naming the option, its range and its default.
    """
    for one in options_of(type(record)):
        value = getattr(record, one.name)
        if value is None or not str(one.range) or value in one.range:
            continue
        called = one.name if one.flag is None else flag(one.flag)
        own = "" if one.flag in (None, one.name) else f" ({one.name})"
        raise UsageError(f"{called}{own} must be {one.range}, not {value}; it is {one.usual} unless given.")


def _declared(kind: Any, own: Field[Any]) -> Option | None:
    if _KEY in own.metadata:
        said: Option = own.metadata[_KEY]
        return said
    above = (vars(base).get("__dataclass_fields__", {}).get(own.name) for base in kind.__mro__)
    inherited = next((f.metadata[_KEY] for f in above if f is not None and _KEY in f.metadata), None)
    return replace(inherited, usual="") if inherited else None


def _named(said: Option, own: Field[Any]) -> Option:
    usual = f"{own.default:g}" if isinstance(own.default, float) else str(own.default)
    flag = own.name if said.flag == "" else said.flag
    return replace(said, name=own.name, default=own.default, flag=flag, usual=said.usual or usual)
