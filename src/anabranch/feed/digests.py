"""The numbers by which sites find out whether they have the same data, and the same batch of it."""

import os
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from numbers import Integral, Number, Real
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

SAMPLED_VALUES = 4096
"""The most values of a tensor or a list that a digest reads."""

_SKETCH_LENGTH = 256
_MAX_PATH = 1000
_MARKED_LEAVES = 64
_MARKS = 1 << 20
_WEIGHTS = np.random.RandomState(0).standard_normal(SAMPLED_VALUES)  # NumPy never changes this stream.


def mark_batch(batch: object) -> float:
    """Return a number that rounding hardly changes, and that differs by about 1 or more between two batches.

    It follows the labels and other integers if those differ within the batch, since no augmentation changes them.

    Example:
        >>> x = torch.linspace(0, 1, 600).view(6, 100)
        >>> abs(mark_batch(x) - mark_batch(x.bfloat16())) < 0.01, abs(mark_batch(x) - mark_batch(x.flip(0))) > 0.1
        (True, True)
    """
    checksums = list[int]()
    samples = [np.zeros(1)]
    for leaf in islice(iter_leaves(batch), _MARKED_LEAVES):
        if isinstance(leaf, bytes):
            checksums.append(zlib.crc32(leaf))
            continue
        values = leaf.flatten()[:: (leaf.numel() // SAMPLED_VALUES + 1) | 1].cpu()
        if leaf.is_floating_point() or leaf.dtype == torch.uint8:  # Those may be the pixels of a decoded image.
            samples.append(values.double().nan_to_num(0.0, 0.0, 0.0).numpy())
        else:
            checksums += values.tolist() if (values != values[:1]).any() else []
    if len(set(checksums)) > 1:
        return float(zlib.crc32(repr(checksums).encode()) % _MARKS)
    return sum(map(_project, samples))


def _project(values: np.ndarray[Any, Any]) -> float:
    centered = values - values.mean() if len(values) else values
    length = float(np.linalg.norm(centered))
    is_constant = length <= 0.02 * np.linalg.norm(values)  # Its rounding would decide.
    return 0.0 if is_constant else float(centered @ _WEIGHTS[: len(values)]) / length


def hash_value(value: Any, checksum: int = 0, *, is_portable: bool = False) -> int:
    """Return the checksum of the texts, numbers and arrays in `value`. Jobs have stored it, so it must not change.

    One that `is_portable` leaves out the part of a path that differs between machines.
    """
    if is_portable and isinstance(value, str):
        value = _shorten_path(value)
    if isinstance(value, str | bytes | Number):
        return zlib.crc32(ascii(value).encode(), checksum)
    if isinstance(value, Mapping):
        return hash_value([value[key] for key in sorted(value, key=str)], checksum, is_portable=is_portable)
    if isinstance(value, Sequence):
        for item in value:
            checksum = hash_value(item, checksum, is_portable=is_portable)
    elif isinstance(value, Tensor) and value.layout == torch.strided:
        return zlib.crc32(value.detach().real.to("cpu", torch.float32).numpy().tobytes(), checksum)
    elif isinstance(value, np.ndarray) and value.dtype == object:
        return hash_value(value.tolist(), checksum, is_portable=is_portable)
    elif hasattr(value, "tobytes"):  # an array or an image
        return zlib.crc32(value.tobytes(), checksum)
    return checksum


def _shorten_path(text: str) -> str:
    """Return `text`, but if that is the path of a file or a folder, without what differs between machines."""
    if len(text) > _MAX_PATH or not re.search(r"[/\\]", text) or not os.path.exists(text):  # noqa: PTH110 - it never raises
        return text
    path = Path(text).absolute()
    return path.relative_to(Path.cwd()).as_posix() if path.is_relative_to(Path.cwd()) else path.name


def iter_leaves(value: Any) -> Iterator[bytes | Tensor]:
    """Yield the texts and the arrays in `value`. Objects of other kinds count as nothing."""
    if isinstance(value, str):
        yield _shorten_path(value).encode(errors="replace")
    elif isinstance(value, bytes | Integral):
        yield value if isinstance(value, bytes) else str(int(value)).encode()
    elif isinstance(value, Mapping):
        yield from iter_leaves([value[key] for key in sorted(value, key=str)])
    elif isinstance(value, Sequence):
        for item in islice(value, SAMPLED_VALUES):
            yield from iter_leaves(item)
    elif isinstance(value, Tensor):
        if value.layout == torch.strided and not (value.is_nested or value.is_quantized):
            yield value.detach().real
    elif isinstance(value, Real | np.ndarray) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        is_numeric = array.dtype.kind in "biuf"
        kind = np.int64 if array.dtype.kind in "biu" and array.dtype != np.uint8 else np.float64
        yield from [torch.from_numpy(array.astype(kind))] if is_numeric else iter_leaves(array.astype(str).tolist())


def sketch(values: Tensor) -> list[float]:
    """Return a count sketch of the flat `values`. Two of them lie about as far apart as their values do.

    Example:
        >>> from anabranch.hosted.fingerprint import measure_change
        >>> x = torch.linspace(0, 1, 10_000)
        >>> round(measure_change(sketch(x), sketch(0.9 * x)), 3)
        0.1
    """
    draws = np.random.RandomState(0).randint(2 * _SKETCH_LENGTH, size=len(values))  # NumPy never changes this stream.
    signed = values.double().numpy() * (1 - 2 * (draws % 2))
    return [float(f"{x:.7g}") for x in np.bincount(draws // 2, signed, _SKETCH_LENGTH)]


def digest_values(data: object) -> tuple[int, list[float]]:
    """Return the checksum of the shapes, integers and texts in `data`, and the sketch of the rest."""
    checksum = 0
    samples = [torch.zeros(0, device="cpu")]
    for leaf in iter_leaves(data):
        if isinstance(leaf, bytes):
            checksum = zlib.crc32(leaf, checksum)
            continue
        checksum = zlib.crc32(repr(tuple(leaf.shape)).encode(), checksum)
        if leaf.is_floating_point() or leaf.dtype == torch.uint8:  # Those may be the pixels of a decoded image.
            stride = (leaf.numel() // SAMPLED_VALUES) | 1
            samples.append(leaf.flatten()[::stride].cpu().float().nan_to_num(0.0, 0.0, 0.0))
        else:
            checksum = zlib.crc32(leaf.cpu().long().numpy().tobytes(), checksum)
    return checksum, sketch(torch.cat(samples))
