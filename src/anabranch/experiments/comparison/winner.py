"""The arguments with which `fit` trains as a compared strategy did."""

import dataclasses
import inspect
from collections.abc import Mapping
from typing import Any

from anabranch.api.fit import fit
from anabranch.experiments.comparison.objects import without_optimizer
from anabranch.experiments.comparison.setup import Setup
from anabranch.experiments.comparison.study import get_first_rate
from anabranch.experiments.comparison.terms import Candidate, make_final_run
from anabranch.training.config.schema import Config
from anabranch.training.run import ResolvedRun
from anabranch.utils.option_names import to_standard_name
from anabranch.utils.status import hiding_status

_OPTIMIZER = ("optimizer", "momentum", "schedule", "warm_up", "warm_up_steps", "decay", "weight_decay")
_FIT_PARAMETERS = frozenset(inspect.signature(fit).parameters)


def find_fit_arguments(setup: Setup, rates: Mapping[str, float] | None) -> dict[str, dict[str, Any]]:
    """Return the arguments of `fit` for each candidate, by name. `rates` holds the tuned learning rates, if any."""
    arguments = {}
    for candidate in setup.terms.candidates:
        rate = get_first_rate(setup.terms, candidate) if rates is None else rates[candidate.name]
        with hiding_status(), setup.open_run(make_final_run(setup.terms, candidate, rate, 0, 1.0)) as run:
            arguments[candidate.name] = _describe_run(candidate, run)
    return arguments


def _describe_run(candidate: Candidate, run: ResolvedRun) -> dict[str, Any]:
    config, objects = run.config, run.user_objects
    options = {to_standard_name(name): value for name, value in config.parallel.explicit_strategy_options().items()}
    arguments: dict[str, Any] = {"workers": run.workers, "batch_size": config.training.batch_size}
    arguments |= _get_changed(config, "accumulate")
    if objects.scheduler is not None:
        arguments["scheduler"] = objects.scheduler
    if objects.optimizer is not None:
        arguments["optimizer"] = objects.optimizer
    strategy = candidate.strategy if candidate.user_strategy is None else candidate.user_strategy
    if not (isinstance(strategy, str | type) and options.keys() <= _FIT_PARAMETERS):
        built: Any = run.training.plan.strategy  # An object holds its options and its optimizer settings.
        if objects.optimizer is not None and candidate.tuned and dataclasses.is_dataclass(type(built)):
            built = dataclasses.replace(built, rule=without_optimizer(built.rule, type(built)))
        return {"strategy": built, **arguments}
    arguments = {"strategy": strategy, **options, **arguments, **_get_changed(config, "clip_norm")}
    if objects.optimizer is not None or not candidate.tuned:
        return arguments
    arguments |= _get_changed(config, *_OPTIMIZER) | {"learning_rate": float(config.training.learning_rate)}
    if config.training.optimizer == "sgd":
        return arguments | {"momentum": config.training.momentum}
    return {name: value for name, value in arguments.items() if name != "momentum"}


def _get_changed(config: Config, *names: str) -> dict[str, Any]:
    defaults = Config()
    return {name: config[name] for name in names if config[name] != defaults[name]}
