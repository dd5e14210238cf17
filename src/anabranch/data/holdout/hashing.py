"""Hashes of feature values that depend on neither the file format nor the dtype. Stored runs rely on them."""

import zlib
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from anabranch.data.tensors import Array

_EXACT_INTEGERS = 2.0**24  # in float32


def mix(values: Array) -> Array:
    """Return a hash from 0 to 2^63 - 1 of each 64-bit integer, with the finalizer of SplitMix64."""
    x = values.view(np.uint64) + np.uint64(0x9E3779B97F4A7C15)
    x = (x ^ x >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ x >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return np.asarray((x ^ x >> np.uint64(31)) >> np.uint64(1)).view(np.int64)


def hash_categories(names: Sequence[str]) -> Array:
    """Return a number for each category that does not depend on the others. A missing one is NaN, like a number."""
    return np.array([zlib.crc32(ascii(name).encode()) if name else np.nan for name in names], np.float64)


def to_words(values: Array) -> Array:
    """Return a uint32 for each value, which is 0 for 0.

    Values are rounded to float32, because a text file has only as many digits as its source had. Large integers, such
    as timestamps and IDs, remain distinct.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        single = np.add(values, 0, dtype=np.float32, casting="unsafe", order="C")  # Adding turns -0 into 0.
        if values.dtype.kind == "f":
            single[np.isnan(single)] = np.nan  # NaN has many forms.
        words = single.view(np.uint32)
        if values.dtype.itemsize >= 4 and (large := np.abs(single) >= _EXACT_INTEGERS).any():
            exact = values[large].astype(np.float64)
            rest = np.where(exact % 1 == 0, exact - single[large], 0)
            words[large] ^= np.where(rest == 0, 0, mix(rest)).astype(np.uint32)
    words ^= words >> np.uint32(16)  # The low bits of small integers are all 0, which would weaken a linear hash.
    return words


def hash_rows(x: Any) -> Array:
    """Return a hash of each row of an array [n, ...] or of a CSR matrix."""
    if isinstance(x, np.ndarray):
        words = to_words(x.reshape(len(x), -1)).astype(np.uint64)
    else:
        words = type(x)((to_words(x.data).astype(np.uint64), x.indices, x.indptr), shape=x.shape)
    return mix(words @ _get_factors(words.shape[1]))


def find_repeated(hashes: Array) -> Array:
    """Return the ascending indices of the `hashes` that occur more than once.

    Sorting values is many times faster than sorting indices, and most data have few copies.
    """
    ordered = np.sort(hashes)
    repeated = ordered[1:][ordered[1:] == ordered[:-1]]
    if not len(repeated):
        return np.empty(0, np.int64)
    return np.flatnonzero(repeated.take(np.searchsorted(repeated, hashes), mode="clip") == hashes)


def find_first_equal(hashes: Array) -> Array:
    """Return the index at which each of the `hashes` first occurs."""
    first_equal, rows = np.arange(len(hashes)), find_repeated(hashes)
    _, first, inverse = np.unique(hashes[rows], return_index=True, return_inverse=True)
    first_equal[rows] = rows[first][inverse]
    return first_equal


def unite(*hashes: Array) -> Array:
    """Return the sorted union of arrays of `hashes`, much faster than `np.union1d` does."""
    ordered = np.sort(np.concatenate(hashes, axis=None))
    return np.asarray(ordered[np.diff(ordered, prepend=-1) != 0])


@lru_cache(maxsize=4)
def _get_factors(width: int) -> Array:
    return mix(np.arange(width, dtype=np.int64)).view(np.uint64) * np.uint64(2) + np.uint64(1)
