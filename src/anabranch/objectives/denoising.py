"""Denoising autoencoders (Vincent, Larochelle, Bengio & Manzagol 2008, section 2.3), fast.

With an example x and x̃, which is x with some of its values set to 0, and tied weights,

    h = σ(W x̃ + b)        z = σ(Wᵀ h + a)        loss = -Σ (x log z + (1 - x) log(1 - z))

so W, b and a are those of a restricted Boltzmann machine, whose place it takes in a deep network. Gaussian visible
units have z = Wᵀ h + a and half the squared error, Σ (x - z)² / 2. With the mean over n examples the gradient is

    δᶻ = (z - x) / n        δʰ = (W δᶻ) ∘ h ∘ (1 - h)        ∂/∂W = h δᶻᵀ + δʰ x̃ᵀ        ∂/∂b = Σ δʰ        ∂/∂a = Σ δᶻ

The two terms of ∂/∂W are one product, as the two phases are in `contrastive.py`.

Deviations: each value is set to 0 with the same probability, where the paper chooses a fixed number of them; the
squared error is halved; and there may be a weight cost.
"""

import torch

from anabranch.errors import UsageError, flag
from anabranch.kernels import Memory, activate, corrupt, delta, visible_delta
from anabranch.models.rbm import RBM
from anabranch.objectives.base import Precision, check_width
from anabranch.objectives.layer import RBMObjective
from anabranch.types import Batch


class DenoisingAutoencoder(RBMObjective):
    """The loss of reconstructing examples from corrupted ones, summed over the visible units.

    Args:
        rbm: its parameters are those of the autoencoder, and trained in place.
        corruption: probability with which a value of an example is set to 0; with 0 it is a plain autoencoder.
        weight_cost: the L2 penalty's factor on the weights.
        precision: bf16-mixed multiplies matrices in bfloat16; weights, biases, sums and updates stay in float32.
        seed: of the noise until the first `start_epoch`.

    Raises:
        UsageError: as `check_corruption` and `check_weight_cost`; later, for a batch of another width.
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
        """All activities and δ, and the gradient of the biases; the loss."""
        n, layer = len(batch), self._layer
        space = self._spaces.get(n) or self._new_space(n)
        check_width(batch, layer.w.shape[1])
        layer.refresh(unchanged=again)
        x, corrupted, h, delta_z, delta_h = space.x, space.corrupted, space.hidden, space.delta_z, space.delta_h
        x.tensor.copy_(batch.x)
        corrupt(x.array, self._noise.state, self._keep, corrupted.array)
        layer.up(corrupted.tensor, h.tensor)
        activate(h.array, self._b, self._noise.state, self._one)
        self._down(h.tensor, delta_z.tensor)
        loss = visible_delta(delta_z.array, self._a, self._linear, x.array, layer.number(1 / n), self._g_a)
        layer.up(delta_z.tensor, delta_h.tensor)
        delta(delta_h.array, h.array, self._one, self._g_b)
        return loss / n, space

    def _new_space(self, n: int) -> "_Workspace":
        self._spaces[n] = _Workspace(n, self._layer.w.shape, self._layer.w.dtype)
        return self._spaces[n]


class _Workspace:
    """Memory for a step of `n` examples; what goes into the weights' gradient lies in two tensors, for one product."""

    def __init__(self, n: int, shape: torch.Size, dtype: torch.dtype) -> None:
        hidden, visible = shape
        self.v, self.h = torch.zeros(2 * n, visible, dtype=dtype), torch.zeros(2 * n, hidden, dtype=dtype)
        self.h_t, self.scale = self.h.t(), 1.0
        self.delta_z, self.corrupted = Memory(self.v[:n]), Memory(self.v[n:])
        self.hidden, self.delta_h = Memory(self.h[:n]), Memory(self.h[n:])
        self.x = Memory(torch.zeros(n, visible, dtype=dtype))


def check_corruption(corruption: float) -> None:
    """Refuse what is no probability, or leaves nothing of an example."""
    if not 0 <= corruption < 1:
        raise UsageError(f"{flag('corruption')} is a probability in [0, 1), not {corruption}: try 0.3.")
