"""The arithmetic of one number in float32, float64 or bfloat16, for use inside kernels; `machine.py` compiles it."""

from typing import Any


def load(x: Any) -> Any:
    """The value of `x`, an element of an array: float32 where that is bfloat16."""
    raise NotImplementedError("for use inside kernels only")


def store(x: Any, array: Any) -> Any:
    """`x` as an element of `array`: rounded to the nearest, ties to even, where that is of bfloat16."""
    raise NotImplementedError("for use inside kernels only")


def sigmoid(x: Any) -> Any:
    """1 / (1 + exp(-x)), within 2e-7 in float32, where it may leave [0, 1] by as much."""
    raise NotImplementedError("for use inside kernels only")


def tanh(x: Any) -> Any:
    """Likewise, within 4e-7."""
    raise NotImplementedError("for use inside kernels only")
