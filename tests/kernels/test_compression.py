"""Encoded numbers against those worked out by hand, and against sorting."""

import numpy as np
import pytest
import torch
from kernel_types import normal
from torch import Tensor

from anabranch.comm.compression import make_codec

NAMES = ["bf16", "int8", "topk:0.01", "topk:1"]


def sent(name: str, x: Tensor, error: Tensor) -> Tensor:
    """What the receiver has of `x` + `error`; `error` becomes what it has not."""
    way, out = make_codec(name), torch.full_like(x, 99)
    assert way is not None
    message = torch.empty(way.size(len(x), x.dtype), dtype=torch.uint8)
    way.encode(x, error, message)
    way.decode(message, out)
    return out


def test_steps_of_eight_bits_by_hand() -> None:
    """Steps of 254 / 127 = 2: ties go to the even one."""
    x, error = torch.tensor([254.0, -254.0, 3.0, 4.9, 0.0]), torch.zeros(5)
    assert sent("int8", x, error).tolist() == [254, -254, 4, 4, 0]
    torch.testing.assert_close(error, torch.tensor([0.0, 0, -1, 0.9, 0]))
    assert sent("int8", torch.zeros(5), error)[3] > 0  # comes with the next message


def test_the_largest_by_hand() -> None:
    x, error = torch.tensor([1.0, -8, 2, 4, -4, 0]), torch.zeros(6)
    assert sent("topk:0.3", x, error).tolist() == [0, -8, 0, 4, 0, 0]  # two of six; of equal ones the first
    assert error.tolist() == [1, 0, 2, 0, -4, 0]
    assert sent("topk:0.3", x, error).tolist() == [0, -8, 0, 0, -8, 0]


@pytest.mark.parametrize("name", NAMES)
def test_what_is_next_to_nothing_waits(name: str) -> None:
    x, error = torch.full((2000,), 1e-43), torch.zeros(2000)
    x[1500:] = 1e-37
    found = sent(name, x, error)
    assert torch.isfinite(found).all()
    assert torch.isfinite(error).all()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("length", [1, 1023, 1025, 2**16 + 5])
@pytest.mark.parametrize("name", NAMES)
def test_nothing_is_lost(name: str, length: int, dtype: torch.dtype) -> None:
    x, error = normal(length, seed=1, dtype=dtype), normal(length, seed=2, dtype=dtype) / 100
    whole = x + error
    found = sent(name, x, error)
    torch.testing.assert_close(found + error, whole, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("part", [0.001, 0.01, 0.5])
def test_the_largest_are_those_that_sorting_finds(part: float) -> None:
    x = normal(2**16, seed=3, dtype=torch.float32)
    kept = int(np.ceil(part * len(x)))
    found = sent(f"topk:{part}", x, torch.zeros_like(x))
    assert set(found.nonzero().view(-1).tolist()) == set(x.abs().topk(kept).indices.tolist())


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("name", NAMES)
def test_what_is_not_finite_is_not_hidden(name: str, bad: float) -> None:
    x = normal(3000, seed=4, dtype=torch.float32)
    x[1500] = bad
    assert not torch.isfinite(sent(name, x, torch.zeros_like(x))[1500])


@pytest.mark.parametrize(("name", "size"), [("bf16", 200_000), ("int8", 100_392), ("topk:0.01", 4008)])
def test_sizes(name: str, size: int) -> None:
    way = make_codec(name)
    assert way is not None
    assert way.size(100_000, torch.float32) == size
