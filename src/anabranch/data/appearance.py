"""The usual look of the training pictures, and notices for new data that are unlike the training data."""

from dataclasses import dataclass
from math import isqrt, prod
from typing import Any

import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.ranges import Kind, is_square
from anabranch.data.scaling import Scaling
from anabranch.utils.notices import notice

_MIN_PICTURES, _MAX_PICTURES = 20, 500
_MAX_VALUES = 1 << 22
_OUTLIERS = 0.01  # share of the training pictures on each side of a range
_MARGIN = 0.25  # of a range's length, by which a new picture must lie outside it
_MIN_MARGIN = 0.5  # of the smallest standard deviation
_MIN_SIDE, _MAX_CHANNELS = 4, 4
_OTHER_UNITS = 10.0  # Inputs whose magnitude differs by this factor are probably scaled differently.
_DIFFERENCES = (
    *("are much darker", "are much brighter"),
    *("have a much darker background", "have a much brighter background"),
    *("have much less contrast", "have much more contrast"),
)


@dataclass(frozen=True)
class Appearance:
    """The usual look of a run's training pictures, before scaling.

    Attributes:
        shape: (channels, height, width) of a picture.
        low: Smallest usual mean of a picture, mean of its border and standard deviation.
        high: Largest usual ones.
    """

    shape: tuple[int, int, int]
    low: tuple[float, float, float]
    high: tuple[float, float, float]

    @classmethod
    def measure(cls, train: Examples, shape: tuple[int, ...] | None, kind: Kind) -> "Appearance | None":
        """Return the appearance of the unscaled examples `train` of this `shape`, or None unless they are pictures."""
        if shape is None and kind == "pictures" and is_square(train.width):
            shape = 1, isqrt(train.width), isqrt(train.width)
        if shape is None or len(shape) != 3 or shape[0] > _MAX_CHANNELS or min(shape[1:]) < _MIN_SIDE:
            return None
        if len(train) < _MIN_PICTURES or (isinstance(train, LazyExamples) and not train.can_split):
            return None
        levels = torch.tensor([_OUTLIERS, 1 - _OUTLIERS], dtype=torch.float64)
        low, high = _measure(train, shape).quantile(levels, 0).tolist()
        return cls((shape[0], shape[1], shape[2]), tuple(low), tuple(high))

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Appearance":
        """Restore the appearance from the dict of its fields."""
        return cls(tuple(content["shape"]), tuple(content["low"]), tuple(content["high"]))

    def find_difference(self, examples: Examples) -> str | None:
        """Return how most of the unscaled `examples` differ from the training pictures, or None if they do not."""
        if examples.width != prod(self.shape):
            return None
        values, low, high = _measure(examples, self.shape), torch.tensor(self.low), torch.tensor(self.high)
        margin = (_MARGIN * (high - low)).clamp(min=_MIN_MARGIN * self.low[2])
        sides = torch.stack([values < low - margin, values > high + margin], 2).flatten(1).double().mean(0)
        return next((text for text, share in zip(_DIFFERENCES, sides.tolist(), strict=True) if share > 0.5), None)


def _measure(examples: Examples, shape: tuple[int, ...]) -> Tensor:
    """Return the three statistics of evenly spaced pictures, [pictures, 3]."""
    count = min(len(examples), _MAX_PICTURES, max(_MIN_PICTURES, _MAX_VALUES // examples.width))
    rows = torch.linspace(0, len(examples) - 1, count, dtype=torch.float64).long()
    x = examples.take(rows, torch.float64).x.reshape(count, *shape)
    border = torch.cat([x[:, :, 0], x[:, :, -1], x[..., 0], x[..., -1]], 2)
    return torch.stack([x.flatten(1).mean(1), border.flatten(1).mean(1), x.flatten(1).std(1)], 1)


def warn_if_unlike(examples: Examples, scaling: Scaling, kind: Kind, appearance: Appearance | None) -> None:
    """Warn if the unscaled `examples` have other units than the training data, or are pictures that look different.

    A table with column types has no overall range, because its encoding checks each column.
    """
    if span := scaling.span:
        largest, training_max = float(examples.features.float().abs().max()), max(map(abs, span))
        if largest > _OTHER_UNITS * training_max or (kind != "table" and 0 < largest < training_max / _OTHER_UNITS):
            notice(
                f"The new data has values up to {largest:.1g}, but the training data had values up to "
                f"{training_max:g}. Pass it in the same units as the training data."
            )
            return
    if appearance and (difference := appearance.find_difference(examples)):
        notice(
            f"The new pictures {difference} than the training data, so the predictions may be wrong. Prepare them in "
            "the same way. For example, invert them if they are dark on light and the training data are light on dark."
        )
