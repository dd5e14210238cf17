"""Gradient compression codecs, checked against hand-computed values and torch.topk."""

import numpy as np
import pytest
import torch
from kernel_types import random_normal
from torch import Tensor

from anabranch.comm.compression import make_codec

NAMES = ["bf16", "int8", "topk:0.01", "topk:1"]


def round_trip(name: str, x: Tensor, error: Tensor) -> Tensor:
    """Encode and decode `x` + `error`, and leave the residual in `error`."""
    codec, out = make_codec(name), torch.full_like(x, 99)
    assert codec is not None
    message = torch.empty(codec.size(len(x), x.dtype), dtype=torch.uint8)
    codec.encode(x, error, message)
    codec.decode(message, out)
    return out


def test_int8_quantization_rounds_to_the_nearest_level_and_keeps_the_residual() -> None:
    """The step size is 254 / 127 = 2, and ties round to even."""
    x, error = torch.tensor([254.0, -254.0, 3.0, 4.9, 0.0]), torch.zeros(5)
    assert round_trip("int8", x, error).tolist() == [254, -254, 4, 4, 0]
    torch.testing.assert_close(error, torch.tensor([0.0, 0, -1, 0.9, 0]))
    assert round_trip("int8", torch.zeros(5), error)[3] > 0  # the residual is sent with the next message


def test_topk_sends_largest_values_and_accumulates_the_residual() -> None:
    x, error = torch.tensor([1.0, -8, 2, 4, -4, 0]), torch.zeros(6)
    assert round_trip("topk:0.3", x, error).tolist() == [0, -8, 0, 4, 0, 0]  # two of six; the first wins a tie
    assert error.tolist() == [1, 0, 2, 0, -4, 0]
    assert round_trip("topk:0.3", x, error).tolist() == [0, -8, 0, 0, -8, 0]


@pytest.mark.parametrize("name", NAMES)
def test_tiny_values_stay_finite_after_compression_and_decompression(name: str) -> None:
    x, error = torch.full((2000,), 1e-43), torch.zeros(2000)
    x[1500:] = 1e-37
    decoded = round_trip(name, x, error)
    assert torch.isfinite(decoded).all()
    assert torch.isfinite(error).all()


@pytest.mark.sampled(for_each="name")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("length", [1, 1023, 1025, 2**16 + 5])
@pytest.mark.parametrize("name", NAMES)
def test_decoded_values_plus_residual_equal_the_input(name: str, length: int, dtype: torch.dtype) -> None:
    x, error = random_normal(length, seed=1, dtype=dtype), random_normal(length, seed=2, dtype=dtype) / 100
    total = x + error
    decoded = round_trip(name, x, error)
    torch.testing.assert_close(decoded + error, total, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("fraction", [0.001, 0.01, 0.5])
def test_topk_codec_selects_the_same_indices_as_torch_topk(fraction: float) -> None:
    x = random_normal(2**16, seed=3, dtype=torch.float32)
    kept = int(np.ceil(fraction * len(x)))
    decoded = round_trip(f"topk:{fraction}", x, torch.zeros_like(x))
    assert set(decoded.nonzero().view(-1).tolist()) == set(x.abs().topk(kept).indices.tolist())


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("name", NAMES)
def test_non_finite_values_stay_non_finite_after_decoding(name: str, bad: float) -> None:
    x = random_normal(3000, seed=4, dtype=torch.float32)
    x[1500] = bad
    assert not torch.isfinite(round_trip(name, x, torch.zeros_like(x))[1500])


@pytest.mark.parametrize(("name", "size"), [("bf16", 200_000), ("int8", 100_392), ("topk:0.01", 4008)])
def test_encoded_messages_have_the_expected_byte_size(name: str, size: int) -> None:
    codec = make_codec(name)
    assert codec is not None
    assert codec.size(100_000, torch.float32) == size
