"""The restricted Boltzmann machine.

Smolensky 1986; Hinton 2002 (contrastive divergence); the conventions of Hinton, "A practical guide to training
restricted Boltzmann machines", 2010. With W [hidden, visible], visible bias a, hidden bias b:

    Bernoulli visible units:  E(v, h) = -a·v - b·h - h·Wv              v in {0, 1}, or probabilities in [0, 1]
    Gaussian visible units:   E(v, h) = |v - a|²/2 - b·h - h·Wv        unit variance: standardise the data
    with learnt variance:     E(v, h) = Σ (v - a)²/2σ² - b·h - h·Wv    the W of Cho, Ilin & Raiko 2011 is σ² times ours
    Potts visible units:      as Bernoulli ones, in groups of which exactly one is on; a group of one is Bernoulli

In each, p(v | h) is proportional to exp(field · v), times exp(-v²/2σ²) of Gaussian units: the field is a/σ² + Wᵀh.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.errors import UsageError
from anabranch.models.flat import flat_parameters

# Groups of Potts units of any sizes, side by side in one row, and as a table in which each has a row of its own.


class PottsGroups:
    """Groups of these `sizes`. One of a single unit has a second state, in which that is off.

    Attributes:
        alone: [units] bool, whether a unit is such.
    """

    def __init__(self, sizes: tuple[int, ...], device: torch.device) -> None:
        off, never, width = sum(sizes), sum(sizes) + 1, max(2, *sizes)
        rows = [[*range(end - n, end), *[off] * (n == 1)] for n, end in zip(sizes, accumulate(sizes), strict=True)]
        table = torch.tensor([row + [never] * (width - len(row)) for row in rows])
        self._table, self._units = table.to(device), (table.flatten() < off).nonzero()[:, 0].to(device)
        self.alone = torch.tensor([n == 1 for n in sizes for _ in range(n)]).to(device)

    def padded(self, field: Tensor) -> Tensor:
        """[batch, units] to [batch, groups, states], with -∞ for states that a group has not."""
        return F.pad(F.pad(field, (0, 1)), (0, 1), value=-torch.inf)[:, self._table]

    def flat(self, table: Tensor) -> Tensor:
        """The reverse."""
        return table.flatten(1)[:, self._units]

    def drawn(self, field: Tensor, generator: torch.Generator) -> Tensor:
        """One state of each group, [batch, units]."""
        below = self.padded(field).softmax(2).cumsum(2)
        total = below[:, :, -1:]
        chosen = (below < torch.empty_like(total).uniform_(generator=generator) * total).sum(2, keepdim=True)
        return self.flat(torch.zeros_like(below).scatter_(2, chosen, 1))


potts_groups = lru_cache(8)(PottsGroups)


VisibleUnits = Literal["bernoulli", "gaussian", "learnt-gaussian", "potts"]
LEAST_VARIANCE = 0.01  # that is learnt: a constant column would else have an infinite likelihood


class RBM(nn.Module):
    """Stochastic binary hidden units over Bernoulli, Gaussian or Potts visible units.

    Args:
        visible: number of visible units.
        hidden: number of hidden units.
        units: kind of the visible units.
        groups: of Potts units, the size of each.
        std: standard deviation of the initial weights; biases start at zero.
        generator: source of the initial weights.
    """

    def __init__(
        self,
        visible: int,
        hidden: int,
        *,
        units: VisibleUnits = "bernoulli",
        groups: Sequence[int] = (),
        std: float = 0.01,
        generator: torch.Generator | None = None,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        if visible < 1 or hidden < 1:
            raise UsageError(
                f"an RBM needs at least one unit in each layer, not {visible} visible and {hidden} hidden."
            )
        if (units == "potts" or groups) and (units != "potts" or sum(groups) != visible or min(groups) < 1):
            raise UsageError(f"Potts units, and no others, have groups, which add up to {visible}: not {list(groups)}.")
        super().__init__()
        self.groups = tuple(groups)
        weight = torch.empty(hidden, visible, dtype=dtype)
        if not weight.is_meta:  # an outline has no values; torch would import its compiler for them, for a second
            weight.normal_(0, std, generator=generator)
        self._own(weight, torch.zeros(visible, dtype=dtype), torch.zeros(hidden, dtype=dtype), units)

    @classmethod
    def of(
        cls, weight: Tensor, visible_bias: Tensor, hidden_bias: Tensor, *, units: VisibleUnits = "bernoulli"
    ) -> "RBM":
        """One with copies of these parameters: [hidden, visible], [visible], [hidden]."""
        rbm = cls.__new__(cls)
        nn.Module.__init__(rbm)
        rbm._own(weight.clone(), visible_bias.clone(), hidden_bias.clone(), units)
        return rbm

    def _own(self, weight: Tensor, visible_bias: Tensor, hidden_bias: Tensor, units: VisibleUnits) -> None:
        self.units = units
        self.weight = nn.Parameter(weight)
        self.visible_bias = nn.Parameter(visible_bias)
        self.hidden_bias = nn.Parameter(hidden_bias)
        if units == "learnt-gaussian":
            self.log_variance = nn.Parameter(torch.full_like(visible_bias, math.log(1 - LEAST_VARIANCE)))
        self.requires_grad_(False)
        flat_parameters(self)

    groups: tuple[int, ...] = ()
    place = 0, 0
    """How many hidden units come before and after those whose weights are here: see `anabranch.models.parallel.rbm`."""

    def complete(self, x: Tensor) -> Tensor:
        """The input of the visible units from all hidden ones, where `x` [batch, visible] is that from those here."""
        return x

    @property
    def visible(self) -> int:
        """Number of visible units."""
        return self.weight.shape[1]

    @property
    def hidden(self) -> int:
        """Number of hidden units."""
        return self.weight.shape[0]

    @property
    def gaussian(self) -> bool:
        """Whether the visible units are."""
        return self.units.endswith("gaussian")

    @property
    def variance(self) -> Tensor:
        """σ² [visible]; 1 unless it is learnt."""
        learnt = self.units == "learnt-gaussian"
        return LEAST_VARIANCE + self.log_variance.exp() if learnt else torch.ones_like(self.visible_bias)

    @property
    def bias_field(self) -> Tensor:
        """The field [visible] where all hidden units are off."""
        return self.visible_bias / self.variance if self.units == "learnt-gaussian" else self.visible_bias

    def field(self, h: Tensor) -> Tensor:
        """On the visible units: [batch, hidden] to [batch, visible]."""
        return F.linear(h, self.weight.t(), self.bias_field)

    def field_for(self, mean: Tensor, least: float = 0.001) -> Tensor:
        """In which the visible units have this `mean` [visible], but no probability below the `least`."""
        if self.gaussian:
            return mean / self.variance
        odds = mean.logit(least)
        return torch.where(self._potts.alone, odds, mean.clamp(min=least).log()) if self.groups else odds

    def mean_in(self, field: Tensor) -> Tensor:
        """Of the visible units in a `field` [batch, visible]."""
        if self.groups:
            return self._potts.flat(self._potts.padded(field).softmax(2))
        return field * self.variance if self.gaussian else torch.sigmoid(field)

    def drawn_in(self, field: Tensor, generator: torch.Generator) -> Tensor:
        """Their states, likewise."""
        if self.groups:
            return self._potts.drawn(field, generator)
        mean = self.mean_in(field)
        if self.gaussian:
            return mean + torch.empty_like(mean).normal_(generator=generator) * self.variance.sqrt()
        return bernoulli(mean, generator)

    def log_normaliser(self, field: Tensor) -> Tensor:
        """Log Σ_v exp(-`visible_energy`(v) + (field - `bias_field`) · v), or that integral: [batch]."""
        if self.groups:
            return self._potts.padded(field).logsumexp(2).sum(1)
        if self.gaussian:
            squares = (field.square() - self.bias_field.square()) * self.variance
            return (squares + torch.log(2 * math.pi * self.variance)).sum(1) / 2
        return F.softplus(field).sum(1)

    def visible_energy(self, v: Tensor) -> Tensor:
        """E(v, 0): [batch, visible] to [batch]."""
        if self.gaussian:
            return 0.5 * ((v - self.visible_bias).square() / self.variance).sum(dim=1)
        return -F.linear(v, self.visible_bias)

    @property
    def _potts(self) -> PottsGroups:
        return potts_groups(self.groups, self.weight.device)

    def forward(self, v: Tensor, shift: Tensor | None = None) -> Tensor:
        """p(h = 1 | v): [batch, visible] to [batch, hidden].

        `shift` [batch, hidden] is added to the biases of the hidden units: what units beside `v` that are clamped to
        their states give them.
        """
        activation = F.linear(v, self.weight, self.hidden_bias)
        return torch.sigmoid(activation if shift is None else activation + shift)

    def visible_mean(self, h: Tensor) -> Tensor:
        """E[v | h]: [batch, hidden] to [batch, visible]. A probability for Bernoulli units."""
        return self.mean_in(self.field(h))

    def sample_hidden(self, v: Tensor, generator: torch.Generator, shift: Tensor | None = None) -> Tensor:
        """Binary hidden states drawn from p(h | v), with `shift` as in `forward`."""
        return bernoulli(self(v, shift), generator)

    def sample_visible(self, h: Tensor, generator: torch.Generator) -> Tensor:
        """Visible states drawn from p(v | h)."""
        return self.drawn_in(self.field(h), generator)

    def free_energy(self, v: Tensor) -> Tensor:
        """F(v) = -log Σ_h exp(-E(v, h)): [batch, visible] to [batch]."""
        return self.visible_energy(v) - F.softplus(F.linear(v, self.weight, self.hidden_bias)).sum(dim=1)

    def reconstruction_error(self, v: Tensor) -> Tensor:
        """Squared error of one mean-field pass down and up again, summed over units: [batch, visible] to [batch]."""
        return (v - self.visible_mean(self(v))).square().sum(dim=1)

    def pseudo_likelihood(self, v: Tensor, generator: torch.Generator) -> Tensor:
        """Estimate of log PL(v) from one random unit per pattern: [batch, visible] binary to [batch].

        Raises:
            UsageError: as `pseudo_likelihood_at`.
        """
        return self.pseudo_likelihood_at(v, torch.randint(self.visible, (len(v),), generator=generator))

    def pseudo_likelihood_at(self, v: Tensor, unit: Tensor) -> Tensor:
        """The same from these units [batch] int64, one per pattern.

        visible · log σ(F(v with unit i flipped) - F(v)), unbiased over i (as in scikit-learn's `score_samples`).

        Raises:
            UsageError: the visible units are Gaussian, where a unit cannot be flipped.
        """
        if self.units != "bernoulli":
            raise UsageError("pseudo-likelihood is for Bernoulli visible units: use the free energy for Gaussian ones.")
        flipped = v.clone()
        rows = torch.arange(len(v))
        flipped[rows, unit] = 1 - flipped[rows, unit]
        return self.visible * F.logsigmoid(self.free_energy(flipped) - self.free_energy(v))

    def sample(self, count: int, *, steps: int, generator: torch.Generator, start: Tensor | None = None) -> Tensor:
        """Visible states [count, visible] after `steps` full steps of block Gibbs sampling.

        Args:
            count: number of independent chains.
            steps: full steps (hidden, then visible) of each chain.
            generator: source of all randomness.
            start: visible states [count, visible] to start from; `random_visible` by default.
        """
        v = self.random_visible(count, generator) if start is None else start
        for _ in range(steps):
            v = self.sample_visible(self.sample_hidden(v, generator), generator)
        return v

    def random_visible(self, count: int, generator: torch.Generator) -> Tensor:
        """Visible states [count, visible] that know nothing of the weights: fair coins, or unit normals."""
        v = torch.empty(count, self.visible, dtype=self.weight.dtype)
        if self.units == "bernoulli":
            return v.bernoulli_(0.5, generator=generator)
        return self.drawn_in(v.zero_(), generator)


def bernoulli(probability: Tensor, generator: torch.Generator) -> Tensor:
    """Binary states of the same dtype. A uniform draw and a comparison cost a quarter of `torch.bernoulli`."""
    return (torch.empty_like(probability).uniform_(generator=generator) < probability).to(probability.dtype)
