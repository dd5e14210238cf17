"""A data set: a training part and a test part that fit together."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from anabranch.data.checks import check_part
from anabranch.data.examples import Examples
from anabranch.data.labels import numbers
from anabranch.data.preparation import Preparation
from anabranch.data.scaling import Scaling
from anabranch.data.sketch import Sketch
from anabranch.errors import DataError, UsageError
from anabranch.utils.formatting import counted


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
