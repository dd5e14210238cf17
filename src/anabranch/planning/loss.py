"""A strategy's loss penalty, from published measurements of language models, and the steps that make up for it.

With N parameters, M replicas and a period of H steps, DiLoCo's loss after equal tokens exceeds that of data parallelism
by the fraction

    0.625% (N / 1B)^-0.232 log2(M) (H / 30)^0.414 - 0.489%

`benchmarks/predictions/published_plans.py --fit` derives these constants from Charles et al. 2025 (arXiv 2503.09799,
Tables 4 and 5) and Douillard et al. 2025 (arXiv 2501.18512, Table 6). Their learning rates and batches were tuned.

Outside the range of those runs a plan predicts no loss. It then recommends a strategy only if that is faster by a
margin, which is wider the less is known.
"""

import math
from typing import NamedTuple

from anabranch.comm.compression import NONE
from anabranch.planning.figures import MARGIN
from anabranch.simulation.profiles import ModelProfile
from anabranch.strategies import Allreduce, DiLoCo, Strategy, StreamingDiLoCo
from anabranch.strategies.auto import Auto
from anabranch.strategies.registry.declaration import get_capabilities
from anabranch.strategies.sync.choice import WASTE_OF_BATCH, Choice, Conditions, predict_run_waste, predict_waste
from anabranch.training.outer_settings import PUBLISHED_MOMENTUM, get_published_rate
from anabranch.utils.formatting import format_large_count

LAW = 0.00625, 0.232, 0.414, 0.00489
PERIODS, CODECS = (30, 50, 100), (NONE, "bf16", "int8", "fp4")
"""Periods across the measured range, and the codecs that are at least as precise as the measured one."""

MAX_DELAY = 5
MIN_ROUNDS = 50
"""About the rounds of the shortest fitted runs: 700M tokens with a period of 100, at the batch that a plan gives."""
MARGIN_OF_EXTRAPOLATION = 1.5
"""The factor on the tokens that the ranking adds to those that the law extrapolates."""
MARGIN_WITHOUT_EVIDENCE = 4.0
"""How many times sooner a strategy that no law or comparison covers must finish the steps than those that one does."""

_MIN_PARAMETERS, _MAX_PARAMETERS, _MAX_REPLICAS, _MIN_TOKENS_PER_PARAMETER = 33e6, 10.5e9, 8, 5
_STREAMING_RATE, _STREAMING_REPLICAS = 0.4, 4  # Douillard et al. 2025 tuned this rate, and had up to four replicas.
_MIXING = 0.5
_SANE_GAINS = 0.5, 12  # The outer rate over one minus the momentum. Averaging has 1, and published runs up to 10.
# The loss is E + A / N^a + B / D^b after D tokens (Besiroglu et al. 2024, arXiv 2404.10102).
_E, _A, _ALPHA, _B, _BETA = 1.8172, 482.01, 0.3478, 2085.43, 0.3658
_BATCH_TOLERANCE = 4
_CRITICAL_OVERHEAD = 0.2  # the share of further tokens by which Zhang et al. 2024 define the critical batch
_UNCERTAINTY = 2  # the factor by which the critical batch, or the waste of `auto`, may be off
_OWN_RUNS = "our own runs of tiny transformers, since we know of no published ones"


class LossCost(NamedTuple):
    """The cost of a strategy against data parallelism.

    Attributes:
        penalty: Its excess loss after equal steps, as a fraction, if that is known.
        factor: Its steps to equal loss as a multiple of the budget. None if it is unknown, and infinite for never.
        bounds: The lowest and the highest plausible factor.
        gap: Why there is no factor.
        extrapolated_penalty: The law's penalty, if only the job is outside its range.
        allowance: The factor by which such a strategy is ranked, or None if more tokens would not make up for it.
        is_known_to_be_poor: Whether it has too few rounds, an extreme outer step, or has missed a comparison's target.
        basis: What the factor rests on, unless on the law or a comparison.
        penalty_range: The lowest and the highest plausible penalty, by the rule of `auto`.
    """

    penalty: float | None = None
    factor: float | None = None
    bounds: tuple[float, float] | None = None
    gap: str = ""
    extrapolated_penalty: float | None = None
    allowance: float | None = None
    is_known_to_be_poor: bool = False
    basis: str = ""
    penalty_range: tuple[float, float] | None = None

    @property
    def has_evidence(self) -> bool:
        """Whether a measurement or the law tells something about the loss."""
        return self.factor is not None or self.extrapolated_penalty is not None


def compute_penalty(parameters: float, replicas: float, period: int, law: tuple[float, ...] = LAW) -> float:
    """Return DiLoCo's excess loss as a fraction of that of data parallelism."""
    scale, by_size, by_period, gain = law
    return scale * math.pow(parameters / 1e9, -by_size) * math.log2(replicas) * math.pow(period / 30, by_period) - gain


def compute_token_factor(parameters: float, tokens: float, penalty: float) -> float:
    """Return the factor on the tokens that makes up for `penalty`. It promises no gain over data parallelism."""
    reducible = _B / tokens**_BETA
    excess = max(0.0, penalty / (1 + penalty)) * (_E + _A / parameters**_ALPHA + reducible)
    return math.pow(1 - excess / reducible, -1 / _BETA) if excess < reducible else math.inf


def _to_penalty(parameters: float, tokens: float, factor: float) -> float:
    """Return the penalty for which `compute_token_factor` gives `factor`."""
    reducible = _B / math.pow(tokens, _BETA)
    share = (1 - math.pow(factor, -_BETA)) * reducible / (_E + _A / math.pow(parameters, _ALPHA) + reducible)
    return share / (1 - share)


def predict_carry_cost(
    conditions: Conditions, choice: Choice, worth: float, profile: ModelProfile, tokens: int
) -> LossCost:
    """Return the cost of a `choice` by the rule of `auto`, if all batches are `worth` that many of the largest.

    With local steps, a large model's penalty is at least that of the law, extended to this period.
    """
    size = profile.parameters
    if choice.is_exact and choice.compress == NONE:
        return LossCost(0.0, 1.0, (1.0, 1.0), penalty_range=(0.0, 0.0))
    if conditions.is_split:
        factor = 1 + (worth - 1) * predict_run_waste(conditions, choice)
    else:
        factor = (1 + (worth - 1) * predict_waste(conditions, choice)) / (1 + (worth - 1) * WASTE_OF_BATCH)
    high = 1 + _UNCERTAINTY * (factor - 1)
    penalty = _to_penalty(size, tokens, factor)
    highest = _to_penalty(size, tokens, high)
    if has_batch_law(profile, tokens) and not choice.is_exact:
        period = choice.every * (1 if choice.compress in CODECS else 2)  # Much of an update then waits for a round.
        penalty = max(penalty, compute_penalty(size, worth, period))
        factor = compute_token_factor(size, tokens, penalty)
        high = max(high, compute_token_factor(size, tokens, penalty + MARGIN))
    allowance = MARGIN_OF_EXTRAPOLATION if size > _MAX_PARAMETERS and factor < math.inf else None  # as for the law
    penalties = min(0.0, penalty - MARGIN), max(highest, penalty + MARGIN)
    return LossCost(penalty, factor, (1.0, high), allowance=allowance, basis=_OWN_RUNS, penalty_range=penalties)


def choose_published_settings(strategy: DiLoCo | StreamingDiLoCo, workers: int) -> dict[str, float]:
    """Return the outer settings with which the published runs of `strategy` on `workers` workers got their losses."""
    is_streaming = isinstance(strategy, StreamingDiLoCo) and workers <= _STREAMING_REPLICAS
    rate = _STREAMING_RATE if is_streaming else get_published_rate(workers)
    return {"outer_learning_rate": rate, "outer_momentum": PUBLISHED_MOMENTUM}


def predict_loss_cost(strategy: Strategy, profile: ModelProfile, workers: int, steps: int, tokens: int) -> LossCost:
    """Return the cost of `strategy` on `workers` workers, or why the published measurements do not tell it."""
    exchange = get_capabilities(strategy).exchange
    if type(strategy) is Allreduce and (exchange.codec in (NONE, "bf16") or workers == 1):
        return LossCost(0.0, 1.0, (1.0, 1.0))
    if isinstance(strategy, Auto) and workers == 1 and strategy == Auto(strategy.rule):  # That is plain training.
        return LossCost(0.0, 1.0, (1.0, 1.0))
    is_poor = exchange.rate_rounds(steps) != "enough"
    if (
        type(strategy) not in (DiLoCo, StreamingDiLoCo)
        or exchange.codec not in CODECS
        or getattr(strategy, "carry", False)
    ):
        return LossCost(gap="no law covers the strategy or its codec", is_known_to_be_poor=is_poor)
    assert isinstance(strategy, DiLoCo | StreamingDiLoCo)
    size, period = profile.parameters, strategy.every
    periods = f"periods of {PERIODS[0]} to {PERIODS[-1]} steps"
    job_limits = {
        "the pretraining of dense language models": not profile.experts and profile.trainable_parameters == size,
        "35M to 10B parameters": _MIN_PARAMETERS <= size <= _MAX_PARAMETERS,
        f"up to {_MAX_REPLICAS} workers": workers <= _MAX_REPLICAS,
        f"{_MIN_TOKENS_PER_PARAMETER} or more tokens per parameter": tokens >= _MIN_TOKENS_PER_PARAMETER * size,
        periods: period >= PERIODS[0],
    }
    lowest_rate = _STREAMING_RATE if workers <= _STREAMING_REPLICAS else get_published_rate(workers)
    has_momentum = strategy.outer_optimizer is None and strategy.outer_momentum == PUBLISHED_MOMENTUM
    hard_limits = {
        "language models": profile.sequence_length,
        f"{MIN_ROUNDS} or more rounds": steps >= MIN_ROUNDS * period,
        f"delays of up to {MAX_DELAY} steps": (getattr(strategy, "delay", None) or 0) <= MAX_DELAY,
        f"a mixing of {_MIXING}": getattr(strategy, "mixing", None) in (None, _MIXING),
        f"outer learning rates of {lowest_rate} to 1": lowest_rate <= strategy.outer_learning_rate <= 1,
        f"an outer Nesterov momentum of {PUBLISHED_MOMENTUM}": has_momentum,
        # A test compares these figures with benchmarks/published/plans/loss.csv.
        f"{periods} (published runs with periods of 500 to 1,000 lost up to 17%)": period <= PERIODS[-1],
    }
    limits = job_limits if all(hard_limits.values()) else hard_limits
    exceeded = [limit for limit, holds in limits.items() if not holds]
    gap = f"the fitted law covers only {' and '.join(exceeded)}"
    if not all(hard_limits.values()):
        lowest, highest = (gain * (1 - strategy.outer_momentum) for gain in _SANE_GAINS)
        is_sane = lowest <= strategy.outer_learning_rate <= highest
        return LossCost(gap=gap, is_known_to_be_poor=is_poor or not is_sane)
    penalty = compute_penalty(size, workers, max(period, PERIODS[0]))  # A shorter period is promised no gain.
    low, factor, high = (compute_token_factor(size, tokens, penalty + side * MARGIN) for side in (-1, 0, 1))
    if exceeded:
        # Penalties below zero all have a factor of 1, and the lowest of them should still win a tie.
        allowance = MARGIN_OF_EXTRAPOLATION * factor * (1 + penalty) if factor < math.inf else None
        return LossCost(gap=gap, extrapolated_penalty=penalty, allowance=allowance)
    return LossCost(penalty, factor, (low, high))


def compute_critical_batch(tokens: float) -> float:
    """Return the tokens per step above which a run of `tokens` tokens learns less from each."""
    # Zhang et al. 2024 (arXiv 2410.21676) trained with 20 tokens per parameter, and found that the tokens decide.
    return 512 * 93.2 * math.pow(tokens / 20e6, 0.47)


def has_batch_law(profile: ModelProfile, tokens: int) -> bool:
    """Return whether the job pretrains a language model that is large enough for `compute_critical_batch`."""
    size = profile.parameters
    is_pretrained = profile.trainable_parameters == size and tokens >= _MIN_TOKENS_PER_PARAMETER * size
    return bool(profile.sequence_length) and is_pretrained and size >= _MIN_PARAMETERS


def predict_batch_factors(small: float, large: float, tokens: int) -> list[float]:
    """Return the lowest, expected and highest factor on the tokens, if a step has `large` instead of `small` tokens."""
    sizes = [compute_critical_batch(tokens) * error for error in (_UNCERTAINTY, 1, 1 / _UNCERTAINTY)]
    return [(size + _CRITICAL_OVERHEAD * large) / (size + _CRITICAL_OVERHEAD * small) for size in sizes]


def describe_large_batch(batch_tokens: int, tokens: int) -> str:
    """Return a warning if a batch is far above the critical size for a run of `tokens` tokens, and otherwise ""."""
    critical = compute_critical_batch(tokens)
    if batch_tokens <= _BATCH_TOLERANCE * critical:
        return ""
    return (
        f"The batch of {format_large_count(batch_tokens)} tokens is {batch_tokens / critical:,.0f} times the critical "
        f"size for this budget, about {format_large_count(critical)}. Every strategy will end at a higher loss than "
        "with a smaller batch. Use a smaller global batch, on fewer GPUs if need be."
    )
