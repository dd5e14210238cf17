"""The settings with which the compared strategies trained, as arguments of `fit` and in words."""

import dataclasses
from collections.abc import Mapping
from typing import Any

from anabranch.api.strategy_argument import StrategyWithOptions, get_fit_options
from anabranch.experiments.comparison.objects import without_optimizer
from anabranch.experiments.comparison.setup import Setup
from anabranch.experiments.comparison.study import get_first_rate
from anabranch.experiments.comparison.terms import Candidate, make_final_run
from anabranch.optim import DEFAULT_RULE
from anabranch.optim.settings import BETA_2, DECAYING, MUON_MOMENTUM
from anabranch.strategies.registry.declaration import rule_of
from anabranch.strategies.registry.parser import to_option_arguments
from anabranch.training.config.checks import get_model_defaults
from anabranch.training.config.parallel import AUTOMATIC_SWITCHES, expand_custom_options
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import GROUP_OF, OPTION_DECLARATIONS, STORED_FACTS, Config
from anabranch.training.outer_settings import OUTER_OPTIONS
from anabranch.training.run import ResolvedRun
from anabranch.utils.fields import DefaultFloat, DefaultInt, DefaultStr, is_unset_switch
from anabranch.utils.notices import notice
from anabranch.utils.plain_values import to_plain
from anabranch.utils.platforms import quote_argument
from anabranch.utils.status import hiding_status

_DATA = ("data", "test_data", "labels", "target", "problem", "header", "ignore", "categorical", "numeric", "log_target")
_EXAMPLES = ("token_dtype", "sample_weight", "subsample", "validation_fraction")
_LENGTH = ("epochs", "max_steps", "finetune_epochs")
_OUTPUT = ("eval_every", "likelihood_each", *(name for name, group in GROUP_OF.items() if group == "run"))
_MACHINE = ("backend", "processes", "survive", "threads", "device")
_LEFT_OUT = frozenset(("model", "strategy", *STORED_FACTS, *_DATA, *_EXAMPLES, *_LENGTH, *_OUTPUT, *_MACHINE))
"""The options that the caller of `fit` chooses. Every other option, including any future one, is passed on."""

_SCHEDULE = ("schedule", "warm_up", "warm_up_steps")
_RULE = frozenset(field.name for field in dataclasses.fields(DEFAULT_RULE)) - {"steps"} | {"optimizer", "beta2"}
_UNSET = (DefaultFloat, DefaultInt, DefaultStr)


def find_fit_arguments(setup: Setup, rates: Mapping[str, float] | None) -> dict[str, dict[str, Any]]:
    """Return the arguments of `fit` for each candidate, by name. `rates` holds the tuned learning rates, if any."""
    arguments = {}
    for candidate in setup.terms.candidates:
        rate = get_first_rate(setup.terms, candidate) if rates is None else rates[candidate.name]
        cell = make_final_run(setup.terms, candidate, rate, 0, 1.0)
        is_spanning = setup.terms.find_spanning_field(candidate) is not None
        with hiding_status(), setup.open_run(cell) as run:
            options = _collect_options(candidate, setup.make_config(cell), run)
            arguments[candidate.name] = _to_fit_arguments(candidate, options, run, is_spanning=is_spanning)
    return arguments


def describe_optimizers(setup: Setup) -> str:
    """Return sentences that give each candidate's optimizer settings other than the tuned learning rate."""
    names: dict[str, list[str]] = {}
    for candidate in filter(lambda each: each.tuned, setup.terms.candidates):
        cell = make_final_run(setup.terms, candidate, get_first_rate(setup.terms, candidate), 0, 1.0)
        with hiding_status(), setup.open_run(cell) as run:
            if description := _describe_optimizer(run):
                names.setdefault(description, []).append(candidate.name)
    return " ".join(f"Optimizer of {', '.join(group)}: {description}." for description, group in names.items())


def _describe_optimizer(run: ResolvedRun) -> str:
    if (rule := rule_of(run.training.plan.strategy)) is None:
        return ""
    has_function = run.user_objects.optimizer is not None
    parts: list[str] = ["your function" if has_function else rule.name]
    if rule.name == "sgd" and not has_function:
        has_early = rule.early_epochs and rule.early_momentum != rule.momentum
        early = f" ({rule.early_momentum:g} until epoch {rule.early_epochs})" if has_early else ""
        parts.append(f"{'Nesterov ' if rule.nesterov else ''}momentum {rule.momentum:g}{early}")
    if rule.name in DECAYING and not has_function:
        parts.append(f"weight decay {rule.weight_decay:g}")
    if rule.beta_2 != BETA_2 and not has_function:
        parts.append(f"beta2 {rule.beta_2:g}")
    if rule.muon_momentum != MUON_MOMENTUM and not has_function:
        parts.append(f"momentum {rule.muon_momentum:g}")
    parts.append("no clipping" if rule.clip_norm is None else f"clipping at norm {rule.clip_norm:.3g}")
    if run.user_objects.scheduler is not None:
        parts.append("your scheduler")
    if rule.schedule != "constant":
        parts.append(f"{rule.schedule} schedule")
    if rule.warm_up or rule.warm_up_steps:
        parts.append("warm-up")
    return ", ".join(parts)


def _collect_options(candidate: Candidate, requested: Config, run: ResolvedRun) -> dict[str, Any]:
    """Return the options of `run` that `fit` would not choose by itself.

    The hyperparameters have their resolved values. Options that follow from them, from the data or from the length of
    the run keep the `requested` ones, so that `fit` derives them again.
    """
    strategy_options = run.config.parallel.explicit_strategy_options().keys() - {"warm_start", *OUTER_OPTIONS}
    hyperparameters = {field.name for field in dataclasses.fields(PhaseOptions)} & get_fit_options() | {"defaults"}
    general, of_model = Config(), get_model_defaults(requested)
    options = {}
    for name in (name for name in GROUP_OF if name not in _LEFT_OUT):
        value = (run.config if name in strategy_options | hyperparameters else requested)[name]
        is_set = _is_unset(name, general[name]) and not _is_unset(name, value)
        if value is not None and (is_set or value != general[name] or value != of_model[name]):
            options[name] = to_plain(value)
    unused = set[str]()
    if not candidate.tuned:
        unused = {name for name, option in OPTION_DECLARATIONS.items() if "optimizer" in option.needs} - {"accumulate"}
    elif run.user_objects.optimizer is not None:
        unused = set(_RULE) - {*_SCHEDULE, "clip_norm"}
    elif run.config.training.optimizer != "sgd":
        unused = {"momentum"}
    used = {name: value for name, value in expand_custom_options(options).items() if name not in unused}
    return {"workers": run.workers} | used


def _is_unset(name: str, value: object) -> bool:
    return is_unset_switch(value) if name in AUTOMATIC_SWITCHES else isinstance(value, _UNSET)


def _to_fit_arguments(
    candidate: Candidate, options: dict[str, Any], run: ResolvedRun, *, is_spanning: bool
) -> dict[str, Any]:
    """Return the keyword arguments for `options`. The strategy carries those for which `fit` has no parameter."""
    objects = run.user_objects
    strategy: Any = candidate.strategy if candidate.user_strategy is None else candidate.user_strategy
    if not isinstance(strategy, str | type):
        options = {name: value for name, value in options.items() if name not in _RULE}
        strategy, schedule = _detach_schedule(candidate, run, is_spanning=is_spanning)
        options |= schedule
    carried = {name: value for name, value in options.items() if name not in get_fit_options()}
    if carried and isinstance(strategy, str):
        words = (word for name, value in carried.items() for word in to_option_arguments(name, value))
        strategy = " ".join([strategy, *map(quote_argument, words)])
    elif carried:
        strategy = StrategyWithOptions(strategy, carried)
    passed = {name: value for name, value in options.items() if name not in carried}
    functions = {"optimizer": objects.optimizer, "scheduler": objects.scheduler, "class_weight": objects.class_weight}
    return {"strategy": strategy, **passed, **{name: value for name, value in functions.items() if value is not None}}


def _detach_schedule(candidate: Candidate, run: ResolvedRun, *, is_spanning: bool) -> tuple[Any, dict[str, Any]]:
    """Return the strategy object of `run` without its schedule, which holds the run's length, and its options.

    `is_spanning` says whether the object's own rule has the length of the comparison.
    """
    strategy: Any = run.training.plan.strategy
    rule = rule_of(strategy)
    if rule is None or not candidate.tuned or (candidate.own_rule and not is_spanning):
        if rule is not None and rule.schedule != "constant":
            length = f"{rule.steps} steps" if rule.steps else f"{rule.epochs} epochs"
            notice(
                f"The {rule.schedule} schedule in the rule of {candidate.name} lasts {length}, also in fit_arguments. "
                "For a schedule that spans the run, create the strategy without one, and pass schedule instead."
            )
        return strategy, {}
    if run.user_objects.optimizer is not None:
        rule = without_optimizer(rule, type(strategy))
    off: dict[str, Any] = {name: getattr(DEFAULT_RULE, name) for name in (*_SCHEDULE, "epochs", "steps")}
    schedule = {name: getattr(rule, name) for name in _SCHEDULE if getattr(rule, name) != off[name]}
    return dataclasses.replace(strategy, rule=dataclasses.replace(rule, **off)), schedule
