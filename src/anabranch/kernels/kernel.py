"""Lazily compiled kernels, and the scalar arithmetic that they share.

Numba takes a fifth of a second to import; so it waits, in `machine.py`, for the first call of a kernel.
"""

from collections.abc import Callable
from functools import cached_property, update_wrapper
from typing import Any, Generic, ParamSpec, TypeVar

import numpy as np
import torch
from torch import Tensor

Array = np.ndarray[Any, Any]

Given = ParamSpec("Given")
Found = TypeVar("Found")
Function = TypeVar("Function", bound=Callable[..., Any])

INSIDE: list[Callable[..., Any]] = []
"""Functions that kernels may call; each is compiled into its callers."""


class Memory:
    """The memory of a tensor on the CPU.

    Attributes:
        tensor: for matrix products.
        array: for kernels; that of bfloat16 is uint16, for NumPy has no such type.
    """

    __slots__ = ("array", "tensor")

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        seen = tensor.detach()
        self.array: Array = (seen.view(torch.uint16) if seen.dtype == torch.bfloat16 else seen).numpy()


class Kernel(Generic[Given, Found]):
    """A function that runs as machine code from its first call on."""

    def __init__(self, function: Callable[Given, Found]) -> None:
        self._function = function
        update_wrapper(self, function)

    def __call__(self, *args: Given.args, **kwargs: Given.kwargs) -> Found:
        """Run it."""
        found: Found = self.machine(*args, **kwargs)
        return found

    @cached_property
    def machine(self) -> Any:
        """Numba's form of it, which knows for which types it is compiled, and where that is kept."""
        from anabranch.kernels.machine import machine

        return machine(self._function, INSIDE)


def compiled(function: Callable[Given, Found]) -> Kernel[Given, Found]:
    """`function` as machine code, made at its first call for each combination of types and kept on the disk.

    It holds no lock while it runs. Division by zero gives infinity, as in NumPy, for a check would keep the compiler
    from vector instructions.
    """
    return Kernel(function)


def inside(function: Function) -> Function:
    """`function`, which kernels may call, too."""
    INSIDE.append(function)
    return function


# The arithmetic of one number in float32, float64 or bfloat16, for use inside kernels; `machine.py` compiles it.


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
