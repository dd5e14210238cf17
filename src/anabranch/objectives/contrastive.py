"""Fast CPU implementation of contrastive divergence (Hinton 2002) and its persistent variant (Tieleman 2008).

It follows the code of Hinton & Salakhutdinov 2006, which De Filippo De Grazia et al. ported. Binary samples of the
hidden units drive the reconstruction. The reconstruction itself and the last hidden activations are probabilities.
For each weight,

    Δw_ij ∝ ⟨v_i h_j⟩⁺ - ⟨v_i h_j⟩⁻ - weight_cost · w_ij

and the gradient is the negative of this update. The weight cost does not apply to the biases.

The training loop allocates no memory. Both phases are stacked in one tensor, with the hidden activations scaled as
`h` = [h⁻/m; -h⁺/n] for m chains and n examples. One matmul then gives the difference of the two statistics, so bfloat16
rounds the difference and not its terms. All work between the matmuls runs in fused kernels. `plain.py` has the
unoptimized reference implementation.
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
    """Contrastive divergence (CD-k) or persistent contrastive divergence (PCD-k) for an RBM on the CPU.

    The reported loss is the squared reconstruction error per example, summed over the visible units. For PCD without
    `track_reconstruction`, it is the squared distance between the mean activations of the two phases, over all units.

    Args:
        rbm: RBM whose parameters are trained in place.
        k: Number of full Gibbs steps in the negative phase.
        chains: Number of persistent chains. With 0, the chains start at the data (plain CD).
        sampled: Whether to sample the visible units in the negative phase instead of using their probabilities.
            Persistent chains need this to follow the model's distribution (Tieleman 2008).
        track_reconstruction: Whether PCD reconstructs the examples to report the error, which costs one of its six
            matmuls. Plain CD always reconstructs them.
        weight_cost: Coefficient of the L2 penalty on the weight matrix.
        precision: "bf16-mixed" runs matmuls in bfloat16 and keeps weights, biases, sums and updates in float32.
        seed: Seed of the sampling noise until the first `start_epoch`.

    Raises:
        UsageError: `k`, `chains` or `weight_cost` is out of range, or the type of visible units is not supported.
            Training raises it for a batch with the wrong number of features.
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
    ) -> None:
        check_settings(k, chains, weight_cost)
        check_sampled(rbm, sampled=sampled)
        super().__init__(rbm, weight_cost=weight_cost, precision=precision, seed=seed)
        self._k, self._sampled, self._watched = k, sampled, track_reconstruction or not chains
        self._unused = np.zeros_like(self._b)
        self._unused_visible, self._no_bias = np.zeros_like(self._a), np.zeros_like(self._a)
        self._chains = Memory(torch.zeros(chains, len(rbm.weight), dtype=self._layer.w.dtype))
        self._spaces: dict[int, _Workspace] = {}

    def state(self) -> dict[str, Tensor]:
        """Return the hidden states of any persistent Gibbs chains, with shape [chains, hidden]."""
        return {"chains": self._chains.tensor} if len(self._chains.tensor) else {}

    def _factors(self, batch: Batch, *, again: bool = False) -> tuple[float, "_Workspace"]:
        """Run contrastive divergence on `batch`, and return the loss and the activations that form the gradient.

        The bias gradients are written in place. The workspace holds the factors of the weight gradient.
        """
        n, layer = len(batch), self._layer
        space = self._spaces.get(n) or self._new_workspace(n)
        check_width(batch, layer.w.shape[1])
        layer.refresh(unchanged=again)
        space.v_plus.tensor.copy_(batch.x)
        squares = self._positive_phase(space) if self._watched else 0.0
        if len(self._chains.tensor):
            self._persistent_phase(space)
        else:
            self._negative_phase(space)
        if space.scale != 1:
            self._g_b *= space.scale
        return squares / n if self._watched else self._phase_distance(), space

    def _positive_phase(self, space: "_Workspace") -> float:
        """Run the positive phase, reconstruct the batch from sampled hidden states, and return the squared error."""
        v, h, states, reconstruction = space.v_plus, space.h_plus, space.states, space.reconstruction
        self._layer.up(v.tensor, h.tensor)
        sample_hidden(h.array, self._b, self._hidden_noise, space.plus, states.array, self._g_b)
        if self._sampled and not len(self._chains.tensor):
            self._update_visible(states, space)
            mean, unused = space.mean.array, self._unused_visible  # Measure the error on probabilities, not samples.
            return reconstruct(mean, self._no_bias, True, v.array, space.one_over_n, unused)
        self._down(states.tensor, reconstruction.tensor)
        return reconstruct(reconstruction.array, self._a, self._linear, v.array, space.one_over_n, self._g_a)

    def _phase_distance(self) -> float:
        biases = self._layer.gradient.biases
        with np.errstate(all="ignore"):  # Divergence is reported separately.
            return float(biases @ biases)

    def _negative_phase(self, space: "_Workspace") -> None:
        """Run the negative phase of CD-k: continue the Gibbs chain from the first reconstruction to `k` steps."""
        v, h, states = space.v_minus, space.h_minus, space.states
        for _ in range(self._k - 1):
            self._layer.up(v.tensor, h.tensor)
            sample_hidden(h.array, self._b, self._hidden_noise, space.minus, states.array, self._unused)
            self._update_visible(states, space)
        self._layer.up(v.tensor, h.tensor)
        hidden_mean(h.array, self._b, space.minus, self._g_b)
        if self._k > 1 or self._sampled:
            self._write_visible_bias_gradient(space)

    def _persistent_phase(self, space: "_Workspace") -> None:
        v, h, chains = space.v_minus, space.h_minus, self._chains
        for _ in range(self._k - 1):
            self._update_visible(chains, space)
            self._layer.up(v.tensor, h.tensor)
            sample_hidden(h.array, self._b, self._hidden_noise, space.minus, chains.array, self._unused)
        self._update_visible(chains, space)
        if self._watched:
            self._layer.up(v.tensor, h.tensor)
        else:  # One matmul computes the hidden units of both phases.
            self._layer.up(space.v, space.h)
            hidden_mean(space.h_plus.array, self._b, space.plus, self._g_b)
        sample_hidden(h.array, self._b, self._hidden_noise, space.minus, chains.array, self._g_b)
        self._write_visible_bias_gradient(space)

    def _update_visible(self, hidden: Memory, space: "_Workspace") -> None:
        """Compute the negative phase's visible probabilities or samples from the `hidden` states."""
        mean = space.mean
        self._down(hidden.tensor, mean.tensor)
        if self._sampled:
            states, unused, scale = space.v_minus.array, self._unused_visible, self._layer.number(1)
            sample_hidden(mean.array, self._a, self._noise.state, scale, states, unused)
        else:
            visible_mean(mean.array, self._a, self._linear)

    def _write_visible_bias_gradient(self, space: "_Workspace") -> None:
        """Compute the visible bias gradient: the mean of the Gibbs chain's final visible states minus the data mean."""
        mean_difference(space.v_minus.array, space.v_plus.array, self._g_a)

    def _new_workspace(self, n: int) -> "_Workspace":
        hidden, visible = self._layer.w.shape
        chains, reconstructs, sampled = len(self._chains.tensor), self._watched, self._sampled
        space = _Workspace(n, chains, visible, hidden, self._layer, reconstructs=reconstructs, sampled=sampled)
        self._spaces[n] = space
        return space


class _Workspace:
    """Preallocated buffers for both phases of one contrastive divergence step.

    The positive phase has `n` rows. The negative phase has `chains` rows, or `n` without persistent chains.
    """

    def __init__(
        self, n: int, chains: int, visible: int, hidden: int, layer: Layer, *, reconstructs: bool, sampled: bool
    ) -> None:
        m, dtype, number = chains or n, layer.w.dtype, layer.number
        self.v, self.h = torch.zeros(m + n, visible, dtype=dtype), torch.zeros(m + n, hidden, dtype=dtype)
        self.h_t = self.h.t()
        self.v_minus, self.v_plus = Memory(self.v[:m]), Memory(self.v[m:])
        self.h_minus, self.h_plus = Memory(self.h[:m]), Memory(self.h[m:])
        # `mean` holds the negative phase's visible probabilities before sampling, `reconstruction` those of the data.
        self.mean = Memory(torch.zeros(m, visible, dtype=dtype)) if sampled else self.v_minus
        reconstruction_rows = n if reconstructs else 0
        self.reconstruction = Memory(torch.zeros(reconstruction_rows, visible, dtype=dtype)) if chains else self.mean
        self.states = Memory(torch.zeros(reconstruction_rows, hidden, dtype=dtype))
        # `plus` and `minus` scale the hidden activations of the two phases. `scale` is applied after the matmul.
        plus, minus, self.scale = -1 / n, 1 / m, 1.0
        if dtype == torch.bfloat16 and m != n:
            # Rounding 1/n and 1/m separately would leave a spurious difference between the phases. Integers up to 256
            # are exact in bfloat16.
            divisor = math.gcd(m, n)
            plus, minus, self.scale = -m / divisor, n / divisor, divisor / (m * n)
        self.plus, self.minus, self.one_over_n = number(plus), number(minus), number(1 / n)


def check_settings(k: int, chains: int, weight_cost: float) -> None:
    """Raise a `UsageError` if a contrastive divergence setting is out of range."""
    if k < 1:
        raise UsageError(f"Contrastive divergence needs at least one Gibbs step, but got {k}.")
    if chains < 0:
        raise UsageError(f"The number of persistent chains must be 0 or more, but got {chains}.")
    check_weight_cost(weight_cost)


def check_sampled(rbm: RBM, *, sampled: bool) -> None:
    """Raise a `UsageError` if sampling is requested for visible units that are not Bernoulli units."""
    if sampled and rbm.units != "bernoulli":
        raise UsageError(
            f"Sampling the visible units requires Bernoulli units, but got {rbm.units!r}. "
            "Disable sampling of the visible units, so that their mean values are used instead."
        )
