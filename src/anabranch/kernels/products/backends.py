"""Matmul backends, and the timing that selects the fastest for a processor and a shape."""

import hashlib
import os
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from statistics import median
from time import thread_time
from typing import Any, NamedTuple, Protocol

import torch
from platformdirs import user_cache_path
from torch import Tensor
from torch.nn import functional as F

from anabranch.errors import UsageError, flag
from anabranch.utils.cores import using_threads
from anabranch.utils.environment import processor
from anabranch.utils.notices import notice

PLAIN = "plain"
"""Torch's products, and its own differentiation of all but logistic units: the bits of a plain loop."""

_MATRIX_UNIT = 32  # bfloat16 in a row of Intel's AMX
_BLAS_LOCK = threading.Lock()  # the thread limit of OpenBLAS is process-wide


class Multiply(Protocol):
    """A way."""

    def __call__(self, a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
        """Make of the contiguous `out` [m, n]: beta · out + a [m, k] × b [k, n]. With beta 0 it is not read."""


def _torch(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    if beta:
        out.addmm_(a, b, beta=beta)
    else:
        torch.mm(a, b, out=out)


def _tiled(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    _load_tiled()(a, b, out, beta)


@cache
def _load_tiled() -> Multiply:
    from anabranch.kernels.machine import has_fma  # imports Numba
    from anabranch.kernels.products.tiled import multiply

    if not has_fma():
        notice(
            f"{flag('products', 'tiled')} is about 50 times slower without fused multiply-add, which this processor or "
            f"NUMBA_CPU_NAME lacks. Use another machine, or start a new run with {flag('products', 'torch')}."
        )
    return multiply


def _onednn(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    _add(torch.ops.mkldnn._linear_pointwise(a, b.t(), None, "none", [], ""), out, beta)


def _openblas(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    """Fortran's matrices lie by columns: it computes the transposed product."""
    routines, pools = _scipy()
    left, right = ((x.t() if x.is_contiguous() else x).detach().numpy() for x in (b, a))
    with _BLAS_LOCK, pools.limit(limits=torch.get_num_threads()):
        routines[out.dtype](1.0, left, right, beta, out.numpy().T, not b.is_contiguous(), not a.is_contiguous(), True)


@cache
def _scipy() -> tuple[dict[torch.dtype, Any], Any]:
    from scipy.linalg.blas import dgemm, sgemm
    from threadpoolctl import ThreadpoolController

    return {torch.float32: sgemm, torch.float64: dgemm}, ThreadpoolController().select(user_api="blas")


def _transposed(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    _add(torch.mm(b.t(), a.t()).t(), out, beta)


def _padded(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    _add(torch.mm(_filled_up(a), _filled_up(b))[: len(a), : b.shape[1]], out, beta)


def _filled_up(x: Tensor) -> Tensor:
    """With zeros to whole tiles, in the same layout."""
    if x.stride(0) < x.stride(1):
        return _filled_up(x.t()).t()
    return F.pad(x, (0, -x.shape[1] % _MATRIX_UNIT, 0, -x.shape[0] % _MATRIX_UNIT))


def _add(product: Tensor, out: Tensor, beta: float) -> None:
    if beta:
        torch.add(product, out, alpha=beta, out=out)
    else:
        out.copy_(product)


def available(dtype: torch.dtype) -> dict[str, Multiply]:
    """The ways for this type on this machine; of two that are as fast the earlier is preferred."""
    if dtype == torch.bfloat16:
        return {"torch": _torch, "transposed": _transposed, "padded": _padded}
    if dtype != torch.float32:
        return {"torch": _torch, "openblas": _openblas}
    ways: dict[str, Multiply] = {"tiled": _tiled, "torch": _torch, "openblas": _openblas}
    return ways | ({"onednn": _onednn} if hasattr(torch.ops.mkldnn, "_linear_pointwise") else {})


class Ways(NamedTuple):
    """One for each kind of product."""

    up: Multiply
    down: Multiply
    across: Multiply

    @classmethod
    def named(cls, name: str, dtype: torch.dtype) -> "Ways":
        """By one name for all, or three between commas."""
        known, names = available(dtype), ["torch"] if name == PLAIN else name.split(",")
        if len(names) not in (1, 3) or not known.keys() >= set(names):
            raise UsageError(
                f"{flag('products')} {name} is no way to multiply {str(dtype).removeprefix('torch.')} here: use auto, "
                f"{PLAIN}, or one of {', '.join(known)} (or three of these: UP,DOWN,ACROSS)."
            )
        return cls(*(known[one] for one in names * (3 // len(names))))


_IN_FORCE = ContextVar("products", default=PLAIN)


def in_force() -> str:
    """The name of the ways that an objective takes if it is made now."""
    return _IN_FORCE.get()


@contextmanager
def using(name: str) -> Iterator[None]:
    """Put these ways in force, for this thread or simulated rank."""
    before = _IN_FORCE.set(name)
    try:
        yield
    finally:
        _IN_FORCE.reset(before)


# Which ways are fastest: timed once for a processor and a shape, and remembered, so that runs repeat their bits.


Operands = tuple[Tensor, Tensor, Tensor]
"""Left, right, and the result."""

_MARGIN = 1.15  # times as fast as a preferred way, so that noise decides nothing
_SECONDS, _ROUNDS = 0.1, 3  # of timing, at least
_WIDEST, _MOST_ROWS = 1024, 256  # larger products run at the rate of these
_NONZERO = (1.0, 0.2)  # of probabilities; of binary states and of handwriting


@cache
def remembered(rows: int, inputs: int, outputs: int, dtype: torch.dtype) -> str:
    """The name of the fastest ways for a layer and so many rows."""
    from anabranch.kernels.machine import get_target, has_fma  # imports Numba

    shape = min(rows, _MOST_ROWS), min(inputs, _WIDEST), min(outputs, _WIDEST)
    hardware = f"{processor()} {torch.backends.cpu.get_cpu_capability()} {get_target()}"
    machine = hashlib.sha256(f"{hardware} {torch.__version__}".encode())
    path = user_cache_path("anabranch") / "products" / "-".join(map(str, (machine.hexdigest()[:12], dtype, *shape)))
    if known := _read(path, dtype):
        return known
    kinds = zip(*(operands(*shape, dtype, share) for share in _NONZERO), strict=True)
    candidates = {name: way for name, way in available(dtype).items() if name != "tiled" or has_fma()}
    names = [fastest(candidates, cases) for cases in kinds]
    name = names[0] if len(set(names)) == 1 else ",".join(names)
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, buffering=0) as file:
            file.write(name.encode())
            os.link(file.name, path)  # of runs that begin together, the first decides for all
    return _read(path, dtype) or name


def _read(path: Path, dtype: torch.dtype) -> str | None:
    with suppress(OSError):
        with suppress(UsageError):
            Ways.named(name := path.read_text(errors="replace"), dtype)
            return name
        path.unlink()  # it is damaged
    return None


def operands(rows: int, inputs: int, outputs: int, dtype: torch.dtype, nonzero: float = 1.0) -> list[Operands]:
    """Of up, down and across, laid out as in training; such a share of the units is not 0."""
    chance = torch.Generator().manual_seed(0)
    shapes = (outputs, inputs), (rows, inputs), (rows, outputs)
    weight, below, above = (torch.empty(shape, dtype=dtype).uniform_(generator=chance) for shape in shapes)
    below, above = below * (below <= nonzero), above * (above <= nonzero)
    return [
        (below, weight.t(), torch.empty_like(above)),
        (above, weight, torch.empty_like(below)),
        (above.t(), below, torch.empty_like(weight)),
    ]


def fastest(
    ways: Mapping[str, Multiply], cases: Sequence[Operands], margin: float = _MARGIN, seconds: float = _SECONDS
) -> str:
    """The first of `ways` whose median time for all `cases` is within a `margin` of the best.

    On one thread, whose own time counts: neither a run's threads nor other programs change the answer.
    """
    rounds: list[list[float]] = []
    with using_threads(1):
        while len(ways) > 1 and (len(rounds) < _ROUNDS or sum(map(sum, rounds[1:])) < seconds):
            rounds.append([_seconds(way, cases) for way in ways.values()])
    best = [median(times) for times in zip(*rounds, strict=True)] or [0.0]
    return next(name for name, time in zip(ways, best, strict=True) if time <= margin * min(best))


def _seconds(way: Multiply, cases: Sequence[Operands]) -> float:
    began = thread_time()
    for case in cases:
        way(*case)
    return thread_time() - began
