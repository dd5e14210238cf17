"""Validation of estimator parameters, and their translation from scikit-learn names to training options.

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
from anabranch.objectives.base import Precision
from anabranch.optim import Rule, RuleName, Schedule
from anabranch.strategies import CATALOGUE, Strategy
from anabranch.strategies.registry.catalogue import name_of
from anabranch.strategies.registry.declaration import capabilities_of, check_declared_ranges, rule_of
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import DefaultsMode, TrainingOptions
from anabranch.utils.fields import DefaultFloat
from anabranch.utils.option_names import STRATEGY_ALIASES

Arithmetic = Literal["input", Precision]
"""An estimator's `dtype`. "input" means float32 if X is float32, and otherwise float64."""


RandomState = int | np.random.RandomState | None
"""A source of randomness: a seed, a `RandomState`, or None for NumPy's global RNG."""


def get_int_parameter(estimator: Any, name: str, minimum: int) -> int:
    """Return the estimator's parameter `name`, after checking that it is an integer of at least `minimum`."""
    return int(check_scalar(getattr(estimator, name), name, Integral, min_val=minimum))


def get_float_parameter(
    estimator: Any, name: str, minimum: float = 0.0, below: float = inf, *, positive: bool = False
) -> float:
    """Return the estimator's parameter `name`, after checking that it is a number in [minimum, below).

    With `positive`, the lower bound is exclusive.
    """
    value = getattr(estimator, name)
    bounds = "neither" if positive else "left"
    return float(check_scalar(value, name, Real, min_val=minimum, max_val=below, include_boundaries=bounds))


def get_optional_float_parameter(estimator: Any, name: str, below: float = inf) -> float | None:
    """Return the estimator's parameter `name`, after checking that it is None or a number in [0, below)."""
    return None if getattr(estimator, name) is None else get_float_parameter(estimator, name, below=below)


def get_choice_parameter(estimator: Any, name: str, kind: Any) -> Any:
    """Return the estimator's parameter `name`, after checking that it is a value of the `Literal` type `kind`."""
    value, known = getattr(estimator, name), get_args(kind)
    if value not in known:
        raise unknown_name(name, str(value), known)
    return value


def resolve_estimator_precision(arithmetic: Arithmetic, dtype: np.dtype[Any]) -> Precision:
    """Return the floating-point precision to train in.

    It depends on `arithmetic`, the estimator's `dtype` parameter, and on `dtype`, the dtype of the data.

    When training continues, X is converted to the dtype of the fitted weights. That dtype wins if the parameter has
    been changed in between.
    """
    if arithmetic == "input" or dtype not in get_accepted_dtypes(arithmetic):
        return "float32" if dtype == np.float32 else "float64"
    return arithmetic


def get_accepted_dtypes(arithmetic: Arithmetic) -> list[type]:
    """Return the NumPy dtypes of X that need no conversion. `arithmetic` is the estimator's `dtype` parameter.

    X of any other dtype is converted to the first one in the list.
    """
    if arithmetic == "input":
        return [np.float64, np.float32]
    return [np.float64 if arithmetic == "float64" else np.float32]


def random_state_to_seed(random_state: Any) -> int:
    """Return `random_state` if it is an integer, and otherwise draw a seed from it."""
    if isinstance(random_state, int) and 0 <= random_state < 2**32:  # Seeding a generator to check it is slow.
        return int(random_state)
    rng = check_random_state(random_state)
    return int(random_state) if isinstance(random_state, Integral) else draw_seed(rng)


def draw_seed(rng: np.random.RandomState) -> int:
    """Draw a seed from `rng`."""
    return int(rng.randint(np.iinfo(np.int32).max))


def clip_batch_size(batch: int, examples: int, workers: int) -> int:
    """Return the batch size, limited to the number of examples in the smallest shard."""
    return max(1, min(batch, examples // workers))


def get_strategy_name(strategy: Any) -> str:
    """Return the canonical name of a training strategy given as a name, an alias or an object.

    Unregistered objects count as "averaging".
    """
    if isinstance(strategy, str):
        return STRATEGY_ALIASES.get(strategy, strategy)
    if isinstance(strategy, type) or not callable(getattr(strategy, "run", None)):
        names = ", ".join(sorted(name for name, entry in CATALOGUE.items() if entry.parts is None))
        raise TypeError(
            f"strategy must be a name ({names}) or an object such as Averaging(every=16), got {strategy!r}."
        )
    return name_of(strategy) or "averaging"


def replace_optimizer_settings(strategy: Strategy, change: Callable[[Rule], Rule]) -> Strategy:
    """Return `strategy` with its optimizer settings, if it has any, transformed by the function `change`."""
    result: Any = strategy
    rule = rule_of(result)
    if rule and is_dataclass(result) and change(rule) != rule:
        result = replace(cast(Any, result), rule=change(rule))
    return cast(Strategy, result)


def resolve_estimator_strategy(strategy: Any, configured: Strategy) -> Strategy:
    """Resolve the estimator's `strategy` parameter, a name or an object, to the strategy object to train with.

    `configured` is the strategy built from the estimator's other parameters. It is returned if `strategy` is a name. If
    `strategy` is an object, it only takes the optimizer settings of `configured`.
    """
    result: Any = configured if isinstance(strategy, str) else strategy
    if (capabilities_of(result).parts or 1) > 1 and name_of(result) is not None:
        raise UsageError(
            "Estimators do not support model-parallel strategies. Choose another strategy, or use `anabranch.fit` or "
            "`anabranch train`."
        )
    if isinstance(strategy, str):
        return configured
    check_declared_ranges(strategy)
    if capabilities_of(strategy).served:
        raise UsageError(
            "Estimators do not support dedicated parameter servers. Remove `hosting` from the strategy, or use "
            "`anabranch train`."
        )
    rule = rule_of(strategy)
    if rule and is_dataclass(strategy):
        if rule not in [f.default for f in fields(strategy) if f.name == "rule"]:
            name = type(strategy).__name__
            raise UsageError(
                "A strategy cannot have its own optimizer settings here, because the estimator's parameters configure "
                f"the optimizer. Remove `rule` from {name}(...)."
            )
        result = replace(cast(Any, strategy), rule=rule_of(configured) or rule)
    return cast(Strategy, result)


@contextmanager
def sklearn_error_handling(estimator: Any, *rates: str) -> Iterator[None]:
    """Re-raise Anabranch errors as `ValueError`, as scikit-learn does, and restore the estimator if a fit fails.

    Any exception restores the estimator's attributes. `rates` names the learning rate parameters to suggest lowering if
    training diverges.
    """
    try:
        with _restore_on_error(estimator):
            yield
    except DivergedError as error:
        values = {name: getattr(estimator, name) for name in rates}
        suggestions = " or ".join(
            f"{name} (now {rate:g})" if isinstance(rate, Real) else name for name, rate in values.items()
        )
        raise ValueError(
            f"{type(estimator).__name__} diverged: its loss or weights became infinite or NaN. Lower "
            f"{suggestions}, or scale the features to [0, 1]."
        ) from error
    except AnabranchError as error:
        raise ValueError(error.in_python()) from error


@contextmanager
def _restore_on_error(estimator: object) -> Iterator[None]:
    before = dict(vars(estimator))
    try:
        yield
    except BaseException:
        vars(estimator).clear()
        vars(estimator).update(before)
        raise


ADAM_RATE = 0.001  # scikit-learn's default learning_rate_init.
_MOMENTUM = 0.9  # scikit-learn's default momentum, which it ignores for Adam.


def get_learning_rate(estimator: Any) -> float:
    """Return the initial learning rate: `learning_rate_init` if it is set, and otherwise `learning_rate`."""
    value, initial, default = (
        estimator.learning_rate,
        estimator.learning_rate_init,
        _get_default(estimator, "learning_rate"),
    )
    is_schedule = isinstance(value, str)
    if is_schedule and value != "constant":
        raise UsageError(f"learning_rate={value!r} is not supported. Remove it, and use schedule='linear' or 'cosine'.")
    if initial is None:
        return DefaultFloat(default) if is_schedule else get_rate_parameter(estimator, "learning_rate")
    if not is_schedule and value not in (default, initial):
        raise UsageError(
            f"learning_rate={value} conflicts with its alias learning_rate_init={initial}. Set only one of them."
        )
    return get_float_parameter(estimator, "learning_rate_init", positive=True)


def get_rate_parameter(estimator: Any, name: str) -> float:
    """Return the value of the estimator's learning rate parameter `name`.

    A value equal to the default is returned as a `DefaultFloat`, so that a better rate may replace it.
    """
    value = get_float_parameter(estimator, name, positive=True)
    return DefaultFloat(value) if value == _get_default(estimator, name) else value


def get_rate_parameter_name(estimator: Any) -> str:
    """Return the name of the parameter that sets the learning rate, for error messages."""
    uses_alias = estimator.learning_rate_init is not None or isinstance(estimator.learning_rate, str)
    return "learning_rate_init" if uses_alias else "learning_rate"


def get_schedule(estimator: Any) -> Schedule:
    """Return the learning rate schedule, taking scikit-learn's `learning_rate="constant"` into account."""
    schedule = cast(Schedule, get_choice_parameter(estimator, "schedule", Schedule))
    if not isinstance(estimator.learning_rate, str):
        return schedule
    if schedule not in ("constant", _get_default(estimator, "schedule")):
        raise UsageError(
            f"schedule={schedule!r} conflicts with learning_rate={estimator.learning_rate!r}. Remove learning_rate, "
            "and set the rate with learning_rate_init."
        )
    return "constant"


def get_activation(estimator: Any) -> Activation:
    """Return the activation of the hidden layers, translating scikit-learn's "logistic" to "sigmoid"."""
    activation = (
        "sigmoid" if estimator.activation == "logistic" else get_choice_parameter(estimator, "activation", Activation)
    )
    return cast(Activation, activation)


def get_solver(estimator: Any) -> RuleName:
    """Return the name of the optimizer, after validating the estimator's `solver`."""
    if estimator.solver == "lbfgs":
        raise UsageError(
            "solver='lbfgs' is not supported, because it needs the full dataset in every step. Use solver='sgd', or "
            f"solver='adam' with learning_rate_init={ADAM_RATE}."
        )
    return cast(RuleName, get_choice_parameter(estimator, "solver", RuleName))


def get_momentum(estimator: Any) -> float | None:
    """Return the estimator's validated `momentum` parameter, or None if no momentum is set.

    For solvers other than SGD, scikit-learn's default of 0.9 is accepted and ignored.
    """
    value = get_optional_float_parameter(estimator, "momentum", below=1)
    return None if estimator.solver != "sgd" and value == _MOMENTUM else value


def check_unsupported_parameters(estimator: Any, remedies: dict[str, str]) -> None:
    """Raise `UsageError` if the user set a scikit-learn parameter that this estimator does not implement.

    Such parameters exist only for compatibility, and must keep their defaults.

    `remedies` maps the name of each such parameter to the rest of its error message.
    """
    for name, explanation in remedies.items():
        if getattr(estimator, name) != _get_default(estimator, name):
            raise UsageError(f"Unsupported parameter: {name} {explanation}.")


def _get_default(estimator: Any, name: str) -> Any:
    """Return the default of parameter `name`, searching the base classes if a subclass does not declare it."""
    kind: Any = type(estimator)
    return next(defaults[name] for defaults in _get_constructor_defaults(kind) if name in defaults)


@cache
def _get_constructor_defaults(kind: type) -> list[dict[str, Any]]:
    """Return the default constructor arguments of the class `kind` and of each of its base classes.

    The result is cached, because inspecting the signatures takes longer than training on a small batch.
    """
    signatures = (inspect.signature(each).parameters for each in kind.__mro__ if each is not object)
    return [{name: parameter.default for name, parameter in parameters.items()} for parameters in signatures]


@cache
def list_parameter_names(kind: type) -> list[str]:
    """Return the names of the constructor arguments of the class `kind` and of its base classes."""
    return list({name: None for defaults in _get_constructor_defaults(kind) for name in defaults})


def make_training_options(
    estimator: Any, x: Any, *, schedule: Schedule, batch_size: int | None, tolerance: float | None
) -> TrainingOptions:
    """Validate the estimator's parameters, and convert them to options for training on the feature matrix `x`.

    If `tolerance` is None, training runs for all epochs.
    """
    options = TrainingOptions(
        epochs=get_int_parameter(estimator, "max_iter", 1),
        batch_size=batch_size,
        optimizer=get_solver(estimator),
        learning_rate=get_learning_rate(estimator),
        momentum=get_momentum(estimator),
        early_epochs=0,
        schedule=schedule,
        penalty=get_float_parameter(estimator, "alpha"),
        stop="epochs" if tolerance is None else "convergence",
        tolerance=tolerance or 0.0,
        defaults=get_choice_parameter(estimator, "defaults", DefaultsMode),
        seed=random_state_to_seed(estimator.random_state),
        dtype=resolve_estimator_precision(estimator.dtype, x.dtype),
    )
    PhaseOptions.of(options).check_momentum()
    return options
