"""The optimized CNN forward pass gives the same loss and gradient as the plain network."""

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

TOLERANCE = {"float32": 1e-5, "bf16-mixed": 3e-2, "float64": 1e-12}  # relative to the largest value


def make_case(text: str, precision: Precision) -> tuple[ConvolutionalNetwork, Batch]:
    described, rng = Convolutional.parse(text), torch.Generator().manual_seed(0)
    channels, height, width = described.shape or (0, 0, 0)
    built = build_cnn(described, generator=rng, dtype=weight_dtype(precision))
    with torch.no_grad():
        for parameter in built.parameters():
            if parameter.ndim == 1:
                parameter.uniform_(-0.2, 0.2, generator=rng)
    x = torch.rand(5, channels * height * width, generator=rng, dtype=torch.float64)
    return built, Batch(x.to(weight_dtype(precision)), torch.arange(5) % 3)


@pytest.mark.sampled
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
def test_optimized_cnn_loss_and_gradient_match_torch(text: str, precision: Precision) -> None:
    fast = back_propagation(make_case(text, precision)[0], precision=precision)
    plain = BackPropagation(make_case(text, precision)[0], precision=precision)
    loss, g = fast.gradient(make_case(text, precision)[1])
    expected_loss, expected = plain.gradient(make_case(text, precision)[1])
    assert loss == pytest.approx(expected_loss, rel=TOLERANCE[precision])
    assert float((g - expected).abs().max()) <= TOLERANCE[precision] * float(expected.abs().max())


class Strides(TorchDispatchMode):
    """Records the actual and the contiguous strides of the inputs to 1x1 convolutions."""

    def __init__(self) -> None:
        super().__init__()
        self.recorded: list[tuple[tuple[int, ...], tuple[int, ...]]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.convolution.default and args[1].shape[2:] == (1, 1):
            self.recorded.append((args[0].stride(), torch.empty(args[0].shape).stride()))
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("text", ["3x32x32-conv16@1s2-10", "2x9x9-conv3@3-conv4@1s2-max2-3"])
def test_strided_1x1_convolutions_avoid_the_channels_last_layout(text: str) -> None:
    """Their backward pass can crash the process in the channels-last layout."""
    built, batch = make_case(text, "float32")
    forward = build_fast_forward(built, "float32")
    assert forward is not None
    with Strides() as strides, torch.no_grad():
        forward(batch.x)
    assert [actual == contiguous for actual, contiguous in strides.recorded] == [True]


def test_custom_or_hooked_networks_do_not_use_the_optimized_forward_pass() -> None:
    built, _ = make_case("6x6-conv3@3-max2-3", "float32")
    assert build_fast_forward(built, "float32") is not None
    assert build_fast_forward(nn.Sequential(*built), "float32") is None
    built[1].register_forward_hook(lambda *_: None)
    assert build_fast_forward(built, "float32") is None


def test_nan_weights_give_nan_loss() -> None:
    built, batch = make_case("6x6-conv3@3-max2-3", "float32")
    with torch.no_grad():
        built[1].weight.fill_(torch.nan)
    loss, _ = back_propagation(built).gradient(batch)
    assert loss != loss
