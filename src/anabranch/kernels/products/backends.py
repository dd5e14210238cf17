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
from torch import Tensor
from torch.nn import functional as F

from anabranch.errors import UsageError, flag
from anabranch.utils.cores import using_threads
from anabranch.utils.environment import get_processor_name
from anabranch.utils.notices import notice
from anabranch.utils.platforms import delete_file
from anabranch.utils.torch_compat import find_onednn_linear

PLAIN = "plain"
"""The backend whose results are bitwise identical to a plain PyTorch training loop.

It uses torch's matmuls, and autograd for all but logistic units.
"""

_AMX_TILE = 32  # bfloat16 values per row of an Intel AMX tile
_BLAS_LOCK = threading.Lock()  # the thread limit of OpenBLAS is process-wide


class Multiply(Protocol):
    """A matmul backend: a function that multiplies two matrices into an output tensor."""

    def __call__(self, a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
        """Set `out` = beta · out + a @ b. If beta is 0, `out` is not read.

        `a` has shape [m, k], `b` has shape [k, n], and `out` is contiguous with shape [m, n].
        """


def _torch(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    if beta:
        out.addmm_(a, b, beta=beta)
    else:
        torch.mm(a, b, out=out)


def _tiled(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    _load_tiled(out.dtype)(a, b, out, beta)


@cache
def _load_tiled(dtype: torch.dtype) -> Multiply:
    from anabranch.kernels.machine import has_fma  # imports Numba
    from anabranch.kernels.products import paired, tiled

    if not has_fma():
        notice(
            f"{flag('matmul', 'tiled')} is about 50 times slower without fused multiply-add, which this processor or "
            f"NUMBA_CPU_NAME lacks. Use another machine, or start a new run with {flag('matmul', 'torch')}."
        )
    return paired.multiply if dtype == torch.bfloat16 else tiled.multiply


def _onednn(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    linear = find_onednn_linear()
    assert linear is not None
    _add(linear(a, b.t(), None, "none", [], ""), out, beta)


def _openblas(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    """Compute out = beta · out + a @ b with SciPy's BLAS.

    BLAS is column-major, so the transposed product is computed.
    """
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
    _add(torch.mm(_pad_to_tiles(a), _pad_to_tiles(b))[: len(a), : b.shape[1]], out, beta)


def _pad_to_tiles(x: Tensor) -> Tensor:
    """Pad the matrix `x` with zeros to a multiple of the AMX tile size, keeping its memory layout."""
    if x.stride(0) < x.stride(1):
        return _pad_to_tiles(x.t()).t()
    return F.pad(x, (0, -x.shape[1] % _AMX_TILE, 0, -x.shape[0] % _AMX_TILE))


def _add(product: Tensor, out: Tensor, beta: float) -> None:
    if beta:
        torch.add(product, out, alpha=beta, out=out)
    else:
        out.copy_(product)


def get_available_backends(dtype: torch.dtype) -> dict[str, Multiply]:
    """Return a dict of the matmul backends that support `dtype` on this machine, keyed by name.

    Earlier entries are preferred if their speed is equal.
    """
    if dtype == torch.bfloat16:
        return {"tiled": _tiled, "torch": _torch, "transposed": _transposed, "padded": _padded}
    if dtype != torch.float32:
        return {"torch": _torch, "openblas": _openblas}
    backends: dict[str, Multiply] = {"tiled": _tiled, "torch": _torch, "openblas": _openblas}
    return backends | ({"onednn": _onednn} if find_onednn_linear() is not None else {})


class MatmulBackends(NamedTuple):
    """The matmul implementations that one layer uses for its forward pass and its two gradients.

    `up` computes the forward pass, `down` the input gradient and `across` the weight gradient.
    """

    up: Multiply
    down: Multiply
    across: Multiply

    @classmethod
    def named(cls, name: str, dtype: torch.dtype) -> "MatmulBackends":
        """Look up the backends for a layer's forward, input-gradient and weight-gradient matmuls.

        `name` is one backend for all three matmuls, or three backends separated by commas.
        """
        known, names = get_available_backends(dtype), ["torch"] if name == PLAIN else name.split(",")
        if len(names) not in (1, 3) or not known.keys() >= set(names):
            raise UsageError(
                f"{flag('matmul')} {name} is not available for {str(dtype).removeprefix('torch.')} on this machine. "
                f"Available backends: {', '.join(known)}. Pass one of them, 'auto' or '{PLAIN}'. "
                "Three comma-separated backends set the forward, input-gradient and weight-gradient matmuls separately."
            )
        return cls(*(known[backend] for backend in names * (3 // len(names))))


_CURRENT_BACKEND = ContextVar("products", default=PLAIN)


def get_matmul_backend() -> str:
    """Return the name of the current matmul backend, which newly created models will use for training."""
    return _CURRENT_BACKEND.get()


@contextmanager
def using_matmul_backend(name: str) -> Iterator[None]:
    """Make `name` the current matmul backend inside the block, for this thread or simulated rank."""
    token = _CURRENT_BACKEND.set(name)
    try:
        yield
    finally:
        _CURRENT_BACKEND.reset(token)


Operands = tuple[Tensor, Tensor, Tensor]
"""The left factor, right factor and output of a matmul."""

_MARGIN = 1.15  # speed-up needed to displace a preferred backend, so that timing noise does not decide
_SECONDS, _ROUNDS = 0.1, 3  # minimum duration and number of rounds of a timing
_MAX_WIDTH, _MAX_ROWS = 1024, 256  # larger matmuls reach the same throughput as these sizes
_DENSITIES = (1.0, 0.2)  # typical density of probabilities, and of binary states or handwriting


@cache
def select_backends(rows: int, inputs: int, outputs: int, dtype: torch.dtype) -> str:
    """Return the fastest matmul backends for a layer's shape and batch size, as a `--matmul` value.

    `rows` is the number of examples in a batch. The backends are timed once per processor and shape. The choice is
    cached on disk, so that repeated runs are bitwise identical.
    """
    from platformdirs import user_cache_path  # `spread` must import without it

    from anabranch.kernels.machine import get_target, has_fma  # imports Numba

    shape = min(rows, _MAX_ROWS), min(inputs, _MAX_WIDTH), min(outputs, _MAX_WIDTH)
    hardware = f"{get_processor_name()} {torch.backends.cpu.get_cpu_capability()} {get_target()}"
    if dtype == torch.bfloat16:
        hardware += " tiled"  # choices that were cached before `tiled` supported bfloat16 are out of date
    machine = hashlib.sha256(f"{hardware} {torch.__version__}".encode())
    path = user_cache_path("anabranch") / "products" / "-".join(map(str, (machine.hexdigest()[:12], dtype, *shape)))
    if cached := _read_cached_choice(path, dtype):
        return cached
    kinds = zip(*(make_operands(*shape, dtype, density) for density in _DENSITIES), strict=True)
    candidates = {
        name: backend for name, backend in get_available_backends(dtype).items() if name != "tiled" or has_fma()
    }
    names = [find_fastest_backend(candidates, cases) for cases in kinds]
    name = names[0] if len(set(names)) == 1 else ",".join(names)
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, buffering=0) as file:
            file.write(name.encode())
            os.link(file.name, path)  # among concurrent runs, the first to link decides for all
    return _read_cached_choice(path, dtype) or name


def _read_cached_choice(path: Path, dtype: torch.dtype) -> str | None:
    with suppress(OSError):
        with suppress(UsageError):
            MatmulBackends.named(name := path.read_text(errors="replace"), dtype)
            return name
        delete_file(path)  # the cache entry is corrupt
    return None


def make_operands(rows: int, inputs: int, outputs: int, dtype: torch.dtype, nonzero: float = 1.0) -> list[Operands]:
    """Return random operands for benchmarking a layer's forward, input-gradient and weight-gradient matmuls.

    The operands have the same memory layouts as in training.

    `nonzero` is the fraction of activations that are not zero.
    """
    rng = torch.Generator().manual_seed(0)
    shapes = (outputs, inputs), (rows, inputs), (rows, outputs)
    weight, below, above = (torch.empty(shape, dtype=dtype).uniform_(generator=rng) for shape in shapes)
    below, above = below * (below <= nonzero), above * (above <= nonzero)
    return [
        (below, weight.t(), torch.empty_like(above)),
        (above, weight, torch.empty_like(below)),
        (above.t(), below, torch.empty_like(weight)),
    ]


def find_fastest_backend(
    backends: Mapping[str, Multiply], cases: Sequence[Operands], margin: float = _MARGIN, seconds: float = _SECONDS
) -> str:
    """Time the matmul `backends` on `cases`, and return the name of the fastest.

    The first backend whose median time is within a factor `margin` of the best wins.

    Timing uses the CPU time of one thread, so neither the run's thread count nor other programs affect the choice.
    """
    rounds: list[list[float]] = []
    with using_threads(1):
        while len(backends) > 1 and (len(rounds) < _ROUNDS or sum(map(sum, rounds[1:])) < seconds):
            rounds.append([_seconds(backend, cases) for backend in backends.values()])
    best = [median(times) for times in zip(*rounds, strict=True)] or [0.0]
    return next(name for name, time in zip(backends, best, strict=True) if time <= margin * min(best))


def _seconds(backend: Multiply, cases: Sequence[Operands]) -> float:
    start = thread_time()
    for case in cases:
        backend(*case)
    return thread_time() - start
