"""Convolutional networks: text descriptions, shape inference, and hand-computed outputs of each layer."""

import pytest
import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.models.convolutional import Convolutional, build_cnn, lenet5
from anabranch.models.convolutional.modules import Codes, LocallyConnected, PartialConvolution, Subsampling

ALL_KINDS = "3x12x10-conv4@3p1-max3s2-norm3a0.01-local5@3s2-avg2-dropout0.25-8-10"


def generator() -> torch.Generator:
    return torch.Generator().manual_seed(0)


def test_cnn_architecture_string_is_unchanged_by_parsing_and_formatting() -> None:
    described = Convolutional.parse(ALL_KINDS)
    assert str(described) == ALL_KINDS
    assert Convolutional.parse("28x28-max2-10").shape == (1, 28, 28)
    assert Convolutional.parse("conv3@5-10").shape is None
    assert str(Convolutional.parse("28x28-max2s2-conv1@3s1p0-10")) == "1x28x28-max2-conv1@3-10"


def test_inferred_shapes_match_actual_layer_outputs() -> None:
    described = Convolutional.parse(ALL_KINDS)
    shapes = [(3, 12, 10), (4, 12, 10), (4, 6, 5), (4, 6, 5), (5, 2, 2), (5, 1, 1), (5, 1, 1), (8, 1, 1), (10, 1, 1)]
    assert described.shapes() == shapes
    network, x, actual = build_cnn(described, generator=generator()), torch.rand(2, 360), []
    for layer in network:
        x = layer(x)
        actual += [tuple(x.shape[1:])] if not isinstance(layer, nn.ReLU | nn.Flatten) else []
    assert actual == [*shapes[:-2], (8,), (10,)]


@pytest.mark.parametrize(
    ("shape", "layers"),
    [
        ("28x28", "conv32@5-max2-conv64@5-max2-512-dropout0.5-10"),
        ("3x32x32", "conv32@5-max2-conv64@5-max2-512-dropout0.5-10"),
        ("8x8", "conv32@3-max2-512-dropout0.5-10"),
        ("4x30", "conv32@3-512-dropout0.5-10"),
        ("1x2", "conv32@1-512-dropout0.5-10"),
        ("3x96x96", "conv32@5-max2-conv64@5-max2-conv128@5-max2-conv128@3-max2-512-dropout0.5-10"),
    ],
)
def test_default_cnn_architecture_depends_on_the_image_size(shape: str, layers: str) -> None:
    described = Convolutional.parse(shape).with_default_layers(10)
    assert "-".join(map(str, described.layers)) == layers
    assert described.shapes()[-1] == (10, 1, 1)


@pytest.mark.parametrize(
    ("text", "item", "message"),
    [
        ("28x28-conv32-10", 2, "'conv32' is not a valid layer. Examples of valid layers: conv32@5, "),
        ("28x28-max2-pool-10", 3, "'pool' is not a valid layer"),
        ("28x28--10", 2, "'' is not a valid layer"),
        ("28x28-max2p1-10", 2, "'max2p1' is not a valid layer"),
        ("28x28-conv3@5p1p2-10", 2, "'conv3@5p1p2' is not a valid layer"),
        ("28x28-max0-10", 2, "'max0': 0 must be an integer from 1 to "),
        ("28x28-2.5", 2, "'2.5': 2.5 must be an integer"),
        ("28x28-dropout1-10", 2, "'dropout1': the probability 1 must be in [0, 1)"),
        ("28x0-10", None, "Invalid image shape '28x0'"),
    ],
)
def test_error_for_a_malformed_architecture_string_names_the_invalid_part(
    text: str, item: int | None, message: str
) -> None:
    with pytest.raises(UsageError) as error:
        Convolutional.parse(text)
    assert message in str(error.value)
    assert item is None or f"item {item} " in str(error.value)


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("5x9-conv3@6-10", r"Layer 1 \(conv3@6\) of 1x5x9-conv3@6-10 .*6x6 filters .*5x9 input"),
        ("5x9-conv3@9p1-10", r"9x9 filters .*7x11 input, padding included\. Use a smaller size"),
        ("9x9-max3-max3-max2-10", r"Layer 3 \(max2\) of 1x9x9-max3-max3-max2-10 .*2x2 .*windows"),
        ("9x9-20-max2-10", r"Layer 2 \(max2\) .*follows a fully connected layer"),
        ("9x9-conv3@3", r"ends with conv3@3.*number of outputs"),
    ],
)
def test_incompatible_layer_raises_usage_error_naming_the_layer(text: str, pattern: str) -> None:
    with pytest.raises(UsageError, match=pattern):
        build_cnn(Convolutional.parse(text))


def test_convolution_and_max_pooling_outputs_match_a_worked_example() -> None:
    network = build_cnn(Convolutional.parse("3x3-conv1@2-max2-1"), activation="identity", generator=generator())
    convolution = network[1]
    with torch.no_grad():
        convolution.weight.copy_(torch.tensor([[[[1.0, 2], [3, 4]]]]))
        convolution.bias.fill_(0.5)
    x = torch.tensor([[1.0, 0, 2, 0, 1, 0, 1, 1, 1]])
    maps = convolution(network[0](x))  # 1 + 4, 4 + 3, 2 + 3 + 4, 1 + 3 + 4
    assert maps.flatten().tolist() == [5.5, 7.5, 9.5, 8.5]
    assert network[3](maps).item() == 9.5


def test_pooling_includes_partial_windows_at_the_edge() -> None:
    network = build_cnn(Convolutional.parse("1x3-max1s2-avg1-2"))
    assert network[1](torch.tensor([[[[1.0, 2, 3]]]])).tolist() == [[[[1, 3]]]]
    mean = nn.AvgPool2d(2, 2, ceil_mode=True)(torch.tensor([[[[1.0, 2, 3], [3, 4, 5]]]]))
    assert mean.tolist() == [[[[2.5, 4]]]]  # the last window has only two pixels


def test_local_response_normalization_matches_the_published_formula() -> None:
    network = build_cnn(Convolutional.parse("3x1x1-norm3a0.5-1"))
    a = torch.tensor([[[[1.0]], [[2.0]], [[3.0]]]])
    sums = torch.tensor([1 + 4, 1 + 4 + 9, 4 + 9])
    torch.testing.assert_close(network[1](a).flatten(), a.flatten() / (2 + 0.5 * sums) ** 0.75)


def test_locally_connected_layer_is_a_convolution_with_unshared_weights() -> None:
    layer, x = LocallyConnected(2, 3, 2, 2, 3), torch.randn(4, 2, 3, 4, generator=generator())
    filters = torch.randn(3, 2, 2, 2, generator=generator())
    with torch.no_grad():
        layer.bias.fill_(0.25)
        layer.weight.copy_(filters.flatten(1).t().expand(6, -1, -1))
        torch.testing.assert_close(layer(x), nn.functional.conv2d(x, filters) + 0.25)
        layer.weight[5] = 0  # affects only the last position
        assert (layer(x)[:, :, 1, 2] == 0.25).all()
        assert (layer(x)[:, :, 1, 1] != 0.25).all()


def test_partial_convolution_uses_only_the_channels_in_its_connection_table() -> None:
    layer, x = PartialConvolution(3, 2, [[0, 2], [1]]), torch.randn(2, 3, 4, 4, generator=generator())
    with torch.no_grad():
        layer.weight.normal_(generator=generator())
        layer.bias.zero_()
    zeros = torch.zeros(2, 2)
    full = torch.stack(
        [torch.stack([layer.weight[0], zeros, layer.weight[1]]), torch.stack([zeros, layer.weight[2], zeros])]
    )
    torch.testing.assert_close(layer(x), nn.functional.conv2d(x, full))
    layer(x)[:, 1].sum().backward()
    assert layer.weight.grad is not None
    assert (layer.weight.grad.flatten(1).abs().sum(1) > 0).tolist() == [False, False, True]


def test_lenet5_subsampling_and_output_layers_compute_the_expected_activations() -> None:
    pool, codes = Subsampling(1), Codes(2, 2)
    with torch.no_grad():
        pool.weight.fill_(0.5)
        pool.bias.fill_(1)
        codes.codes.copy_(torch.tensor([[1.0, -1], [-1, -1]]))
    assert pool(torch.tensor([[[[1.0, 2], [3, 4]]]])).item() == 6  # 0.5 (1 + 2 + 3 + 4) + 1
    assert codes(torch.tensor([[1.0, 1]]))[0].tolist() == pytest.approx([-0.4, -0.8])  # a tenth of 0 + 4 and of 4 + 4


def parameter_counts(module: nn.Module) -> list[int]:
    actual = [sum(p.numel() for p in layer.parameters()) for layer in module.children()]
    return [count for count in actual if count]


def test_lenet5_parameter_counts_match_the_paper() -> None:
    layers = [156, 12, 1516, 32, 48120, 10164]
    assert parameter_counts(lenet5((1, 28, 28), 10)) == layers
    assert parameter_counts(lenet5((1, 32, 32), 26, softmax=True)) == [*layers, 84 * 26 + 26]
    assert sum(layers) == 60_000


def test_lenet5_pads_28x28_images_to_32x32() -> None:
    small, large = (lenet5((1, side, side), 10, generator=generator()) for side in (28, 32))
    x = torch.rand(2, 28, 28, generator=generator())
    padded: Tensor = nn.functional.pad(x, (2, 2, 2, 2))
    assert torch.equal(small(x.flatten(1)), large(padded.flatten(1)))


@pytest.mark.parametrize(
    ("shape", "classes", "message"),
    [((1, 8, 8), 10, "28x28 or 32x32 pixels.*1x8x8.*cnn"), ((1, 28, 28), 26, "26.*lenet5-softmax")],
)
def test_lenet5_rejects_unsupported_image_size_or_class_count(
    shape: tuple[int, int, int], classes: int, message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        lenet5(shape, classes)


def test_building_with_a_generator_is_reproducible_and_leaves_the_global_rng_unchanged() -> None:
    before = torch.get_rng_state()
    network = [build_cnn(Convolutional.parse(ALL_KINDS), generator=generator()) for _ in range(2)]
    lenet5((1, 28, 28), 10, generator=generator())
    assert torch.equal(before, torch.get_rng_state())
    assert all(
        torch.equal(one, other) for one, other in zip(network[0].parameters(), network[1].parameters(), strict=True)
    )
