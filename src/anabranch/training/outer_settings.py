"""The outer learning rate and momentum of a language model's DiLoCo, chosen from its numbers of rounds and sites.

A momentum μ sums the updates of about 1 / (1 - μ) rounds. The published 0.9 suits runs of many hundreds of rounds. In
a shorter run it keeps pushing in directions that are long outdated, and the run ends worse than one site alone. So the
horizon grows in proportion to the number of rounds, until it reaches the published one. The rate meanwhile falls from
1, which is plain averaging, to the best of Charles et al. 2025 (arXiv 2503.09799) for the number of sites.
"""

import math

from torch import nn

from anabranch.models.llama import Transformer
from anabranch.models.transformer import GPT
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.utils.fields import DefaultFloat
from anabranch.utils.formatting import format_count
from anabranch.utils.status import log_wrapped

OUTER_OPTIONS = ("outer_learning_rate", "outer_momentum")
_STRATEGIES = ("diloco", "streaming-diloco")
PUBLISHED_MOMENTUM = 0.9
_PUBLISHED_RATES = {8: 0.8, 2: 0.6, 1: 0.4}  # by the least number of sites
_ROUNDS_WITHOUT_MOMENTUM = 20
_HORIZON_PER_ROUND = 0.01


def get_published_rate(sites: int) -> float:
    """Return the best outer learning rate of Charles et al. 2025, which goes with `PUBLISHED_MOMENTUM`."""
    return next(rate for least, rate in _PUBLISHED_RATES.items() if sites >= least)


def choose_outer_settings(rounds: int, sites: int) -> tuple[float, float]:
    """Return the outer learning rate and the outer momentum.

    Example:
        >>> [choose_outer_settings(rounds, sites=2) for rounds in (10, 50, 5000)]
        [(1.0, 0.0), (0.9, 0.23), (0.6, 0.9)]
    """
    horizon = 1 + _HORIZON_PER_ROUND * max(0, rounds - _ROUNDS_WITHOUT_MOMENTUM)
    momentum = min(PUBLISHED_MOMENTUM, 1 - 1 / horizon)
    rate = 1 - (1 - get_published_rate(sites)) * momentum / PUBLISHED_MOMENTUM
    return round(rate, 2), round(momentum, 2)


def is_language_model(module: nn.Module) -> bool:
    """Return whether `module` is one of our language models, or one of transformers."""
    get_head = getattr(module, "get_output_embeddings", None)
    return isinstance(module, Transformer | GPT) or (callable(get_head) and get_head() is not None)


def resolve_outer_settings(config: Config, module: nn.Module, examples: int) -> Config:
    """Return `config` with chosen outer settings if they apply, and log them. Its other defaults must be resolved."""
    parallel, options = config.parallel, config.parallel.explicit_strategy_options()
    if parallel.strategy not in _STRATEGIES or config.user_strategy or not is_language_model(module):
        return config
    if config.training.steps == "plain" or not config.run.behavior.suited_outer_settings:
        return config
    if any(name in options for name in OUTER_OPTIONS):
        return config
    parts = (parse_site_part(parallel.site or "") or (0, parallel.workers))[1]
    sites = parts if parallel.site is None or parts > 1 else max(2, parallel.min_replicas or 1)
    every = max(1, options.get("every", config.capabilities().defaults["every"]))
    rounds = math.ceil(_count_steps(PhaseOptions.of(config.training), math.ceil(examples / parts)) / every)
    rate, momentum = choose_outer_settings(rounds, sites)
    members = format_count(sites, "worker" if parallel.site is None else "site")
    log_wrapped(
        f"For {format_count(rounds, 'round')} of {members}: outer learning rate {rate:g}, outer momentum {momentum:g}."
    )
    return config.with_options(outer_learning_rate=DefaultFloat(rate), outer_momentum=DefaultFloat(momentum))


def _count_steps(options: PhaseOptions, shard_size: int) -> int:
    steps_per_epoch = math.ceil(shard_size / max(1, options.batch * options.accumulate))
    by_epochs = None if options.epoch_limit is None else options.epoch_limit * steps_per_epoch
    return min(steps for steps in (options.max_steps, by_epochs) if steps is not None)
