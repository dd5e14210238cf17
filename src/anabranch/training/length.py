"""Warnings about a run that is too short for its schedule or its strategy to have the intended effect."""

from anabranch.errors import flag
from anabranch.strategies import Stopping, Strategy
from anabranch.strategies.registry.declaration import declares_exchange, exchange_of, rule_of
from anabranch.strategies.runtime.stopping import BySteps
from anabranch.training.config.checks import get_model_defaults, trains_by_steps
from anabranch.training.config.schema import Config
from anabranch.training.language import get_context
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped

_LONG_RUN_STEPS = 10_000


def warn_about_length(config: Config, strategy: Strategy, stopping: Stopping, steps_per_epoch: int) -> None:
    """Warn if the first phase of the run ends before a setting that counts in epochs or steps takes effect."""
    if isinstance(stopping, BySteps):
        stopping = stopping.with_epoch_length(steps_per_epoch)
        _warn_about_steps(config, strategy, stopping)
    if config.model.description.is_language_model and not (config.training.max_steps or config.training.epoch_steps):
        _log_length(config, stopping.limit, steps_per_epoch)
    is_single_epoch = stopping.limit == 1 and not config.training.eval_every
    if is_single_epoch and config.run.max_seconds is not None and not trains_by_steps(config.capabilities()):
        notice(
            f"{flag('max_seconds')} has no effect, because this run has one epoch and its strategy can stop only "
            "between epochs."
        )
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


def _log_length(config: Config, epochs: int, steps_per_epoch: int) -> None:
    """Say how long a language model will train, since one epoch of a corpus can take months."""
    steps, training = epochs * steps_per_epoch, config.training
    examples = (training.batch_size or 1) * training.accumulate * config.parallel.batches_per_step
    tokens = steps * examples * get_context(config.model.description)
    length = f"Training takes {format_count(epochs, 'epoch')}: {format_count(steps, 'step')}, about {tokens:,} tokens."
    if steps >= _LONG_RUN_STEPS and trains_by_steps(config.capabilities()):
        length += f" Pass {flag('max_steps')} for a shorter run."
    log_wrapped(length)


def _warn_about_steps(config: Config, strategy: Strategy, stopping: BySteps) -> None:
    if stopping.max_steps is None:
        return
    if stopping.steps < stopping.max_steps:
        notice(
            f"Training ends after {format_count(stopping.limit, 'epoch')} ({format_count(stopping.steps, 'step')}), "
            f"before {flag('max_steps', stopping.max_steps)}. Remove {flag('epochs')} to train for all steps."
        )
    if stopping.limit > 1 or (config.parallel.workers == 1 and not config.parallel.join):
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
    elif warning := exchange.describe_short_run(stopping.steps):
        notice(warning)
