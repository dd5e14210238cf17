"""Recording the feature maps of convolutional networks for the report."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from anabranch.data import Examples
from anabranch.models.convolutional import Convolutional, build_cnn, lenet5
from anabranch.training.report_assets import MAX_LAYERS, MAX_MAPS, MAX_PIXELS, record_feature_maps

ROWS = Examples(torch.arange(1.0, 19.0).view(2, 9))  # the first example is 1 to 9


def convolution(*filters: list[list[float]]) -> nn.Conv2d:
    """Return a single-channel convolution with the given filters and no bias."""
    conv = nn.Conv2d(1, len(filters), len(filters[0]), bias=False)
    conv.weight.data = torch.tensor(filters).unsqueeze(1)
    return conv


def test_feature_maps_are_the_filter_outputs_for_the_first_example() -> None:
    conv = convolution([[1.0, 0.0], [0.0, -1.0]], [[0.0, 0.0], [0.0, 1.0]])  # always -4, and the lower right pixel
    recorded = record_feature_maps(
        nn.Sequential(nn.Unflatten(1, (1, 3, 3)), conv, nn.ReLU(inplace=True)), ROWS, torch.float32
    )
    (layer,) = recorded.layers
    assert (layer.layer, layer.modules, layer.shape) == (1, ("Conv2d", "ReLU"), (2, 2, 2))
    assert layer.maps == [1, 0]  # the most active first
    assert layer.values.tolist() == [[[5.0, 6.0], [8.0, 9.0]], [[0.0, 0.0], [0.0, 0.0]]]
    assert (recorded.image_shape, recorded.first) == ((1, 3, 3), conv)


def test_feature_maps_are_grouped_by_convolutional_block() -> None:
    described = Convolutional.parse("1x12x12-conv20@3-max2-norm5-local3@2-32-10")
    recorded = record_feature_maps(build_cnn(described), Examples(torch.ones(1, 144)), torch.float32)
    assert [layer.modules for layer in recorded.layers] == [
        ("Conv2d", "ReLU", "MaxPool2d", "LocalResponseNorm"), ("LocallyConnected", "ReLU")
    ]  # fmt: skip
    assert [(layer.shape, len(layer.maps)) for layer in recorded.layers] == [((20, 5, 5), MAX_MAPS), ((3, 4, 4), 3)]


def test_one_by_one_feature_maps_are_omitted() -> None:
    recorded = record_feature_maps(lenet5((1, 28, 28), 10), Examples(torch.rand(1, 784)), torch.float32)
    assert [(layer.layer, layer.shape) for layer in recorded.layers] == [(1, (6, 14, 14)), (2, (16, 5, 5))]
    assert recorded.convolutions == 3
    assert recorded.image_shape == (1, 28, 28)  # before the network's padding


def test_recording_feature_maps_limits_their_resolution_and_the_number_of_layers() -> None:
    same = [nn.Conv2d(1, 1, 1, bias=False) for _ in range(2 * MAX_LAYERS)]
    for each in same:
        each.weight.data.fill_(1.0)
    side = 2 * MAX_PIXELS
    image = torch.arange(float(side)).repeat(side, 1)  # each row is 0, 1, 2, …
    recorded = record_feature_maps(
        nn.Sequential(*same), Examples(image.view(1, -1), shape=(1, side, side)), torch.float32
    )
    layers = [layer.layer for layer in recorded.layers]
    assert (len(layers), layers[0], layers[-1]) == (MAX_LAYERS, 1, 2 * MAX_LAYERS)
    assert recorded.layers[0].shape == (1, side, side)
    assert recorded.layers[0].values[0, 0, :3].tolist() == [0.5, 2.5, 4.5]


class CustomModule(nn.Module):
    """Module that calls its layers out of definition order, with functions between them."""

    def __init__(self, postprocess: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.head, self.norm = nn.Linear(4, 2), nn.BatchNorm2d(1, affine=False)
        self.filters, self.postprocess = convolution([[1.0, 1.0], [1.0, 1.0]]), postprocess

    def forward(self, x: Tensor) -> Tensor:
        x = self.filters(self.norm(x.view(-1, 1, 3, 3))).relu()
        return self.postprocess(self.head(x.flatten(1)))


def test_recording_feature_maps_has_no_side_effects_on_module_or_rng() -> None:
    module = CustomModule(lambda x: x + torch.rand(1)).train()
    before = torch.random.get_rng_state()
    recorded = record_feature_maps(module, ROWS, torch.float32)
    assert recorded.first is module.filters
    assert [layer.modules for layer in recorded.layers] == [("Conv2d",)]
    assert torch.equal(torch.random.get_rng_state(), before)
    assert module.training
    assert module.norm.num_batches_tracked == 0
    assert not module.filters._forward_hooks


def fail(x: Tensor) -> Tensor:
    raise RuntimeError("cannot run on a single example")


def test_feature_maps_recorded_before_the_forward_pass_fails_are_kept() -> None:
    assert len(record_feature_maps(CustomModule(fail), ROWS, torch.float32).layers) == 1


@pytest.mark.parametrize("other", [nn.Linear(9, 2), nn.Sequential(nn.Linear(9, 4), nn.ReLU())])
def test_recording_feature_maps_skips_a_network_without_convolutions(other: nn.Module) -> None:
    other.register_forward_hook(lambda *_: pytest.fail("it was called"))
    recorded = record_feature_maps(other, ROWS, torch.float32)
    assert (recorded.as_json(), recorded.tensors()) == ({}, {})
