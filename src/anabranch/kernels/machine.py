"""Compilation of kernels with Numba, and the Numba implementations of the scalar functions in `scalars.py`."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import numba
import numpy as np
from numba import types
from numba.core.ccallback import CFunc
from numba.core.registry import cpu_target
from numba.core.sigutils import normalize_signature
from numba.extending import intrinsic, overload, register_jitable

from anabranch.kernels.cache import CheckedCache
from anabranch.kernels.scalars import load, sigmoid, store, tanh

# Sums may be reordered and multiply-adds fused, as in any BLAS. NaN and infinity must propagate, because that is how
# divergence is detected.
_FASTMATH = {"reassoc", "contract", "arcp", "nsz"}


_REGISTERED_HELPERS: set[Callable[..., Any]] = set()


def make_dispatcher(function: Callable[..., Any], helpers: Iterable[Callable[..., Any]]) -> Any:
    """Return a Numba dispatcher that compiles `function` on its first call. `function` may call the `helpers`."""
    for helper in set(helpers) - _REGISTERED_HELPERS:
        register_jitable(helper)
        _REGISTERED_HELPERS.add(helper)
    return _with_cache(numba.njit(nogil=True, error_model="numpy", fastmath=_FASTMATH)(function), function)


def compile_callback(function: Callable[..., Any], signature: Any) -> Any:
    """Compile `function` now as a C callback, without fast-math, and return its ctypes function pointer."""
    compiled = CFunc(function, normalize_signature(signature), locals={}, options={"error_model": "numpy"})
    _with_cache(compiled, function).compile()
    return compiled.ctypes


def _with_cache(compiled: Any, function: Callable[..., Any]) -> Any:
    with suppress(RuntimeError):  # no writable folder: every process compiles for itself
        compiled._cache = CheckedCache(function)
    return compiled


def get_target() -> tuple[str, str, str]:
    """Return the LLVM target triple, CPU name and CPU features that Numba compiles for."""
    triple, name, features = cpu_target.target_context.codegen().magic_tuple()
    return triple, name, features


def has_fma() -> bool:
    """Return whether the CPU that Numba compiles for has a fused multiply-add instruction.

    Without one, LLVM makes a library call for each fused multiply-add.
    """
    triple, _, features = get_target()
    return not triple.startswith("x86") or {"+fma", "+avx"} <= set(features.split(","))


@intrinsic
def _fence_instruction(_typing):
    def generate(context, builder, _signature, _args):
        builder.fence("seq_cst")
        return context.get_dummy_value()

    return types.void(), generate


def _fence() -> None:
    _fence_instruction()  # type: ignore[call-arg]  # Numba supplies the typing context


memory_fence = make_dispatcher(_fence, ())
"""A memory barrier: other processors see this thread's earlier reads and writes before its later ones."""


# Numba requires each overload to have the same unannotated signature as the function that it returns.
@overload(load, inline="always")
def _load(x):
    if x == types.uint16:
        return lambda x: np.uint32(np.uint32(x) << np.uint32(16)).view(np.float32)
    return lambda x: x


@overload(store, inline="always")
def _store(x, array):  # noqa: ARG001
    if array.dtype == types.uint16:
        return lambda x, array: _to_bfloat16(np.float32(x))  # noqa: ARG005
    return lambda x, array: x  # noqa: ARG005


@overload(sigmoid, inline="always")
def _sigmoid(x):
    if x == types.float32:
        return lambda x: _HALF + _HALF * _tanh_float32(_HALF * x)
    return lambda x: 1.0 / (1.0 + np.exp(-x))


@overload(tanh, inline="always")
def _tanh(x):
    if x == types.float32:
        return lambda x: _tanh_float32(x)
    return lambda x: np.tanh(x)


@register_jitable(inline="always")  # type: ignore[untyped-decorator,unused-ignore]
def _to_bfloat16(x: np.float32) -> np.uint16:
    # Round to nearest even. The default NaN (0x7FC00000) stays a NaN.
    bits = np.float32(x).view(np.uint32)
    return np.uint16((bits + np.uint32(0x7FFF) + ((bits >> np.uint32(16)) & np.uint32(1))) >> np.uint32(16))


_LIMIT = np.float32(9.0)  # tanh is 1 beyond it, to the last bit of a float32
# Rational approximation of tanh on [-9, 9], as in Eigen and XLA: an odd polynomial over an even one. It needs no
# branches and no exp, so the compiler can vectorize it.
_A1, _A3, _A5, _A7, _A9, _A11, _A13 = (
    np.float32(a)
    for a in (
        4.89352455891786e-03,
        6.37261928875436e-04,
        1.48572235717979e-05,
        5.12229709037114e-08,
        -8.60467152213735e-11,
        2.00018790482477e-13,
        -2.76076847742355e-16,
    )
)
_B0, _B2, _B4, _B6 = (
    np.float32(b) for b in (4.89352518554385e-03, 2.26843463243900e-03, 1.18534705686654e-04, 1.19825839466702e-06)
)
_HALF = np.float32(0.5)


@register_jitable(inline="always")  # type: ignore[untyped-decorator,unused-ignore]
def _tanh_float32(x: np.float32) -> np.float32:
    y = _LIMIT if x > _LIMIT else x
    y = -_LIMIT if y < -_LIMIT else y
    s = y * y
    odd = y * (_A1 + s * (_A3 + s * (_A5 + s * (_A7 + s * (_A9 + s * (_A11 + s * _A13))))))
    even = _B0 + s * (_B2 + s * (_B4 + s * _B6))
    return odd / even
