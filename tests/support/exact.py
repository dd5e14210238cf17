"""Exact reference values for tiny RBMs, computed from the energy by enumerating all states."""

import itertools

import torch
from torch import Tensor

from anabranch.models import RBM


def enumerate_states(units: int) -> Tensor:
    """Return all binary vectors, with shape [2^units, units]."""
    return torch.tensor(list(itertools.product([0.0, 1.0], repeat=units)), dtype=torch.float64)


def energy(rbm: RBM, v: Tensor, h: Tensor) -> float:
    """Compute E(v, h) for one pair of vectors, term by term."""
    coupling = sum(float(h[j] * rbm.weight[j, i] * v[i]) for j in range(rbm.hidden) for i in range(rbm.visible))
    hidden = sum(float(rbm.hidden_bias[j] * h[j]) for j in range(rbm.hidden))
    if rbm.units == "bernoulli":
        visible = -sum(float(rbm.visible_bias[i] * v[i]) for i in range(rbm.visible))
    else:
        visible = sum(float(v[i] - rbm.visible_bias[i]) ** 2 / 2 for i in range(rbm.visible))
    return visible - hidden - coupling


def free_energy(rbm: RBM, v: Tensor) -> Tensor:
    """Compute -log Σ_h exp(-E(v, h)) for one visible vector."""
    energies = torch.tensor([-energy(rbm, v, h) for h in enumerate_states(rbm.hidden)], dtype=torch.float64)
    return -torch.logsumexp(energies, 0)


def visible_probabilities(rbm: RBM) -> Tensor:
    """Compute p(v) for every binary vector v, in the order of `states`."""
    return torch.softmax(torch.stack([-free_energy(rbm, v) for v in enumerate_states(rbm.visible)]), 0)


def tiny_rbm(visible: int = 3, hidden: int = 2, units: str = "bernoulli", seed: int = 0) -> RBM:
    """Create a float64 RBM with weights and biases of order one."""
    generator = torch.Generator().manual_seed(seed)
    rbm = RBM(
        visible,
        hidden,
        units="gaussian" if units == "gaussian" else "bernoulli",
        std=1.0,
        generator=generator,
        dtype=torch.float64,
    )
    rbm.visible_bias.normal_(0, 0.5, generator=generator)
    rbm.hidden_bias.normal_(0, 0.5, generator=generator)
    return rbm
