"""Samples of files of token ids, and what they show: the integer type, a mask, an index or unwritten parts."""

import math
import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from anabranch.data.tables.text import translate_read_errors
from anabranch.data.tensors import Array

FULL_SAMPLE = 16
"""The number of blocks on which a decision rests."""
QUICK_SAMPLE = 3
"""The number of blocks that are read of each file in a large folder. A suspicion is confirmed on a full sample."""

_BLOCK_BYTES = 4096
_LEAST_IDS = 16  # Fewer ids show any pattern by chance.
_LEAST_TEXT_BYTES = 64
_ZERO_RUN = 256  # No text repeats one token that often.


def pick_evenly[T](items: Sequence[T], count: int) -> list[T]:
    """Return up to `count` evenly spaced `items`, with the first and the last."""
    count = min(count, len(items))
    return [items[number * (len(items) - 1) // max(1, count - 1)] for number in range(count)]


def sample_bytes(path: Path, blocks: int = FULL_SAMPLE, offset: int = 0) -> bytes:
    """Return evenly spaced blocks of the file after its header of `offset` bytes. Each has a multiple of 8 bytes."""
    with translate_read_errors(path), path.open("rb", buffering=0) as file:
        parts = []
        for start in pick_evenly(range(offset, path.stat().st_size, _BLOCK_BYTES), blocks):
            file.seek(start)
            parts.append(file.read(_BLOCK_BYTES))
    sample = b"".join(parts)
    return sample[: len(sample) // 8 * 8]


def holds_text(path: Path) -> bool:
    """Return whether a sample of the file is UTF-8 text."""
    return _is_text(sample_bytes(path))


def _is_text(sample: bytes) -> bool:
    cut_characters = 6 * FULL_SAMPLE  # Either end of a block can split a character.
    if not sample or re.search(rb"[\x00-\x08\x0e-\x1a]", sample):
        return False
    invalid = sample.decode(errors="replace").count("\N{REPLACEMENT CHARACTER}")
    return invalid <= min(cut_characters, len(sample) // 100)


def guess_dtype(sample: bytes, vocabulary: int, *, trusts_few_ids: bool = False) -> tuple[str, str] | None:
    """Return the type of the ids in `sample` and the evidence for it, or None if there is none.

    The type must not follow from which ids fit the vocabulary, since any file fits as bytes. It follows from the two
    halves of a word: they are distributed alike if they are two ids, but the upper half of one id is small.
    """
    if not any(sample):
        return None
    if _is_text(sample):
        return ("uint8", "because a sample is text") if trusts_few_ids or len(sample) >= _LEAST_TEXT_BYTES else None
    for name, half, limit in (("int64", "<u4", 1), ("uint32", "<u2", 64)):
        words = np.frombuffer(sample, half).reshape(-1, 2)
        lower, upper = words[words.any(1)].T
        if np.mean((upper < limit) & (upper < lower)) > 0.9:
            if len(lower) < _LEAST_IDS and not trusts_few_ids:
                return None
            return name, f"because a sample has a small number in every {np.dtype(name).itemsize} bytes"
    even, odd = (np.bincount(half, minlength=256) for half in np.frombuffer(sample, np.uint8).reshape(-1, 2).T)
    values = np.count_nonzero(even + odd)
    chi_squared = ((even - odd) ** 2 / np.maximum(even + odd, 1)).sum()
    if chi_squared > values + 6 * math.sqrt(2 * values):
        return "uint16", "because the even and odd bytes of a sample differ"
    if len(sample) >= _BLOCK_BYTES and (vocabulary <= 256 or values < 256):
        return "uint8", "because the even and odd bytes of a sample are alike"
    return None


def is_mask(values: Array) -> bool:
    """Return whether the sample `values` has only zeros and ones."""
    return len(values) >= _LEAST_IDS and bool(values.min() >= 0 and values.max() <= 1)


def is_index(values: Array) -> bool:
    """Return whether the sample `values` never decreases, as the offsets or the numbers of documents do.

    Consecutive numbers do not count, because made-up corpora consist of them.
    """
    if len(values) < _LEAST_IDS or (values[1:] < values[:-1]).any():
        return False
    first_block = values[: _BLOCK_BYTES // values.itemsize]
    return len(np.unique(np.diff(first_block))) > 1


def sample_array(ids: Array) -> Array:
    """Return evenly spaced blocks of the array `ids`, which may be memory-mapped."""
    length = _BLOCK_BYTES // ids.itemsize
    starts = pick_evenly(range(0, max(1, ids.size), length), FULL_SAMPLE)
    return np.concatenate([ids.flat[start : start + length] for start in starts])


def measure_zero_runs(values: Array) -> float:
    """Return the fraction of the sample `values` that lies in long runs of zeros."""
    runs = values[len(values) % _ZERO_RUN :].reshape(-1, _ZERO_RUN)  # The end of a file is written last.
    return float(np.mean(~runs.any(1))) if len(runs) else 0.0
