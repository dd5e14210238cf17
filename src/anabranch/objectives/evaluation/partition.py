"""The partition function of an RBM, and the log-likelihoods and bounds that follow from it.

AIS is that of Salakhutdinov & Murray 2008, on the way of `models/gibbs.py`, with the hidden units summed out:

    v ~ p_0;  for each next β:  w += log p*_β(v) - log p*_before(v);  one Gibbs step at β;      Z ≈ Z_0 · mean(exp w)

A mode that no run finds makes Z too low, and the likelihood too high, however narrow the interval. So runs also go
back from β = 1 to 0. From exact samples the mean of their w lies above log Z/Z_0. There are none; ours begin where the
forward runs ended, at examples, and at random states, after Gibbs steps, and the group with the highest mean counts.
That shows a missed mode if a chain begins in it: it is a check, and no proof.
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
from anabranch.models.rbm import RBM, bernoulli
from anabranch.objectives.evaluation.measures import CHUNK
from anabranch.seeding import generator
from anabranch.utils.notices import notice
from anabranch.utils.status import with_progress
from anabranch.utils.torch_modes import with_default_modes

RUNS, STEPS = 100, 10_000
MOST_EXACT = 25  # units of the smaller layer
_MOST_TERMS = 2**30  # of a sum that has no kernel
_BLOCK = 10  # units whose states are summed at once
_LARGEST = 700.0  # exponent of a float64
_APART, _OUTLIER = 1.0, 10.0  # nats above the estimate: of the other side, and of any run of it
_LEAST_EFFECTIVE = 10  # runs; with fewer, three standard errors reach Z itself


@dataclass(frozen=True)
class LogPartition:
    """Log Z, in nats; `float` gives it, and `str` says whether it may be quoted.

    Attributes:
        value: exact, or estimated.
        runs: of AIS; 0 where it is exact.
        steps: of each.
        standard_error: of Z, as a part of Z: nearly that of `value`.
        effective_runs: how many equal weights would tell as much.
        upper: the estimate from the other side, which lies above on average; None where no run went back.
        highest: that of the single run back which says most.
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
        """Log(Z ± 3 standard errors); -∞ where these exceed Z."""
        width = 3 * self.standard_error
        return self.value + math.log1p(-width) if width < 1 else -math.inf, self.value + math.log1p(width)

    @property
    def doubt(self) -> str:
        """Why it may not be quoted; nothing where it may."""
        if not self.runs:
            return ""
        if self.upper is None or self.highest is None:
            return "it was not checked from the other side"
        if abs(self.upper - self.value) > _APART:
            return f"the two sides are {abs(self.upper - self.value):.1f} nats apart"
        if self.highest - self.value > _OUTLIER:
            return "a run from the other side has found a mode that was missed"
        return "too few runs count" if self.effective_runs < _LEAST_EFFECTIVE else ""

    def __str__(self) -> str:
        if not self.runs:
            return f"log Z = {self.value:.3f} is exact: the likelihood may be quoted."
        other = "" if self.upper is None else f"; {self.upper:.2f} from the other side"
        low, high = self.interval
        found = (
            f"log Z = {self.value:.2f} ({low:.2f} to {high:.2f}) by {self.runs} runs of AIS with {self.steps:,} steps, "
            f"worth {self.effective_runs:.0f}{other}."
        )
        if self.doubt:
            return f"{found} Do not quote the likelihood, for {self.doubt}: use more steps."
        return f"{found} The two sides meet: the likelihood may be quoted as an estimate by AIS."


@torch.no_grad()
@with_default_modes
def log_partition(
    rbm: RBM,
    examples: Tensor | None = None,
    *,
    runs: int = RUNS,
    steps: int = STEPS,
    seed: int = 0,
    most_exact: int = MOST_EXACT,
    checked: bool = True,
) -> LogPartition:
    """Log Z of `rbm`, which is on the CPU.

    Args:
        rbm: with any visible units.
        examples: [n, visible], like those that it has learnt: AIS begins at their means, and is checked from them.
        runs: of AIS.
        steps: of each.
        seed: of their noise.
        most_exact: it is summed if a layer has no more states than so many binary units.
        checked: whether runs go back, too.

    Raises:
        UsageError: there are too few runs or steps.
    """
    if runs < 3 or steps < 1:
        raise UsageError(f"annealing needs 3 runs and 1 step or more, not {runs} and {steps}: try {RUNS} and {STEPS}.")
    if (exact := _exact(copy.deepcopy(rbm).double(), most_exact)) is not None:
        return LogPartition(exact)
    gibbs = Gibbs(rbm, seed)
    noise = rbm.random_visible(runs, gibbs.generator)
    examples = gibbs.run(noise, 100) if examples is None else examples.to(noise.dtype)
    gibbs.base = rbm.field_for(examples.mean(0), least=0.01)
    base = float(rbm.log_normaliser(gibbs.base[None].double())) + rbm.hidden * math.log(2)
    betas = np.interp(np.linspace(0, 14_500, steps + 1), (0, 500, 4_500, 14_500), (0, 0.5, 0.9, 1)).tolist()
    w, ends = _anneal(gibbs, rbm.drawn_in(gibbs.base.expand(runs, -1), gibbs.generator), betas)
    shares = w.softmax(0)
    found = base + float(w.logsumexp(0)) - math.log(runs), runs, steps, float(shares.std()) * math.sqrt(runs)
    effective = 1 / float(shares.square().sum())
    if not checked:
        return LogPartition(*found, effective)
    each = runs // 3
    ends = ends[torch.multinomial(shares, each, replacement=True, generator=gibbs.generator)]
    starts = torch.cat([ends, examples[torch.randint(len(examples), [each], generator=gibbs.generator)], noise[:each]])
    back = base - _anneal(gibbs, gibbs.run(starts, 1 + steps // 10), betas[::-1])[0]
    return LogPartition(*found, effective, float(back.view(3, each).mean(1).max()), float(back.max()))


def _anneal(gibbs: Gibbs, v: Tensor, betas: list[float]) -> tuple[Tensor, Tensor]:
    """The log weights [runs] of states `v` of the first β, on their way to the last; and where they end."""
    w, slope = torch.zeros(len(v), dtype=torch.float64), gibbs.rbm.bias_field - gibbs.base
    for before, beta in with_progress(pairwise(betas), len(betas) - 1, "annealing back" if betas[0] else "annealing"):
        activation = gibbs.activation(v)
        now = beta * activation
        w += F.softplus(now).sub_(F.softplus(activation.mul_(before))).sum(1).addmv_(v, slope, alpha=beta - before)
        v = gibbs.visible(gibbs.binary(now), beta)
    return w, v


def _exact(rbm: RBM, most: int) -> float | None:
    """The sum over all states of the smaller layer; None where there are too many."""
    if rbm.units == "bernoulli" and rbm.visible < rbm.hidden:
        rbm = RBM.of(rbm.weight.t(), rbm.hidden_bias, rbm.visible_bias)
    patterns = math.prod(max(2, size) for size in rbm.groups)
    if rbm.groups and patterns <= min(2**most, 2**rbm.hidden, _MOST_TERMS // rbm.hidden):
        return _log_sum(lambda v: -rbm.free_energy(v), rbm.groups, 2**_BLOCK)
    largest = float((rbm.visible_bias.abs() + rbm.weight.abs().sum(0)).max()) + 1
    fused = rbm.units == "bernoulli" and rbm.hidden > _BLOCK and largest < _LARGEST
    if rbm.hidden > most or not (fused or 2**rbm.hidden * rbm.visible <= _MOST_TERMS):
        return None
    if not fused:
        return _log_sum(lambda h: h @ rbm.hidden_bias + rbm.log_normaliser(rbm.field(h)), [1] * rbm.hidden, 2**_BLOCK)
    first = _states(torch.arange(2**_BLOCK), [1] * _BLOCK)
    exp_x, own = (rbm.weight[:_BLOCK].t() @ first.t()).exp().contiguous().numpy(), first @ rbm.hidden_bias[:_BLOCK]

    def over_first(others: Tensor) -> Tensor:
        exp_y = torch.addmm(rbm.visible_bias, others, rbm.weight[_BLOCK:]).exp().numpy()
        sums = torch.from_numpy(np.stack([sum_softplus(exp_x, row, int(_LARGEST / largest)) for row in exp_y]))
        return (sums + own).logsumexp(1) + others @ rbm.hidden_bias[_BLOCK:]

    return _log_sum(over_first, [1] * (rbm.hidden - _BLOCK), 64)


def _log_sum(term: Callable[[Tensor], Tensor], groups: Sequence[int], block: int) -> float:
    """Log Σ exp(term) over all states of these groups of units, a `block` of them at a time."""
    count = math.prod(max(2, size) for size in groups)
    starts = with_progress(range(0, count, block), -(-count // block), "summing all states")
    sums = [float(term(_states(torch.arange(at, min(at + block, count)), groups)).logsumexp(0)) for at in starts]
    return float(np.logaddexp.reduce(sums))


def _states(numbers: Tensor, groups: Sequence[int]) -> Tensor:
    """[n, units] float64: each digit of a number is the state of a group."""
    parts = []
    for size in groups:
        parts.append(F.one_hot(numbers % max(2, size), max(2, size))[:, :size])
        numbers = numbers // max(2, size)
    return torch.cat(parts, 1).double()


# The log-likelihood of examples under an RBM, and its lower bound under a DBN (Salakhutdinov & Murray 2008):
#
# log p(v) ≥ E_Q[log p(v | h) + log p(h)] + entropy(Q), where Q is the lowest RBM's p(h | v), and so on up to the top
# RBM.


_STREAM = int.from_bytes(b"likely")
_DRAWN = "The values are not all 0 or 1: binary states were drawn from them, once."
_ROUNDING = 1e-6  # of a scaled 0 or 1


def top_partition(dbn: DBN, examples: Rows | None, **annealing: Any) -> LogPartition:
    """Of the top RBM, as `log_partition` finds it with some of the `examples`."""
    top = dbn.layers[-1]
    if examples is None:
        return log_partition(top, **annealing)
    some = examples.take(torch.arange(0, len(examples), -(-len(examples) // CHUNK)), top.weight.dtype).x
    return log_partition(top, dbn.up_to(some, len(dbn.layers) - 1), **annealing)


@torch.no_grad()
def log_likelihoods(dbn: DBN, examples: Rows, log_z: float) -> tuple[Tensor, bool]:
    """Of each example, [n] float64, or one draw of its bound; and whether states had to be drawn from the values.

    An example with a category that the machine has not is impossible: -∞.
    """
    *lower, top = layers = copy.deepcopy(dbn).double().layers
    chance, hidden_chance, found, drawn = generator(_STREAM), generator(_STREAM, 1), [], False
    for batch in examples.chunks(CHUNK, torch.float64):
        v = batch.x if layers[0].gaussian else bernoulli(batch.x, chance)
        drawn = drawn or bool(((v - batch.x).abs() > _ROUNDING).any())
        total = possible(layers[0].groups, v).double().log()
        for rbm in lower:
            h = bernoulli(q := rbm(v), hidden_chance)
            field = rbm.field(h)
            total += ((field - rbm.bias_field) * v).sum(1) - rbm.visible_energy(v) - rbm.log_normaliser(field)
            total += (torch.special.entr(q) + torch.special.entr(1 - q)).sum(1)
            v = h
        found.append(total - top.free_energy(v) - log_z)
    return torch.cat(found), drawn


def scores(dbn: DBN, examples: Rows, log_z: LogPartition | None = None) -> Tensor:
    """As `log_likelihoods`, for a program, which is warned of what it should know."""
    log_z = log_z or top_partition(dbn, examples)
    each, drawn = log_likelihoods(dbn, examples, log_z.value)
    for sentence in [_DRAWN] * drawn + [str(log_z)] * bool(log_z.doubt):
        notice(sentence)
    return each


def possible(groups: Sequence[int], v: Tensor) -> Tensor:
    """Whether each row has one unit on in each of these `groups` of Potts units, [n] bool."""
    found = torch.ones(len(v), dtype=torch.bool)
    for part in torch.split(v, list(groups), 1) if groups else ():
        if part.shape[1] > 1:
            found &= ((part.sum(1) - 1).abs() < _ROUNDING) & ((part.amax(1) - 1).abs() < _ROUNDING)
    return found


def likelihood(dbn: DBN, parts: Mapping[str, Rows], **annealing: Any) -> dict[str, Any]:
    """The figures of these `parts`, as `summary.json` has them; `annealing` is as of `log_partition`.

    Each has its mean in "nats", the "interval" that follows from that of log Z, and the "standard_error" of a mean of
    so many examples. "log_likelihood" is the mean of the last.
    """
    dbn = copy.deepcopy(dbn).cpu()
    log_z = top_partition(dbn, next(iter(parts.values())), **annealing)
    figures, notes = dict[str, dict[str, Any]](), list[str]()
    for name, examples in parts.items():
        each, drawn = log_likelihoods(dbn, examples, log_z.value)
        if drawn:
            notes.append(_DRAWN)
        if impossible := int(each.isneginf().sum()):
            notes.append(f"{impossible:,} {name} examples have categories that the machine has not, and are left out.")
        each = each[~each.isneginf()]
        mean = float(each.mean())
        figures[name] = {
            "nats": _finite(mean),
            "interval": [_finite(mean + log_z.value - end) for end in reversed(log_z.interval)],
            "standard_error": _finite(float(each.std()) / math.sqrt(len(each))) if len(each) > 1 else None,
        }
    if dbn.layers[0].gaussian:
        notes.append("It is a density of the scaled values.")
    return {
        "log_likelihood": _finite(mean),
        "bound": len(dbn.layers) > 1,
        "parts": figures,
        "log_partition": asdict(log_z),
        "quotable": not log_z.doubt,
        "says": " ".join([*dict.fromkeys(notes), str(log_z)]),
    }


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
