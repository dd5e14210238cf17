"""Fast CPU implementation of denoising autoencoders (Vincent, Larochelle, Bengio & Manzagol 2008, section 2.3).

Let x̃ be the example x with some values set to 0. With tied weights,

    h = σ(W x̃ + b)        z = σ(Wᵀ h + a)        loss = -Σ (x log z + (1 - x) log(1 - z))

W, b and a have the same roles as in a restricted Boltzmann machine, so the autoencoder can replace one in a deep
network. Gaussian visible units use z = Wᵀ h + a and the loss Σ (x - z)² / 2. The mean gradient over n examples is

    δᶻ = (z - x) / n        δʰ = (W δᶻ) ∘ h ∘ (1 - h)        ∂/∂W = h δᶻᵀ + δʰ x̃ᵀ        ∂/∂b = Σ δʰ        ∂/∂a = Σ δᶻ

The two terms of ∂/∂W are computed in one matmul, like the two phases in `contrastive.py`.

Deviations from the paper: values are zeroed independently with equal probability, not in a fixed number; the squared
error is halved; and an L2 penalty is optional.
"""

import torch

from anabranch.errors import UsageError, flag
from anabranch.kernels import Memory, corrupt, sigmoid_backward, sigmoid_forward, visible_delta
from anabranch.models.rbm import RBM
from anabranch.objectives.base import Precision, check_width
from anabranch.objectives.layer import RBMObjective
from anabranch.types import Batch


class DenoisingAutoencoder(RBMObjective):
    """Objective that trains one layer as a denoising autoencoder, with fused CPU kernels.

    The loss is the error of reconstructing corrupted examples, summed over the visible units.

    Args:
        rbm: RBM whose parameters serve as the autoencoder's tied weights and biases. They are trained in place.
        corruption: Probability of setting each input value to 0. A probability of 0 gives a plain autoencoder.
        weight_cost: Coefficient of the L2 penalty on the weight matrix.
        precision: "bf16-mixed" runs matmuls in bfloat16 and keeps weights, biases, sums and updates in float32.
        seed: Seed of the corruption noise until the first `start_epoch`.

    Raises:
        UsageError: `corruption` is not in [0, 1), or `weight_cost` is negative or not finite. Training raises it for
            a batch with the wrong number of features.
    """

    def __init__(
        self,
        rbm: RBM,
        *,
        corruption: float = 0.3,
        weight_cost: float = 0.0,
        precision: Precision = "float32",
        seed: int = 0,
    ) -> None:
        check_corruption(corruption)
        super().__init__(rbm, weight_cost=weight_cost, precision=precision, seed=seed)
        self._keep, self._one = self._layer.number(1 - corruption), self._layer.number(1)
        self._spaces: dict[int, _Workspace] = {}

    def _factors(self, batch: Batch, *, again: bool = False) -> tuple[float, "_Workspace"]:
        """Backpropagate on `batch`, and return the loss and two matrices whose product is the weight gradient.

        The bias gradients are written in place. The workspace holds the factors of the weight gradient.
        """
        n, layer = len(batch), self._layer
        space = self._spaces.get(n) or self._new_workspace(n)
        check_width(batch, layer.w.shape[1])
        layer.refresh(unchanged=again)
        x, corrupted, h, delta_z, delta_h = space.x, space.corrupted, space.hidden, space.delta_z, space.delta_h
        x.tensor.copy_(batch.x)
        corrupt(x.array, self._noise.state, self._keep, corrupted.array)
        layer.up(corrupted.tensor, h.tensor)
        sigmoid_forward(h.array, self._b, self._noise.state, self._one)
        self._down(h.tensor, delta_z.tensor)
        loss = visible_delta(delta_z.array, self._a, self._linear, x.array, layer.number(1 / n), self._g_a)
        layer.up(delta_z.tensor, delta_h.tensor)
        sigmoid_backward(delta_h.array, h.array, self._one, self._g_b)
        return loss / n, space

    def _new_workspace(self, n: int) -> "_Workspace":
        self._spaces[n] = _Workspace(n, self._layer.w.shape, self._layer.w.dtype)
        return self._spaces[n]


class _Workspace:
    """Preallocated buffers for a batch of `n` examples.

    The factors of the weight gradient are stacked in `h` and `v`, so that one matmul computes it.
    """

    def __init__(self, n: int, shape: torch.Size, dtype: torch.dtype) -> None:
        hidden, visible = shape
        self.v, self.h = torch.zeros(2 * n, visible, dtype=dtype), torch.zeros(2 * n, hidden, dtype=dtype)
        self.h_t, self.scale = self.h.t(), 1.0
        self.delta_z, self.corrupted = Memory(self.v[:n]), Memory(self.v[n:])
        self.hidden, self.delta_h = Memory(self.h[:n]), Memory(self.h[n:])
        self.x = Memory(torch.zeros(n, visible, dtype=dtype))


def check_corruption(corruption: float) -> None:
    """Raise a `UsageError` unless the corruption probability is in [0, 1)."""
    if not 0 <= corruption < 1:
        raise UsageError(f"{flag('corruption')} must be a probability in [0, 1), but got {corruption}. Try 0.3.")
