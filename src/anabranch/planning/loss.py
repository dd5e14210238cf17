"""A strategy's loss penalty, from published measurements of language models, and the steps that make up for it.

With N parameters, M replicas and a period of H steps, DiLoCo's loss after equal tokens exceeds that of data parallelism
by the fraction

    0.625% (N / 1B)^-0.232 log2(M) (H / 30)^0.414 - 0.489%

`benchmarks/published_plans.py --fit` derives these constants from Charles et al. 2025 (arXiv 2503.09799, Tables 4 and
5) and Douillard et al. 2025 (arXiv 2501.18512, Table 6). Their learning rates and batches were tuned.
"""

import math
from typing import NamedTuple

from anabranch.comm.compression import NONE
from anabranch.planning.figures import MARGIN
from anabranch.simulation.profiles import ModelProfile
from anabranch.strategies import Allreduce, DiLoCo, Strategy, StreamingDiLoCo
from anabranch.strategies.registry.declaration import get_capabilities
from anabranch.utils.formatting import format_large_count

LAW = 0.00625, 0.232, 0.414, 0.00489
PERIODS, CODECS = (30, 50, 100), (NONE, "bf16", "int8", "fp4")
"""Periods across the measured range, and the codecs that are at least as precise as the measured one."""

_MIN_PARAMETERS, _MAX_PARAMETERS, _MAX_REPLICAS, _MIN_TOKENS_PER_PARAMETER, _MAX_DELAY = 33e6, 10.5e9, 8, 5, 5
# The loss is E + A / N^a + B / D^b after D tokens (Besiroglu et al. 2024, arXiv 2404.10102).
_E, _A, _ALPHA, _B, _BETA = 1.8172, 482.01, 0.3478, 2085.43, 0.3658
_BATCH_TOLERANCE = 4


class LossCost(NamedTuple):
    """The cost of a strategy against data parallelism.

    Attributes:
        penalty: Its excess loss after equal steps, as a fraction, if that is known.
        factor: Its steps to equal loss as a multiple of the budget. None if it is unknown, and infinite for never.
        bounds: The lowest and the highest plausible factor.
        gap: Why there is no factor.
    """

    penalty: float | None = None
    factor: float | None = None
    bounds: tuple[float, float] | None = None
    gap: str = ""


def compute_penalty(parameters: float, replicas: int, period: int, law: tuple[float, ...] = LAW) -> float:
    """Return DiLoCo's excess loss as a fraction of that of data parallelism."""
    scale, by_size, by_period, gain = law
    return scale * math.pow(parameters / 1e9, -by_size) * math.log2(replicas) * math.pow(period / 30, by_period) - gain


def compute_token_factor(parameters: float, tokens: float, penalty: float) -> float:
    """Return the factor on the tokens that makes up for `penalty`. It promises no gain over data parallelism."""
    reducible = _B / tokens**_BETA
    excess = max(0.0, penalty / (1 + penalty)) * (_E + _A / parameters**_ALPHA + reducible)
    return math.pow(1 - excess / reducible, -1 / _BETA) if excess < reducible else math.inf


def predict_loss_cost(strategy: Strategy, profile: ModelProfile, workers: int, tokens: int) -> LossCost:
    """Return the cost of `strategy` on `workers` workers, or why the published measurements do not tell it."""
    exchange = get_capabilities(strategy).exchange
    if type(strategy) is Allreduce and (exchange.codec in (NONE, "bf16") or workers == 1):
        return LossCost(0.0, 1.0, (1.0, 1.0))
    if type(strategy) not in (DiLoCo, StreamingDiLoCo) or exchange.codec not in CODECS:
        return LossCost(gap="no law covers the strategy or its codec")
    assert isinstance(strategy, DiLoCo | StreamingDiLoCo)
    size, period, delay = profile.parameters, strategy.every or 0, getattr(strategy, "delay", None) or 0
    is_like_published = profile.sequence_length and not profile.experts and profile.trainable_parameters == size
    limits = {
        "the pretraining of dense language models": is_like_published,
        "35M to 10B parameters": _MIN_PARAMETERS <= size <= _MAX_PARAMETERS,
        f"up to {_MAX_REPLICAS} workers": workers <= _MAX_REPLICAS,
        f"periods of {PERIODS[0]} to {PERIODS[-1]} steps": PERIODS[0] <= period <= PERIODS[-1],
        f"{_MIN_TOKENS_PER_PARAMETER} or more tokens per parameter": tokens >= _MIN_TOKENS_PER_PARAMETER * size,
        f"delays of up to {_MAX_DELAY} steps": delay <= _MAX_DELAY,
        "an outer step with Nesterov momentum": strategy.outer_optimizer is None and strategy.outer_momentum,
    }
    if exceeded := [limit for limit, holds in limits.items() if not holds]:
        # A test compares these figures with benchmarks/published_plans/loss.csv.
        risk = " (published runs with periods of 500 to 1,000 lost up to 17%)" if period > PERIODS[-1] else ""
        return LossCost(gap=f"the fitted law covers only {' and '.join(exceeded)}{risk}")
    penalty = compute_penalty(size, workers, period)
    low, factor, high = (compute_token_factor(size, tokens, penalty + side * MARGIN) for side in (-1, 0, 1))
    return LossCost(penalty, factor, (low, high))


def describe_large_batch(batch_tokens: int, tokens: int) -> str:
    """Return a warning if a batch is far above the critical size for a run of `tokens` tokens, and otherwise ""."""
    # Zhang et al. 2024 (arXiv 2410.21676) trained with 20 tokens per parameter, and found that the tokens decide.
    critical = 512 * 93.2 * math.pow(tokens / 20e6, 0.47)
    if batch_tokens <= _BATCH_TOLERANCE * critical:
        return ""
    return (
        f"The batch of {format_large_count(batch_tokens)} tokens is {batch_tokens / critical:,.0f} times the critical "
        f"size for this budget, about {format_large_count(critical)}. Every strategy will end at a higher loss than "
        "with a smaller batch. Use a smaller global batch, on fewer GPUs if need be."
    )
