"""Numba's side of the kernels: functions as machine code, and how the arithmetic of single numbers is compiled."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numba
import numpy as np
from numba import types
from numba.extending import overload, register_jitable

from anabranch.kernels.scalar import load, sigmoid, store, tanh

# Sums may be taken in any order and products fused, as in any BLAS. NaN and infinity must survive: they are how a
# diverged run is noticed.
_FASTMATH = {"reassoc", "contract", "arcp", "nsz"}


def _forget_stale() -> None:
    """Delete compiled code older than any source here, for Numba notices only changes of a kernel's own file."""
    folder = Path(__file__).parent
    newest = max(source.stat().st_mtime for source in folder.rglob("*.py"))
    for kept in folder.rglob("*.nb[ic]"):
        with suppress(OSError):
            if kept.stat().st_mtime < newest:
                kept.unlink()


_forget_stale()


_KNOWN: set[Callable[..., Any]] = set()


def machine(function: Callable[..., Any], inside: Iterable[Callable[..., Any]]) -> Any:
    """`function` as a kernel, compiled when it is called; those `inside` may be called by it."""
    for called in set(inside) - _KNOWN:
        register_jitable(called)
        _KNOWN.add(called)
    options: dict[str, Any] = {"nogil": True, "error_model": "numpy", "fastmath": _FASTMATH}
    try:
        kernel = numba.njit(cache=True, **options)(function)
    except RuntimeError:  # no folder that the compiled code could be kept in
        return numba.njit(**options)(function)
    save = kernel._cache.save_overload

    def save_if_possible(*compiled: object) -> None:
        with suppress(OSError):  # Numba has only tried an empty file there, which a full quota allows
            save(*compiled)

    kernel._cache.save_overload = save_if_possible
    return kernel


def callback(function: Callable[..., Any], signature: Any) -> Any:
    """`function` for C to call, compiled now, with its arithmetic exactly as written."""
    try:
        return numba.cfunc(signature, cache=True, error_model="numpy")(function).ctypes
    except (RuntimeError, OSError):  # no folder for the compiled code, or no room there
        return numba.cfunc(signature, error_model="numpy")(function).ctypes


# Numba wants these with the bare signatures of the functions that they return.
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
    # The NaN that arithmetic makes (0x7FC00000) stays one.
    bits = np.float32(x).view(np.uint32)
    return np.uint16((bits + np.uint32(0x7FFF) + ((bits >> np.uint32(16)) & np.uint32(1))) >> np.uint32(16))


_LIMIT = np.float32(9.0)  # tanh is 1 beyond it, to the last bit of a float32
# Rational approximation of tanh on [-9, 9], odd over even, as in Eigen and XLA: free of branches and of exp, so that
# the compiler makes vector instructions of it.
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
