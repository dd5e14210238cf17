"""Which ways are fastest: timed once for a processor and a shape, and remembered, so that runs repeat their bits."""

import hashlib
import os
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from statistics import median
from time import thread_time

import torch
from platformdirs import user_cache_path
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.kernels.products.backends import Multiply, Ways, available
from anabranch.utils.cores import using_threads
from anabranch.utils.environment import processor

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
