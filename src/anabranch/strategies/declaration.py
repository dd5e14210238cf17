"""What a strategy says of itself above its class; with its fields that is all that the other parts know of it."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, fields, is_dataclass
from typing import Any, Literal, TypeVar

from anabranch.optim import Rule
from anabranch.strategies.base import Strategy
from anabranch.utils.fields import Option, options_of

SIGNED_RULE = Rule(learning_rate=0.001)
S = TypeVar("S", bound=Strategy)
Steps = Literal["together", "alone", "on springs", "in rounds", "late", "otherwise"]
"""How workers make steps, which tells how long these may be.

together: all make each one. alone: each its own, until they meet. on springs: likewise, and nearly alone where they
are many. in rounds: alone, and what they have learnt gains a momentum when they meet. late: each its own, from weights
that others have changed meanwhile. otherwise: in no such way.
"""


@dataclass(frozen=True)
class Entry:
    """A strategy in the catalogue.

    Attributes:
        make: the strategy, from its update rule and the options that were given, under the strategy's own names.
        takes: which options it has, by their flags, and what it calls them.
        hosted: whether its parameters may be on servers, or in windows.
        served: whether they are on servers unless it is told otherwise.
        plain: whether momentum is 0 unless given: as in its paper; besides, asynchrony acts like momentum.
        ruled: whether it has an update rule, and so a learning rate: a line search has none.
        counted: whether a step is known to be one gradient, whose matrix products are the limit of its speed.
        one_node: whether its workers need a memory that they share.
        minimises: whether it needs a function and its gradient, which contrastive divergence is not.
        foreseen: whether a worker knows an epoch's minibatches when it begins, so that others may make them ahead.
        parts: in how many parts it cuts the network unless told otherwise, of which each rank trains one by itself;
            None: each worker trains all of it.
        steps: how its workers make them.
        gain: how many times an update counts in the end where it gains a momentum; None: as often as there are workers.
        overwrites: whether a worker's update takes the place of those that others have made meanwhile.
        signed: whether every weight moves by the learning rate, whatever its gradient.
        name: on the command line.
        summary: what it does, in a line of `--help`.
        kind: the class that declares its options; None of a user's own.
    """

    make: Callable[..., Strategy]
    takes: dict[str, str]
    hosted: bool = False
    served: bool = False
    plain: bool = False
    ruled: bool = True
    counted: bool = True
    one_node: bool = False
    minimises: bool = False
    foreseen: bool = True
    parts: int | None = None
    steps: Steps = "alone"
    gain: float | None = None
    overwrites: bool = False
    signed: bool = False
    name: str = ""
    summary: str = ""
    kind: type[Strategy] | None = None


_DECLARED: dict[type, Entry] = {}  # by the class itself: one derived from it is another strategy


def declared(
    name: str,
    summary: str,
    *,
    plain: bool = False,
    counted: bool = True,
    one_node: bool = False,
    minimises: bool = False,
    foreseen: bool = True,
    steps: Steps = "alone",
    gain: float | None = None,
    overwrites: bool = False,
    signed: bool = False,
) -> Callable[[type[S]], type[S]]:
    """What a strategy of the catalogue says above its dataclass: see `Entry`.

    With a field `rule` it gets an update rule; with a field `hosting` its parameters may be on servers; with a field
    `parts` each rank of a worker trains a part of the network by itself. Each field is an
    `anabranch.utils.fields.option`; what that says joins the class's documentation.
    """

    def noted(kind: type[S]) -> type[S]:
        own = {f.name for f in fields(kind)}  # type: ignore[arg-type] # a strategy is a dataclass
        _DECLARED[kind] = Entry(
            make=kind if "rule" in own else _without_rule(kind),
            takes=declared_names(kind) | {name: name for name in own & {"hosting"}},
            hosted="hosting" in own,
            served=is_served(kind),
            plain=plain,
            ruled="rule" in own,
            counted=counted,
            one_node=one_node,
            minimises=minimises,
            foreseen=foreseen,
            parts=getattr(kind, "parts", None),  # a field's default is the class's, too
            steps=steps,
            gain=gain,
            overwrites=overwrites,
            signed=signed,
            name=name,
            summary=summary,
            kind=kind,
        )
        if kind.__doc__:  # python -OO has none
            told = "".join(f"    {one.name}: {_described(one)}\n" for one in options_of(kind))
            kind.__doc__ = f"{inspect.cleandoc(kind.__doc__)}\n\nAttributes:\n{told}"
        return kind

    return noted


def declaration_of(kind: Any) -> Entry | None:
    """What this very class says of itself; None of a user's own."""
    return _DECLARED.get(kind) if isinstance(kind, type) else None


def declared_names(kind: Any) -> dict[str, str]:
    """What a class calls the options that it declares, by their flags."""
    declares = isinstance(kind, type) and is_dataclass(kind)
    return {one.flag: one.name for one in options_of(kind) if one.flag is not None} if declares else {}


def is_served(kind: Any) -> bool:
    """Whether the parameters of a class's strategies are on servers unless it is told otherwise."""
    usual = getattr(kind, "hosting", None)  # a field's default is the class's, too
    return getattr(usual, "servers", 0) > 0


def _without_rule(kind: type[Strategy]) -> Callable[..., Strategy]:
    def made(_rule: Rule, **options: Any) -> Strategy:
        return kind(**options)

    return made


def _described(one: Option) -> str:
    paper = f" ({one.paper} in the paper)" if one.paper else ""
    return f"{one.help}{paper}{'' if one.flag is None else f'; {one.usual} unless given'}."
