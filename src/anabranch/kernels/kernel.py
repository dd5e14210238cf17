"""A decorator for lazily compiled Numba kernels.

Numba takes 0.2 s to import, so `machine.py`, which needs it, is imported only on the first call of a kernel.
"""

from collections.abc import Callable
from functools import cached_property, update_wrapper
from typing import Any

import numpy as np
import torch
from torch import Tensor

Array = np.ndarray[Any, Any]


HELPERS: list[Callable[..., Any]] = []
"""Functions that kernels may call; each is compiled into its callers."""


class Memory:
    """A CPU tensor paired with a NumPy view of the same memory.

    Attributes:
        tensor: The tensor, for matmuls.
        array: The NumPy view, for kernels. bfloat16 is viewed as uint16, because NumPy has no such dtype.
    """

    __slots__ = ("array", "tensor")

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        detached = tensor.detach()
        self.array: Array = (detached.view(torch.uint16) if detached.dtype == torch.bfloat16 else detached).numpy()


class Kernel[**P, R]:
    """A function that Numba compiles on its first call."""

    def __init__(self, function: Callable[P, R]) -> None:
        self._function = function
        update_wrapper(self, function)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the kernel, compiling it first for new argument types."""
        result: R = self.dispatcher(*args, **kwargs)
        return result

    @cached_property
    def dispatcher(self) -> Any:
        """The kernel's Numba dispatcher, which holds its compiled signatures and its cache location."""
        from anabranch.kernels.machine import make_dispatcher

        return make_dispatcher(self._function, HELPERS)


def compiled[**P, R](function: Callable[P, R]) -> Kernel[P, R]:
    """Decorate `function` as a Numba kernel, which is compiled once per combination of types and cached on disk.

    The kernel releases the GIL. Division by zero gives infinity, as in NumPy, because a check would prevent
    vectorization.
    """
    return Kernel(function)


def kernel_helper[Function: Callable[..., Any]](function: Function) -> Function:
    """Register `function` as a helper that Numba kernels may call, and return it unchanged."""
    HELPERS.append(function)
    return function
