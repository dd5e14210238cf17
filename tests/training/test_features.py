"""Feature maps of networks with known filters, of modules that are written in other ways, and of those that fail."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from anabranch.data import Examples
from anabranch.models.convolutional import Convolutional, build_cnn, lenet5
from anabranch.training.report_assets import MAX_LAYERS, MAX_MAPS, MAX_PIXELS, record_feature_maps

ROWS = Examples(torch.arange(1.0, 19.0).view(2, 9))  # the first example is 1 to 9


def convolution(*filters: list[list[float]]) -> nn.Conv2d:
    """Of grey pictures, without biases."""
    made = nn.Conv2d(1, len(filters), len(filters[0]), bias=False)
    made.weight.data = torch.tensor(filters).unsqueeze(1)
    return made


def test_maps_are_what_known_filters_make_of_the_first_example() -> None:
    below = convolution([[1.0, 0.0], [0.0, -1.0]], [[0.0, 0.0], [0.0, 1.0]])  # always -4; and the pixel below right
    seen = record_feature_maps(
        nn.Sequential(nn.Unflatten(1, (1, 3, 3)), below, nn.ReLU(inplace=True)), ROWS, torch.float32
    )
    (layer,) = seen.layers
    assert (layer.layer, layer.modules, layer.shape) == (1, ("Conv2d", "ReLU"), (2, 2, 2))
    assert layer.maps == [1, 0]  # the most active first
    assert layer.values.tolist() == [[[5.0, 6.0], [8.0, 9.0]], [[0.0, 0.0], [0.0, 0.0]]]
    assert (seen.image_shape, seen.first) == ((1, 3, 3), below)


def test_a_layer_ends_where_the_next_begins_or_its_maps_do() -> None:
    described = Convolutional.parse("1x12x12-conv20@3-max2-norm5-local3@2-32-10")
    seen = record_feature_maps(build_cnn(described), Examples(torch.ones(1, 144)), torch.float32)
    assert [layer.modules for layer in seen.layers] == [
        ("Conv2d", "ReLU", "MaxPool2d", "LocalResponseNorm"), ("LocallyConnected", "ReLU")
    ]  # fmt: skip
    assert [(layer.shape, len(layer.maps)) for layer in seen.layers] == [((20, 5, 5), MAX_MAPS), ((3, 4, 4), 3)]


def test_maps_of_single_pixels_are_left_out() -> None:
    seen = record_feature_maps(lenet5((1, 28, 28), 10), Examples(torch.rand(1, 784)), torch.float32)
    assert [(layer.layer, layer.shape) for layer in seen.layers] == [(1, (6, 14, 14)), (2, (16, 5, 5))]
    assert seen.convolutions == 3
    assert seen.image_shape == (1, 28, 28)  # before the margin that the network adds


def test_large_maps_become_means_and_many_layers_some() -> None:
    same = [nn.Conv2d(1, 1, 1, bias=False) for _ in range(2 * MAX_LAYERS)]
    for each in same:
        each.weight.data.fill_(1.0)
    side = 2 * MAX_PIXELS
    picture = torch.arange(float(side)).repeat(side, 1)  # each row is 0, 1, 2, …
    seen = record_feature_maps(
        nn.Sequential(*same), Examples(picture.view(1, -1), shape=(1, side, side)), torch.float32
    )
    layers = [layer.layer for layer in seen.layers]
    assert (len(layers), layers[0], layers[-1]) == (MAX_LAYERS, 1, 2 * MAX_LAYERS)
    assert seen.layers[0].shape == (1, side, side)
    assert seen.layers[0].values[0, 0, :3].tolist() == [0.5, 2.5, 4.5]


class Own(nn.Module):
    """With layers that are called in another order than they are made, and functions between them."""

    def __init__(self, then: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.head, self.norm = nn.Linear(4, 2), nn.BatchNorm2d(1, affine=False)
        self.filters, self.then = convolution([[1.0, 1.0], [1.0, 1.0]]), then

    def forward(self, x: Tensor) -> Tensor:
        x = self.filters(self.norm(x.view(-1, 1, 3, 3))).relu()
        return self.then(self.head(x.flatten(1)))


def test_a_module_of_one_s_own_remains_as_it_was() -> None:
    own = Own(lambda x: x + torch.rand(1)).train()
    before = torch.random.get_rng_state()
    seen = record_feature_maps(own, ROWS, torch.float32)
    assert seen.first is own.filters
    assert [layer.modules for layer in seen.layers] == [("Conv2d",)]
    assert torch.equal(torch.random.get_rng_state(), before)
    assert own.training
    assert own.norm.num_batches_tracked == 0
    assert not own.filters._forward_hooks


def refuse(x: Tensor) -> Tensor:
    raise RuntimeError("not of one example")


def test_what_was_seen_before_a_module_failed_is_kept() -> None:
    assert len(record_feature_maps(Own(refuse), ROWS, torch.float32).layers) == 1


@pytest.mark.parametrize("other", [nn.Linear(9, 2), nn.Sequential(nn.Linear(9, 4), nn.ReLU())])
def test_a_network_without_convolutions_is_not_called(other: nn.Module) -> None:
    other.register_forward_hook(lambda *_: pytest.fail("it was called"))
    seen = record_feature_maps(other, ROWS, torch.float32)
    assert (seen.as_json(), seen.tensors()) == ({}, {})
