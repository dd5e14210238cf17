"""The partition function Z of an RBM, the log-likelihood of an RBM, and a lower bound on that of a DBN.

Annealed importance sampling (AIS) follows Salakhutdinov & Murray 2008. It uses the annealing path of `models/gibbs.py`,
with the hidden units summed out:

    v ~ p_0;  for each next β:  w += log p*_β(v) - log p*_before(v);  one Gibbs step at β;      Z ≈ Z_0 · mean(exp w)

If all runs miss a mode, Z is underestimated and the likelihood overestimated, however narrow the confidence interval.
So reverse runs also anneal from β = 1 to 0. If they started from exact samples, the mean of their w would be an upper
bound on log Z/Z_0. Exact samples are not available, so three groups of reverse runs start, after some Gibbs steps, from
the final states of the forward runs, from examples, and from random states. The group with the highest mean is used.
This detects a missed mode only if a chain starts in it, so it is a check and not a proof.
"""

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.data.examples import Rows
from anabranch.errors import UsageError
from anabranch.kernels.units import sum_softplus
from anabranch.models import DBN
from anabranch.models.gibbs import Gibbs
from anabranch.models.rbm import GAUSSIAN, RBM, bernoulli, group_widths
from anabranch.objectives.evaluation.measures import EVAL_BATCH_SIZE
from anabranch.seeding import generator
from anabranch.utils.notices import notice
from anabranch.utils.status import with_progress
from anabranch.utils.torch_modes import with_default_modes

RUNS, STEPS = 100, 10_000
MAX_EXACT_UNITS = 25  # Z is computed exactly if the smaller layer has at most this number of units
_MAX_TERMS = 2**30  # limit on the terms of an exact sum for which there is no compiled kernel
_BLOCK_UNITS = 10  # number of units whose states are summed at once
_MAX_EXPONENT = 700.0  # exp() of a larger value is close to overflowing float64
_MAX_REVERSE_GAP, _MAX_OUTLIER_GAP = (
    1.0,
    10.0,
)  # tolerated nats from the estimate to the reverse estimate, and to any one reverse run
_MIN_EFFECTIVE_RUNS = 10  # with fewer effective runs, three standard errors are as large as Z itself


@dataclass(frozen=True)
class LogPartition:
    """The log partition function (log Z) of an RBM in nats, with diagnostics of its reliability.

    The value is exact, or estimated by annealed importance sampling (AIS). `float()` returns the value, and `str()`
    returns a summary that says whether likelihoods based on it are reliable.

    Attributes:
        value: Exact or estimated log Z.
        runs: Number of AIS runs, or 0 if the value is exact.
        steps: Number of annealing steps per run.
        standard_error: Relative standard error of Z, which approximates the standard error of `value`.
        effective_runs: Effective sample size of the importance weights.
        upper: Estimate of log Z from reverse AIS, which tends to be too high. None if there were no reverse runs.
        highest: Highest estimate of log Z from a single reverse run. None if there were no reverse runs.
    """

    value: float
    runs: int = 0
    steps: int = 0
    standard_error: float = 0.0
    effective_runs: float = 0.0
    upper: float | None = None
    highest: float | None = None

    def __float__(self) -> float:
        return self.value

    @property
    def interval(self) -> tuple[float, float]:
        """Confidence interval for log Z, computed as log(Z ± 3 standard errors).

        The lower end is -∞ if Z minus 3 standard errors is not positive.
        """
        width = 3 * self.standard_error
        return self.value + math.log1p(-width) if width < 1 else -math.inf, self.value + math.log1p(width)

    @property
    def doubt(self) -> str:
        """The reason why this estimate of log Z is unreliable, or "" if it is exact or passed all checks."""
        if not self.runs:
            return ""
        if self.upper is None or self.highest is None:
            return "it was not checked with reverse AIS"
        if abs(self.upper - self.value) > _MAX_REVERSE_GAP:
            return f"the forward and reverse estimates are {abs(self.upper - self.value):.1f} nats apart"
        if self.highest - self.value > _MAX_OUTLIER_GAP:
            return "a reverse run found a mode that the forward runs missed"
        return "the effective number of runs is too small" if self.effective_runs < _MIN_EFFECTIVE_RUNS else ""

    def __str__(self) -> str:
        if not self.runs:
            return f"log Z = {self.value:.3f} is exact, so the likelihood is reliable."
        reverse = "" if self.upper is None else f"; reverse AIS gives {self.upper:.2f}"
        low, high = self.interval
        summary = (
            f"log Z = {self.value:.2f} ({low:.2f} to {high:.2f}) from {self.runs} AIS runs of {self.steps:,} steps "
            f"({self.effective_runs:.0f} effective runs){reverse}."
        )
        if self.doubt:
            return f"{summary} The likelihood is unreliable because {self.doubt}. Use more annealing steps."
        return f"{summary} Both directions agree, so the likelihood can be reported as an AIS estimate."


@torch.no_grad()
@with_default_modes
def log_partition(
    rbm: RBM,
    examples: Tensor | None = None,
    *,
    runs: int = RUNS,
    steps: int = STEPS,
    seed: int = 0,
    max_exact_units: int = MAX_EXACT_UNITS,
    checked: bool = True,
) -> LogPartition:
    """Compute the log partition function (log Z) of an RBM, exactly if the RBM is small and otherwise by sampling.

    The sampling method is annealed importance sampling (AIS).

    Args:
        rbm: RBM on the CPU, with any type of visible units.
        examples: Examples that resemble the training data, [n, visible]. AIS starts from a distribution with their
            means, and some reverse runs start from them. Default: samples from the RBM.
        runs: Number of AIS runs.
        steps: Number of annealing steps per run.
        seed: Seed for the sampling.
        max_exact_units: Z is summed exactly if a layer has at most `2**max_exact_units` states and the sum is not too
            expensive. Pass 0 to always use AIS.
        checked: Whether to check the estimate by also running AIS in reverse.

    Raises:
        UsageError: If `runs` is less than 3 or `steps` is less than 1.

    Example:
        An RBM whose parameters are all zero is uniform over its 2**10 states, so log Z is 10 log 2.

        >>> from anabranch import log_partition
        >>> from anabranch.models import RBM
        >>> rbm = RBM(6, 4, std=0.0)
        >>> print(log_partition(rbm))
        log Z = 6.931 is exact, so the likelihood is reliable.
        >>> estimate = log_partition(rbm, steps=100, max_exact_units=0)
        >>> round(float(estimate), 1), estimate.runs
        (6.9, 100)
    """
    if runs < 3 or steps < 1:
        raise UsageError(
            f"Annealed importance sampling needs at least 3 runs and 1 step, but got runs={runs} and steps={steps}. "
            f"Try {RUNS} runs and {STEPS} steps."
        )
    if (exact := _compute_exact_log_z(copy.deepcopy(rbm).double(), max_exact_units)) is not None:
        return LogPartition(exact)
    gibbs = Gibbs(rbm, seed)
    noise = rbm.random_visible(runs, gibbs.generator)
    examples = gibbs.run(noise, 100) if examples is None else examples.to(noise.dtype)
    gibbs.base = rbm.field_from_mean(examples.mean(0), 0.01)
    base_log_z = float(rbm.log_normaliser(gibbs.base[None].double())) + rbm.hidden * math.log(2)
    betas = np.interp(np.linspace(0, 14_500, steps + 1), (0, 500, 4_500, 14_500), (0, 0.5, 0.9, 1)).tolist()
    log_weights, final_states = _anneal(
        gibbs, rbm.sample_from_field(gibbs.base.expand(runs, -1), gibbs.generator), betas
    )
    weights = log_weights.softmax(0)
    estimate = (
        base_log_z + float(log_weights.logsumexp(0)) - math.log(runs),
        runs,
        steps,
        float(weights.std()) * math.sqrt(runs),
    )
    effective = 1 / float(weights.square().sum())
    if not checked:
        return LogPartition(*estimate, effective)
    group_size = runs // 3
    final_states = final_states[torch.multinomial(weights, group_size, replacement=True, generator=gibbs.generator)]
    starts = torch.cat(
        [
            final_states,
            examples[torch.randint(len(examples), [group_size], generator=gibbs.generator)],
            noise[:group_size],
        ]
    )
    reverse_estimates = base_log_z - _anneal(gibbs, gibbs.run(starts, 1 + steps // 10), betas[::-1])[0]
    return LogPartition(
        *estimate, effective, float(reverse_estimates.view(3, group_size).mean(1).max()), float(reverse_estimates.max())
    )


def _anneal(gibbs: Gibbs, v: Tensor, betas: list[float]) -> tuple[Tensor, Tensor]:
    """Run annealed importance sampling from the visible states `v` through the inverse temperatures `betas`.

    Return the log importance weights [runs] and the final states.
    """
    w, slope = torch.zeros(len(v), dtype=torch.float64), gibbs.rbm.bias_field - gibbs.base
    label = "reverse annealing" if betas[0] else "annealing"
    for previous_beta, beta in with_progress(pairwise(betas), len(betas) - 1, label):
        activation = gibbs.hidden_logits(v)
        scaled_activation = beta * activation
        w += (
            F.softplus(scaled_activation)
            .sub_(F.softplus(activation.mul_(previous_beta)))
            .sum(1)
            .addmv_(v, slope, alpha=beta - previous_beta)
        )
        v = gibbs.sample_visible(gibbs.sample_binary(scaled_activation), beta)
    return w, v


def _compute_exact_log_z(rbm: RBM, max_units: int) -> float | None:
    """Compute log Z exactly by summing over all states of the smaller layer. Return None if there are too many."""
    if rbm.units == "bernoulli" and rbm.visible < rbm.hidden:
        rbm = RBM.from_parameters(rbm.weight.t(), rbm.hidden_bias, rbm.visible_bias)
    patterns = math.prod(max(2, size) for size in rbm.groups)
    is_discrete = rbm.groups and GAUSSIAN not in rbm.groups
    if is_discrete and patterns <= min(2**max_units, 2**rbm.hidden, _MAX_TERMS // rbm.hidden):
        return _logsumexp_over_states(lambda v: -rbm.free_energy(v), rbm.groups, 2**_BLOCK_UNITS)
    largest = float((rbm.visible_bias.abs() + rbm.weight.abs().sum(0)).max()) + 1
    fused = rbm.units == "bernoulli" and rbm.hidden > _BLOCK_UNITS and largest < _MAX_EXPONENT
    if rbm.hidden > max_units or not (fused or 2**rbm.hidden * rbm.visible <= _MAX_TERMS):
        return None
    if not fused:
        return _logsumexp_over_states(
            lambda h: h @ rbm.hidden_bias + rbm.log_normaliser(rbm.field(h)), [1] * rbm.hidden, 2**_BLOCK_UNITS
        )
    block_states = _decode_states(torch.arange(2**_BLOCK_UNITS), [1] * _BLOCK_UNITS)
    exp_x, block_bias = (
        (rbm.weight[:_BLOCK_UNITS].t() @ block_states.t()).exp().contiguous().numpy(),
        block_states @ rbm.hidden_bias[:_BLOCK_UNITS],
    )

    def sum_over_block(other_states: Tensor) -> Tensor:
        exp_y = torch.addmm(rbm.visible_bias, other_states, rbm.weight[_BLOCK_UNITS:]).exp().numpy()
        sums = torch.from_numpy(np.stack([sum_softplus(exp_x, row, int(_MAX_EXPONENT / largest)) for row in exp_y]))
        return (sums + block_bias).logsumexp(1) + other_states @ rbm.hidden_bias[_BLOCK_UNITS:]

    return _logsumexp_over_states(sum_over_block, [1] * (rbm.hidden - _BLOCK_UNITS), 64)


def _logsumexp_over_states(term: Callable[[Tensor], Tensor], groups: Sequence[int], block: int) -> float:
    """Return the logsumexp of `term(state)` over all joint states of an RBM layer.

    The layer has groups of units with the sizes `groups`. The states are enumerated `block` at a time.
    """
    count = math.prod(max(2, size) for size in groups)
    starts = with_progress(range(0, count, block), -(-count // block), "summing all states")
    sums = [
        float(term(_decode_states(torch.arange(start, min(start + block, count)), groups)).logsumexp(0))
        for start in starts
    ]
    return float(np.logaddexp.reduce(sums))


def _decode_states(numbers: Tensor, groups: Sequence[int]) -> Tensor:
    """Convert state indices to the RBM layer's binary or one-hot unit values, of shape [n, units].

    The result is in float64.

    Each index is a mixed-radix number with one digit per group. A group of size 1 is a binary unit.
    """
    parts = []
    for size in groups:
        parts.append(F.one_hot(numbers % max(2, size), max(2, size))[:, :size])
        numbers = numbers // max(2, size)
    return torch.cat(parts, 1).double()


_STREAM = int.from_bytes(b"likely")
_BINARIZED_NOTICE = "The inputs are not all 0 or 1, so the likelihood is computed on one binary sample of them."
_TOLERANCE = 1e-6  # tolerance for recognizing 0 or 1 after scaling


def compute_top_log_partition(dbn: DBN, examples: Rows | None, **annealing: Any) -> LogPartition:
    """Return the log partition function (log Z) of the top RBM of `dbn`.

    A subset of `examples` initializes annealed importance sampling.
    """
    top = dbn.layers[-1]
    if examples is None:
        return log_partition(top, **annealing)
    subset = examples.take(torch.arange(0, len(examples), -(-len(examples) // EVAL_BATCH_SIZE)), top.weight.dtype).x
    return log_partition(top, dbn.propagate_up(subset, len(dbn.layers) - 1), **annealing)


@torch.no_grad()
def log_likelihoods(dbn: DBN, examples: Rows, log_z: float) -> tuple[Tensor, bool]:
    """Return each example's log-likelihood under `dbn`, and a flag that tells whether the inputs were binarized.

    Inputs are binarized by sampling.

    The log-likelihoods are a float64 tensor of shape [n].

    For a DBN with several layers, the values are single-sample estimates of the lower bound of Salakhutdinov & Murray
    2008, which is applied layer by layer up to the top RBM. With Q the lowest RBM's p(h | v):

        log p(v) ≥ E_Q[log p(v | h) + log p(h)] + entropy(Q)

    An example with a category that the model does not know has probability zero, and gets -∞.
    """
    *lower, top = layers = copy.deepcopy(dbn).double().layers
    visible_rng, hidden_rng, chunks, binarized = generator(_STREAM), generator(_STREAM, 1), [], False
    for batch in examples.chunks(EVAL_BATCH_SIZE, torch.float64):
        v = batch.x.where(layers[0].continuous, bernoulli(batch.x, visible_rng))
        binarized = binarized or bool(((v - batch.x).abs() > _TOLERANCE).any())
        total = is_valid_one_hot(layers[0].groups, v).double().log()
        for rbm in lower:
            h = bernoulli(q := rbm(v), hidden_rng)
            field = rbm.field(h)
            total += ((field - rbm.bias_field) * v).sum(1) - rbm.visible_energy(v) - rbm.log_normaliser(field)
            total += (torch.special.entr(q) + torch.special.entr(1 - q)).sum(1)
            v = h
        chunks.append(total - top.free_energy(v) - log_z)
    return torch.cat(chunks), binarized


def score_examples(dbn: DBN, examples: Rows, log_z: LogPartition | None = None) -> Tensor:
    """Return the log-likelihood of each example, and warn if inputs were binarized or if log Z is unreliable."""
    log_z = log_z or compute_top_log_partition(dbn, examples)
    values, binarized = log_likelihoods(dbn, examples, log_z.value)
    for message in ([_BINARIZED_NOTICE] if binarized else []) + ([str(log_z)] if log_z.doubt else []):
        notice(message)
    return values


def is_valid_one_hot(groups: Sequence[int], v: Tensor) -> Tensor:
    """Return a boolean for each row of `v`: whether all of its categorical (Potts) groups are valid one-hot codes."""
    valid = torch.ones(len(v), dtype=torch.bool)
    for group in torch.split(v, list(group_widths(groups)), 1) if groups else ():
        if group.shape[1] > 1:
            valid &= ((group.sum(1) - 1).abs() < _TOLERANCE) & ((group.amax(1) - 1).abs() < _TOLERANCE)
    return valid


def summarize_likelihood(dbn: DBN, parts: Mapping[str, Rows], **annealing: Any) -> dict[str, Any]:
    """Return the mean log-likelihood of `dbn` on each dataset in `parts`, in the format of `summary.json`.

    For each dataset, "nats" is the mean, "interval" is the confidence interval that follows from the one of log Z, and
    "standard_error" is the standard error of the mean over examples. The top-level "log_likelihood" is the mean on the
    last dataset. The `annealing` options are passed to `log_partition`.
    """
    dbn = copy.deepcopy(dbn).cpu()
    log_z = compute_top_log_partition(dbn, next(iter(parts.values())), **annealing)
    metrics, notes = dict[str, dict[str, Any]](), list[str]()
    for name, examples in parts.items():
        values, binarized = log_likelihoods(dbn, examples, log_z.value)
        if binarized:
            notes.append(_BINARIZED_NOTICE)
        if impossible := int(values.isneginf().sum()):
            notes.append(f"Excluded {impossible:,} {name} examples because the model lacks their categories.")
        values = values[~values.isneginf()]
        mean = float(values.mean())
        metrics[name] = {
            "nats": _finite_or_none(mean),
            "interval": [_finite_or_none(mean + log_z.value - end) for end in reversed(log_z.interval)],
            "standard_error": _finite_or_none(float(values.std()) / math.sqrt(len(values)))
            if len(values) > 1
            else None,
        }
    if dbn.layers[0].continuous.any():
        notes.append("The likelihood is a probability density of the scaled inputs.")
    return {
        "log_likelihood": _finite_or_none(mean),
        "bound": len(dbn.layers) > 1,
        "parts": metrics,
        "log_partition": asdict(log_z),
        "quotable": not log_z.doubt,
        "says": " ".join([*dict.fromkeys(notes), str(log_z)]),
    }


def _finite_or_none(value: float) -> float | None:
    return value if math.isfinite(value) else None
