"""Partition functions, likelihoods and their gradients, checked against brute-force sums over all states."""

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


def make_rbm(units="bernoulli", visible=3, hidden=4, seed=0):
    rbm = RBM(visible, hidden, units=units, groups=(visible - 1, 1) * (units == "potts"), dtype=torch.float64)
    flat_parameters(rbm).normal_(0, 0.5, generator=generator(seed))
    return rbm


def grid(values, n):
    return torch.tensor(list(itertools.product(values, repeat=n)), dtype=torch.float64)


def enumerate_states(rbm):
    """Return all visible states (on a grid for Gaussian units) and their unnormalized log probabilities."""
    v, h = grid((0, 1), rbm.visible), grid((0, 1), rbm.hidden)
    if rbm.units == "potts":
        v = v[v[:, :-1].sum(1) == 1]
    visible_term = v @ rbm.visible_bias
    if "gaussian" in rbm.units:
        v, variance = (
            grid(torch.arange(-12, 12, 0.5).tolist(), 3),
            1 if rbm.units == "gaussian" else 0.01 + rbm.log_variance.exp(),
        )
        visible_term = 3 * math.log(0.5) - ((v - rbm.visible_bias) ** 2 / (2 * variance)).sum(1)
    return v, (visible_term[:, None] + h @ rbm.hidden_bias + v @ rbm.weight.T @ h.T).logsumexp(1)


@pytest.mark.slow
@pytest.mark.parametrize("rbm", [*map(make_rbm, KINDS), make_rbm("potts", 5, 2), make_rbm(visible=11, hidden=11)])
def test_exact_and_ais_log_partition_match_brute_force_sum(rbm):
    exact = float(enumerate_states(rbm)[1].logsumexp(0))
    assert float(log_partition(rbm)) == pytest.approx(exact, abs=1e-7)
    sampled = log_partition(rbm, steps=300, max_exact_units=0)
    assert exact - 0.3 < sampled.interval[0] < exact < sampled.interval[1] < exact + 0.3
    assert "can be reported as an AIS estimate" in str(sampled)


def test_ais_estimate_that_misses_a_mode_is_flagged_as_unreliable():
    rbm = RBM.from_parameters(
        torch.full((12, 12), 4.0), torch.full([12], -22.0), torch.full([12], -24.0)
    )  # all off, or all on
    examples = torch.zeros(50, 12)
    actual = log_partition(rbm, examples, steps=50, max_exact_units=0)
    assert actual.value < log_partition(rbm).value - 10
    assert "is unreliable" in str(actual)


@pytest.mark.parametrize("units", KINDS)
def test_dbn_likelihood_estimate_matches_the_exact_variational_bound(units):
    lower, top = make_rbm(units), make_rbm(visible=4, hidden=2, seed=1)
    v = lower.random_visible(1, generator(0))
    h, prior = enumerate_states(top)
    given = -lower.visible_energy(v) + h @ lower.weight @ v[0] - lower.log_normaliser(lower.field(h))
    q = (h @ (lower.hidden_bias + lower.weight @ v[0])).log_softmax(0)
    bound = (q.exp() * (given + prior.log_softmax(0) - q)).sum()
    actual = log_likelihoods(DBN.from_rbms([lower, top]), Examples(v.expand(20_000, 3)), log_partition(top).value)[
        0
    ].mean()
    assert float(actual) == pytest.approx(float(bound), abs=0.04)
    assert actual < (given + prior.log_softmax(0)).logsumexp(0)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("temperatures", [1, 4])
@pytest.mark.parametrize("units", KINDS)
def test_sampled_gradient_matches_the_exact_likelihood_gradient(units, temperatures):
    rbm = make_rbm(units)
    x = rbm.random_visible(5, generator(0))
    actual = MaximumLikelihood(rbm, k=20, chains=10_000, temperatures=temperatures).gradient(Batch(x))[1]
    rbm.requires_grad_(True)
    (rbm.free_energy(x).mean() + enumerate_states(rbm)[1].logsumexp(0)).backward()
    rbm.visible_bias.grad *= rbm.variance.detach()
    assert actual.tolist() == pytest.approx(torch.cat([p.grad.flatten() for p in rbm.parameters()]).tolist(), abs=0.06)


def test_centered_gradient_matches_the_centering_formula():
    rbm, x = make_rbm(), Batch(grid((0, 1), 3)[2:])
    w, a, b = MaximumLikelihood(rbm).gradient(x)[1].split([12, 3, 4])
    mu, lam = x.x.mean(0), 0.99 * 0.5 + 0.01 * rbm(x.x).mean(0)
    centred = w.view(4, 3) - lam.outer(a) - b.outer(mu)
    expected = torch.cat([centred.flatten(), a - lam @ centred, b - centred @ mu])
    torch.testing.assert_close(MaximumLikelihood(rbm, centred=True).gradient(x)[1], expected)


@pytest.mark.slow
def test_parallel_tempering_mixes_between_modes_that_trap_a_single_chain():
    rbm = RBM.from_parameters(torch.full((4, 4), 5.0), torch.full([4], -9.5), torch.full([4], -10.0))
    on = [float(sample_tempered_states(Gibbs(rbm), 1000, levels, range(100)).mean()) for levels in (1, 8)]
    assert on[0] < 0.7
    assert on[1] == pytest.approx(1 / (1 + math.exp(-2)), abs=0.03)


def test_missing_values_are_imputed_with_their_conditional_mean():
    rbm = make_rbm()
    v, weights = enumerate_states(rbm)
    actual = impute_by_gibbs_sampling(
        Gibbs(rbm), torch.tensor([[1, math.nan, math.nan]]).double().expand(100, 3), 100
    ).mean(0)
    assert actual.tolist() == pytest.approx((weights[4:].softmax(0) @ v[4:]).tolist(), abs=0.01)
