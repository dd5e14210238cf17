"""What shape the pictures of a data set have, if they are pictures."""

from collections.abc import Sequence
from math import isqrt

from anabranch.data.dataset import Dataset
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.ranges import is_square
from anabranch.errors import UsageError
from anabranch.utils.notices import notice

_MOST_CHANNELS = 4


def shape_of_pictures(dataset: Dataset) -> tuple[int, ...] | None:
    """(channels, height, width), as their reader found it; of rows whose reader found none the square that they are.

    None where neither is known; or another shape in which examples are stored.
    """
    if dataset.shape is not None:
        return dataset.shape
    if dataset.image_shape is not None:
        return 1, *dataset.image_shape
    kind = dataset.preparation.kind if dataset.preparation else "given"
    if kind == "table" or isinstance(dataset.train, Asked) or not is_square(dataset.train.width):
        return None
    return 1, isqrt(dataset.train.width), isqrt(dataset.train.width)


def check_taken(known: Sequence[int] | None, taken: Sequence[int], name: str) -> None:
    """A notice if a model takes the pictures of `name`, whose shape is `known`, for others of as many pixels."""
    if known is None or len(known) != 3 or tuple(known) == tuple(taken):
        return
    check_channels_first(known, name)
    notice(f"the pictures of {name} are {_sides(known)}, but the model takes them as {_sides(taken)}.")


def check_channels_first(shape: Sequence[int], name: str) -> None:
    """Refuse pictures of `name` that are height x width x channels: any other use of them would mix up their pixels."""
    if shape[0] > _MOST_CHANNELS >= shape[2]:
        raise UsageError(
            f"pictures are taken as channels x height x width, but those of {name} are {_sides(shape)}: move "
            "the channels to the front, as numpy.moveaxis(x, 3, 1) does."
        )


def _sides(shape: Sequence[int]) -> str:
    return " x ".join(map(str, shape))
