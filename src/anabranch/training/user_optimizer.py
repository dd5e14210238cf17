"""Checks and settings of a run whose optimizer or scheduler comes from a function of the user's."""

from dataclasses import replace

import torch
from torch import nn

from anabranch.errors import UsageError, flag
from anabranch.models import DBN, trained_parameters
from anabranch.optim import DEFAULT_RULE, FlatOptimizer, Rule
from anabranch.optim.user import TorchOptimizers, UserOptimizer
from anabranch.strategies.registry.declaration import Capabilities, declaration_of, rule_of
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import ReplacedOptimizer
from anabranch.training.plans import Phase
from anabranch.training.run import UserObjects
from anabranch.training.supervise import Supervision


def supports_user_optimizer(strategy: Capabilities) -> bool:
    """Return whether a strategy can step a user's optimizer or scheduler.

    A user's synchronous strategy is assumed to, and is rejected at its first step if it does not.
    """
    is_line_search = bool(strategy.name) and not strategy.ruled
    return not (strategy.asynchronous or strategy.parts is not None or is_line_search)


def prepare_user_optimizer(config: Config, model: nn.Module, user_objects: UserObjects) -> Config:
    """Check that the run can use the user's functions, and return `config` with the optimizer's initial rate.

    Like an explicit `learning_rate`, that rate turns off the automatic hyperparameters.
    """
    if user_objects.optimizer is None and user_objects.scheduler is None:
        return config
    _check_supported(config, model, user_objects)
    if user_objects.optimizer is None or not config.capabilities().ruled:
        return config
    trial = _build_trial(UserOptimizer(user_objects.optimizer), model, DEFAULT_RULE)
    if config.layout.span > 1 and isinstance(trial, TorchOptimizers) and (name := trial.find_not_elementwise()):
        raise UsageError(
            f"{name} may need whole parameters, but with {flag('parallelism', 'fsdp')} each process has only some "
            "rows. Use an optimizer that updates each weight separately, such as AdamW, or use spread in a loop of "
            "your own."
        )
    return config.with_options(
        learning_rate=trial.learning_rate or float(config.training.learning_rate),
        momentum=0.0,
        early_momentum=0.0,
        optimizer=ReplacedOptimizer(config.training.optimizer),
    )


def with_user_optimizer(phase: Phase[Supervision], model: nn.Module, user_objects: UserObjects) -> Phase[Supervision]:
    """Return `phase` with the user's functions, after calling them once so that a mistake is found before training."""
    if user_objects.optimizer is None and user_objects.scheduler is None:
        return phase
    optimizer = UserOptimizer(user_objects.optimizer, user_objects.scheduler)
    _build_trial(optimizer, model, rule_of(phase.plan.strategy) or DEFAULT_RULE)
    return replace(phase, plan=replace(phase.plan, optimizer=optimizer))


def _check_supported(config: Config, model: nn.Module, user_objects: UserObjects) -> None:
    name = "scheduler" if user_objects.optimizer is None else "optimizer"
    function = "A scheduler function" if user_objects.optimizer is None else "An optimizer function"
    remedy = "remove scheduler" if user_objects.optimizer is None else "pass the name of an optimizer"
    if isinstance(model, DBN):
        raise UsageError(f"{function} cannot train a DBN, whose layers are pretrained one by one. Remove {name}.")
    strategy = user_objects.strategy
    declared = declaration_of(strategy if isinstance(strategy, type) else type(strategy))
    if not all(supports_user_optimizer(each) for each in (declared, config.capabilities()) if each):
        shown = declared.name if declared else config.parallel.strategy
        raise UsageError(
            f"{function} requires workers that step their own copy of the whole model and synchronize, which "
            f"{flag('strategy')} {shown} does not do. Use a strategy such as allreduce, averaging or diloco, "
            f"or {remedy}."
        )
    if config.layout.span > 1 and config.parallel.parallelism != "fsdp":
        raise UsageError(
            f"{function} needs the full model on each rank, so it cannot be combined with {flag('model_parallel')} "
            f"{config.layout.span}. Remove {flag('model_parallel')}, or {remedy}."
        )


def _build_trial(optimizer: UserOptimizer, model: nn.Module, rule: Rule) -> FlatOptimizer:
    shapes = [parameter.shape for parameter in trained_parameters(model)]
    weights = torch.empty(sum(shape.numel() for shape in shapes), device="meta")
    return optimizer.bind(model)(rule, weights, shapes, None)
