"""Gibbs sampling on the way from independent units to an RBM: what annealing and parallel tempering share.

With a base field η₀, the machine's own η, and the gain U(v, h) = (η - η₀)·v + h·(b + Wv):

    p_β(v, h) ∝ p_0(v) exp(β U(v, h))          β = 0: independent units; β = 1: the machine

A Gaussian unit keeps its variance on the way: scaling the whole energy would make that infinite at β = 0.
"""

from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.errors import UsageError
from anabranch.kernels import Noise, sample_hidden
from anabranch.kernels.products import Ways
from anabranch.models.rbm import RBM, bernoulli


class Gibbs:
    """Steps in `rbm`, as its weights are at each, with noise of its own. A β is a number, or [rows, 1].

    Attributes:
        rbm: which.
        ways: to multiply, if not torch's.
        base: η₀ [visible]; at first that of hidden units which are half on.
        generator: of all noise but that of binary states on the CPU.
    """

    def __init__(self, rbm: RBM, seed: int = 0, ways: Ways | None = None) -> None:
        self.ways = ways
        self.rbm, self.base = rbm, rbm.bias_field + rbm.weight.sum(0) / 2
        self.generator, self._noise = torch.Generator(rbm.weight.device), Noise(seed)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        """Start the streams of `seed`."""
        self.generator.manual_seed(seed)
        self._noise.seed(seed)

    def get_state(self) -> Tensor:
        """Where the stream stands, in bytes."""
        return torch.cat([self._noise.get_state(), self.generator.get_state()])

    def set_state(self, state: Tensor) -> None:
        """Go on from there."""
        self._noise.set_state(state[: self._noise.state.nbytes])
        self.generator.set_state(state[self._noise.state.nbytes :].clone())

    def activation(self, v: Tensor) -> Tensor:
        """Of the hidden units at β = 1: b + Wv, [rows, hidden]."""
        if self.ways:
            self.ways.up(v, self.rbm.weight.t(), out := self.rbm.hidden_bias.repeat(len(v), 1), 1.0)
            return out
        return F.linear(v, self.rbm.weight, self.rbm.hidden_bias)

    def binary(self, activation: Tensor) -> Tensor:
        """States of logistic units; their `activation` becomes their probability, in one pass on the CPU."""
        if not activation.is_cpu:
            return bernoulli(activation.sigmoid_(), self.generator)
        x, states = activation.numpy(), torch.empty_like(activation)
        no_bias, unused = np.zeros((2, x.shape[1]), x.dtype)
        sample_hidden(x, no_bias, self._noise.state, x.dtype.type(1), states.numpy(), unused)
        return states

    def visible(self, h: Tensor, beta: Tensor | float | None = None) -> Tensor:
        """States drawn from p_β(v | h); at β = 1 unless given."""
        if self.ways:
            self.ways.down(h, self.rbm.weight, field := self.rbm.bias_field.repeat(len(h), 1), 1.0)
        else:
            field = self.rbm.field(h)
        if beta is not None:
            field.lerp_(self.base, 1 - beta)
        return self.binary(field) if self.rbm.units == "bernoulli" else self.rbm.drawn_in(field, self.generator)

    def run(self, v: Tensor, steps: int) -> Tensor:
        """Visible states after so many full steps at β = 1."""
        for _ in range(steps):
            v = self.visible(self.binary(self.activation(v)))
        return v

    def tempered(self, h: Tensor) -> tuple[Tensor, Tensor]:
        """One step of parallel tempering (Desjardins et al. 2010) on hidden states [temperatures, chains, hidden].

        They change in place: a Gibbs step at each β, evenly from 1 down to 0; then even neighbours may swap, then odd
        ones. Returns the visible states and hidden probabilities at β = 1.
        """
        levels, chains, _ = h.shape
        if levels == 1:
            probability = self.activation(v := self.visible(h[0]))
            h[0] = self.binary(probability)
            return v, probability
        beta = torch.linspace(1, 0, levels, dtype=h.dtype, device=h.device).repeat_interleave(chains)[:, None]
        activation = self.activation(v := self.visible(h.flatten(0, 1), beta))
        states = self.binary(probability := beta * activation)
        gain = (v @ (self.rbm.bias_field - self.base) + (states * activation).sum(1)).view(levels, chains)
        h.copy_(states.view_as(h))
        for first in (0, 1):
            cold, hot = slice(first, levels - 1, 2), slice(first + 1, levels, 2)
            swap = bernoulli(((gain[hot] - gain[cold]) / (levels - 1)).exp(), self.generator).bool()
            for x, where in ((gain, swap), (h, swap[:, :, None])):
                x[cold], x[hot] = torch.where(where, x[hot], x[cold]), torch.where(where, x[cold], x[hot])
        return v[:chains], probability[:chains]


def tempered_states(gibbs: Gibbs, count: int, temperatures: int, steps: Iterable[int]) -> Tensor:
    """Hidden states [count, hidden] of independent ladders of so many `temperatures`, from a random start."""
    if min(count, temperatures) < 1:
        raise UsageError(f"there cannot be {count} samples at {temperatures} temperatures: use 1 or more.")
    h = gibbs.binary(gibbs.rbm.weight.new_zeros(temperatures * count, gibbs.rbm.hidden)).view(temperatures, count, -1)
    for _ in steps:
        gibbs.tempered(h)
    return h[0]


def imputed(gibbs: Gibbs, x: Tensor, steps: int) -> Tensor:
    """`x` [n, visible] with each NaN replaced by its mean given the rest of its row.

    A chain for each row keeps the known units clamped. The conditional means of its last four fifths are averaged.
    """
    if steps < 1:
        raise UsageError(f"a chain needs 1 step or more, not {steps}.")
    rbm, missing, total = gibbs.rbm, x.isnan(), torch.zeros_like(x)
    v = rbm.mean_in(gibbs.base[None])
    for step in range(steps):
        field = rbm.field(gibbs.binary(gibbs.activation(torch.where(missing, v, x))))
        v = rbm.drawn_in(field, gibbs.generator)
        if step >= steps // 5:
            total += rbm.mean_in(field)
    return torch.where(missing, total / (steps - steps // 5), x)
