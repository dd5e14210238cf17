"""What stored numbers are: how far each feature ranges, and whether a row is a picture or one of a table."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import isqrt
from typing import Literal

import torch
from torch import Tensor

from anabranch.data.examples import CHUNK_ROWS, Examples
from anabranch.utils.status import with_progress

Kind = Literal["given", "table", "pictures"]
"""What examples are: as a program gives them, rows of a table whose columns have ranges of their own, or pictures."""

_LEAST_SIDE = 8  # pixels of a picture that is stored as a row


@dataclass(frozen=True, eq=False)
class Ranges:
    """The least and the largest value of each feature, [features] float64, and whether all values are whole."""

    low: Tensor
    high: Tensor
    whole: bool

    @property
    def least(self) -> float:
        """Of all features."""
        return float(self.low.min())

    @property
    def largest(self) -> float:
        """Of all features."""
        return float(self.high.max())

    @property
    def span(self) -> tuple[float, float]:
        """From the least to the largest."""
        return self.least, self.largest

    @property
    def scaled(self) -> bool:
        """Whether all lies in [0, 1]."""
        return self.least >= 0 and self.largest <= 1


def kind_of(train: Examples, *, pictures: bool, names: Sequence[str] = ()) -> Kind:
    """Whether unscaled examples are pictures: by their source or shape, or as rows of a square number of pixels.

    These are 64 at least, and whole numbers from 0 to 255, or values in [0, 1]. If their columns have `names`, these
    differ in their numbers alone: pixel0, pixel1, and so on; but 400, 404 and so on are the wavelengths of spectra.
    """
    several = len({re.sub(r"\d+", "0", name) for name in names}) > 1
    spectra = bool(names) and re.fullmatch(r"\d+(\.\d+)?", names[0]) is not None and float(names[0]) > 1
    if pictures or several or spectra or not is_square(train.width):
        return "pictures" if pictures else "table"
    if train.features.dtype == torch.uint8:
        return "pictures"
    found = ranges(train)
    return "pictures" if found.scaled or (found.whole and found.least >= 0 and found.largest <= 255) else "table"


def is_square(width: int) -> bool:
    """Whether a row of so many values may be a picture: a square, of 8 by 8 pixels at least."""
    return width >= _LEAST_SIDE**2 and isqrt(width) ** 2 == width


def ranges(train: Examples) -> Ranges:
    """Look through all unscaled examples."""
    low, high, whole = torch.full((train.width,), torch.inf, dtype=torch.float64), None, True
    for x in stored(train):
        least, largest = x.amin(0).double(), x.amax(0).double()
        low = torch.minimum(low, least)
        high = largest if high is None else torch.maximum(high, largest)
        whole = whole and (not x.is_floating_point() or bool((x == x.round()).all()))
    assert high is not None  # for the type checker: there is an example
    return Ranges(low, high, whole)


def stored(train: Examples) -> Iterator[Tensor]:
    """The features as they are stored, chunk by chunk."""
    if train.mapped:
        chunks = with_progress(train.chunks(dtype=torch.float64), -(-len(train) // CHUNK_ROWS), "looking at the values")
        yield from (batch.x for batch in chunks)
        return
    for start in range(0, len(train), CHUNK_ROWS):
        part = slice(start, start + CHUNK_ROWS)
        chunk = train.features[part] if train.rows is None else train.features[train.rows[part]]
        yield chunk.byte() if chunk.dtype == torch.bool else chunk
