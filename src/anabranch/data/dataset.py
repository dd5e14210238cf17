"""The `Dataset` class, the validation of its examples, and the shape of its images."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import isqrt

import torch
from torch import Tensor

from anabranch.data.examples import CHUNK_ROWS, Examples, check_finite
from anabranch.data.labels import numbers
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.preparation import Preparation
from anabranch.data.ranges import is_square
from anabranch.data.scaling import Scaling
from anabranch.data.sketch import Sketch
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import counted
from anabranch.utils.notices import notice

_TOLERANCE = 1e-6  # rounding of `features * scale + shift` in float32
_MAPPED_CHUNKS = 64
_MOST_CHANNELS = 4


def check_part(examples: Examples, classes: int, what: str) -> None:
    """Check one part on its own: not empty, as many labels as rows, classes within [0, classes), finite values.

    Memory-mapped features are not read here: `Examples.take` checks them as they are used.
    """
    if len(examples) == 0 or examples.width == 0:
        raise DataError(
            f"{what} is empty (shape [{len(examples)}, {examples.width}]): "
            "it needs at least one example with at least one feature."
        )
    if examples.labels is not None:
        check_count(len(examples), len(examples.labels), what)
        if examples.has_targets:
            check_finite(examples.labels.reshape(len(examples), -1), None, f"the targets of {what}")
        else:
            check_labels(examples.labels, classes, what)
    if not examples.mapped:
        check_finite(examples.features, None, what)


def check_count(rows: int, labels: int, what: str) -> None:
    """Refuse a number of labels that differs from the number of rows."""
    if rows != labels:
        raise DataError(f"{what} has {rows} rows of features but {labels} labels: each row needs exactly one label.")


def check_labels(labels: Tensor, classes: int, what: str) -> None:
    """Refuse labels [n] int64 outside [0, classes)."""
    bad = ((labels < 0) | (labels >= classes)).nonzero()
    if len(bad):
        row = int(bad[0, 0])
        raise DataError(
            f"row {row} of {what} has the label {int(labels[row])}: labels must be whole numbers "
            f"from 0 to {classes - 1} for {classes} classes."
        )


def check_unit_interval(examples: Examples, name: str) -> None:
    """Refuse values outside [0, 1], which Bernoulli units cannot take; `name` says which part this is.

    Data in memory is read whole. Of memory-mapped data at most 64 chunks of 4096 rows are read, evenly spread and
    with the first and the last among them: enough to see a wrong scale, not to vouch for every row. Rounding errors
    up to 1e-6 are let pass. Check the training part; under `--scale minmax` a test part may leave [0, 1] rightly.

    Raises:
        DataError: gives the least and the largest value, the first row outside, and the remedy.
    """
    low, high, first = float("inf"), float("-inf"), -1
    for rows in _spread(len(examples), examples.mapped):
        x = examples.take(rows).x
        least, largest = (float(value) for value in torch.aminmax(x))
        low, high = min(low, least), max(high, largest)
        if first < 0 and (least < -_TOLERANCE or largest > 1 + _TOLERANCE):
            outside = ((x < -_TOLERANCE) | (x > 1 + _TOLERANCE)).any(1)
            first = int(rows[outside][0])
    if first >= 0:
        raise DataError(
            f"the values of {name} run from {low:g} to {high:g} (row {first} is the first outside [0, 1]), "
            f"but Bernoulli units take values in [0, 1]: use {flag('scale')} minmax, or {flag('units')} gaussian "
            f"with {flag('scale')} standard."
        )


def _spread(n: int, bounded: bool) -> list[Tensor]:
    starts = list(range(0, n, CHUNK_ROWS))
    if bounded and len(starts) > _MAPPED_CHUNKS:
        chosen = torch.linspace(0, len(starts) - 1, _MAPPED_CHUNKS).round().long().tolist()
        starts = [starts[i] for i in chosen]
    return [torch.arange(start, min(start + CHUNK_ROWS, n)) for start in starts]


@dataclass(frozen=True)
class Partitions:
    """What is known of all training examples, where each rank holds a part.

    Attributes:
        sizes: examples of each rank.
        offset: as `magnitude.offset_of` finds it, on average.
        variance: as `magnitude.variance_of` does.
        sketch: of all parts.
    """

    sizes: tuple[int, ...]
    offset: float
    variance: float
    sketch: Sketch


@dataclass(frozen=True, eq=False)
class Dataset:
    """Training and test examples of one width. The constructor calls `validate`.

    `classes` is 0 for data without labels, and where the labels are targets of a loss of the user's own;
    `image_shape` is (height, width) in pixels where a row is a grey image; `shape` is (channels, height, width) of any
    image, or another shape in which examples are stored; `preparation` says how a file was read;
    `validation` are examples that training looks at without learning from them, if it does: see `watched`.
    With `partitions` the training examples are this rank's alone.
    """

    name: str
    train: Examples
    test: Examples
    classes: int = 0
    image_shape: tuple[int, int] | None = None
    preparation: Preparation | None = None
    shape: tuple[int, ...] | None = None
    validation: Examples | None = None
    partitions: Partitions | None = None

    @property
    def examples(self) -> int:
        """How many are trained on, by all ranks."""
        return sum(self.partitions.sizes) if self.partitions else len(self.train)

    @property
    def targets(self) -> Scaling | None:
        """The scaling of the labels, where these are the numbers of a regression of ours."""
        return self.preparation.targets if self.preparation else None

    @property
    def outputs(self) -> int:
        """Of a network of ours: one for each class, or for each number to predict."""
        return len(self.targets.scale) if self.targets else self.classes

    @property
    def predicted(self) -> str:
        """The same in words."""
        return f"{counted(self.outputs, 'number')} to predict" if self.targets else f"{self.classes} classes"

    def in_shape(self, shape: tuple[int, ...] | None) -> "Dataset":
        """The same data, whose batches have examples of this shape; rows for None."""
        return self.each(lambda part: replace(part, shape=shape))

    def with_max_batch(self, size: int) -> "Dataset":
        """Limit forward passes to `size` examples. The test examples keep a limit that they already have."""
        test = self.test
        return self.each(lambda part: part if part is test and part.max_batch else replace(part, max_batch=size))

    def each(self, change: Callable[[Examples], Examples]) -> "Dataset":
        """Apply `change` to the training, test and validation examples."""
        validation = None if self.validation is None else change(self.validation)
        return replace(self, train=change(self.train), test=change(self.test), validation=validation)

    def fitting(self, outputs: int | None) -> "Dataset":
        """The same data for a network with so many outputs, one for each number up to the highest label.

        Labels that begin with 1 are then the numbers of its outputs, of which the first one stands for nothing.
        """
        if not self.classes:
            return self
        if outputs != self.classes + 1 or self.preparation is None or self.class_names != numbers(1, self.classes):
            return self
        preparation = replace(self.preparation, class_names=numbers(0, outputs))
        train, test = _raised(self.train), _raised(self.test)
        watched = None if self.validation is None else _raised(self.validation)
        return replace(self, train=train, test=test, validation=watched, classes=outputs, preparation=preparation)

    def __post_init__(self) -> None:
        self.validate()

    @property
    def class_names(self) -> tuple[str, ...]:
        """What the data call the classes 0, 1, 2, …"""
        own = self.preparation.class_names if self.preparation else ()
        return own if len(own) == self.classes else numbers(0, self.classes)

    def validate(self) -> None:
        """Check both parts, and that they fit together. Features in memory are read whole, mapped ones not at all.

        Raises:
            DataError: a part is empty or damaged, or the two parts do not fit together.
            UsageError: `classes` says otherwise than the labels.
        """
        for examples, part in ((self.train, "training"), (self.test, "test")):
            self._check_classes(examples, part)
            check_part(examples, self.classes, f"the {part} part of {self.name}")
        if self.train.width != self.test.width:
            raise DataError(
                f"{self.name} has {self.train.width} features in its training part but {self.test.width} in its "
                "test part: both need the same features."
            )
        if self.image_shape is not None and self.image_shape[0] * self.image_shape[1] != self.train.width:
            height, width = self.image_shape
            raise DataError(
                f"{self.name} has {self.train.width} features, which are no images of {height} by {width} pixels: "
                f"an image shape must have {self.train.width} pixels."
            )

    def _check_classes(self, examples: Examples, part: str) -> None:
        if self.classes > 0 and examples.labels is None:
            raise DataError(
                f"the {part} part of {self.name} has no labels although {self.classes} classes are expected: "
                "give labels to both parts or to neither."
            )
        if examples.has_targets:
            if self.classes:
                raise UsageError(f"{self.name} has targets of a regression, but {self.classes} classes: use 0.")
        elif self.classes < 1 and examples.labels is not None:
            raise UsageError(f"{self.name} has labels, but the number of classes is {self.classes}: use 1 or more.")


def _raised(part: Examples) -> Examples:
    return replace(part, labels=None if part.labels is None else part.labels + 1)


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
