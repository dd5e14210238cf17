"""The three dtypes that kernels support, and helpers that create arguments of each dtype."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.kernels import Array, Memory

DTYPES = [torch.float32, torch.float64, torch.bfloat16]
ROUNDING = {torch.float32: 1e-6, torch.float64: 1e-13, torch.bfloat16: 2**-7}  # 2**-7 is one ULP of bfloat16


def get_weight_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of biases and sums for activations of `dtype`."""
    return torch.float32 if dtype == torch.bfloat16 else dtype


def to_scalar(value: float, dtype: torch.dtype) -> Any:
    """Convert `value` to the scalar type that kernels use with activations of `dtype`."""
    return np.float64(value) if dtype == torch.float64 else np.float32(value)


def random_normal(*shape: int, seed: int, dtype: torch.dtype) -> Tensor:
    """Draw standard normal values and round them to `dtype`."""
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)


def as_array(tensor: Tensor) -> Array:
    """Return the array through which kernels access the memory of `tensor`."""
    return Memory(tensor).array


def assert_near(actual: Tensor, expected: Tensor, dtype: torch.dtype) -> None:
    """Assert that tensors with values of order one are equal up to one or two rounding errors of `dtype`."""
    atol = 2e-7 if dtype == torch.bfloat16 else ROUNDING[dtype]
    torch.testing.assert_close(actual.double(), expected.double(), rtol=ROUNDING[dtype], atol=atol)
