"""An RBM with mixed visible units, checked against sums and integrals of its energy."""

import copy
from itertools import product

import pytest
import torch

from anabranch import log_partition
from anabranch.data import Examples
from anabranch.errors import UsageError
from anabranch.models import DBN, RBM
from anabranch.models.gibbs import Gibbs, impute_by_gibbs_sampling, sample_tempered_states
from anabranch.objectives.evaluation.partition import log_likelihoods
from anabranch.objectives.likelihood import MaximumLikelihood
from anabranch.types import Batch

GROUPS = [3, 0, 1, 0]  # three categories, a number, an indicator and another number
NUMBERS, OTHERS = [3, 5], [0, 1, 2, 4]
STEP = 0.25
LINE = torch.arange(-12, 12, STEP, dtype=torch.float64)
HIDDEN = torch.tensor(list(product((0, 1), repeat=3)), dtype=torch.float64)


def make_grid():
    category, x, flag, y = torch.cartesian_prod(torch.arange(3.0).double(), LINE, torch.arange(2.0).double(), LINE).T
    return torch.stack([category == 0, category == 1, category == 2, x, flag, y], 1)


GRID = make_grid()


def randomize(module):
    generator = torch.Generator().manual_seed(0)
    for parameter in module.parameters():
        parameter.normal_(0, 0.5, generator=generator)
    return module


@pytest.fixture
def rbm():
    return randomize(RBM(6, 3, units="mixed", groups=GROUPS, dtype=torch.float64))


def energy(rbm, v):
    """Return E(v, h) for each row of `v` and each hidden state, written out from its definition."""
    a, variance = rbm.visible_bias, 0.01 + rbm.log_variance[NUMBERS].exp()
    visible = ((v[:, NUMBERS] - a[NUMBERS]) ** 2 / (2 * variance)).sum(1) - v[:, OTHERS] @ a[OTHERS]
    return visible[:, None] - HIDDEN @ rbm.hidden_bias - v @ rbm.weight.T @ HIDDEN.T


def integrate(rbm):
    return (STEP**2 * energy(rbm, GRID).neg().exp().sum()).log()


def grid_probabilities(rbm):
    return energy(rbm, GRID).neg().logsumexp(1).softmax(0)


def test_free_energy_sums_over_the_hidden_states(rbm):
    torch.testing.assert_close(rbm.free_energy(GRID), -energy(rbm, GRID).neg().logsumexp(1))


@pytest.mark.slow
def test_partition_function_equals_the_integral(rbm):
    assert log_partition(rbm).value == pytest.approx(float(integrate(rbm)), abs=1e-8)
    estimate = log_partition(rbm, steps=300, max_exact_units=0)
    assert estimate.runs
    assert estimate.value == pytest.approx(float(integrate(rbm)), abs=0.05)


def test_conditionals_follow_from_the_energy(rbm):
    torch.testing.assert_close(rbm(GRID), energy(rbm, GRID).neg().softmax(1) @ HIDDEN)
    given_hidden = energy(rbm, GRID).neg().softmax(0).T
    torch.testing.assert_close(rbm.visible_mean(HIDDEN), given_hidden @ GRID)
    mean = given_hidden[5] @ GRID
    torch.testing.assert_close(rbm.mean_from_field(rbm.field_from_mean(mean)[None])[0], mean)
    v = rbm.sample_visible(HIDDEN[5].expand(40_000, -1), torch.Generator().manual_seed(0))
    assert (v[:, :3].sum(1) == 1).all()
    torch.testing.assert_close(v.T @ v / len(v), GRID.T * given_hidden[5] @ GRID, atol=0.04, rtol=0.02)


@pytest.mark.slow
def test_tempered_chains_sample_the_model(rbm):
    gibbs = Gibbs(rbm)
    v = gibbs.sample_visible(sample_tempered_states(gibbs, 10_000, 3, range(15)))
    torch.testing.assert_close(v.mean(0), grid_probabilities(rbm) @ GRID, atol=0.04, rtol=0)


def test_imputation_gives_the_conditional_mean(rbm):
    rows = GRID[(GRID[:, 3] == 1.5) & (GRID[:, 4] == 1)]
    x = torch.tensor([torch.nan] * 3 + [1.5, 1, torch.nan], dtype=torch.float64).expand(500, -1)
    expected = energy(rbm, rows).neg().logsumexp(1).softmax(0) @ rows
    torch.testing.assert_close(impute_by_gibbs_sampling(Gibbs(rbm), x, 50).mean(0), expected, atol=0.02, rtol=0)


@pytest.mark.slow
def test_gradient_estimates_that_of_the_log_likelihood(rbm):
    x = GRID[GRID[:, NUMBERS].abs().amax(1) < 0.6][::7]
    exact = copy.deepcopy(rbm).requires_grad_()
    (integrate(exact) - energy(exact, x).neg().logsumexp(1).mean()).backward()
    exact.visible_bias.grad.mul_(rbm.variance)  # The objective rescales this part, which keeps it bounded.
    expected = torch.cat([parameter.grad.flatten() for parameter in exact.parameters()])
    gradient = MaximumLikelihood(rbm, k=15, chains=40_000).gradient(Batch(x, None))[1]
    assert expected[-6:][NUMBERS].abs().min() > 0.1
    torch.testing.assert_close(gradient, expected, atol=0.02, rtol=0)
    assert not gradient[-6:][OTHERS].any()


def test_likelihood_integrates_to_one(rbm):
    values, binarized = log_likelihoods(DBN.from_rbms([rbm]), Examples(GRID), log_partition(rbm).value)
    assert not binarized
    assert float(values.exp().sum()) * STEP**2 == pytest.approx(1)


@pytest.mark.parametrize(("units", "groups", "same"), [("learnt-gaussian", [], [0] * 4), ("potts", [3, 1], [3, 1])])
def test_mixed_units_of_one_type_equal_that_type(units, groups, same):
    plain = randomize(RBM(4, 3, units=units, groups=groups, dtype=torch.float64))
    mixed = randomize(RBM(4, 3, units="mixed", groups=same, dtype=torch.float64))
    v = plain.sample(20, steps=2, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(mixed.free_energy(v), plain.free_energy(v))
    assert log_partition(mixed).value == pytest.approx(log_partition(plain).value)


@pytest.mark.parametrize(("units", "groups"), [("mixed", []), ("mixed", [0, 2]), ("mixed", [-1, 5]), ("potts", [0, 3])])
def test_groups_must_cover_the_visible_units(units, groups):
    with pytest.raises(UsageError, match="Invalid groups"):
        RBM(4, 3, units=units, groups=groups)
