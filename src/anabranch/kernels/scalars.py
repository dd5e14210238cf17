"""Scalar functions for float32, float64 and bfloat16 inside kernels. `machine.py` has their implementations."""

from typing import Any


def load(x: Any) -> Any:
    """Return the value of the array element `x` inside a kernel, converting bfloat16 bits to float32."""
    raise NotImplementedError("load() can only be called inside a compiled Numba kernel.")


def store(x: Any, array: Any) -> Any:
    """Convert the scalar `x` to the element type of `array`, inside a Numba kernel.

    For bfloat16, round to nearest with ties to even.
    """
    raise NotImplementedError("store() can only be called inside a compiled Numba kernel.")


def sigmoid(x: Any) -> Any:
    """Return 1 / (1 + exp(-x)) inside a kernel. A float32 result may be off by 2e-7, and so fall outside [0, 1]."""
    raise NotImplementedError("sigmoid() can only be called inside a compiled Numba kernel.")


def tanh(x: Any) -> Any:
    """Return the hyperbolic tangent of `x` inside a kernel. The float32 result is accurate to 4e-7."""
    raise NotImplementedError("tanh() can only be called inside a compiled Numba kernel.")
