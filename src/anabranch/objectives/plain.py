"""Reference implementations of contrastive divergence and the denoising autoencoder in plain torch operations.

The fast CPU implementations are tested against these. With the same seed, both draw the same random numbers, so their
gradients agree up to rounding. The reference implementations are also used on devices other than the CPU, which have no
fused kernels. There they draw their random numbers on the device.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.models.flat import split_into_views
from anabranch.models.rbm import RBM
from anabranch.objectives.base import FlatObjective, Precision, loss_to_scalar
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.numerics import BinarySampler, KernelSampler
from anabranch.types import Batch


class PlainContrastiveDivergence(FlatObjective[BinarySampler]):
    """Contrastive divergence for an RBM in plain torch operations, on any device.

    It takes the arguments of `ContrastiveDivergence`, and `noise`, the sampler of binary states. The default sampler
    draws the same random numbers as `ContrastiveDivergence`.
    """

    def __init__(
        self,
        rbm: RBM,
        *,
        k: int = 1,
        chains: int = 0,
        sampled: bool = False,
        track_reconstruction: bool = True,
        weight_cost: float = 0.0,
        precision: Precision = "float32",
        seed: int = 0,
        noise: BinarySampler | None = None,
    ) -> None:
        super().__init__(rbm, noise or KernelSampler(seed))
        self._rbm, self._k, self._weight_cost = rbm, k, weight_cost
        self._sampled, self._watched = sampled, track_reconstruction or not chains
        self._products = torch.bfloat16 if precision == "bf16-mixed" else rbm.weight.dtype
        self._g_weight, self._g_visible, self._g_hidden = split_into_views(self._gradient, list(rbm.parameters()))
        self._chains = rbm.weight.new_zeros(chains, len(rbm.weight))

    def state(self) -> dict[str, Tensor]:
        """Return the hidden states of any persistent Gibbs chains, with shape [chains, hidden]."""
        return {"chains": self._chains} if len(self._chains) else {}

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the loss and the gradient of shape [P], which is the negative of the contrastive divergence update."""
        rbm, n = self._rbm, len(batch)
        weight = rbm.weight.to(self._products)
        v_plus = batch.x.to(rbm.weight.dtype)
        h_plus = self._up(v_plus, weight)
        reconstruction = self._down(self._noise.sample(h_plus, rbm.place), weight) if self._watched else v_plus
        if len(self._chains):
            v_minus, h_minus = self._persistent_phase(weight)
        else:
            v_minus, h_minus = self._negative_phase(self._maybe_sample(reconstruction), weight)
        m = len(v_minus)
        self._correlate(h_plus, v_plus, h_minus, v_minus)
        self._g_weight.add_(rbm.weight, alpha=self._weight_cost)
        torch.sub(v_minus.sum(0).div_(m), v_plus.sum(0).div_(n), out=self._g_visible)
        torch.sub(h_minus.sum(0).div_(m), h_plus.sum(0).div_(n), out=self._g_hidden)
        if self._watched:
            return loss_to_scalar((v_plus - reconstruction).square_().sum()) / n, self._gradient
        return loss_to_scalar(self._g_visible.square().sum() + self._g_hidden.square().sum()), self._gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient, and the hidden and visible matrices whose product is the weight gradient."""
        loss, gradient = self.gradient(batch)
        h, v, scale = self._correlated
        return loss, gradient, [SufficientFactors(0, h, v, scale, self._weight_cost)]

    def _negative_phase(self, v: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
        h = self._up(v, weight)
        for _ in range(self._k - 1):
            v = self._maybe_sample(self._down(self._noise.sample(h, self._rbm.place), weight))
            h = self._up(v, weight)
        return v, h

    def _persistent_phase(self, weight: Tensor) -> tuple[Tensor, Tensor]:
        for _ in range(self._k):
            v = self._maybe_sample(self._down(self._chains, weight))
            h = self._up(v, weight)
            self._chains.copy_(self._noise.sample(h, self._rbm.place))
        return v, h

    def _maybe_sample(self, v: Tensor) -> Tensor:
        return self._noise.sample(v) if self._sampled else v

    def _correlate(self, h_plus: Tensor, v_plus: Tensor, h_minus: Tensor, v_minus: Tensor) -> None:
        """Compute the contrastive divergence weight gradient: negative-phase minus positive-phase correlations.

        The difference ⟨h v⟩⁻ - ⟨h v⟩⁺ is computed in one matmul, so that bfloat16 rounds only the result.
        """
        m, n = len(h_minus), len(h_plus)
        # Scale by integers, because bfloat16 would round 1/m and 1/n differently.
        h = torch.cat([h_minus * n, h_plus * -m]).to(self._products)
        v = torch.cat([v_minus, v_plus]).to(self._products)
        self._g_weight.copy_(h.t() @ v).div_(m * n)
        self._correlated = h, v, 1 / (m * n)

    def _up(self, v: Tensor, weight: Tensor) -> Tensor:
        return torch.sigmoid_(self._activation(v, weight.t(), self._rbm.hidden_bias))

    def _down(self, h: Tensor, weight: Tensor) -> Tensor:
        visible_input = self._rbm.reduce_visible_input((h.to(weight.dtype) @ weight).to(h.dtype))
        activation = visible_input.add_(self._rbm.visible_bias)
        return activation.sigmoid_() if self._rbm.units == "bernoulli" else activation

    def _activation(self, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        if weight.dtype == bias.dtype:
            return torch.addmm(bias, x, weight)
        return (x.to(weight.dtype) @ weight).to(bias.dtype).add_(bias)


class PlainDenoisingAutoencoder(FlatObjective[BinarySampler]):
    """Denoising autoencoder objective in plain torch operations, on any device. `noise` samples the corruption mask."""

    def __init__(
        self,
        rbm: RBM,
        noise: BinarySampler,
        *,
        corruption: float = 0.3,
        weight_cost: float = 0.0,
        precision: Precision = "float32",
    ) -> None:
        super().__init__(rbm, noise)
        self._rbm, self._keep, self._weight_cost = rbm, 1 - corruption, weight_cost
        self._products = torch.bfloat16 if precision == "bf16-mixed" else rbm.weight.dtype
        self._g_weight, self._g_visible, self._g_hidden = split_into_views(self._gradient, list(rbm.parameters()))

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over the batch and its flat gradient of shape [P].

        The L2 penalty is included in the gradient but not in the loss.
        """
        rbm, n = self._rbm, len(batch)
        x, w = batch.x.to(rbm.weight.dtype), rbm.weight
        corrupted = x * self._noise.sample(torch.full_like(x, self._keep))
        h = torch.sigmoid(self._matmul(corrupted, w.t()) + rbm.hidden_bias)
        y = rbm.reduce_visible_input(self._matmul(h, w)) + rbm.visible_bias
        if rbm.units == "bernoulli":
            z, loss = torch.sigmoid(y), F.binary_cross_entropy_with_logits(y, x, reduction="sum")
        else:
            z, loss = y, (y - x).square_().sum() / 2
        delta_z = (z - x) / n
        delta_h = self._matmul(delta_z, w.t()) * h * (1 - h)
        self._g_weight.copy_(self._matmul(h.t(), delta_z)).add_(self._matmul(delta_h.t(), corrupted))
        self._g_weight.add_(w, alpha=self._weight_cost)
        torch.sum(delta_z, 0, out=self._g_visible)
        torch.sum(delta_h, 0, out=self._g_hidden)
        return loss_to_scalar(loss) / n, self._gradient

    def _matmul(self, left: Tensor, right: Tensor) -> Tensor:
        return (left.to(self._products) @ right.to(self._products)).to(left.dtype)
