"""Parameters that scikit-learn calls or means otherwise: what becomes of them here, or what to use in their place."""

import inspect
from functools import cache
from typing import Any, cast

from anabranch.errors import UsageError
from anabranch.estimators.parameters import choice, precision, real, real_or_none, seed_of, whole
from anabranch.models import Activation
from anabranch.optim import RuleName, Schedule
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Steps, TrainingOptions
from anabranch.utils.fields import Usual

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
    """The schedule; the word "constant" as `learning_rate` is one, too.

    Raises:
        UsageError: there is no such schedule, or two are given.
    """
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
    """Of the hidden layers; scikit-learn calls sigmoid ones logistic.

    Raises:
        UsageError: there are no such units.
    """
    found = "sigmoid" if estimator.activation == "logistic" else choice(estimator, "activation", Activation)
    return cast(Activation, found)


def solver(estimator: Any) -> RuleName:
    """The update rule.

    Raises:
        UsageError: there is none of this name; lbfgs is none.
    """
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
    """Refuse parameters that are there for their defaults alone, which programs written for scikit-learn may name.

    Raises:
        UsageError: one has another value; `remedies` says what to use, by their names.
    """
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
