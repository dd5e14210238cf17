"""Log-likelihood gradient of an RBM with any type of visible units, with centering and parallel tempering.

Unlike in `contrastive.py`, the negative phase samples every unit, as the likelihood gradient requires.

Centering follows Melchior, Fischer & Wiskott 2016, "How to center deep Boltzmann machines", in its form for the
parameters of an uncentered RBM. The offsets μ and λ move 1% of the way to each batch's means of v and p(h | v). Then

    ∇W = ⟨(h - λ)(v - μ)ᵀ⟩⁺ - ⟨(h - λ)(v - μ)ᵀ⟩⁻        ∇a = ⟨v⟩⁺ - ⟨v⟩⁻ - ∇Wᵀλ        ∇b = ⟨h⟩⁺ - ⟨h⟩⁻ - ∇W μ

The model itself does not depend on the offsets, so workers with different offsets can average their weights.

Deviations from the paper: μ starts at the first batch's mean. With a learned variance, the gradient of `a` is scaled by
σ², which keeps it bounded. Potts weights are not centered within each group, as their gradient already has zero mean.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from anabranch.kernels.products import PLAIN, MatmulBackends, get_matmul_backend
from anabranch.models.flat import split_into_views
from anabranch.models.gibbs import Gibbs
from anabranch.models.rbm import RBM
from anabranch.objectives.base import FlatObjective, check_width, loss_to_scalar
from anabranch.objectives.factors import SufficientFactors
from anabranch.types import Batch

OFFSET_RATE = 0.01
_LOSS_EXAMPLES = 16  # The loss is measured on this number of examples. Reconstructing all would cost 20% more time.


class MaximumLikelihood(FlatObjective[Gibbs]):
    """Approximate maximum likelihood training of an RBM with any type of visible units, by CD-k or PCD-k.

    Args:
        rbm: RBM whose parameters are trained in place.
        k: Number of full Gibbs steps in the negative phase.
        chains: Number of persistent chains. With 0, the chains start at the data (plain CD).
        temperatures: Number of parallel tempering temperatures for each persistent chain.
        centred: Whether to use the centered gradient (Melchior, Fischer & Wiskott 2016).
        weight_cost: Coefficient of the L2 penalty on the weight matrix.
    """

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
        ways = None if get_matmul_backend() == PLAIN else MatmulBackends.named(get_matmul_backend(), rbm.weight.dtype)
        super().__init__(rbm, Gibbs(rbm, ways=ways))
        self._rbm, self._k, self._centred, self._weight_cost = rbm, k, centred, weight_cost
        self._parts = split_into_views(self._gradient, list(rbm.parameters()))
        self._chains = rbm.weight.new_zeros(temperatures, chains, rbm.hidden)
        self._mu, self._lambda = torch.zeros_like(rbm.visible_bias), torch.full_like(rbm.hidden_bias, 0.5)
        self._sliding = rbm.weight.new_ones(1)  # Update rate of μ. It is 1 for the first batch.

    def state(self) -> dict[str, Tensor]:
        """Return the state to checkpoint: the centering offsets and the hidden states of any persistent chains.

        The hidden states have shape [temperatures · chains, hidden].
        """
        offsets = {"visible offsets": self._mu, "hidden offsets": self._lambda, "sliding": self._sliding}
        return offsets | ({"chains": self._chains.flatten(0, 1)} if self._chains.numel() else {})

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return a loss for monitoring and the estimated flat gradient of the negative log-likelihood.

        The loss is the squared reconstruction error of a few examples.
        """
        return self.gradient_and_factors(batch)[:2]

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient, and the hidden and visible matrices whose product is the weight gradient."""
        rbm, gibbs = self._rbm, self._noise
        check_width(batch, rbm.visible)
        v_plus = batch.x.to(rbm.weight.dtype)
        states = gibbs.sample_binary(h_plus := gibbs.hidden_logits(v_plus))
        loss = (v_plus[:_LOSS_EXAMPLES] - rbm.visible_mean(states[:_LOSS_EXAMPLES])).square_().sum(1).mean()
        self._mu.lerp_(v_plus.mean(0), self._sliding)
        self._lambda.lerp_(h_plus.mean(0), OFFSET_RATE)
        self._sliding.fill_(OFFSET_RATE)
        if len(self._chains) > 1:
            gibbs.base = rbm.field_from_mean(self._mu)
        for _ in range(self._k):
            v_minus, h_minus = gibbs.run_tempering_step(self._chains if self._chains.numel() else states[None])
        v, h = torch.cat([v_minus, v_plus]), torch.cat([h_minus, h_plus])
        signs = torch.cat([v.new_full([len(v_minus)], 1 / len(v_minus)), v.new_full([len(batch)], -1 / len(batch))])
        self._differentiate(v, h, signs)
        return loss_to_scalar(loss), self._gradient, [SufficientFactors(0, h, v, 1.0, self._weight_cost)]

    def _differentiate(self, v: Tensor, h: Tensor, signs: Tensor) -> None:
        """Compute and store the RBM's gradient from the activations `v` and `h` of the positive and negative phases.

        `signs` holds each row's weight in ⟨·⟩⁻ - ⟨·⟩⁺. `v` and `h` are overwritten with the factors of ∇W.
        """
        rbm, (g_weight, g_visible, g_hidden, *g_variance) = self._rbm, self._parts
        g_visible.copy_(signs @ v)
        g_hidden.copy_(signs @ h)
        for g in g_variance:
            g.copy_(signs @ (v - rbm.visible_bias).square_() * rbm.log_variance.exp() / (2 * rbm.variance.square()))
            g.mul_(rbm.continuous)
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
def init_biases_from_mean(rbm: RBM, mean: Tensor, *, centred: bool) -> None:
    """Initialize the biases so that the visible units match the data's per-feature `mean` (Hinton 2010, section 8)."""
    field = rbm.field_from_mean(mean)
    if centred:  # Convert the biases of a centered RBM with μ = mean and λ = 1/2 to uncentered ones.
        field = field - rbm.weight.sum(0) / 2
        rbm.hidden_bias.copy_(-rbm.weight @ mean)
    rbm.visible_bias.copy_(field * rbm.variance)
