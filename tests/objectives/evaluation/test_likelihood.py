"""Partition functions, likelihoods and their gradients, against sums over all states that are written out here."""

import itertools
import math

import pytest
import torch

from anabranch import log_partition
from anabranch.data import Examples
from anabranch.models import DBN, RBM
from anabranch.models.flat import flat_parameters
from anabranch.models.gibbs import Gibbs, impute_by_gibbs_sampling, sample_tempered_states
from anabranch.objectives import MaximumLikelihood
from anabranch.objectives.evaluation.partition import log_likelihoods
from anabranch.seeding import generator
from anabranch.types import Batch

KINDS = ["bernoulli", "gaussian", "learnt-gaussian", "potts"]


def machine(units="bernoulli", visible=3, hidden=4, seed=0):
    rbm = RBM(visible, hidden, units=units, groups=(visible - 1, 1) * (units == "potts"), dtype=torch.float64)
    flat_parameters(rbm).normal_(0, 0.5, generator=generator(seed))
    return rbm


def grid(values, n):
    return torch.tensor(list(itertools.product(values, repeat=n)), dtype=torch.float64)


def by_hand(rbm):
    """All visible states, Gaussian ones on a grid; and the logarithm of the weight of each, before dividing by Z."""
    v, h = grid((0, 1), rbm.visible), grid((0, 1), rbm.hidden)
    if rbm.units == "potts":
        v = v[v[:, :-1].sum(1) == 1]
    own = v @ rbm.visible_bias
    if "gaussian" in rbm.units:
        v, variance = (
            grid(torch.arange(-12, 12, 0.5).tolist(), 3),
            1 if rbm.units == "gaussian" else 0.01 + rbm.log_variance.exp(),
        )
        own = 3 * math.log(0.5) - ((v - rbm.visible_bias) ** 2 / (2 * variance)).sum(1)
    return v, (own[:, None] + h @ rbm.hidden_bias + v @ rbm.weight.T @ h.T).logsumexp(1)


@pytest.mark.slow
@pytest.mark.parametrize("rbm", [*map(machine, KINDS), machine("potts", 5, 2), machine(visible=11, hidden=11)])
def test_log_z_is_the_sum_over_all_states(rbm):
    exact = float(by_hand(rbm)[1].logsumexp(0))
    assert float(log_partition(rbm)) == pytest.approx(exact, abs=1e-7)
    sampled = log_partition(rbm, steps=300, most_exact=0)
    assert exact - 0.3 < sampled.interval[0] < exact < sampled.interval[1] < exact + 0.3
    assert "may be quoted" in str(sampled)


def test_a_missed_mode_is_found_out():
    rbm = RBM.from_parameters(
        torch.full((12, 12), 4.0), torch.full([12], -22.0), torch.full([12], -24.0)
    )  # all off, or all on
    examples = torch.zeros(50, 12)
    found = log_partition(rbm, examples, steps=50, most_exact=0)
    assert found.value < log_partition(rbm).value - 10
    assert "Do not quote" in str(found)


@pytest.mark.parametrize("units", KINDS)
def test_the_bound_of_a_dbn(units):
    lower, top = machine(units), machine(visible=4, hidden=2, seed=1)
    v = lower.random_visible(1, generator(0))
    h, prior = by_hand(top)
    given = -lower.visible_energy(v) + h @ lower.weight @ v[0] - lower.log_normaliser(lower.field(h))
    q = (h @ (lower.hidden_bias + lower.weight @ v[0])).log_softmax(0)
    bound = (q.exp() * (given + prior.log_softmax(0) - q)).sum()
    found = log_likelihoods(DBN.from_rbms([lower, top]), Examples(v.expand(20_000, 3)), log_partition(top).value)[
        0
    ].mean()
    assert float(found) == pytest.approx(float(bound), abs=0.04)
    assert found < (given + prior.log_softmax(0)).logsumexp(0)


@pytest.mark.slow
@pytest.mark.parametrize("temperatures", [1, 4])
@pytest.mark.parametrize("units", KINDS)
def test_the_gradient_is_that_of_the_likelihood(units, temperatures):
    rbm = machine(units)
    x = rbm.random_visible(5, generator(0))
    found = MaximumLikelihood(rbm, k=20, chains=10_000, temperatures=temperatures).gradient(Batch(x))[1]
    rbm.requires_grad_(True)
    (rbm.free_energy(x).mean() + by_hand(rbm)[1].logsumexp(0)).backward()
    rbm.visible_bias.grad *= rbm.variance.detach()
    assert found.tolist() == pytest.approx(torch.cat([p.grad.flatten() for p in rbm.parameters()]).tolist(), abs=0.06)


def test_a_centred_step_is_that_of_the_centred_parameters():
    rbm, x = machine(), Batch(grid((0, 1), 3)[2:])
    w, a, b = MaximumLikelihood(rbm).gradient(x)[1].split([12, 3, 4])
    mu, lam = x.x.mean(0), 0.99 * 0.5 + 0.01 * rbm(x.x).mean(0)
    centred = w.view(4, 3) - lam.outer(a) - b.outer(mu)
    expected = torch.cat([centred.flatten(), a - lam @ centred, b - centred @ mu])
    torch.testing.assert_close(MaximumLikelihood(rbm, centred=True).gradient(x)[1], expected)


def test_tempering_weighs_modes_that_one_chain_never_leaves():
    rbm = RBM.from_parameters(torch.full((4, 4), 5.0), torch.full([4], -9.5), torch.full([4], -10.0))
    on = [float(sample_tempered_states(Gibbs(rbm), 1000, levels, range(100)).mean()) for levels in (1, 8)]
    assert on[0] < 0.7
    assert on[1] == pytest.approx(1 / (1 + math.exp(-2)), abs=0.03)


def test_a_gap_gets_its_conditional_mean():
    rbm = machine()
    v, weights = by_hand(rbm)
    found = impute_by_gibbs_sampling(
        Gibbs(rbm), torch.tensor([[1, math.nan, math.nan]]).double().expand(100, 3), 100
    ).mean(0)
    assert found.tolist() == pytest.approx((weights[4:].softmax(0) @ v[4:]).tolist(), abs=0.01)
