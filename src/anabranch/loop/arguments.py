"""Validation of the arguments of `spread`."""

import inspect
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from functools import wraps
from pkgutil import resolve_name
from typing import Any, TypeVar, cast

from torch import nn
from torch.optim import SGD, Optimizer

from anabranch.comm.compression import NONE
from anabranch.errors import UsageError, using_python_option_names
from anabranch.models.flat import trained_parameters
from anabranch.optim import DEFAULT_RULE
from anabranch.optim.factories import switches_weights
from anabranch.optim.settings import RuleName
from anabranch.optim.stored import is_plain_value
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import (
    AUTO,
    FIELD_PREFIX,
    OF_LOCAL_STEPS,
    SIGNED_RULE,
    capabilities_of,
    declared_flags,
    rule_of,
)
from anabranch.strategies.registry.field_names import PRIOR_KEYWORDS, report_yielded
from anabranch.strategies.registry.parser import StrategyLike, parse_strategy, split_keywords
from anabranch.utils.fields import DefaultStr
from anabranch.utils.imports import is_import_path
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.option_names import to_standard_name

DEFAULT_STRATEGY = DefaultStr("allreduce")
"""The default of `spread` and the callbacks. `StrategyRequest` tells what it stands for at a site."""

LOOP_ARGUMENTS = ("steps", "scheduler", "out", "backup", "agree")
YIELDED_STEPS = "yielded steps"
"""The option with a `steps` that has set a field of an imported strategy. Release 0.5 took it for the length."""
TRAINING_NUMBER = "the number of this training in the program"
"""The entry of `agree` that tells the later jobs of a launched command from its first."""
F = TypeVar("F", bound=Callable[..., Any])


def yielding_to_fields(*receivers: Callable[..., Any]) -> Callable[[F], F]:
    """Return a decorator for a function with a `strategy`, whose keywords then yield to the fields of a user's class.

    Such a keyword arrives among the function's `**options`, as `strategy_NAME`. `receivers` are the functions to which
    it passes those options on, and whose keywords yield too. `field_names.py` has the rule.
    """

    def decorate(function: F) -> F:
        signature = inspect.signature(function)
        names = set(signature.parameters).union(*(inspect.signature(each).parameters for each in receivers))

        @wraps(function)
        def call(*args: Any, **keywords: Any) -> Any:
            if is_hosted() and not receivers:
                _check_call(signature, args, keywords)
            strategy = signature.bind_partial(*args, **keywords).arguments.get("strategy")
            with using_python_option_names():
                for name in _find_field_keywords(strategy, keywords, names - PRIOR_KEYWORDS):
                    keywords[FIELD_PREFIX + name] = keywords.pop(name)
                    if name == "steps" and not receivers and isinstance(split_keywords(strategy)[0], str):
                        keywords[YIELDED_STEPS] = keywords[FIELD_PREFIX + name]
            return function(*args, **keywords)

        return cast(F, call)

    return decorate


def _check_call(signature: inspect.Signature, args: Sequence[Any], keywords: Mapping[str, Any]) -> None:
    """Raise a `UsageError` for a wrong call of `spread`, which the launcher shows without a traceback."""
    try:
        signature.bind(*args, **keywords)
    except TypeError as error:
        raise UsageError(f"The call of spread is wrong: {error}. Write: spread(model, optimizer)") from None


def _find_field_keywords(strategy: Any, keywords: Mapping[str, Any], yielding: Collection[str]) -> list[str]:
    """Return those of the `yielding` names among `keywords` that set a field of `strategy`."""
    passed = [name for name in keywords if name in yielding]
    if not (passed and isinstance(split_keywords(strategy)[0], str | type)):
        return []
    parsed = parse_strategy(strategy)
    if not (parsed.user_strategy or is_import_path(parsed.name)):
        return []
    settable = {field.flag: field for field in parsed.capabilities.custom_fields}
    factory: Any = parsed.user_strategy or resolve_name(parsed.name)
    parameters = inspect.signature(factory).parameters
    names = []
    for name in passed:
        if name in parsed.options or FIELD_PREFIX + name in (*parsed.options, *keywords):
            continue
        if name in settable and settable[name].can_hold(keywords[name]):
            names.append(name)
            if parsed.user_strategy is None:  # Release 0.5 yielded only to a class, so a program may mean the option.
                report_yielded(name, is_flag=False)
        elif name in parameters and keywords[name] is not None:
            notice(
                f"{name} is an argument of Anabranch here, and does not set the field '{name}' of {parsed.name}. For "
                "that, pass a strategy object."
            )
    return names


def list_options(strategy: Any) -> dict[str, object]:
    """Return the name of `strategy` and its options that affect the result, as plain values."""
    options: dict[str, object] = {"strategy": catalogue.name_of(strategy) or type(strategy).__name__}
    for field in fields(strategy) if is_dataclass(strategy) else ():
        if field.name not in ("rule", "offload", "overlap"):
            value = getattr(strategy, field.name)
            options[to_standard_name(field.name)] = json.loads(json.dumps(value if is_plain_value(value) else "..."))
    return options


def upgrade_site_options(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a site's `saved` result of `list_options`, without the codec that only a fixed number of sites had."""
    return {name: x for name, x in saved.items() if not (name == "compress" and str(x).startswith("powersgd"))}


def check_examples(examples: int | None, strategy: Strategy, *, splits: bool = False) -> None:
    is_weighted = getattr(strategy, "weight_by_examples", False)
    if examples is None and is_weighted and not splits:
        raise UsageError("weight_by_examples needs the size of this rank's data. Pass examples=len(data) as well.")
    if examples is None:
        return
    if examples < 1:
        raise UsageError(f"examples must be at least 1, got {examples}.")
    if catalogue.name_of(strategy) and not is_weighted:
        raise UsageError(f"examples={examples} has no effect without weight_by_examples=True. Pass both or neither.")


def check_split(
    split_batches: object, examples_per_step: int | None, loss_reduction: object, max_share: object
) -> None:
    if not isinstance(split_batches, bool | None):
        raise UsageError(f"split_batches must be True or False, got {split_batches!r}.")
    if split_batches and examples_per_step:
        raise UsageError(
            "With split_batches, each site counts by its share, and not by examples_per_step. Remove one of them."
        )
    if loss_reduction not in (None, "mean", "sum"):
        raise UsageError(f'loss_reduction must be "mean" or "sum", got {loss_reduction!r:.80}.')
    if max_share is not None and not (isinstance(max_share, int | float) and 0 < max_share <= 1):
        raise UsageError(f"max_share must be a fraction of the batch, above 0 and at most 1, got {max_share!r:.80}.")
    if (loss_reduction or max_share) and not split_batches:
        name = "loss_reduction" if loss_reduction else "max_share"
        raise UsageError(f"{name} has no effect without split_batches. Pass both or neither.")


def check_optimizers(optimizers: Sequence[Optimizer], strategy: Strategy, *, has_sites: bool = False) -> None:
    name = catalogue.name_of(strategy)
    if has_sites and name == AUTO and all(getattr(strategy, option) is None for option in OF_LOCAL_STEPS):
        return  # It takes exact steps if an optimizer needs them.
    for optimizer in optimizers:
        if name and switches_weights(optimizer) and not capabilities_of(strategy).shares_gradients:
            raise UsageError(
                f"{type(optimizer).__name__} keeps a second set of weights in its state, which {name} would not "
                "synchronize. Use another optimizer, or the strategy 'allreduce'."
            )


def with_optimizer_name(strategy: Strategy, optimizers: Sequence[Optimizer]) -> Strategy:
    """Return `strategy`, which if it is auto now knows the nearest named optimizer to those of the loop."""
    if catalogue.name_of(strategy) != AUTO or (name := name_optimizers(optimizers)) == "sgd":
        return strategy
    return cast(Strategy, replace(cast(Any, strategy), rule=replace(DEFAULT_RULE, name=name)))


def name_optimizers(optimizers: Sequence[Optimizer]) -> RuleName:
    """Return the nearest of the optimizers that the rule of auto knows."""
    if all(isinstance(each, SGD) for each in optimizers):
        return "sgd"
    return "muon" if any("muon" in type(each).__name__.lower() for each in optimizers) else "adamw"


def group_parameters(module: nn.Module, optimizers: Sequence[Optimizer]) -> list[dict[str, nn.Parameter]]:
    """Return each optimizer's trainable parameters by name.

    Parameters that belong to no optimizer are listed under the first optimizer.
    """
    names = {id(p): name for name, p in module.named_parameters()}
    owners: dict[int, int] = {}
    for number, optimizer in enumerate(optimizers):
        for parameter in (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad):
            if id(parameter) not in names:
                raise UsageError(
                    "The optimizer has parameters that are not in the module. Pass a module that contains all of them, "
                    "such as a torch.nn.ModuleList."
                )
            if owners.setdefault(id(parameter), number) != number:
                raise UsageError(
                    f"Parameter {names[id(parameter)]} belongs to two optimizers. Assign each parameter to only one."
                )
    groups: list[dict[str, nn.Parameter]] = [{} for _ in optimizers]
    for parameter in trained_parameters(module):
        groups[owners.get(id(parameter), 0)][names[id(parameter)]] = parameter
    if not all(groups):
        raise UsageError(
            f"The optimizer at index {groups.index({})} has no parameter that requires a gradient. Remove it."
        )
    return groups


def _describe_unsupported(strategy: Strategy) -> str:
    """Return the part of an error message that names `strategy`, any option that `spread` rejects, and the fix."""
    name = catalogue.name_of(strategy) or type(strategy).__name__
    capabilities = capabilities_of(strategy)
    if capabilities.balances:
        return f"{name} with the option 'balance'. Remove that option"
    if capabilities.sends_activations:
        return f"{name} with the option 'push'. Remove that option"
    if not capabilities.self_contained:
        return f"{name}. Choose one of auto, {', '.join(catalogue.SELF_CONTAINED)}"
    if getattr(strategy, "overlap", False):
        return (
            f"{name} with the option 'overlap'. Remove that option, because spread() cannot use 'overlap' other than "
            "for allreduce without a codec (compression)"
        )
    return f"{name} with the option 'client_fraction'. Remove that option"


def resolve_strategy(argument: StrategyLike, options: Mapping[str, Any], steps_per_epoch: int | None) -> Strategy:
    parsed = parse_strategy(argument, options)
    strategy = parsed.make(DEFAULT_RULE)
    if strategy is parsed.user_strategy and rule_of(strategy) not in (None, DEFAULT_RULE, SIGNED_RULE):
        raise UsageError(
            "spread() does not accept a strategy object with its own optimizer settings, because it uses your "
            "optimizer. Create the strategy without a Rule, as in DiLoCo(every=100)."
        )
    capabilities = capabilities_of(strategy)
    if catalogue.name_of(strategy) == "allreduce" and capabilities.exchange.codec == NONE:  # The runner overlaps it.
        capabilities = capabilities_of(replace(cast(Any, strategy), overlap=False))
    if capabilities.controls_steps or not capabilities.self_contained:
        raise UsageError(
            f"spread() does not support this strategy: {_describe_unsupported(strategy)}. Use anabranch.fit to train "
            "with it unchanged."
        )
    if steps_per_epoch is not None and steps_per_epoch < 1:
        raise UsageError(f"steps_per_epoch must be at least 1, got {steps_per_epoch}.")
    switches = capabilities.exchange.content and "local_after" in declared_flags(type(strategy))
    if switches and None in (steps_per_epoch, capabilities.exchange.synchronous_epochs):
        raise UsageError(
            "The post-local strategy needs to know when to switch to local steps. Pass both local_after (in epochs) "
            "and steps_per_epoch."
        )
    if steps_per_epoch is None and capabilities.exchange.round_length == "epoch":
        raise UsageError(
            f"The strategy {catalogue.name_of(strategy) or type(strategy).__name__} averages once per epoch, but "
            "spread() does not know the length of an epoch. Pass steps_per_epoch, or pass every=N to average every N "
            "steps."
        )
    return strategy
