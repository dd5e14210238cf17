"""Convolutional networks: their description as text, the shapes between layers, and each layer by hand."""

import pytest
import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.models.convolutional import Convolutional, build_cnn, lenet5
from anabranch.models.convolutional.modules import Codes, LocallyConnected, PartialConvolution, Subsampling

ALL_KINDS = "3x12x10-conv4@3p1-max3s2-norm3a0.01-local5@3s2-avg2-dropout0.25-8-10"


def generator() -> torch.Generator:
    return torch.Generator().manual_seed(0)


def test_a_description_is_read_as_it_is_written() -> None:
    described = Convolutional.parse(ALL_KINDS)
    assert str(described) == ALL_KINDS
    assert Convolutional.parse("28x28-max2-10").shape == (1, 28, 28)
    assert Convolutional.parse("conv3@5-10").shape is None
    assert str(Convolutional.parse("28x28-max2s2-conv1@3s1p0-10")) == "1x28x28-max2-conv1@3-10"


def test_layers_follow_each_other_in_shape() -> None:
    described = Convolutional.parse(ALL_KINDS)
    shapes = [(3, 12, 10), (4, 12, 10), (4, 6, 5), (4, 6, 5), (5, 2, 2), (5, 1, 1), (5, 1, 1), (8, 1, 1), (10, 1, 1)]
    assert described.shapes() == shapes
    made, x, found = build_cnn(described, generator=generator()), torch.rand(2, 360), []
    for layer in made:
        x = layer(x)
        found += [tuple(x.shape[1:])] if not isinstance(layer, nn.ReLU | nn.Flatten) else []
    assert found == [*shapes[:-2], (8,), (10,)]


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
def test_layers_that_nobody_names_fit_the_pictures(shape: str, layers: str) -> None:
    described = Convolutional.parse(shape).with_default_layers(10)
    assert "-".join(map(str, described.layers)) == layers
    assert described.shapes()[-1] == (10, 1, 1)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("28x28-conv32-10", "part 2, 'conv32' is no layer: write conv32@5, "),
        ("28x28-max2-pool-10", "part 3, 'pool' is no layer: write "),
        ("28x28--10", "part 2, '' is no layer"),
        ("28x28-max2p1-10", "part 2, 'max2p1' is no layer"),
        ("28x28-conv3@5p1p2-10", "part 2, 'conv3@5p1p2' is no layer"),
        ("28x28-max0-10", "part 2, 'max0' is no layer, for 0 is no whole number from 1 to "),
        ("28x28-2.5", "part 2, '2.5' is no layer, for 2.5 is no whole number"),
        ("28x28-dropout1-10", "part 2, 'dropout1' is no layer, for 1 is no probability in [0, 1)"),
        ("28x0-10", "'28x0' has no pixels"),
    ],
)
def test_what_is_no_layer_is_shown(text: str, said: str) -> None:
    with pytest.raises(UsageError) as error:
        Convolutional.parse(text)
    assert str(error.value).startswith(said)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (
            "5x9-conv3@6-10",
            "layer 1 of 1x5x9-conv3@6-10, conv3@6, has filters of 6 by 6 pixels, but what it gets is 5 ",
        ),
        ("5x9-conv3@9p1-10", "9 by 9 pixels, but what it gets is 7 by 11, padding included: use smaller ones"),
        ("9x9-max3-max3-max2-10", "layer 3 of 1x9x9-max3-max3-max2-10, max2, has windows of 2 by 2 pixels, but what "),
        ("9x9-20-max2-10", "layer 2, max2, comes after fully connected ones"),
        ("9x9-conv3@3", "ends with conv3@3: end with the number of outputs"),
    ],
)
def test_layers_that_do_not_fit_are_named_with_their_sizes(text: str, said: str) -> None:
    with pytest.raises(UsageError) as error:
        build_cnn(Convolutional.parse(text))
    assert said in str(error.value)


def test_a_convolution_and_a_pool_by_hand() -> None:
    made = build_cnn(Convolutional.parse("3x3-conv1@2-max2-1"), activation="identity", generator=generator())
    convolution = made[1]
    with torch.no_grad():
        convolution.weight.copy_(torch.tensor([[[[1.0, 2], [3, 4]]]]))
        convolution.bias.fill_(0.5)
    x = torch.tensor([[1.0, 0, 2, 0, 1, 0, 1, 1, 1]])
    maps = convolution(made[0](x))  # 1 + 4, 4 + 3, 2 + 3 + 4, 1 + 3 + 4
    assert maps.flatten().tolist() == [5.5, 7.5, 9.5, 8.5]
    assert made[3](maps).item() == 9.5


def test_pools_lose_no_pixel_at_the_edge() -> None:
    made = build_cnn(Convolutional.parse("1x3-max1s2-avg1-2"))
    assert made[1](torch.tensor([[[[1.0, 2, 3]]]])).tolist() == [[[[1, 3]]]]
    mean = nn.AvgPool2d(2, 2, ceil_mode=True)(torch.tensor([[[[1.0, 2, 3], [3, 4, 5]]]]))
    assert mean.tolist() == [[[[2.5, 4]]]]  # of the two pixels that there are


def test_response_normalisation_is_that_of_its_paper() -> None:
    made = build_cnn(Convolutional.parse("3x1x1-norm3a0.5-1"))
    a = torch.tensor([[[[1.0]], [[2.0]], [[3.0]]]])
    sums = torch.tensor([1 + 4, 1 + 4 + 9, 4 + 9])
    torch.testing.assert_close(made[1](a).flatten(), a.flatten() / (2 + 0.5 * sums) ** 0.75)


def test_local_filters_are_convolutions_whose_weights_are_not_shared() -> None:
    layer, x = LocallyConnected(2, 3, 2, 2, 3), torch.randn(4, 2, 3, 4, generator=generator())
    filters = torch.randn(3, 2, 2, 2, generator=generator())
    with torch.no_grad():
        layer.bias.fill_(0.25)
        layer.weight.copy_(filters.flatten(1).t().expand(6, -1, -1))
        torch.testing.assert_close(layer(x), nn.functional.conv2d(x, filters) + 0.25)
        layer.weight[5] = 0  # of the last place alone
        assert (layer(x)[:, :, 1, 2] == 0.25).all()
        assert (layer(x)[:, :, 1, 1] != 0.25).all()


def test_a_partial_convolution_sees_the_maps_of_its_table() -> None:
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


def test_subsampling_and_codes_by_hand() -> None:
    pool, codes = Subsampling(1), Codes(2, 2)
    with torch.no_grad():
        pool.weight.fill_(0.5)
        pool.bias.fill_(1)
        codes.codes.copy_(torch.tensor([[1.0, -1], [-1, -1]]))
    assert pool(torch.tensor([[[[1.0, 2], [3, 4]]]])).item() == 6  # 0.5 (1 + 2 + 3 + 4) + 1
    assert codes(torch.tensor([[1.0, 1]]))[0].tolist() == pytest.approx([-0.4, -0.8])  # a tenth of 0 + 4 and of 4 + 4


def trained_numbers(module: nn.Module) -> list[int]:
    found = [sum(p.numel() for p in layer.parameters()) for layer in module.children()]
    return [count for count in found if count]


def test_lenet5_has_the_numbers_of_its_paper() -> None:
    layers = [156, 12, 1516, 32, 48120, 10164]
    assert trained_numbers(lenet5((1, 28, 28), 10)) == layers
    assert trained_numbers(lenet5((1, 32, 32), 26, softmax=True)) == [*layers, 84 * 26 + 26]
    assert sum(layers) == 60_000


def test_lenet5_sees_small_pictures_with_a_margin() -> None:
    small, large = (lenet5((1, side, side), 10, generator=generator()) for side in (28, 32))
    x = torch.rand(2, 28, 28, generator=generator())
    padded: Tensor = nn.functional.pad(x, (2, 2, 2, 2))
    assert torch.equal(small(x.flatten(1)), large(padded.flatten(1)))


@pytest.mark.parametrize(
    ("shape", "classes", "said"),
    [((1, 8, 8), 10, "28 by 28 or 32 by 32 pixels, not 1 x 8 x 8: use cnn"), ((1, 28, 28), 26, "use lenet5-softmax")],
)
def test_lenet5_refuses_what_it_was_not_made_for(shape: tuple[int, int, int], classes: int, said: str) -> None:
    with pytest.raises(UsageError, match=said):
        lenet5(shape, classes)


def test_making_a_network_draws_nothing_from_torch() -> None:
    before = torch.get_rng_state()
    made = [build_cnn(Convolutional.parse(ALL_KINDS), generator=generator()) for _ in range(2)]
    lenet5((1, 28, 28), 10, generator=generator())
    assert torch.equal(before, torch.get_rng_state())
    assert all(torch.equal(one, other) for one, other in zip(made[0].parameters(), made[1].parameters(), strict=True))
