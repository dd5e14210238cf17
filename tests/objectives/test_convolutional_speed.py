"""Convolutions computed faster: the loss and the gradient of the network itself."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from anabranch.models.convolutional import Convolutional, ConvolutionalNetwork, build_cnn
from anabranch.objectives import BackPropagation, Precision, back_propagation
from anabranch.objectives.base import weight_dtype
from anabranch.objectives.convolutional import build_fast_forward
from anabranch.types import Batch

NEAR = {"float32": 1e-5, "bf16-mixed": 3e-2, "float64": 1e-12}  # in units of the largest number


def made(text: str, precision: Precision) -> tuple[ConvolutionalNetwork, Batch]:
    described, chance = Convolutional.parse(text), torch.Generator().manual_seed(0)
    channels, height, width = described.shape or (0, 0, 0)
    built = build_cnn(described, generator=chance, dtype=weight_dtype(precision))
    with torch.no_grad():
        for parameter in built.parameters():
            if parameter.ndim == 1:
                parameter.uniform_(-0.2, 0.2, generator=chance)
    x = torch.rand(5, channels * height * width, generator=chance, dtype=torch.float64)
    return built, Batch(x.to(weight_dtype(precision)), torch.arange(5) % 3)


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float32", "bf16-mixed", "float64"])
@pytest.mark.parametrize(
    "text",
    [
        "9x7-conv4@3-max2-conv6@2-max2-5-3",
        "3x8x8-conv4@5p2-max3s2-conv6@3p1-avg2-3",
        "2x7x7-conv4@3s2-max2-3",
        "8x6x6-conv20@4-max2-conv4@2-3",
        "9x9-conv2@3p3-max4s3-3",
        "6x6-max2-conv3@2-max2-3",
        "6x6-conv3@3-3",
        "3x9x8-conv4@1s2-max2-conv6@2-3",
        "2x9x9-conv1@3-conv4@1s2-3",
    ],
)
def test_loss_and_gradient_are_those_of_torch(text: str, precision: Precision) -> None:
    fast = back_propagation(made(text, precision)[0], precision=precision)
    plain = BackPropagation(made(text, precision)[0], precision=precision)
    loss, g = fast.gradient(made(text, precision)[1])
    expected_loss, expected = plain.gradient(made(text, precision)[1])
    assert loss == pytest.approx(expected_loss, rel=NEAR[precision])
    assert float((g - expected).abs().max()) <= NEAR[precision] * float(expected.abs().max())


class Strides(TorchDispatchMode):
    """Those of what convolutions with filters of one pixel are given."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[tuple[tuple[int, ...], tuple[int, ...]]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.convolution.default and args[1].shape[2:] == (1, 1):
            self.found.append((args[0].stride(), torch.empty(args[0].shape).stride()))
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("text", ["3x32x32-conv16@1s2-10", "2x9x9-conv3@3-conv4@1s2-max2-3"])
def test_filters_that_skip_pixels_have_torch_s_own_layout(text: str) -> None:
    """With channels side by side their gradient may end the process."""
    built, batch = made(text, "float32")
    through = build_fast_forward(built, "float32")
    assert through is not None
    with Strides() as strides, torch.no_grad():
        through(batch.x)
    assert [own == usual for own, usual in strides.found] == [True]


def test_a_user_s_own_network_is_computed_as_it_is() -> None:
    built, _ = made("6x6-conv3@3-max2-3", "float32")
    assert build_fast_forward(built, "float32") is not None
    assert build_fast_forward(nn.Sequential(*built), "float32") is None
    built[1].register_forward_hook(lambda *_: None)
    assert build_fast_forward(built, "float32") is None


def test_a_loss_that_is_no_number_stays_one() -> None:
    built, batch = made("6x6-conv3@3-max2-3", "float32")
    with torch.no_grad():
        built[1].weight.fill_(torch.nan)
    loss, _ = back_propagation(built).gradient(batch)
    assert loss != loss
