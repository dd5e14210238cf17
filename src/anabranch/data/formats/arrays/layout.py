"""How examples lie in an array: brought to [n, ...], and pictures in colours to [n, channels, height, width]."""

from pathlib import Path

import numpy as np

from anabranch.data.behavior import Behavior
from anabranch.data.ranges import is_square
from anabranch.data.tensors import Array
from anabranch.errors import DataError

_CHANNELS = (1, 3)
_LONGEST = 4  # times as high as wide, or the other way round, is a picture at most


def channels_first(x: Array) -> Array:
    """[n, h, w, 1] and [n, h, w, 3] as [n, 1, h, w] and [n, 3, h, w]; all else as it is.

    Pictures have more than 3 rows and columns: so no [n, 3, h, w] is taken for channels that come last.
    """
    last = x.ndim == 4 and x.shape[3] in _CHANNELS and min(x.shape[1:3]) > max(_CHANNELS)
    return np.moveaxis(x, 3, 1) if last else x


def examples_first(x: Array, y: Array | None, *, matlab: bool = False, like: Array | None = None) -> Array:
    """`x` with the axis of its examples in front.

    There are as many as labels `y`. Without labels they lie as those `like` which these are, and pictures from MATLAB
    come last: [h, w, n], [h, w, channels, n].
    """
    if y is not None:
        counts = {y.size} if y.ndim == 1 or 1 in y.shape else set(y.shape[:2])
        last = x.shape[0] not in counts and x.shape[-1] in counts
    elif like is not None:
        last = x.shape[1:] != like.shape[1:] and x.shape[:-1] == like.shape[1:]
    else:
        last = matlab and _pictures_last(x.shape)
    return np.moveaxis(x, -1, 0) if last else x


def doubtful_layout(shape: tuple[int, ...], path: Path, *, matlab: bool, behavior: Behavior) -> list[str]:
    """A sentence where features without labels may have their examples in columns, as MATLAB's users often keep them.

    Raises:
        DataError: they are no table and no pictures, as the digits [256, 1100, 10] of ten classes.
    """
    if matlab and len(shape) == 3 and max(shape[1:]) > _LONGEST * min(shape[1:]) and behavior.reject_unclear_layout:
        raise DataError(
            f"it is not clear where {path} has its examples, for its array {list(shape)} is neither a table nor "
            "pictures: save it as [examples, features], with an array y of their labels."
        )
    if len(shape) != 2:
        return []
    rows, columns = shape
    wide = rows < columns and not is_square(columns)
    if matlab + wide + is_square(rows) < 2:  # each alone is chance
        return []
    return [
        f"{path} has no labels, and its {rows:,} rows are taken for the examples: if its {columns:,} columns are, "
        "save it transposed."
    ]


def _pictures_last(shape: tuple[int, ...]) -> bool:
    """Whether the first two are a picture's sides: alike, or not far from it and fewer than the examples would be."""
    if len(shape) == 4:
        return shape[2] in _CHANNELS and shape[3] not in _CHANNELS and shape[1] not in _CHANNELS
    if len(shape) != 3:
        return False
    low, high, last = *sorted(shape[:2]), shape[2]
    return last != high and (low == high or (high <= 2 * low and last > 2 * high))


def labels_first(y: Array, examples: int) -> Array:
    """Labels [1, n] or one-hot [classes, n] with their rows in front; all others as they are."""
    return y.T if y.ndim == 2 and y.shape[0] != examples == y.shape[1] else y


def unbatched(array: Array) -> Array:
    """Hinton's batches [examples, values, batches] as [n, values]; an array without batches as it is."""
    return array.transpose(2, 0, 1).reshape(-1, array.shape[1]) if array.ndim == 3 else array
