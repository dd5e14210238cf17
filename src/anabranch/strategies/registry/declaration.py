"""The `Capabilities` of a strategy: the options and requirements that it declares to the rest of the library.

A built-in strategy declares them with `@declared`, and those that depend on its options in a method
`describe_exchange`, which any strategy may have. For other user-defined classes or objects, only this module infers
them from their attributes.
"""

import inspect
import math
import sys
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields, is_dataclass, replace
from numbers import Integral, Real
from types import SimpleNamespace
from typing import Any, Literal, TypeVar, get_type_hints

from anabranch.comm.compression import NONE
from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.errors import UsageError, flag
from anabranch.migrations.options import upgrade_strategy_fields
from anabranch.optim import Rule
from anabranch.strategies.base import Strategy
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.utils.fields import Option, options_of
from anabranch.utils.plain_values import register_default_values
from anabranch.utils.type_hints import split_type

AUTO = "auto"
OF_LOCAL_STEPS = ("every", "fragments", "delay", "outer_learning_rate", "outer_momentum")
"""The options of `auto` that rule out exact steps."""
"""The name under which sites choose the settings of `streaming-diloco` themselves."""
SIGNED_RULE = Rule(learning_rate=0.001)
FIELD_PREFIX = "strategy_"
"""The prefix of the flag of a user's field whose own name is taken by another option."""
NONE_TEXT = "None"
"""The stored value of an optional field that was set to None. TOML has no null, and None means that it is not set."""
OUTER_OPTIMIZER = "outer_optimizer"
_FEW_ROUNDS = 20
S = TypeVar("S", bound=Strategy)
Steps = Literal["together", "alone", "elastic", "in rounds", "late", "otherwise"]
"""The ways in which workers take their steps, which determine the default learning rate.

- "together": All workers take every step jointly.
- "alone": Workers take local steps between synchronizations.
- "elastic": Local steps with an elastic pull towards a center, which is weak for many workers.
- "in rounds": Local steps, with an outer momentum at each synchronization.
- "late": Each step starts from stale weights.
- "otherwise": None of these.
"""

register_default_values()  # Every strategy and every configuration needs this module.


@dataclass(frozen=True, kw_only=True)
class Exchange:
    """A description of what the workers of a strategy exchange, and how often.

    A strategy's method `describe_exchange` returns it. The defaults claim nothing.

    Attributes:
        content: "gradients", "weights" (or their changes) or "neither". None if it is unknown. Synchronous workers
            that exchange gradients must all apply the same update in every step.
        by_allreduce: Whether it is summed with `comm.allreduce`, unless it is compressed.
        round_length: Number of steps between two updates that a worker sends, or "epoch". None if it is unknown.
        other_intervals: Numbers of steps between other recurring messages, such as fetches.
        elementwise: Whether training parts of the weights separately equals training the whole, given an optimizer
            with that property.
        needs_full_model: The name of the strategy or option that would be another algorithm on a part of the weights.
            If there is none and `elementwise` is false, a part is only divided into other blocks or fragments.
            `OUTER_OPTIMIZER` is rejected only once the optimizer exists, and has turned out not to be element-wise.
        weight_steps: The steps, modulo `round_length` and from the end of the first round, in which it reads or writes
            the weights itself. It may also do so at the end of an epoch. None means in any step.
        codec: Name of the compression.
        client_fraction: Fraction of the workers that train in each round.
        synchronous_epochs: Number of epochs of gradient averaging before the first round. None means half of them.
        local_gradients: Whether it calls `objective.gradient` only for local steps, without communicating.
        sites: Whether separately started sites can run it: "elastic" if they take local steps, "exact" if they
            share every step, and otherwise "none". A subclass does not inherit it.
        site_conflict: The name of an option whose value rules out separately started sites all the same, or "".
    """

    content: Literal["gradients", "weights", "neither"] | None = None
    by_allreduce: bool = False
    round_length: int | Literal["epoch"] | None = None
    other_intervals: tuple[int, ...] = ()
    elementwise: bool = False
    needs_full_model: str = ""
    weight_steps: frozenset[int] | None = None
    codec: str = NONE
    client_fraction: float = 1.0
    synchronous_epochs: int | None = 0
    local_gradients: bool = False
    sites: Literal["elastic", "exact", "none"] = "none"
    site_conflict: str = ""

    @property
    def cycle(self) -> int:
        """The number of steps after which all messages repeat. A round that is not given in steps counts as 1."""
        return math.lcm(self.round_length if isinstance(self.round_length, int) else 1, *self.other_intervals)

    def rate_rounds(self, steps: int) -> Literal["less than one", "few", "enough"]:
        """Return whether a run of `steps` steps has enough rounds. With few, the run may end at a higher loss."""
        length = self.round_length
        if not isinstance(length, int) or length == 1 or steps >= _FEW_ROUNDS * length:
            return "enough"
        return "less than one" if steps < length else "few"

    def describe_short_run(self, steps: int) -> str:
        """Return a warning if a run of `steps` steps ends within its first round of local steps, and otherwise ""."""
        has_local_steps = self.content == "weights" and self.synchronous_epochs == 0
        if not (steps and has_local_steps and self.rate_rounds(steps) == "less than one"):
            return ""
        return (
            f"The workers synchronize only once, at the end, because training ends at step {steps:,} of a round of "
            f"{self.round_length:,}. Set {flag('every')} to fewer steps, or train for longer."
        )

    def find_full_model_feature(self, workers: int) -> str:
        """Return the strategy or option that rules out splitting the model of each of `workers` workers, or ""."""
        is_unused_codec = workers == 1 and self.needs_full_model == self.codec  # One worker sends nothing.
        return "" if is_unused_codec or self.needs_full_model == OUTER_OPTIMIZER else self.needs_full_model

    def with_elastic_sites(self) -> "Exchange":
        """Return this exchange with the declaration that sites may fail and join."""
        return replace(self, sites="elastic")

    def with_codec(self, codec: str) -> "Exchange":
        """Return this exchange with its messages compressed by `codec`.

        No codec is exactly element-wise. Even with bf16, the rounding depends on which rank sums a weight's slice.
        """
        is_known = self.needs_full_model not in ("", OUTER_OPTIMIZER)
        return replace(
            self,
            codec=codec,
            elementwise=self.elementwise and codec == NONE,
            needs_full_model=codec if parse_powersgd_rank(codec) and not is_known else self.needs_full_model,
        )


def describe_rounds(every: int | None, codec: str, outer_optimizer: object = None) -> Exchange:
    """Return the `Exchange` of a strategy that averages its weights after `every` steps, or once per epoch.

    An `outer_optimizer` function may create any optimizer, including one that needs whole matrices, such as Muon.
    """
    return Exchange(
        content="weights",
        by_allreduce=True,
        round_length=every or "epoch",
        elementwise=outer_optimizer is None,
        needs_full_model="" if outer_optimizer is None else OUTER_OPTIMIZER,
        weight_steps=frozenset({0}),
    ).with_codec(codec)


@dataclass(frozen=True)
class CustomField:
    """A field of a user's strategy whose type is simple enough for the command line.

    Attributes:
        option: Its name, default, help and range.
        flag: The flag that it asks for.
        members: The types (int, float, bool, str) and the literal values that it accepts, including None.
        required: Whether it has no default.
    """

    option: Option
    flag: str
    members: tuple[Any, ...]
    required: bool

    def can_hold(self, value: Any) -> bool:
        """Return whether `value` has the field's type."""
        return any(_is_member(value, member) for member in self.members)

    def convert(self, value: Any, name: str) -> Any:
        """Return the field's value for the `value` of the option `name`, after checking its type and range."""
        if None in self.members and value in (None, NONE_TEXT):
            return None
        if not self.can_hold(value):
            expected = " or ".join(_TYPE_NAMES.get(member, repr(member)) for member in self.members)
            raise UsageError(f"{flag(name)} must be {expected}, not {value!r}.")
        if isinstance(value, int | float) and str(self.option.range) and value not in self.option.range:
            raise UsageError(
                f"{flag(name)} must be {self.option.range}, not {value}. Default: {self.option.default_text}."
            )
        return value


_TYPE_NAMES = {int: "an integer", float: "a number", bool: "true or false", str: "text"}


def _is_member(value: Any, member: Any) -> bool:
    if member in (int, float):
        is_number = isinstance(value, Integral if member is int else Real) and not isinstance(value, bool)
        return is_number and bool(value == value)  # excludes NaN
    return isinstance(value, member) if isinstance(member, type) else type(value) is type(member) and value == member


def find_custom_fields(kind: Any) -> tuple[CustomField, ...]:
    """Return the public fields of the dataclass `kind` that have a simple type. Other callables have none."""
    if not (isinstance(kind, type) and is_dataclass(kind)):
        return ()
    simple_fields = []
    for member, option in zip(fields(kind), options_of(kind, undeclared=True), strict=True):
        if not member.init or member.name == "rule" or option.flag is None or option.flag.startswith("_"):
            continue
        members = split_type(_resolve_type(kind, member.name))
        if any(each is not None for each in members) and all(map(_is_simple, members)):
            required = member.default is MISSING and member.default_factory is MISSING
            if member.default is MISSING:
                option = replace(option, default=None, default_text="none" if required else "computed")
            simple_fields.append(CustomField(option, str(option.flag).replace("-", "_"), members, required))
    return tuple(simple_fields)


def check_declared_ranges(strategy: object) -> None:
    """Raise `UsageError` if a number in a field of the object `strategy` is outside the range that `option` declares.

    A default may lie outside its range, for example to mean "off". Built-in strategies check their own fields.
    """
    kind = type(strategy)
    if not is_dataclass(kind):
        return
    built_in = {(each.name, each.range) for base in kind.__mro__ if base in _DECLARED for each in options_of(base)}
    for option in options_of(kind):
        value: Any = getattr(strategy, option.name, None)
        if not (isinstance(value, Real) and str(option.range)) or (option.name, option.range) in built_in:
            continue
        if float(value) not in option.range and value != option.default:
            raise UsageError(
                f"The field '{option.name}' of {kind.__name__} must be {option.range}, not {value}. "
                f"Default: {option.default_text}."
            )


def _is_simple(member: Any) -> bool:
    return member is None or member in tuple(_TYPE_NAMES) or type(member) in (int, bool, str)


def _resolve_type(kind: type, name: str) -> Any:
    """Return the type of one field, or `object` if it is unknown.

    Resolving all fields at once would fail if any of them names something that is imported only for type checkers.
    """
    owner = next(base for base in kind.__mro__ if name in inspect.get_annotations(base))
    holder = SimpleNamespace(__annotations__={name: inspect.get_annotations(owner)[name]})
    try:
        return get_type_hints(holder, getattr(sys.modules.get(owner.__module__), "__dict__", {}))[name]
    except (NameError, AttributeError, SyntaxError, TypeError):
        return object


@dataclass(frozen=True)
class Capabilities:
    """The options, requirements and properties of a strategy.

    It holds no user code, so a `Config` that contains it can be pickled.

    Attributes:
        takes: The strategy's options, as a map from flag to field name.
        hosting: Where an asynchronous strategy keeps the parameters (the default, for a class). None if synchronous.
        ruled: Whether it has an optimizer, and therefore a learning rate. A line search has none.
        plain: Whether momentum defaults to 0, as in its paper. Asynchrony itself acts like momentum.
        counted: Whether a step is known to compute exactly one gradient, so that matmul time bounds its speed.
        one_node: Whether its workers need shared memory.
        minimises: Whether it needs a loss function with a true gradient, which contrastive divergence lacks.
        prefetchable: Whether a worker knows an epoch's batches in advance, so that data servers can prepare them.
        self_contained: Whether its workers are synchronous and need only their own batches, in order.
        controls_steps: Whether it acts inside the backward pass or skips rounds, which a user's own loop cannot do.
        overwrites: Whether a worker's update replaces the concurrent updates of other workers.
        signed: Whether every weight moves by the learning rate, whatever the size of its gradient.
        parts: Default number of stages into which it splits the network, one per rank. None if it does not split it.
        steps: How its workers take their steps.
        gain: The factor by which an outer momentum amplifies an update. None means the number of workers.
        name: Name on the command line. Empty for a user's strategy.
        summary: Description in `--help`.
        kind: The class of a built-in strategy. None for a user's strategy.
        custom_fields: The fields of a user's strategy that the command line can set.
        exchange: What the workers exchange, and how often. It depends on the options, so only an object has one.
        sends_activations: Whether it sends the inputs and output gradients of layers. Only known for an object.
        balances: Whether it divides the examples by the workers' speed. Only known for an object.
    """

    takes: dict[str, str]
    hosting: Hosting | None = None
    ruled: bool = True
    plain: bool = False
    counted: bool = True
    one_node: bool = False
    minimises: bool = False
    prefetchable: bool = True
    self_contained: bool = False
    controls_steps: bool = False
    overwrites: bool = False
    signed: bool = False
    parts: int | None = None
    steps: Steps = "alone"
    gain: float | None = None
    name: str = ""
    summary: str = ""
    kind: type[Strategy] | None = None
    custom_fields: tuple[CustomField, ...] = ()
    exchange: Exchange = Exchange()
    sends_activations: bool = False
    balances: bool = False

    @property
    def shares_gradients(self) -> bool:
        """Whether all ranks apply the same update in every step, so that their optimizers stay identical."""
        return self.exchange.content == "gradients" and not self.asynchronous

    @property
    def averages_gradients(self) -> bool:
        """Whether every step applies the mean gradient of all ranks, as DDP does."""
        return self.shares_gradients and self.exchange.by_allreduce

    @property
    def asynchronous(self) -> bool:
        """Whether the workers train without waiting for each other."""
        return self.hosting is not None

    @property
    def hosted(self) -> bool:
        """Whether the strategy accepts the `--server` option, which selects where the global parameters are stored."""
        return "hosting" in self.takes

    @property
    def served(self) -> bool:
        """Whether the strategy stores its parameters on dedicated server ranks by default."""
        return self.hosting is not None and self.hosting.servers > 0

    @property
    def defaults(self) -> dict[str, Any]:
        """The defaults of a built-in strategy's options, by field name. Empty for a user's strategy."""
        return {option.name: option.default for option in options_of(self.kind)} if self.kind else {}

    @property
    def automatic_switches(self) -> list[str]:
        """The fields of a built-in strategy that it sets by itself, unless they are True or False."""
        return [option.name for option in options_of(self.kind) if option.is_automatic] if self.kind else []

    def make(self, rule: Rule, **options: Any) -> Strategy:
        """Instantiate this built-in strategy with the optimizer settings `rule` and the given keyword options."""
        if self.kind is None:
            raise TypeError("Capabilities.make() supports only built-in strategies. Instantiate your class directly.")
        return self.kind(**options, **({"rule": rule} if self.ruled else {}))


_DECLARED: dict[type, Capabilities] = {}  # by exact class, because a subclass is another strategy


def declared(
    name: str,
    summary: str,
    *,
    plain: bool = False,
    counted: bool = True,
    one_node: bool = False,
    minimises: bool = False,
    prefetchable: bool = True,
    steps: Steps = "alone",
    gain: float | None = None,
    overwrites: bool = False,
    signed: bool = False,
    self_contained: bool = False,
) -> Callable[[type[S]], type[S]]:
    """Return a decorator that records the `Capabilities` of a strategy dataclass.

    The other capabilities follow from the fields: `rule` receives the optimizer settings, `hosting` the location of the
    parameters, and `parts` splits the network. Declare each field with `anabranch.utils.fields.option`; its help is
    appended to the docstring of the class.
    """

    def record(kind: type[S]) -> type[S]:
        names = {f.name for f in fields(kind)}  # type: ignore[arg-type] # a strategy is a dataclass
        _DECLARED[kind] = Capabilities(
            takes=declared_flags(kind) | {name: name for name in names & {"hosting"}},
            hosting=hosting_of(kind),
            ruled="rule" in names,
            plain=plain,
            counted=counted,
            one_node=one_node,
            minimises=minimises,
            prefetchable=prefetchable,
            self_contained=self_contained,
            overwrites=overwrites,
            signed=signed,
            parts=getattr(kind, "parts", None),  # a field's default is a class attribute
            steps=steps,
            gain=gain,
            name=name,
            summary=summary,
            kind=kind,
        )
        kind.__setstate__ = _restore_fields  # type: ignore[attr-defined]
        if kind.__doc__:  # python -OO removes docstrings
            attributes = "".join(f"    {option.name}: {_describe_option(option)}\n" for option in options_of(kind))
            kind.__doc__ = f"{inspect.cleandoc(kind.__doc__)}\n\nAttributes:\n{attributes}"
        return kind

    return record


def capabilities_of(strategy: Any) -> Capabilities:
    """Return the `Capabilities` (requirements and properties) of a strategy instance.

    An object already has its optimizer and options, so the capabilities that only select defaults are not set.
    """
    hosting, exact = hosting_of(strategy), declaration_of(type(strategy))
    inherited = next(filter(None, map(declaration_of, type(strategy).__mro__)), None)
    self_contained = inherited.self_contained if inherited else not hasattr(strategy, "hosting")
    sends_activations = getattr(strategy, "push", "gradients") != "gradients"
    balances = bool(getattr(strategy, "balance", False))
    in_backward = getattr(strategy, "overlap", False) or sends_activations
    return Capabilities(
        takes={"hosting": "hosting"} if hosting and hosting.kind != "shared" else {},
        hosting=hosting,
        counted=False,
        self_contained=self_contained and not balances,
        controls_steps=bool(in_backward) or _skips_rounds(strategy),
        parts=strategy.parts if exact and exact.parts else None,
        exchange=exchange_of(strategy),
        sends_activations=sends_activations,
        balances=balances,
    )


def get_capabilities(strategy: Strategy) -> Capabilities:
    """Return what the class of `strategy` declares, with everything that depends on the options of this object."""
    inspected = capabilities_of(strategy)
    by_options = {
        name: getattr(inspected, name) for name in ("hosting", "parts", "exchange", "sends_activations", "balances")
    }
    return replace(declaration_of(type(strategy)) or inspected, **by_options)


def get_tuning_capabilities(strategy: Strategy) -> Capabilities:
    """Return the capabilities of an object, with those of its nearest declared class that select hyperparameters."""
    inspected = capabilities_of(strategy)
    nearest = next(filter(None, map(declaration_of, type(strategy).__mro__)), inspected)
    # The learning rate of an object is tuned in copies, which needs a dataclass field.
    ruled = rule_of(strategy) is not None and "rule" in getattr(strategy, "__dataclass_fields__", ())
    inherited = {name: getattr(nearest, name) for name in ("plain", "signed", "steps", "gain", "minimises")}
    return replace(inspected, ruled=ruled, **inherited)


def declares_exchange(strategy: object) -> bool:
    """Return whether the class of `strategy` itself, and not only a base class, has a method `describe_exchange`."""
    return "describe_exchange" in vars(type(strategy))


def exchange_of(strategy: Any) -> Exchange:
    """Return what the workers of the object `strategy` exchange.

    Without a declaration of its own, the intervals are guessed from the fields whose names end in "every". A subclass
    inherits the rest, but is not taken to be element-wise.
    """
    exchange = strategy.describe_exchange() if hasattr(type(strategy), "describe_exchange") else Exchange()
    if not isinstance(exchange, Exchange):
        raise UsageError(
            f"{type(strategy).__name__}.describe_exchange returned {exchange!r}. Return an "
            "anabranch.strategies.registry.declaration.Exchange."
        )
    if declaration_of(type(strategy)) is None or not declares_exchange(strategy):
        exchange = replace(exchange, sites="none")  # Other code may keep state that a newcomer would not get.
    if declares_exchange(strategy):
        return exchange
    names = [field.name for field in fields(strategy) if field.name.endswith("every")] if is_dataclass(strategy) else []
    intervals = tuple(n for name in names if isinstance(n := getattr(strategy, name, 0), int) and n > 0)
    every = getattr(strategy, "every", 0)
    length: Any = "epoch" if every is None else every if isinstance(every, int) and every > 0 else None
    return replace(exchange, round_length=length, other_intervals=intervals, elementwise=False, weight_steps=None)


def declaration_of(kind: Any) -> Capabilities | None:
    """Return the capabilities that the class `kind` declared with `@declared`, or None.

    Declarations of base classes are ignored.
    """
    return _DECLARED.get(kind) if isinstance(kind, type) else None


def declared_flags(kind: Any) -> dict[str, str]:
    """Return the command-line options of the strategy class `kind`, as a map from flag to field name."""
    declares = isinstance(kind, type) and is_dataclass(kind)
    return {option.flag: option.name for option in options_of(kind) if option.flag is not None} if declares else {}


def rule_of(strategy: object) -> Rule | None:
    """Return the optimizer settings of a strategy object, or None if it has none."""
    rule = getattr(strategy, "rule", None)
    return rule if isinstance(rule, Rule) else None


def has_default_rule(strategy: object) -> bool:
    """Return whether the object `strategy` was created without optimizer settings, and so has its class's default."""
    return (rule := rule_of(strategy)) is not None and rule is rule_of(type(strategy))


def hosting_of(strategy: Any) -> Hosting | None:
    """Return the strategy's `Hosting` setting, which says where its global parameters are stored, or None.

    `strategy` may be an object or a class.
    """
    hosting = getattr(strategy, "hosting", None)
    return hosting if isinstance(hosting, Hosting) else None


def _restore_fields(strategy: Any, state: dict[str, Any]) -> None:
    """Fill a `strategy` that is being unpickled, as within an estimator."""
    vars(strategy).update(upgrade_strategy_fields(state))


def _skips_rounds(strategy: Any) -> bool:
    fraction = getattr(strategy, "client_fraction", 1)
    return isinstance(fraction, int | float) and fraction < 1  # a user's strategy may mean something else by the name


def _describe_option(option: Option) -> str:
    """Return the description of an option for the `Attributes:` section of its strategy's docstring."""
    paper = f" ({option.paper} in the paper)" if option.paper else ""
    default = "" if option.flag is None else f" Default: {option.default_text}."
    return f"{option.help[:1].upper()}{option.help[1:]}{paper}.{default}"
