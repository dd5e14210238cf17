"""The strategies of a plan: those that were asked for, and those of a comparison."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.planning.measured_steps import ComparedStrategy, MeasuredSteps
from anabranch.strategies import DiLoCo, PostLocal, Strategy, StreamingDiLoCo
from anabranch.strategies.registry.declaration import declared_flags, get_capabilities
from anabranch.strategies.registry.parser import (
    ParsedStrategy,
    Strategies,
    list_strategies,
    parse_strategy,
    repeated_strategy,
    to_option_arguments,
)
from anabranch.strategies.sync.choice import Choice, Conditions, choose, choose_probe, choose_trial, guess_link
from anabranch.training.outer_settings import OUTER_OPTIONS
from anabranch.utils.platforms import quote_argument

SGD = Rule("sgd")
"""The optimizer of strategies that do not support AdamW."""

_RULE = Rule("adamw", learning_rate=1e-3)
_LOCAL_STEPS = PostLocal.every  # For strategies that by default synchronize once per epoch.


def parse_strategies(strategies: Strategies) -> dict[str, ParsedStrategy]:
    """Return the `strategies` by their labels."""
    labeled = {}
    for label, entry in list_strategies(strategies):
        parsed = parse_strategy(entry)
        parsed.reject_others()
        if (name := label or parsed.label) in labeled:
            raise repeated_strategy(name, strategies)
        labeled[name] = parsed
    return labeled


def resolve_auto(parsed: ParsedStrategy, conditions: Conditions) -> ParsedStrategy:
    """Return the local steps that `auto`, with the options of `parsed`, chooses under these `conditions`."""
    create_strategy(parsed)  # It checks the options.
    chosen = choose(conditions, _list_fixed_options(parsed))
    # `train` gives this schedule the same outer settings, so the name can do without them.
    options = {name: value for name, value in chosen._asdict().items() if name not in OUTER_OPTIONS}
    words = [word for pair in {**options, **parsed.options}.items() for word in to_option_arguments(*pair)]
    return parse_strategy(" ".join(["streaming-diloco --carry", *map(quote_argument, words)]))


def find_trial(parsed: ParsedStrategy, conditions: Conditions, round_trip: float) -> Choice:
    """Return the settings with which `auto` begins, before it knows its step and its link."""
    fixed_options = _list_fixed_options(parsed)
    unmeasured = conditions._replace(may_be_exact=True, step_seconds=0.0, all_processes=0)
    trial = choose_trial(guess_link(unmeasured, round_trip), fixed_options)
    return trial or choose_probe(conditions.weights, fixed_options)


def find_exact_choice(parsed: ParsedStrategy, conditions: Conditions, trial: Choice) -> Choice | None:
    """Return the exact steps that `auto` keeps after its `trial`, if any."""
    choice = choose(conditions._replace(may_be_exact=trial.is_exact), _list_fixed_options(parsed))
    return choice if choice.is_exact else None


def _list_fixed_options(parsed: ParsedStrategy) -> dict[str, Any]:
    return {name: value for name, value in parsed.options.items() if name in Choice._fields}


def to_choice(strategy: DiLoCo | StreamingDiLoCo) -> Choice:
    """Return the settings of `strategy` as the rule of `auto` takes them."""
    outer = strategy.outer_learning_rate, strategy.outer_momentum
    if isinstance(strategy, StreamingDiLoCo):
        schedule = strategy.make_schedule()
        return Choice(schedule.every, schedule.count, schedule.delay, strategy.compress, *outer)
    return Choice(strategy.every, 1, 0, strategy.compress, *outer)


def create_strategy(parsed: ParsedStrategy) -> Strategy:
    """Create the strategy, for a long run without epochs."""
    try:
        strategy = parsed.make(_RULE)
    except UsageError:  # Some strategies support only SGD. Any other error is raised again.
        strategy = parsed.make(SGD)
    adapted: Strategy = _adapt_defaults(strategy)
    return adapted


def _adapt_defaults(strategy: Any) -> Any:
    """Return `strategy` with the options that suit a long run without epochs."""
    capabilities, flags = get_capabilities(strategy), declared_flags(type(strategy))
    exchange = capabilities.exchange
    if exchange.content == "weights" and exchange.round_length == "epoch" and flags.get("every") == "every":
        return replace(strategy, every=_LOCAL_STEPS)
    return replace(strategy, local_after=0) if exchange.synchronous_epochs != 0 and "local_after" in flags else strategy


def check_plannable(strategy: Strategy) -> None:
    """Raise `UsageError` with the reason if the time of `strategy` depends on something that a plan lacks."""
    capabilities = get_capabilities(strategy)
    if capabilities.minimises:
        raise UsageError("The length of its line search depends on the loss, which a plan does not compute.")
    if capabilities.parts is not None:
        raise UsageError("It trains groups of layers separately, which needs the model itself. Use simulate.")
    if capabilities.sends_activations:
        raise UsageError("It sends activations, which needs the model itself. Use simulate, or --push gradients.")
    if capabilities.balances:
        raise UsageError("It divides the examples by worker speed, which needs the data. Use simulate.")
    if capabilities.kind is not None and not capabilities.prefetchable:
        raise UsageError("Its batches are a fraction of the data, which a plan does not have. Use simulate.")


def list_compared(measured: MeasuredSteps) -> dict[str, tuple[ParsedStrategy, ComparedStrategy]]:
    """Return the strategies of a comparison by their labels, each with its own options and the period that it had."""
    compared: dict[str, tuple[ParsedStrategy, ComparedStrategy]] = {}
    for each in measured.strategies:
        try:
            parsed = parse_strategy(each.text)
        except UsageError:  # an object, which only its name describes
            continue
        options = with_period(parsed, each.period).options
        words = [word for name, value in options.items() for word in to_option_arguments(name, value)]
        parsed = parse_strategy(" ".join([parsed.name, *map(quote_argument, words)]))
        compared.setdefault(parsed.label, (parsed, each))
    return compared


def with_period(parsed: ParsedStrategy, period: int | None) -> ParsedStrategy:
    """Return `parsed` with `period` as its option `every`, if it has that option and leaves it open."""
    if not period or "every" in parsed.options or "every" not in parsed.capabilities.takes or parsed.user_strategy:
        return parsed
    words = (*parsed.words, "--every", str(period))
    return replace(parsed, options={**parsed.options, "every": period}, words=words)


def match_compared(parsed: ParsedStrategy, measured: MeasuredSteps) -> tuple[ParsedStrategy, ComparedStrategy | None]:
    """Return the strategy of a comparison that equals `parsed`, which takes that one's period if it has none."""
    for other, compared in list_compared(measured).values():
        completed = with_period(parsed, compared.period)
        with suppress(UsageError):  # The period may not suit its other options.
            if create_strategy(completed) == create_strategy(other):
                return completed, compared
    return parsed, None
