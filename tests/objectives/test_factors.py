import pytest
import torch
from torch import nn

from anabranch.models import mlp
from anabranch.models.rbm import RBM
from anabranch.objectives import (
    BackPropagation,
    ContrastiveDivergence,
    DenoisingAutoencoder,
    PlainContrastiveDivergence,
    back_propagation,
)
from anabranch.objectives.factors import SufficientFactors
from anabranch.types import Batch


def batch(n=6, width=12, classes=4):
    generator = torch.Generator().manual_seed(1)
    x = torch.rand(n, width, generator=generator)
    return Batch(x, torch.randint(classes, (n,), generator=generator))


def product(factor: SufficientFactors, weights):
    outer_product = factor.scale * (factor.above.t() @ factor.below).float()
    return outer_product + factor.cost * weights[factor.start : factor.stop].view(factor.shape)


def check_that_products_are_the_gradient(objective, inputs, starts, tolerance=1e-5):
    _, gradient, factors = objective.gradient_and_factors(inputs)
    assert [factor.start for factor in factors] == starts
    for factor in factors:
        true = gradient[factor.start : factor.stop].view(factor.shape)
        assert true.abs().max() > 0
        torch.testing.assert_close(product(factor, objective.weights), true, rtol=tolerance, atol=tolerance)


def rbm(**settings):
    model = RBM(12, 5)
    with torch.no_grad():
        model.weight.normal_(generator=torch.Generator().manual_seed(0))
    return ContrastiveDivergence(model, weight_cost=0.1, seed=3, **settings)


@pytest.mark.parametrize("settings", [{}, {"k": 3}, {"chains": 4}, {"precision": "bf16-mixed"}])
def test_rbm_sufficient_factors_reproduce_the_weight_gradient(settings):
    check_that_products_are_the_gradient(rbm(**settings), batch(), [0], 0.01 if "precision" in settings else 1e-5)


def test_sufficient_factors_of_plain_torch_rbm_reproduce_the_weight_gradient():
    check_that_products_are_the_gradient(PlainContrastiveDivergence(RBM(12, 5), weight_cost=0.1), batch(), [0])


def test_sufficient_factors_of_tied_autoencoder_reproduce_the_weight_gradient():
    check_that_products_are_the_gradient(DenoisingAutoencoder(RBM(12, 5), weight_cost=0.1), batch(), [0])


@pytest.mark.parametrize("activation", ["sigmoid", "relu"])  # covers different backward implementations
def test_sufficient_factors_of_mlp_reproduce_the_weight_gradient_of_every_layer(activation):
    torch.manual_seed(0)
    network = mlp([12, 7, 4], activation=activation)
    check_that_products_are_the_gradient(back_propagation(network, penalty=0.5), batch(), [0, 12 * 7 + 7])


def test_sufficient_factors_of_sequence_input_have_one_row_per_position():
    torch.manual_seed(0)
    layers = nn.Linear(3, 5), nn.Tanh(), nn.Flatten(), nn.Linear(20, 4)
    objective = BackPropagation(nn.Sequential(nn.Unflatten(1, (4, 3)), *layers))
    check_that_products_are_the_gradient(objective, batch(), [0, 20])
    assert objective.gradient_and_factors(batch())[2][0].above.shape == (24, 5)


def test_cnn_has_sufficient_factors_only_for_its_linear_layers():
    torch.manual_seed(0)
    filters = nn.Unflatten(1, (1, 3, 4)), nn.Conv2d(1, 6, 2), nn.MaxPool2d(2, ceil_mode=True), nn.ReLU(), nn.Flatten()
    network = nn.Sequential(*filters, nn.Linear(12, 5), nn.ReLU(), nn.Linear(5, 4))
    check_that_products_are_the_gradient(back_propagation(network), batch(), [30, 30 + 65])


class UsedTwice(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(12, 12), nn.Linear(12, 4)

    def forward(self, x):
        return self.second(torch.tanh(self.first(x) @ self.first.weight))


def test_layer_whose_weight_is_used_outside_its_forward_has_no_sufficient_factors():
    torch.manual_seed(0)
    check_that_products_are_the_gradient(BackPropagation(UsedTwice()), batch(), [12 * 12 + 12])


class Anchored(nn.Module):
    """Also returns the squared distance of the first layer from its initial weights, whose gradient starts at zero."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(12, 7), nn.Linear(7, 4)
        self.register_buffer("start", self.first.weight.detach().clone())

    def forward(self, x):
        return self.second(torch.tanh(self.first(x))), (self.first.weight - self.start).square().sum()


def anchored_loss(outputs, y):
    return nn.functional.cross_entropy(outputs[0], y) + outputs[1]


def test_weight_that_also_gets_a_gradient_from_a_penalty_has_no_sufficient_factors():
    torch.manual_seed(0)
    objective = BackPropagation(Anchored(), loss=anchored_loss)
    second = 12 * 7 + 7
    check_that_products_are_the_gradient(objective, batch(), [0, second])
    objective.weights.add_(0.001)
    check_that_products_are_the_gradient(objective, batch(), [second])


def test_sufficient_factors_of_a_layer_called_twice_cover_both_calls():
    torch.manual_seed(0)
    layer = nn.Linear(12, 12)
    objective = BackPropagation(nn.Sequential(layer, nn.Tanh(), layer, nn.Tanh(), nn.Linear(12, 4)))
    check_that_products_are_the_gradient(objective, batch(), [0, 12 * 12 + 12])


def test_module_without_linear_layers_has_no_sufficient_factors():
    objective = BackPropagation(nn.Sequential(nn.Unflatten(1, (1, 12)), nn.Conv1d(1, 4, 12), nn.Flatten()))
    assert objective.gradient_and_factors(batch())[2] == []
