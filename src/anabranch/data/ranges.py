"""Value ranges of unscaled features, and detection of whether rows are images or table rows."""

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
"""The kind of data: arrays passed from Python ("given"), a table whose columns have separate ranges, or images."""

_MIN_IMAGE_SIDE = 8  # Smallest side, in pixels, at which a flat row can count as a square image.
_MIN_UNIT_SHARE = 0.25  # Values that cover less of [0, 1] are too similar for a network to tell apart.
_TAIL, _MIN_BULK_SHARE = 0.1, 0.05  # Without these shares at each end, the values must cover this share of their range.
_MIN_SAMPLE, _MAX_SAMPLE_VALUES = 100, 1 << 20


@dataclass(frozen=True, eq=False)
class Ranges:
    """The minimum and maximum of each feature, and whether all values are integers.

    The minima and maxima are float64, of shape [features].
    """

    low: Tensor
    high: Tensor
    all_integers: bool

    @property
    def minimum(self) -> float:
        """Minimum over all features."""
        return float(self.low.min())

    @property
    def maximum(self) -> float:
        """Maximum over all features."""
        return float(self.high.max())

    @property
    def span(self) -> tuple[float, float]:
        """Minimum and maximum over all features."""
        return self.minimum, self.maximum

    @property
    def in_unit_interval(self) -> bool:
        """Whether all values lie in [0, 1]."""
        return self.minimum >= 0 and self.maximum <= 1


def infer_data_kind(train: Examples, *, pictures: bool, names: Sequence[str] = ()) -> Kind:
    """Infer whether unscaled examples are images or table rows.

    They are images if the caller says so. Flat rows also count as images if their width is a square of at least 64 and
    their values are integers from 0 to 255 or lie in [0, 1]. Column `names`, if any, must then differ only in their
    digits (pixel0, pixel1, …). Names such as 400, 404, … indicate the wavelengths of a spectrum, which is a table.
    """
    mixed_names = len({re.sub(r"\d+", "0", name) for name in names}) > 1
    spectra = bool(names) and re.fullmatch(r"\d+(\.\d+)?", names[0]) is not None and float(names[0]) > 1
    if pictures or mixed_names or spectra or not is_square(train.width):
        return "pictures" if pictures else "table"
    if train.features.dtype == torch.uint8:
        return "pictures"
    bounds = compute_ranges(train)
    return (
        "pictures"
        if bounds.in_unit_interval or (bounds.all_integers and bounds.minimum >= 0 and bounds.maximum <= 255)
        else "table"
    )


def fills_unit_interval(low: float, high: float) -> bool:
    """Return whether values from `low` to `high` cover enough of [0, 1] to need no scaling, or are constant."""
    return low >= 0 and high <= 1 and not 0 < high - low < _MIN_UNIT_SHARE


def sample_features(train: Examples) -> Tensor:
    """Return the features of evenly spaced examples, as float64."""
    count = min(len(train), max(_MIN_SAMPLE, _MAX_SAMPLE_VALUES // train.width))
    return train.take(torch.linspace(0, len(train) - 1, count, dtype=torch.float64).long(), torch.float64).x


def has_far_tails(train: Examples) -> bool:
    """Return whether a few values of some feature would squeeze the others into a small part of its range."""
    sample = sample_features(train)
    low, high = (sample.kthvalue(1 + int(share * (len(sample) - 1)), 0).values for share in (_TAIL, 1 - _TAIL))
    bounds = compute_ranges(train)
    return bool(((low < high) & (high - low < _MIN_BULK_SHARE * (bounds.high - bounds.low))).any())


def is_square(width: int) -> bool:
    """Return whether a row of `width` values can be a square image of at least 8 x 8 pixels."""
    return width >= _MIN_IMAGE_SIDE**2 and isqrt(width) ** 2 == width


def compute_ranges(train: Examples) -> Ranges:
    """Compute the range of each feature in one pass over the unscaled examples."""
    low, high, all_integers = torch.full((train.width,), torch.inf, dtype=torch.float64), None, True
    for x in iter_feature_chunks(train):
        least, largest = x.amin(0).double(), x.amax(0).double()
        low = torch.minimum(low, least)
        high = largest if high is None else torch.maximum(high, largest)
        all_integers = all_integers and (not x.is_floating_point() or bool((x == x.round()).all()))
    assert high is not None  # for the type checker: there is an example
    return Ranges(low, high, all_integers)


def iter_feature_chunks(train: Examples) -> Iterator[Tensor]:
    """Yield the features of unscaled examples in chunks."""
    if train.mapped:
        chunks = with_progress(train.chunks(dtype=torch.float64), -(-len(train) // CHUNK_ROWS), "scanning the data")
        yield from (batch.x for batch in chunks)
        return
    for start in range(0, len(train), CHUNK_ROWS):
        part = slice(start, start + CHUNK_ROWS)
        chunk = train.features[part] if train.rows is None else train.features.index_select(0, train.rows[part])
        yield chunk.byte() if chunk.dtype == torch.bool else chunk
