"""The gradient of an RBM's log-likelihood for any visible units, with centring and parallel tempering.

As `contrastive.py`, but the negative phase draws every unit, as the likelihood wants it.

Centring is Melchior, Fischer & Wiskott 2016, "How to center deep Boltzmann machines", in its form for the parameters of
a plain RBM. Offsets μ and λ move a hundredth of the way to each batch's means of v and p(h | v); then

    ∇W = ⟨(h - λ)(v - μ)ᵀ⟩⁺ - ⟨(h - λ)(v - μ)ᵀ⟩⁻        ∇a = ⟨v⟩⁺ - ⟨v⟩⁻ - ∇Wᵀλ        ∇b = ⟨h⟩⁺ - ⟨h⟩⁻ - ∇W μ

So the machine does not depend on the offsets, and workers whose offsets differ may average their weights.

Deviations: μ begins at the first batch's mean. With a learnt variance the step of `a` is its gradient times σ², which
keeps it bounded. Potts weights are not brought to a mean of 0 in each group, which their gradient has in any case.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from anabranch.kernels.products import PLAIN, Ways, in_force
from anabranch.models.flat import views
from anabranch.models.gibbs import Gibbs
from anabranch.models.rbm import RBM
from anabranch.objectives.base import FlatObjective, check_width, number
from anabranch.objectives.factors import SufficientFactors
from anabranch.types import Batch

SLIDING = 0.01
_WATCHED = 16  # examples of a batch whose reconstruction is the loss: all would cost a fifth more


class MaximumLikelihood(FlatObjective[Gibbs]):
    """CD-k; or with `chains`, PCD-k at so many `temperatures`. The rest is as of `ContrastiveDivergence`."""

    def __init__(
        self,
        rbm: RBM,
        *,
        k: int = 1,
        chains: int = 0,
        temperatures: int = 1,
        centred: bool = False,
        weight_cost: float = 0.0,
    ) -> None:
        ways = None if in_force() == PLAIN else Ways.named(in_force(), rbm.weight.dtype)
        super().__init__(rbm, Gibbs(rbm, ways=ways))
        self._rbm, self._k, self._centred, self._weight_cost = rbm, k, centred, weight_cost
        self._parts = views(self._gradient, list(rbm.parameters()))
        self._chains = rbm.weight.new_zeros(temperatures, chains, rbm.hidden)
        self._mu, self._lambda = torch.zeros_like(rbm.visible_bias), torch.full_like(rbm.hidden_bias, 0.5)
        self._sliding = rbm.weight.new_ones(1)  # of μ

    def state(self) -> dict[str, Tensor]:
        """The offsets, and the hidden states of the chains [temperatures · chains, hidden], if there are any."""
        offsets = {"visible offsets": self._mu, "hidden offsets": self._lambda, "sliding": self._sliding}
        return offsets | ({"chains": self._chains.flatten(0, 1)} if self._chains.numel() else {})

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """The squared reconstruction error of some examples, and the negative of the gradient [P]."""
        return self.gradient_and_factors(batch)[:2]

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`, with the units of both phases."""
        rbm, gibbs = self._rbm, self._noise
        check_width(batch, rbm.visible)
        v_plus = batch.x.to(rbm.weight.dtype)
        states = gibbs.binary(h_plus := gibbs.activation(v_plus))
        loss = (v_plus[:_WATCHED] - rbm.visible_mean(states[:_WATCHED])).square_().sum(1).mean()
        self._mu.lerp_(v_plus.mean(0), self._sliding)
        self._lambda.lerp_(h_plus.mean(0), SLIDING)
        self._sliding.fill_(SLIDING)
        if len(self._chains) > 1:
            gibbs.base = rbm.field_for(self._mu)
        for _ in range(self._k):
            v_minus, h_minus = gibbs.tempered(self._chains if self._chains.numel() else states[None])
        v, h = torch.cat([v_minus, v_plus]), torch.cat([h_minus, h_plus])
        signs = torch.cat([v.new_full([len(v_minus)], 1 / len(v_minus)), v.new_full([len(batch)], -1 / len(batch))])
        self._differentiate(v, h, signs)
        return number(loss), self._gradient, [SufficientFactors(0, h, v, 1.0, self._weight_cost)]

    def _differentiate(self, v: Tensor, h: Tensor, signs: Tensor) -> None:
        """From the units of both phases, each row with its weight in ⟨·⟩⁻ - ⟨·⟩⁺; they become the factors of ∇W."""
        rbm, (g_weight, g_visible, g_hidden, *g_variance) = self._rbm, self._parts
        g_visible.copy_(signs @ v)
        g_hidden.copy_(signs @ h)
        for g in g_variance:
            g.copy_(signs @ (v - rbm.visible_bias).square_() * rbm.log_variance.exp() / (2 * rbm.variance.square()))
        if self._centred:
            v -= self._mu
            h -= self._lambda
        h *= signs[:, None]
        if ways := self._noise.ways:
            ways.across(h.t(), v, g_weight.copy_(rbm.weight), self._weight_cost)
        else:
            torch.addmm(rbm.weight, h.t(), v, beta=self._weight_cost, out=g_weight)
        if self._centred:
            g_visible -= rbm.variance * (self._lambda @ g_weight)
            g_hidden -= g_weight @ self._mu


@torch.no_grad()
def start_at(rbm: RBM, mean: Tensor, *, centred: bool) -> None:
    """Give the visible units the data's `mean` [visible] by their biases (Hinton's guide, section 8)."""
    field = rbm.field_for(mean)
    if centred:  # those biases are the centred machine's, at μ = mean and λ = 1/2
        field = field - rbm.weight.sum(0) / 2
        rbm.hidden_bias.copy_(-rbm.weight @ mean)
    rbm.visible_bias.copy_(field * rbm.variance)
