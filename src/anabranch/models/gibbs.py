"""Tempered Gibbs sampling of an RBM, for annealed importance sampling and parallel tempering.

The inverse temperature β interpolates between independent units and the RBM.

With the input ("field") η₀ of the independent visible units, the RBM's own visible bias field η, and the gain
U(v, h) = (η - η₀)·v + h·(b + Wv):

    p_β(v, h) ∝ p_0(v) exp(β U(v, h))          β = 0: independent units; β = 1: the RBM

Gaussian units keep their variance at every β. Scaling the whole energy would make the variance infinite at β = 0.
"""

from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.errors import UsageError
from anabranch.kernels import Noise, sample_hidden
from anabranch.kernels.products import MatmulBackends
from anabranch.models.rbm import RBM, bernoulli


class Gibbs:
    """Gibbs sampler for an RBM, with its own RNG state.

    Each step uses the current weights of the RBM. An inverse temperature β is a float or a tensor [rows, 1].

    Attributes:
        rbm: RBM to sample from.
        ways: Matmul implementations, or None to use torch's.
        base: Input η₀ [visible] to the visible units at β = 0. Initially the input when all hidden units are 0.5.
        generator: RNG for all samples except binary states on the CPU, which the compiled kernels draw.
    """

    def __init__(self, rbm: RBM, seed: int = 0, ways: MatmulBackends | None = None) -> None:
        self.ways = ways
        self.rbm, self.base = rbm, rbm.bias_field + rbm.weight.sum(0) / 2
        self.generator, self._noise = torch.Generator(rbm.weight.device), Noise(seed)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        """Seed both of the sampler's RNGs."""
        self.generator.manual_seed(seed)
        self._noise.seed(seed)

    def get_state(self) -> Tensor:
        """Return the state of the sampler's RNGs as a byte tensor."""
        return torch.cat([self._noise.get_state(), self.generator.get_state()])

    def set_state(self, state: Tensor) -> None:
        """Restore an RNG state that `get_state` returned."""
        self._noise.set_state(state[: self._noise.state.nbytes])
        self.generator.set_state(state[self._noise.state.nbytes :].clone())

    def hidden_logits(self, v: Tensor) -> Tensor:
        """Return the logits b + Wv of the hidden units for the visible states `v`, with shape [rows, hidden].

        No tempering is applied (inverse temperature β = 1).
        """
        if self.ways:
            self.ways.up(v, self.rbm.weight.t(), out := self.rbm.hidden_bias.repeat(len(v), 1), 1.0)
            return out
        return F.linear(v, self.rbm.weight, self.rbm.hidden_bias)

    def sample_binary(self, logits: Tensor) -> Tensor:
        """Sample binary states from `logits`, which are overwritten with their probabilities."""
        if not logits.is_cpu:
            return bernoulli(logits.sigmoid_(), self.generator)
        x, states = logits.numpy(), torch.empty_like(logits)
        no_bias, unused = np.zeros((2, x.shape[1]), x.dtype)
        sample_hidden(x, no_bias, self._noise.state, x.dtype.type(1), states.numpy(), unused)
        return states

    def sample_visible(self, h: Tensor, beta: Tensor | float | None = None) -> Tensor:
        """Sample visible states from p(v | h) at the inverse temperature `beta`, which defaults to 1."""
        if self.ways:
            self.ways.down(h, self.rbm.weight, field := self.rbm.bias_field.repeat(len(h), 1), 1.0)
        else:
            field = self.rbm.field(h)
        if beta is not None:
            field.lerp_(self.base, 1 - beta)
        return (
            self.sample_binary(field)
            if self.rbm.units == "bernoulli"
            else self.rbm.sample_from_field(field, self.generator)
        )

    def run(self, v: Tensor, steps: int) -> Tensor:
        """Run `steps` full Gibbs steps from the visible states `v`, and return the final visible states."""
        for _ in range(steps):
            v = self.sample_visible(self.sample_binary(self.hidden_logits(v)))
        return v

    def run_tempering_step(self, h: Tensor) -> tuple[Tensor, Tensor]:
        """Advance the hidden states `h` in place by one step of parallel tempering (Desjardins et al. 2010).

        `h` has shape [temperatures, chains, hidden].

        Each temperature takes one Gibbs step, with β evenly spaced from 1 down to 0. Then the even pairs of neighboring
        temperatures may swap states, followed by the odd pairs.

        Returns:
            The visible states and the hidden probabilities at β = 1.
        """
        levels, chains, _ = h.shape
        if levels == 1:
            probability = self.hidden_logits(v := self.sample_visible(h[0]))
            h[0] = self.sample_binary(probability)
            return v, probability
        beta = torch.linspace(1, 0, levels, dtype=h.dtype, device=h.device).repeat_interleave(chains)[:, None]
        activation = self.hidden_logits(v := self.sample_visible(h.flatten(0, 1), beta))
        states = self.sample_binary(probability := beta * activation)
        gain = (v @ (self.rbm.bias_field - self.base) + (states * activation).sum(1)).view(levels, chains)
        h.copy_(states.view_as(h))
        for first in (0, 1):
            cold, hot = slice(first, levels - 1, 2), slice(first + 1, levels, 2)
            swap = bernoulli(((gain[hot] - gain[cold]) / (levels - 1)).exp(), self.generator).bool()
            for x, where in ((gain, swap), (h, swap[:, :, None])):
                x[cold], x[hot] = torch.where(where, x[hot], x[cold]), torch.where(where, x[cold], x[hot])
        return v[:chains], probability[:chains]


def sample_tempered_states(gibbs: Gibbs, count: int, temperatures: int, steps: Iterable[int]) -> Tensor:
    """Sample hidden states of shape [count, hidden] from `count` independent parallel tempering runs.

    Each run has `temperatures` chains, starts from random states, and takes one step per item of `steps`.
    """
    if min(count, temperatures) < 1:
        raise UsageError(
            f"Parallel tempering needs at least 1 sample and 1 temperature, but got {count} samples and "
            f"{temperatures} temperatures."
        )
    h = gibbs.sample_binary(gibbs.rbm.weight.new_zeros(temperatures * count, gibbs.rbm.hidden)).view(
        temperatures, count, -1
    )
    for _ in steps:
        gibbs.run_tempering_step(h)
    return h[0]


def impute_by_gibbs_sampling(gibbs: Gibbs, x: Tensor, steps: int) -> Tensor:
    """Return `x` of shape [n, visible] with each NaN replaced by its expected value, given the rest of its row.

    Each row runs a Gibbs chain with the known units clamped. The first fifth of the steps is discarded as burn-in, and
    the conditional means of the remaining steps are averaged.
    """
    if steps < 1:
        raise UsageError(f"The number of Gibbs steps must be at least 1, but got {steps}.")
    rbm, missing, total = gibbs.rbm, x.isnan(), torch.zeros_like(x)
    v = rbm.mean_from_field(gibbs.base[None])
    for step in range(steps):
        field = rbm.field(gibbs.sample_binary(gibbs.hidden_logits(torch.where(missing, v, x))))
        v = rbm.sample_from_field(field, gibbs.generator)
        if step >= steps // 5:
            total += rbm.mean_from_field(field)
    return torch.where(missing, total / (steps - steps // 5), x)
