"""Contrastive divergence (Hinton 2002) and its persistent form (Tieleman 2008), at the speed of its matrix products.

Follows the code behind Hinton & Salakhutdinov 2006, that De Filippo De Grazia et al. ported: binary samples of the
hidden units drive the reconstruction, the reconstruction itself and the last hidden activities are probabilities. Per
weight

    Δw_ij ∝ ⟨v_i h_j⟩⁺ - ⟨v_i h_j⟩⁻ - weight_cost · w_ij

so the gradient to descend is the negative of that. The weight cost leaves the biases alone.

Nothing is allocated in the loop. Both phases lie in one tensor, with the positive hidden activities negated and the
means over the patterns taken by the units (`h` = h⁻/m over -h⁺/n), so that one product over both gives the difference
of the statistics, and bfloat16 rounds the difference, not its terms. Whatever stands between the products is a fused
kernel. `plain.py` has the same without any of this.
"""

import math

import numpy as np
import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.kernels import (
    Memory,
    hidden_mean,
    mean_difference,
    reconstruct,
    sample_hidden,
    visible_mean,
)
from anabranch.models.rbm import RBM
from anabranch.objectives.base import Precision, check_width
from anabranch.objectives.layer import Layer, RBMObjective, check_weight_cost
from anabranch.types import Batch


class ContrastiveDivergence(RBMObjective):
    """CD-k, or PCD-k with `chains` persistent chains, for one RBM in this machine's memory.

    The loss is the squared reconstruction error per pattern, summed over the visible units; or, where that is not
    `watched`, the squared distance of the two phases' mean activities, summed over all units.

    Args:
        rbm: its parameters are trained in place.
        k: full Gibbs steps in the negative phase.
        chains: number of persistent chains; 0 starts the chain at the data instead (plain CD).
        sampled: whether the visible units of the negative phase are drawn, too, as persistent chains want it that
            follow the model's own distribution (Tieleman 2008); else they are probabilities.
        watched: whether the patterns are reconstructed. Plain CD does so in any case; persistent chains do it for the
            loss alone, with one product of six, and may leave it.
        weight_cost: the L2 penalty's factor on the weights.
        precision: bf16-mixed multiplies matrices in bfloat16; weights, biases, sums and updates stay in float32.
        seed: of the noise until the first `start_epoch`.

    Raises:
        UsageError: as `check_settings`; later, for a batch of another width.
    """

    def __init__(
        self,
        rbm: RBM,
        *,
        k: int = 1,
        chains: int = 0,
        sampled: bool = False,
        watched: bool = True,
        weight_cost: float = 0.0,
        precision: Precision = "float32",
        seed: int = 0,
    ) -> None:
        check_settings(k, chains, weight_cost)
        check_sampled(rbm, sampled=sampled)
        super().__init__(rbm, weight_cost=weight_cost, precision=precision, seed=seed)
        self._k, self._sampled, self._watched = k, sampled, watched or not chains
        self._unused = np.zeros_like(self._b)
        self._unused_visible, self._no_bias = np.zeros_like(self._a), np.zeros_like(self._a)
        self._chains = Memory(torch.zeros(chains, len(rbm.weight), dtype=self._layer.w.dtype))
        self._spaces: dict[int, _Workspace] = {}

    def state(self) -> dict[str, Tensor]:
        """The hidden states of the persistent chains [chains, hidden], if there are any."""
        return {"chains": self._chains.tensor} if len(self._chains.tensor) else {}

    def _factors(self, batch: Batch, *, again: bool = False) -> tuple[float, "_Workspace"]:
        """Both phases in a workspace, and the gradient of the biases; the loss."""
        n, layer = len(batch), self._layer
        space = self._spaces.get(n) or self._new_space(n)
        check_width(batch, layer.w.shape[1])
        layer.refresh(unchanged=again)
        space.v_plus.tensor.copy_(batch.x)
        squares = self._reconstruction(space) if self._watched else 0.0
        if len(self._chains.tensor):
            self._persistent_phase(space)
        else:
            self._negative_phase(space)
        if space.scale != 1:
            self._g_b *= space.scale
        return squares / n if self._watched else self._distance(), space

    def _reconstruction(self, space: "_Workspace") -> float:
        """The positive phase, and what its sampled states make of the patterns; the squared error of that."""
        v, h, states, reconstruction = space.v_plus, space.h_plus, space.states, space.reconstruction
        self._layer.up(v.tensor, h.tensor)
        sample_hidden(h.array, self._b, self._hidden_noise, space.plus, states.array, self._g_b)
        if self._sampled and not len(self._chains.tensor):
            self._visible_of(states, space)
            mean, unused = space.mean.array, self._unused_visible  # the error is that of the probabilities
            return reconstruct(mean, self._no_bias, True, v.array, space.one_over_n, unused)
        self._down(states.tensor, reconstruction.tensor)
        return reconstruct(reconstruction.array, self._a, self._linear, v.array, space.one_over_n, self._g_a)

    def _distance(self) -> float:
        biases = self._layer.gradient.biases
        with np.errstate(all="ignore"):  # what diverges has its own message
            return float(biases @ biases)

    def _negative_phase(self, space: "_Workspace") -> None:
        """From the first reconstruction to the end of the chain, which is the same memory."""
        v, h, states = space.v_minus, space.h_minus, space.states
        for _ in range(self._k - 1):
            self._layer.up(v.tensor, h.tensor)
            sample_hidden(h.array, self._b, self._hidden_noise, space.minus, states.array, self._unused)
            self._visible_of(states, space)
        self._layer.up(v.tensor, h.tensor)
        hidden_mean(h.array, self._b, space.minus, self._g_b)
        if self._k > 1 or self._sampled:
            self._visible_bias(space)

    def _persistent_phase(self, space: "_Workspace") -> None:
        v, h, chains = space.v_minus, space.h_minus, self._chains
        for _ in range(self._k - 1):
            self._visible_of(chains, space)
            self._layer.up(v.tensor, h.tensor)
            sample_hidden(h.array, self._b, self._hidden_noise, space.minus, chains.array, self._unused)
        self._visible_of(chains, space)
        if self._watched:
            self._layer.up(v.tensor, h.tensor)
        else:  # one product for the hidden units of both phases
            self._layer.up(space.v, space.h)
            hidden_mean(space.h_plus.array, self._b, space.plus, self._g_b)
        sample_hidden(h.array, self._b, self._hidden_noise, space.minus, chains.array, self._g_b)
        self._visible_bias(space)

    def _visible_of(self, hidden: Memory, space: "_Workspace") -> None:
        """The visible units of the negative phase, from `hidden` states."""
        mean = space.mean
        self._down(hidden.tensor, mean.tensor)
        if self._sampled:
            states, unused, one = space.v_minus.array, self._unused_visible, self._layer.number(1)
            sample_hidden(mean.array, self._a, self._noise.state, one, states, unused)
        else:
            visible_mean(mean.array, self._a, self._linear)

    def _visible_bias(self, space: "_Workspace") -> None:
        """⟨v⟩⁻ - ⟨v⟩⁺, where the chain's end is not the first reconstruction's probabilities."""
        mean_difference(space.v_minus.array, space.v_plus.array, self._g_a)

    def _new_space(self, n: int) -> "_Workspace":
        hidden, visible = self._layer.w.shape
        chains, watched, sampled = len(self._chains.tensor), self._watched, self._sampled
        space = _Workspace(n, chains, visible, hidden, self._layer, watched=watched, sampled=sampled)
        self._spaces[n] = space
        return space


class _Workspace:
    """Memory for the two phases of a step: `n` patterns, and as many ends of chains, or `chains` if there are any."""

    def __init__(
        self, n: int, chains: int, visible: int, hidden: int, layer: Layer, *, watched: bool, sampled: bool
    ) -> None:
        m, dtype, number = chains or n, layer.w.dtype, layer.number
        self.v, self.h = torch.zeros(m + n, visible, dtype=dtype), torch.zeros(m + n, hidden, dtype=dtype)
        self.h_t = self.h.t()
        self.v_minus, self.v_plus = Memory(self.v[:m]), Memory(self.v[m:])
        self.h_minus, self.h_plus = Memory(self.h[:m]), Memory(self.h[m:])
        # Of the negative phase before its visible units are drawn, and of the patterns.
        self.mean = Memory(torch.zeros(m, visible, dtype=dtype)) if sampled else self.v_minus
        apart = n if watched else 0
        self.reconstruction = Memory(torch.zeros(apart, visible, dtype=dtype)) if chains else self.mean
        self.states = Memory(torch.zeros(apart, hidden, dtype=dtype))
        # How the hidden activities of the two phases are scaled, and their product then.
        plus, minus, self.scale = -1 / n, 1 / m, 1.0
        if dtype == torch.bfloat16 and m != n:
            # 1/n and 1/m would be rounded each on its own, which leaves a difference where there is none. Whole numbers
            # up to 256 are not rounded.
            divisor = math.gcd(m, n)
            plus, minus, self.scale = -m / divisor, n / divisor, divisor / (m * n)
        self.plus, self.minus, self.one_over_n = number(plus), number(minus), number(1 / n)


def check_settings(k: int, chains: int, weight_cost: float) -> None:
    """Refuse settings of contrastive divergence that mean nothing."""
    if k < 1:
        raise UsageError(f"contrastive divergence needs at least one Gibbs step, not {k}: use 1 or more.")
    if chains < 0:
        raise UsageError(f"there cannot be {chains} persistent chains: use 0 or more.")
    check_weight_cost(weight_cost)


def check_sampled(rbm: RBM, *, sampled: bool) -> None:
    """Refuse to draw Gaussian visible units, which have no binary states."""
    if sampled and rbm.units != "bernoulli":
        raise UsageError(f"visible units are drawn where they are binary, not {rbm.units}: take their means.")
