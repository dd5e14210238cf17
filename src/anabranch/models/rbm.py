"""The restricted Boltzmann machine.

See Smolensky 1986 and Hinton 2002 (contrastive divergence). The conventions follow Hinton, "A practical guide to
training restricted Boltzmann machines", 2010. With W [hidden, visible], visible bias a and hidden bias b:

    Bernoulli visible units:  E(v, h) = -a·v - b·h - h·Wv              v in {0, 1}, or probabilities in [0, 1]
    Gaussian visible units:   E(v, h) = |v - a|²/2 - b·h - h·Wv        unit variance, so standardize the data
    with learned variance:    E(v, h) = Σ (v - a)²/2σ² - b·h - h·Wv    the W of Cho, Ilin & Raiko 2011 is σ² times this
    Potts visible units:      the Bernoulli energy, with one-hot groups of units; a group of one unit is Bernoulli
    Mixed visible units:      some units are Gaussian with learned variance, and the others are Potts units

In each case p(v | h) is proportional to exp(field · v), times exp(-v²/2σ²) for Gaussian units. The field is the total
input to the visible units, a/σ² + Wᵀh.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Literal, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.errors import UsageError
from anabranch.models.flat import flat_parameters

GAUSSIAN = 0
"""The group size that stands for one Gaussian unit in a layer of mixed units."""


class PottsGroups:
    """Layout of Potts (one-hot categorical) units in consecutive groups of the given `sizes`.

    It converts between a flat row of all units and a padded table with one row per group. A group of a single unit is
    a Bernoulli unit: it has a second state in which the unit is off. A `GAUSSIAN` group gets the same row, whose
    results the RBM discards.

    Attributes:
        continuous: Boolean mask [units] of the Gaussian units.
        discrete_groups: Boolean mask [groups] of the groups that are not Gaussian.
        alone: Boolean mask [units] of the units that form a group by themselves.
    """

    def __init__(self, sizes: tuple[int, ...], device: torch.device) -> None:
        self.continuous = torch.tensor([n == GAUSSIAN for n in sizes for _ in range(max(1, n))]).to(device)
        self.discrete_groups = torch.tensor([n != GAUSSIAN for n in sizes]).to(device)
        sizes = group_widths(sizes)
        off, padding, width = sum(sizes), sum(sizes) + 1, max(2, *sizes)
        rows = [
            [*range(end - n, end), *([off] if n == 1 else [])] for n, end in zip(sizes, accumulate(sizes), strict=True)
        ]
        table = torch.tensor([row + [padding] * (width - len(row)) for row in rows])
        self._table, self._units = table.to(device), (table.flatten() < off).nonzero()[:, 0].to(device)
        self.alone = torch.tensor([n == 1 for n in sizes for _ in range(n)]).to(device)

    def to_padded(self, field: Tensor) -> Tensor:
        """Reshape logits from [batch, units] to [batch, groups, states], padding smaller groups with -∞."""
        return F.pad(F.pad(field, (0, 1)), (0, 1), value=-torch.inf)[:, self._table]

    def from_padded(self, table: Tensor) -> Tensor:
        """Reshape `table` from [batch, groups, states] back to [batch, units], dropping the padding."""
        return table.flatten(1)[:, self._units]

    def sample(self, field: Tensor, generator: torch.Generator) -> Tensor:
        """Sample a one-hot state for each group from the logits `field`, which have shape [batch, units]."""
        cumulative = self.to_padded(field).softmax(2).cumsum(2)
        total = cumulative[:, :, -1:]
        chosen = (cumulative < torch.empty_like(total).uniform_(generator=generator) * total).sum(2, keepdim=True)
        return self.from_padded(torch.zeros_like(cumulative).scatter_(2, chosen, 1))


potts_groups = lru_cache(8)(PottsGroups)


def group_widths(groups: Sequence[int]) -> tuple[int, ...]:
    """Return the number of units in each of the `groups`, which is 1 for a `GAUSSIAN` group."""
    return tuple(1 if size == GAUSSIAN else size for size in groups)


VisibleUnits = Literal["bernoulli", "gaussian", "learnt-gaussian", "potts", "mixed"]
MIN_VARIANCE = 0.01  # Without a lower bound on the learned variance, a constant column has infinite likelihood.


class RBM(nn.Module):
    """Restricted Boltzmann machine with binary hidden units and Bernoulli, Gaussian, Potts or mixed visible units.

    Args:
        visible: Number of visible units.
        hidden: Number of hidden units.
        units: Type of the visible units: "bernoulli", "gaussian" (unit variance), "learnt-gaussian" (learned
            variance), "potts" (one-hot groups, for categorical data) or "mixed" (for a table with columns of several
            types).
        groups: Size of each group of Potts or mixed units. The groups must cover all `visible` units. A group of size
            1 is a Bernoulli unit. Among mixed units, size 0 stands for one Gaussian unit with learned variance.
        std: Standard deviation of the initial weights. Biases start at zero.
        generator: RNG for the initial weights. Default: torch's global RNG.
        dtype: Data type of the parameters.

    Example:
        >>> import torch
        >>> from anabranch.models import RBM
        >>> generator = torch.Generator().manual_seed(0)
        >>> rbm = RBM(6, 3, generator=generator)
        >>> v = rbm.sample(4, steps=10, generator=generator)
        >>> v.shape
        torch.Size([4, 6])
        >>> rbm(v).shape  # p(h = 1 | v)
        torch.Size([4, 3])
        >>> rbm.free_energy(v).shape
        torch.Size([4])
        >>> RBM(6, 3, units="mixed", groups=[0, 0, 3, 1]).continuous  # two numbers, three categories, one indicator
        tensor([ True,  True, False, False, False, False])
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
                f"An RBM needs at least one unit in each layer, but got {visible} visible and {hidden} hidden units."
            )
        smallest = {"potts": 1, "mixed": GAUSSIAN}.get(units)
        if groups if smallest is None else sum(group_widths(groups)) != visible or min(groups) < smallest:
            raise UsageError(
                f"Invalid groups {list(groups)} for units={units!r}. Only Potts (categorical) and mixed units take "
                f"groups. The group sizes must be positive and add up to the {visible} visible units. Among mixed "
                "units, 0 stands for one Gaussian unit."
            )
        super().__init__()
        self.groups = tuple(groups)
        weight = torch.empty(hidden, visible, dtype=dtype)
        if not weight.is_meta:  # Sampling on the meta device would spend a second importing torch's compiler.
            weight.normal_(0, std, generator=generator)
        self._set_parameters(weight, torch.zeros(visible, dtype=dtype), torch.zeros(hidden, dtype=dtype), units)

    @classmethod
    def from_parameters(
        cls, weight: Tensor, visible_bias: Tensor, hidden_bias: Tensor, *, units: VisibleUnits = "bernoulli"
    ) -> "RBM":
        """Build an RBM from copies of `weight` of shape [hidden, visible], `visible_bias` and `hidden_bias`."""
        rbm = cls.__new__(cls)
        nn.Module.__init__(rbm)
        rbm._set_parameters(weight.clone(), visible_bias.clone(), hidden_bias.clone(), units)
        return rbm

    def _set_parameters(self, weight: Tensor, visible_bias: Tensor, hidden_bias: Tensor, units: VisibleUnits) -> None:
        self.units = cast(VisibleUnits, str(units))  # not a subclass that marks a default option
        self.weight = nn.Parameter(weight)
        self.visible_bias = nn.Parameter(visible_bias)
        self.hidden_bias = nn.Parameter(hidden_bias)
        if self.learns_variance:
            self.log_variance = nn.Parameter(torch.full_like(visible_bias, math.log(1 - MIN_VARIANCE)))
        self.requires_grad_(False)
        flat_parameters(self)

    groups: tuple[int, ...] = ()
    place = 0, 0
    """Number of hidden units that other ranks hold before and after this rank's shard, under tensor parallelism."""

    def reduce_visible_input(self, x: Tensor) -> Tensor:
        """Sum the visible units' pre-activations `x`, of shape [batch, visible], over the ranks that share this RBM.

        An unsharded RBM holds all hidden units, so it returns `x` unchanged.
        """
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
        """Whether all visible units are Gaussian, with fixed or learned variance. False for mixed units."""
        return self.units.endswith("gaussian")

    @property
    def continuous(self) -> Tensor:
        """Boolean mask of the visible units that are Gaussian, of shape [visible]."""
        if self.groups:
            return self._potts.continuous
        return torch.full_like(self.visible_bias, self.gaussian, dtype=torch.bool)

    @property
    def learns_variance(self) -> bool:
        """Whether the Gaussian visible units learn their variances, as "learnt-gaussian" and "mixed" units do."""
        return self.units in ("learnt-gaussian", "mixed")

    @property
    def variance(self) -> Tensor:
        """Variance σ² of each visible unit, of shape [visible]. It is 1 unless the unit learns its variance."""
        if not self.learns_variance:
            return torch.ones_like(self.visible_bias)
        learned = MIN_VARIANCE + self.log_variance.exp()
        return learned.where(self.continuous, 1) if self.groups else learned

    @property
    def bias_field(self) -> Tensor:
        """The bias term of the visible units' pre-activations, equal to `visible_bias / variance`."""
        return self.visible_bias / self.variance if self.learns_variance else self.visible_bias

    def field(self, h: Tensor) -> Tensor:
        """Return the pre-activations ("field") of the visible units given `h`, with shape [batch, visible]."""
        return F.linear(h, self.weight.t(), self.bias_field)

    def field_from_mean(self, mean: Tensor, min_probability: float = 0.001) -> Tensor:
        """Return the pre-activations ("field") at which the visible units have the expected values `mean`.

        The result has shape [visible].

        Probabilities are clamped to at least `min_probability`, which keeps the result finite.
        """
        if self.gaussian:
            return mean / self.variance
        odds = mean.logit(min_probability)
        if not self.groups:
            return odds
        field = torch.where(self._potts.alone, odds, mean.clamp(min=min_probability).log())
        return torch.where(self.continuous, mean / self.variance, field) if self.units == "mixed" else field

    def mean_from_field(self, field: Tensor) -> Tensor:
        """Return the visible units' expected values from their pre-activations `field` of shape [batch, visible]."""
        if self.groups:
            mean = self._potts.from_padded(self._potts.to_padded(field).softmax(2))
            return torch.where(self.continuous, field * self.variance, mean) if self.units == "mixed" else mean
        return field * self.variance if self.gaussian else torch.sigmoid(field)

    def sample_from_field(self, field: Tensor, generator: torch.Generator) -> Tensor:
        """Sample the visible units from their pre-activations `field` of shape [batch, visible]."""
        if self.groups:
            v = self._potts.sample(field, generator)
            if self.units == "mixed":
                return torch.where(self.continuous, self._sample_gaussian(field, generator), v)
            return v
        return self._sample_gaussian(field, generator) if self.gaussian else bernoulli(field.sigmoid(), generator)

    def _sample_gaussian(self, field: Tensor, generator: torch.Generator) -> Tensor:
        variance = self.variance
        mean = field * variance
        return mean + torch.empty_like(mean).normal_(generator=generator) * variance.sqrt()

    def log_normaliser(self, field: Tensor) -> Tensor:
        """Return the log normalizing constant of the visible units' distribution for each row of `field`.

        `field` holds the pre-activations of the visible units. The result has shape [batch].

        This is log Σ_v exp(-`visible_energy`(v) + (field - `bias_field`) · v), with an integral for Gaussian units.
        """
        if self.units == "bernoulli":
            return F.softplus(field).sum(1)
        squares = (field.square() - self.bias_field.square()) * self.variance
        total = (squares + torch.log(2 * math.pi * self.variance)).where(self.continuous, 0).sum(1) / 2
        if self.groups:
            return total + self._potts.to_padded(field).logsumexp(2).where(self._potts.discrete_groups, 0).sum(1)
        return total

    def visible_energy(self, v: Tensor) -> Tensor:
        """Return the energy E(v, h = 0) of each row of the visible states `v`, which have shape [batch, visible]."""
        if self.units in ("bernoulli", "potts"):
            return -F.linear(v, self.visible_bias)
        quadratic = 0.5 * (v - self.visible_bias).square() / self.variance
        return quadratic.where(self.continuous, -v * self.visible_bias).sum(dim=1)

    @property
    def _potts(self) -> PottsGroups:
        return potts_groups(self.groups, self.weight.device)

    def forward(self, v: Tensor, shift: Tensor | None = None) -> Tensor:
        """Return the hidden probabilities p(h = 1 | v) of shape [batch, hidden].

        Args:
            v: Visible states [batch, visible].
            shift: Extra input [batch, hidden] that is added to the hidden biases, for example from clamped label units.
        """
        return compute_hidden_probabilities(v, self.weight, self.hidden_bias, shift)

    def visible_mean(self, h: Tensor) -> Tensor:
        """Return the expected visible values E[v | h], of shape [batch, visible], for the hidden states `h`.

        `h` has shape [batch, hidden]. For Bernoulli units the values are probabilities.
        """
        return self.mean_from_field(self.field(h))

    def sample_hidden(self, v: Tensor, generator: torch.Generator, shift: Tensor | None = None) -> Tensor:
        """Sample binary hidden states from p(h | v). The optional `shift` is added to the hidden biases."""
        return bernoulli(self(v, shift), generator)

    def sample_visible(self, h: Tensor, generator: torch.Generator) -> Tensor:
        """Sample visible states of shape [batch, visible] from p(v | h)."""
        return self.sample_from_field(self.field(h), generator)

    def free_energy(self, v: Tensor) -> Tensor:
        """Return the free energy F(v) = -log Σ_h exp(-E(v, h)) of each row of `v` of shape [batch, visible]."""
        return self.visible_energy(v) - F.softplus(F.linear(v, self.weight, self.hidden_bias)).sum(dim=1)

    def reconstruction_error(self, v: Tensor) -> Tensor:
        """Return the squared error of the mean-field reconstruction of each row of `v`, summed over visible units."""
        return (v - self.visible_mean(self(v))).square().sum(dim=1)

    def pseudo_likelihood(self, v: Tensor, generator: torch.Generator) -> Tensor:
        """Estimate the log pseudo-likelihood of each binary row of `v` by flipping one random visible unit.

        Raises:
            UsageError: The visible units are not Bernoulli units.
        """
        return self.pseudo_likelihood_at(v, torch.randint(self.visible, (len(v),), generator=generator))

    def pseudo_likelihood_at(self, v: Tensor, unit: Tensor) -> Tensor:
        """Estimate the log pseudo-likelihood of each binary row of `v` by flipping one chosen visible unit.

        `unit`, of shape [batch], holds the index of the unit to flip in each row.

        The estimate is visible · log σ(F(v with unit i flipped) - F(v)), as in scikit-learn's `score_samples`. It is
        unbiased if the int64 index i is chosen uniformly.

        Raises:
            UsageError: The visible units are not Bernoulli units, so they cannot be flipped.
        """
        if self.units != "bernoulli":
            raise UsageError(
                f"Pseudo-likelihood requires Bernoulli visible units, not {self.units!r}. Use the free energy instead."
            )
        flipped = v.clone()
        rows = torch.arange(len(v))
        flipped[rows, unit] = 1 - flipped[rows, unit]
        return self.visible * F.logsigmoid(self.free_energy(flipped) - self.free_energy(v))

    def sample(self, count: int, *, steps: int, generator: torch.Generator, start: Tensor | None = None) -> Tensor:
        """Return visible states of shape [count, visible] after `steps` full steps of block Gibbs sampling.

        Args:
            count: Number of independent chains.
            steps: Number of full steps (hidden, then visible) in each chain.
            generator: RNG for the sampling.
            start: Initial visible states [count, visible]. Default: the result of `random_visible`.
        """
        v = self.random_visible(count, generator) if start is None else start
        for _ in range(steps):
            v = self.sample_visible(self.sample_hidden(v, generator), generator)
        return v

    def random_visible(self, count: int, generator: torch.Generator) -> Tensor:
        """Sample `count` rows of random visible states (uniform or zero-mean Gaussian), ignoring the weights."""
        v = torch.empty(count, self.visible, dtype=self.weight.dtype)
        if self.units == "bernoulli":
            return v.bernoulli_(0.5, generator=generator)
        return self.sample_from_field(v.zero_(), generator)


def compute_hidden_probabilities(v: Tensor, weight: Tensor, bias: Tensor, shift: Tensor | None = None) -> Tensor:
    """Return the result of `RBM.forward` for the given `weight` [hidden, visible] and hidden `bias`."""
    activation = F.linear(v, weight, bias)
    return torch.sigmoid(activation if shift is None else activation + shift)


def bernoulli(probability: Tensor, generator: torch.Generator) -> Tensor:
    """Sample 0/1 values that are 1 with the given `probability`, in the same dtype.

    This is about four times as fast as `torch.bernoulli`.
    """
    return (torch.empty_like(probability).uniform_(generator=generator) < probability).to(probability.dtype)
