"""Recognition of the examples that are copies of each other, as opposed to rows that are equal by chance."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from anabranch.data.holdout.hashing import find_first_equal, find_repeated, hash_rows, mix, to_words
from anabranch.data.tensors import Array
from anabranch.utils.status import with_progress

_BLOCK_VALUES = 1 << 20
_MIN_SAMPLE, _MAX_SAMPLE = 64, 20_000  # rows from which the frequencies of the values are estimated
_MAX_PATTERNS, _MIN_REPEATS = 10, 4  # Data that repeat so few rows are discrete, however well their columns agree.
_EXPECTED_TWINS = 0.1  # A row with more equal ones among independent columns is equal to others by chance.
_UNSEEN_FRACTION = 0.01  # the count of a fraction that no other row of the sample has


@dataclass(frozen=True, eq=False)
class Features:
    """The unscaled features of some examples, in any storage.

    Attributes:
        hashes: Result of `hash_rows` for each example.
        width: Number of features, or 0 if the examples have no common layout.
        read: Function that returns the dense rows at some indices. A category is the hash of its name.
    """

    hashes: Array
    width: int
    read: Callable[[Array], Array]

    @classmethod
    def scan(cls, count: int, width: int, read: Callable[[Array], Array]) -> "Features":
        """Hash `count` rows, block by block."""
        blocks = split_into_blocks(np.arange(count), width)
        hashes = [hash_rows(read(rows)) for rows in with_progress(blocks, len(blocks), "scanning the data")]
        return cls(np.concatenate(hashes), width, read)


def split_into_blocks(rows: Array, width: int) -> list[Array]:
    """Split the indices `rows` into blocks whose values take little memory."""
    step = max(1, _BLOCK_VALUES // width)
    return [rows[start : start + step] for start in range(0, len(rows), step)]


def number_examples(hashes: Array, labels: Array) -> Array:
    """Return a distinct number for each example, which follows from the hashes of its features and of its label.

    Equal examples are counted in their order, so adding examples keeps the numbers of the others.
    """
    pairs = mix(hashes ^ mix(labels))
    repeated = find_repeated(pairs)
    order = repeated[np.argsort(pairs[repeated], kind="stable")]
    ordered, occurrences = pairs[order], np.zeros(len(pairs), np.int64)
    occurrences[order] = np.arange(len(order)) - np.searchsorted(ordered, ordered)
    return mix(pairs ^ mix(occurrences))


def find_common_rows(features: Features, numbers: Array, asked: Array | None = None, population: int = 0) -> Array:
    """Return a mask of the rows whose values are so common that other rows equal them by chance.

    Only repeated rows are examined, or else those in the mask `asked`. `numbers` come from `number_examples`.
    `population` is the number of rows that they might equal, if those are other ones.
    """
    first = find_first_equal(features.hashes)
    counts = np.bincount(first)
    patterns = np.flatnonzero(counts > 1) if asked is None else np.unique(first[asked])
    is_common, distinct = np.zeros(len(counts), bool), np.count_nonzero(counts)
    if distinct == 1 or distinct <= min(_MAX_PATTERNS, len(numbers) / _MIN_REPEATS):
        is_common[patterns] = True
    elif len(patterns) and features.width:
        size = min(len(numbers), max(_MIN_SAMPLE, min(_MAX_SAMPLE, _BLOCK_VALUES // features.width)))
        sample = np.sort(np.argpartition(numbers, size - 1)[:size])
        sampled_copies = np.bincount(first[sample], minlength=len(counts))[patterns]
        is_common[patterns] = _are_likely(features, sample, patterns, sampled_copies, population or len(numbers))
    return np.asarray(is_common[first])


def find_learned(features: Features, learned: Array) -> Array:
    """Return a mask of the rows that are copies of the examples with the hashes `learned`."""
    is_equal = np.isin(features.hashes, learned)
    numbers = number_examples(features.hashes, np.zeros_like(features.hashes))
    return np.asarray(is_equal & ~find_common_rows(features, numbers, is_equal, len(learned)))


def _are_likely(features: Features, sample: Array, rows: Array, sampled_copies: Array, population: int) -> Array:
    """Return whether each of the `rows` would occur again if the columns were independent, and as in the `sample`."""
    threshold = np.log(_EXPECTED_TWINS / population)
    offsets = np.arange(features.width, dtype=np.int64) << 32
    cells, counts = np.unique(to_words(features.read(sample)) + offsets, return_counts=True)
    largest_counts = np.maximum.reduceat(counts, np.searchsorted(cells, offsets))
    is_likely = np.zeros(len(rows), bool)
    if np.log(largest_counts / len(sample)).sum() < threshold:  # Pictures need not be read again.
        return is_likely
    for block in split_into_blocks(np.arange(len(rows)), features.width):
        values = features.read(rows[block])
        wanted = to_words(values) + offsets
        places = np.searchsorted(cells, wanted).clip(max=len(cells) - 1)
        seen = np.where(cells[places] == wanted, counts[places], 0)
        # A measurement is not common just because its own row was copied often.
        others = np.maximum(seen - sampled_copies[block, None], _UNSEEN_FRACTION)
        seen = np.where(values.astype(np.float64) % 1 > 0, others, np.maximum(seen, 1))
        is_likely[block] = np.log(seen / len(sample)).sum(1) >= threshold
    return is_likely
