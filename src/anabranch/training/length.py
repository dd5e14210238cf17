"""Warnings about a run that is too short for its schedule or its strategy to have the intended effect."""

from anabranch.errors import flag
from anabranch.strategies import Stopping, Strategy
from anabranch.strategies.declaration import declares_exchange, exchange_of, rule_of
from anabranch.strategies.stopping import BySteps
from anabranch.training.config.checks import get_model_defaults, trains_by_steps
from anabranch.training.config.schema import Config
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice


def warn_about_length(config: Config, strategy: Strategy, stopping: Stopping, steps_per_epoch: int) -> None:
    """Warn if the first phase of the run ends before a setting that counts in epochs or steps takes effect."""
    if isinstance(stopping, BySteps):
        stopping = stopping.with_epoch_length(steps_per_epoch)
        _warn_about_steps(config, strategy, stopping)
    rule = rule_of(strategy)
    default = get_model_defaults(config).training.schedule
    if stopping.limit == 1 and rule and not rule.is_per_update and rule.schedule not in ("constant", default):
        remedy = "Train for more epochs."
        if config.model.description.kind != "dbn" and trains_by_steps(config.capabilities()):
            option = flag("max_steps", steps_per_epoch)
            if config.user_strategy is not None:
                option += f", or Rule(..., steps={steps_per_epoch}) to a strategy object,"
            remedy = f"Pass {option} to change it after every update."
        notice(
            f"The {rule.schedule} schedule has no effect in a single epoch, because it changes the learning rate only "
            f"between epochs. {remedy}"
        )


def _warn_about_steps(config: Config, strategy: Strategy, stopping: BySteps) -> None:
    if stopping.max_steps is None:
        return
    if stopping.steps < stopping.max_steps:
        notice(
            f"Training ends after {format_count(stopping.limit, 'epoch')} ({format_count(stopping.steps, 'step')}), "
            f"before {flag('max_steps', stopping.max_steps)}. Remove {flag('epochs')} to train for all steps."
        )
    if stopping.limit > 1 or config.parallel.workers == 1:
        return
    exchange = exchange_of(strategy)
    if exchange.synchronous_epochs != 0:
        notice(
            "Post-local SGD never switches to local steps, because training ends within its first epoch. "
            f"Use {flag('strategy', 'averaging')} with {flag('every', 16)} for local steps."
        )
    elif declares_exchange(strategy) and exchange.round_length == "epoch":
        notice(
            "The workers synchronize only once, at the end, because training ends within its first epoch. "
            f"Pass {flag('every', 16)} to synchronize every 16 steps."
        )
