"""Validation of the estimators' parameters, and translation of scikit-learn's names into our options.

Parameters are validated when `fit` begins, because scikit-learn requires `__init__` only to store them.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields, is_dataclass, replace
from functools import cache
from math import inf
from numbers import Integral, Real
from typing import Any, Literal, cast, get_args

import numpy as np
from sklearn.utils import check_random_state, check_scalar

from anabranch.errors import AnabranchError, DivergedError, UsageError, unknown_name
from anabranch.models import Activation
from anabranch.objectives import Precision
from anabranch.optim import Rule, RuleName, Schedule
from anabranch.strategies import CATALOGUE, Strategy
from anabranch.strategies.catalogue import name_of
from anabranch.strategies.declaration import capabilities_of, rule_of
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Steps, TrainingOptions
from anabranch.utils.fields import Usual, to_stored_options
from anabranch.utils.option_names import STRATEGY_ALIASES, to_standard_name

Arithmetic = Literal["input", Precision]
"""input: that of X where it is float32 or float64, else float64; bf16-mixed: bfloat16 products, float32 weights."""


RandomState = int | np.random.RandomState | None
"""Where chance comes from: a seed, a stream, or NumPy's global stream."""


def whole(estimator: Any, name: str, least: int) -> int:
    """The parameter of this name, a whole number.

    Raises:
        TypeError: it is none.
        ValueError: it is less than `least`.
    """
    return int(check_scalar(getattr(estimator, name), name, Integral, min_val=least))


def real(estimator: Any, name: str, least: float = 0.0, below: float = inf, *, positive: bool = False) -> float:
    """The parameter of this name, in [least, below); or above `least`, where it must be `positive`.

    Raises:
        TypeError: it is no number.
        ValueError: it lies elsewhere.
    """
    value = getattr(estimator, name)
    bounds = "neither" if positive else "left"
    return float(check_scalar(value, name, Real, min_val=least, max_val=below, include_boundaries=bounds))


def real_or_none(estimator: Any, name: str, below: float = inf) -> float | None:
    """As `real`, of a parameter that may be None."""
    return None if getattr(estimator, name) is None else real(estimator, name, below=below)


def get_parameter(estimator: Any, name: str) -> Any:
    """Return the parameter that is stored as `name`, whether it was set under that name or under its standard one."""
    standard = to_standard_name(name)
    options = {name: getattr(estimator, name), standard: getattr(estimator, standard, None)}
    return to_stored_options(options, {name: "auto"})[name]


def choice(estimator: Any, name: str, kind: Any) -> Any:
    """The parameter of this name, one of those in the literal type `kind`."""
    value, known = get_parameter(estimator, name), get_args(kind)
    if value not in known:
        raise unknown_name(to_standard_name(name), str(value), known)
    return value


def precision(arithmetic: Arithmetic, dtype: np.dtype[Any]) -> Precision:
    """What `arithmetic` means for data of this type.

    What goes on by `partial_fit` keeps the type of its weights, and so does X, if another is asked for meanwhile.
    """
    if arithmetic == "input" or dtype not in accepted(arithmetic):
        return "float32" if dtype == np.float32 else "float64"
    return arithmetic


def accepted(arithmetic: Arithmetic) -> list[type]:
    """The types which X may keep; another is converted to the first."""
    if arithmetic == "input":
        return [np.float64, np.float32]
    return [np.float64 if arithmetic == "float64" else np.float32]


def seed_of(random_state: Any) -> int:
    """A whole number is the seed itself, as of `anabranch train --seed`; else it is drawn."""
    chance = check_random_state(random_state)
    return int(random_state) if isinstance(random_state, Integral) else draw_seed(chance)


def draw_seed(chance: np.random.RandomState) -> int:
    """The next seed of a stream."""
    return int(chance.randint(np.iinfo(np.int32).max))


def fitting(batch: int, examples: int, workers: int) -> int:
    """`batch`, or as many examples as the smallest shard has."""
    return max(1, min(batch, examples // workers))


def strategy_name(strategy: Any) -> str:
    """Which entry of the catalogue says what goes with `strategy`.

    Raises:
        TypeError: it is neither a name nor a strategy.
    """
    if isinstance(strategy, str):
        return STRATEGY_ALIASES.get(strategy, strategy)
    if isinstance(strategy, type) or not callable(getattr(strategy, "run", None)):
        names = ", ".join(sorted(name for name, entry in CATALOGUE.items() if entry.parts is None))
        raise TypeError(f"strategy is {strategy!r}: use a name ({names}), or an object such as Averaging(every=16).")
    return name_of(strategy) or "averaging"


def with_rule(strategy: Strategy, change: Callable[[Rule], Rule]) -> Strategy:
    """`strategy` with another update rule, if it has one."""
    made: Any = strategy
    rule = rule_of(made)
    if rule and is_dataclass(made) and change(rule) != rule:
        made = replace(cast(Any, made), rule=change(rule))
    return cast(Strategy, made)


def chosen(strategy: Any, named: Strategy) -> Strategy:
    """`strategy` with the update rule of `named`, the strategy that the catalogue gave for the other parameters."""
    result: Any = named if isinstance(strategy, str) else strategy
    if (capabilities_of(result).parts or 1) > 1 and name_of(result) is not None:
        raise UsageError("a network in parts is for `anabranch train` and `anabranch.fit`: use another strategy.")
    if isinstance(strategy, str):
        return named
    if capabilities_of(strategy).served:
        raise UsageError("ranks that serve are for `anabranch train`: leave hosting out of the strategy.")
    rule = rule_of(strategy)
    if rule and is_dataclass(strategy):
        if rule not in [f.default for f in fields(strategy) if f.name == "rule"]:
            name = type(strategy).__name__
            raise UsageError(f"the update rule comes from the estimator's parameters: leave it out of {name}(…).")
        result = replace(cast(Any, strategy), rule=rule_of(named) or rule)
    return cast(Strategy, result)


@contextmanager
def in_its_manner(estimator: Any, *rates: str) -> Iterator[None]:
    """Raise our errors as ValueError, which scikit-learn's users expect; the parameters `rates` may be too high.

    What fails leaves the estimator as it was.
    """
    try:
        with _undone(estimator):
            yield
    except DivergedError as error:
        now = {name: getattr(estimator, name) for name in rates}
        lower = " or ".join(f"{name} (now {rate:g})" if isinstance(rate, Real) else name for name, rate in now.items())
        what = f"{type(estimator).__name__} diverged (its loss or weights became infinite or NaN)"
        raise ValueError(f"{what}: lower {lower}, or scale the features to [0, 1].") from error
    except AnabranchError as error:
        raise ValueError(error.in_python()) from error


@contextmanager
def _undone(estimator: object) -> Iterator[None]:
    before = dict(vars(estimator))
    try:
        yield
    except BaseException:
        vars(estimator).clear()
        vars(estimator).update(before)
        raise


# Parameters whose name or meaning in scikit-learn differs from ours.


ADAM_RATE = 0.001  # scikit-learn's learning_rate_init
_MOMENTUM = 0.9  # scikit-learn's, which its adam does not use


def learning_rate(estimator: Any) -> float:
    """The learning rate at the start: `learning_rate`, or `learning_rate_init` where that is given.

    Raises:
        TypeError: it is no number.
        ValueError: it is not positive.
        UsageError: both are given and differ, or `learning_rate` is a course that only scikit-learn has.
    """
    value, named, usual = estimator.learning_rate, estimator.learning_rate_init, _usual(estimator, "learning_rate")
    worded = isinstance(value, str)
    if worded and value != "constant":
        raise UsageError(
            f"learning_rate has no course {value!r} here: leave it out, and use schedule='linear' or 'cosine'."
        )
    if named is None:
        return Usual(usual) if worded else suggested(estimator, "learning_rate")
    if not worded and value not in (usual, named):
        raise UsageError(
            f"learning_rate is {value}, and learning_rate_init, its other name, {named}: give one of them."
        )
    return real(estimator, "learning_rate_init", positive=True)


def suggested(estimator: Any, name: str) -> float:
    """A learning rate; where it is the default, what suits the training better may replace it.

    Raises:
        TypeError: it is no number.
        ValueError: it is not positive.
    """
    value = real(estimator, name, positive=True)
    return Usual(value) if value == _usual(estimator, name) else value


def rate_name(estimator: Any) -> str:
    """By which name the learning rate was given."""
    worded = estimator.learning_rate_init is not None or isinstance(estimator.learning_rate, str)
    return "learning_rate_init" if worded else "learning_rate"


def course(estimator: Any) -> Schedule:
    """The schedule; the word "constant" as `learning_rate` is one, too."""
    schedule = cast(Schedule, choice(estimator, "schedule", Schedule))
    if not isinstance(estimator.learning_rate, str):
        return schedule
    if schedule not in ("constant", _usual(estimator, "schedule")):
        raise UsageError(
            f"schedule is {schedule!r}, but learning_rate {estimator.learning_rate!r}: name the rate by "
            "learning_rate_init, and leave learning_rate out."
        )
    return "constant"


def units(estimator: Any) -> Activation:
    """Of the hidden layers; scikit-learn calls sigmoid ones logistic."""
    found = "sigmoid" if estimator.activation == "logistic" else choice(estimator, "activation", Activation)
    return cast(Activation, found)


def solver(estimator: Any) -> RuleName:
    """The update rule."""
    if estimator.solver == "lbfgs":
        raise UsageError(
            "solver 'lbfgs' needs all examples at each step, and here they come in minibatches: use solver='adam' with "
            f"learning_rate_init={ADAM_RATE}, or 'sgd'."
        )
    return cast(RuleName, choice(estimator, "solver", RuleName))


def momentum(estimator: Any) -> float | None:
    """Of sgd; scikit-learn's default goes with adam, too, and means nothing there."""
    value = real_or_none(estimator, "momentum", below=1)
    return None if estimator.solver != "sgd" and value == _MOMENTUM else value


def check_left_alone(estimator: Any, remedies: dict[str, str]) -> None:
    """Refuse parameters that are there for their defaults alone, which programs written for scikit-learn may name."""
    for name, remedy in remedies.items():
        if getattr(estimator, name) != _usual(estimator, name):
            raise UsageError(f"{name} {remedy}.")


def _usual(estimator: Any, name: str) -> Any:
    """The default of a parameter, which a class derived from ours may have left out of its own."""
    kind: Any = type(estimator)
    return next(defaults[name] for defaults in _defaults(kind) if name in defaults)


@cache
def _defaults(kind: type) -> list[dict[str, Any]]:
    """Those of `kind`, and of each class that it is derived from. Reading them takes longer than a small batch."""
    signatures = (inspect.signature(each).parameters for each in kind.__mro__ if each is not object)
    return [{name: parameter.default for name, parameter in parameters.items()} for parameters in signatures]


def training_options(
    estimator: Any, x: Any, *, schedule: Schedule, batch_size: int | None, tolerance: float | None
) -> TrainingOptions:
    """Those of training on x [n, n_features]; without a `tolerance` nothing ends it before its last epoch.

    Raises:
        TypeError, ValueError, UsageError: a parameter is none that can be used.
    """
    options = TrainingOptions(
        epochs=whole(estimator, "max_iter", 1),
        batch_size=batch_size,
        optimizer=solver(estimator),
        learning_rate=learning_rate(estimator),
        momentum=momentum(estimator),
        early_epochs=0,
        schedule=schedule,
        penalty=real(estimator, "alpha"),
        stop="epochs" if tolerance is None else "convergence",
        tolerance=tolerance or 0.0,
        steps=choice(estimator, "steps", Steps),
        seed=seed_of(estimator.random_state),
        dtype=precision(estimator.dtype, x.dtype),
    )
    PhaseOptions.of(options).check_momenta()
    return options
