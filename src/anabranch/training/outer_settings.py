"""The period and the outer settings that a new run of DiLoCo gets by default. `strategies/sync/choice.py` says why."""

import math

from torch import nn

from anabranch.errors import flag
from anabranch.models.llama import Transformer
from anabranch.models.transformer import GPT
from anabranch.strategies.sync.choice import PUBLISHED_MOMENTUM as PUBLISHED_MOMENTUM
from anabranch.strategies.sync.choice import Choice, choose_period, with_outer_settings
from anabranch.strategies.sync.choice import choose_outer_settings as choose_outer_settings
from anabranch.strategies.sync.choice import get_published_rate as get_published_rate
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import ReplacedOptimizer
from anabranch.utils.fields import DefaultFloat
from anabranch.utils.formatting import format_count
from anabranch.utils.status import log_wrapped

OUTER_OPTIONS = ("outer_learning_rate", "outer_momentum")
_STRATEGIES = ("diloco", "streaming-diloco")


def is_language_model(module: nn.Module) -> bool:
    """Return whether `module` is one of our language models, or one of transformers."""
    get_head = getattr(module, "get_output_embeddings", None)
    return isinstance(module, Transformer | GPT) or (callable(get_head) and get_head() is not None)


def resolve_period(config: Config, module: nn.Module, examples: int, given: int | None) -> Config:
    """Return `config` with a period that gives its run enough rounds, unless the user has `given` one."""
    if given is not None or not _is_open(config):
        return config
    if config.parallel.workers == 1 and config.parallel.site is None:
        return config
    if not (config.training.max_steps or is_language_model(module)):  # Its period already fits an epoch.
        return config
    steps = _count_steps(config, examples)
    every = choose_period(steps, config["fragments"], config["delay"])
    if every < _get_period(config):
        log_wrapped(f"For a run of {format_count(steps, 'step')}: {flag('every', every)}.")
    return config.with_options(every=min(every, _get_period(config)))  # A resume with another length keeps it.


def resolve_outer_settings(config: Config, module: nn.Module, examples: int) -> Config:
    """Return `config` with chosen outer settings if they apply, and log them. Its other defaults must be resolved."""
    parallel = config.parallel
    if not _is_open(config):
        return config
    if any(config[name] is not None for name in OUTER_OPTIONS) or not (is_language_model(module) or config["carry"]):
        return config
    parts = _count_parts(config)
    sites = parts if parallel.site is None or parts > 1 else max(2, parallel.min_sites or 1, parallel.start_sites or 1)
    every = _get_period(config)
    steps = _count_steps(config, examples)
    rounds = math.ceil(steps / every)
    if config["carry"]:
        schedule = Choice(every, 1, 1 if config["delay"] is None else config["delay"], config["compress"] or "fp4")
        name = "" if isinstance(config.training.optimizer, ReplacedOptimizer) else config.training.optimizer
        rate, momentum = with_outer_settings(schedule, 1 if parallel.split_batches else sites, steps, name, {})[-2:]
    else:
        rate, momentum = choose_outer_settings(rounds, sites, every)
    members = format_count(sites, "worker" if parallel.site is None else "site")
    log_wrapped(
        f"For {format_count(rounds, 'round')} of {members}: outer learning rate {rate:g}, outer momentum {momentum:g}."
    )
    return config.with_options(outer_learning_rate=DefaultFloat(rate), outer_momentum=DefaultFloat(momentum))


def _is_open(config: Config) -> bool:
    return config.parallel.strategy in _STRATEGIES and not config.user_strategy and config.training.defaults != "plain"


def _get_period(config: Config) -> int:
    return max(1, int(config["every"] or config.capabilities().defaults["every"]))


def _count_parts(config: Config) -> int:
    return (parse_site_part(config.parallel.site or "") or (0, config.parallel.workers))[1]


def _count_steps(config: Config, examples: int) -> int:
    options = PhaseOptions.of(config.training)
    shard_size = math.ceil(examples / _count_parts(config))
    steps_per_epoch = math.ceil(shard_size / max(1, options.batch * options.accumulate))
    by_epochs = None if options.epoch_limit is None else options.epoch_limit * steps_per_epoch
    return min(steps for steps in (options.max_steps, by_epochs) if steps is not None)
