"""The `Dataset` class, with helpers that check its examples and infer the shape of its images."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import isqrt

import torch
from torch import Tensor

from anabranch.data.examples import CHUNK_ROWS, Examples, check_finite, join_features
from anabranch.data.fingerprint import Fingerprint, compute_fingerprint
from anabranch.data.holdout.ranking import Ranking
from anabranch.data.labels import integer_class_names
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.preparation import DataRecord, Preparation
from anabranch.data.ranges import is_square
from anabranch.data.scaling import Scaling
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice

_TOLERANCE = 1e-6  # rounding of `features * scale + shift` in float32
_MAPPED_CHUNKS = 64
_MAX_CHANNELS = 4


def check_split(examples: Examples, classes: int, data_name: str) -> None:
    """Check that a training or test set is non-empty and has finite features and valid labels.

    There must be one label per row, in the range [0, classes).

    Memory-mapped features are not read here. `Examples.take` checks them when they are used.
    """
    if len(examples) == 0 or examples.width == 0:
        raise DataError(
            f"No data in {data_name} (shape [{len(examples)}, {examples.width}]). "
            "Provide at least one example with at least one feature."
        )
    if examples.labels is not None:
        check_label_count(len(examples), len(examples.labels), data_name)
        if not examples.has_targets:
            check_labels(examples.labels, classes, data_name)
        elif examples.holds_labels:
            check_finite(examples.labels.reshape(len(examples), -1), None, f"the targets of {data_name}")
    if not (examples.mapped or examples.is_coded):
        check_finite(examples.features, None, data_name)


def check_label_count(rows: int, labels: int, data_name: str) -> None:
    """Raise `DataError` if the number of labels differs from the number of rows."""
    if rows != labels:
        raise DataError(f"Found {rows} rows of features but {labels} labels in {data_name}. Provide one label per row.")


def check_labels(labels: Tensor, classes: int, data_name: str) -> None:
    """Raise `DataError` if any of the integer `labels` is outside the range [0, classes)."""
    bad = ((labels < 0) | (labels >= classes)).nonzero()
    if len(bad):
        row = int(bad[0, 0])
        hint = " To skip this label, train your own module with loss=torch.nn.CrossEntropyLoss()."
        raise DataError(
            f"Row {row} of {data_name} has the label {int(labels[row])}. With {classes} classes, labels must be "
            f"integers from 0 to {classes - 1}.{hint if labels[row] == -100 else ''}"
        )


def check_unit_interval(examples: Examples, name: str) -> None:
    """Check that all features lie in [0, 1], as Bernoulli units require.

    In-memory data are checked completely. For memory-mapped data, at most 64 evenly spaced chunks of 4096 rows are
    read, including the first and the last. That detects a wrong scale, but not every bad row. Rounding errors up to
    1e-6 are allowed. Pass the training set: with `--scale minmax`, valid test values can lie outside [0, 1].

    Args:
        examples: Scaled examples to check.
        name: Name of the data in the error message.

    Raises:
        DataError: A value lies outside [0, 1].
    """
    low, high, first = float("inf"), float("-inf"), -1
    for rows in _chunk_indices(len(examples), examples.mapped):
        x = examples.take(rows).x
        least, largest = (float(value) for value in torch.aminmax(x))
        low, high = min(low, least), max(high, largest)
        if first < 0 and (least < -_TOLERANCE or largest > 1 + _TOLERANCE):
            outside = ((x < -_TOLERANCE) | (x > 1 + _TOLERANCE)).any(1)
            first = int(rows[outside][0])
    if first >= 0:
        raise DataError(
            f"The values of {name} range from {low:g} to {high:g} (first out of range: row {first}), but Bernoulli "
            f"units require values in [0, 1]. Use {flag('scale')} minmax, or {flag('units')} gaussian "
            f"with {flag('scale')} standard."
        )


def _chunk_indices(n: int, bounded: bool) -> list[Tensor]:
    starts = list(range(0, n, CHUNK_ROWS))
    if bounded and len(starts) > _MAPPED_CHUNKS:
        chosen = torch.linspace(0, len(starts) - 1, _MAPPED_CHUNKS).round().long().tolist()
        starts = [starts[i] for i in chosen]
    return [torch.arange(start, min(start + CHUNK_ROWS, n)) for start in starts]


@dataclass(frozen=True)
class Partitions:
    """Summary statistics of a whole training set, of which each rank loads only its own partition.

    Attributes:
        sizes: Number of training examples on each rank.
        offset: Squared norm of the mean input (`magnitude.squared_mean_norm`), averaged over the partitions.
        variance: Mean feature variance (`magnitude.mean_feature_variance`), averaged over the partitions.
        fingerprint: Combined fingerprint of all partitions.
    """

    sizes: tuple[int, ...]
    offset: float
    variance: float
    fingerprint: Fingerprint


@dataclass(frozen=True, eq=False)
class Dataset:
    """A training set and a test set with the same features, validated on construction.

    `load`, `from_torch` and `as_dataset` return instances of this class. It is not a `torch.utils.data.Dataset`.

    Attributes:
        name: Name of the dataset in messages.
        train: Training examples. With `partitions`, only the examples of this rank.
        test: Test examples.
        classes: Number of classes. 0 for unlabeled data and for regression targets.
        image_shape: (height, width) in pixels if each row is a grayscale image.
        preparation: Preprocessing that was applied when the data were loaded.
        shape: (channels, height, width) for images, or any other shape in which the source stores an example.
        validation: Examples that are evaluated during training but not trained on. See `with_validation_split`.
        partitions: Statistics of the full training set if each rank holds only its own partition.
        unlabeled: Rows of a table that have no label, on which a DBN is pretrained too.
        ranking: Order in which training examples are held out for validation, from their unscaled features.

    Example:
        >>> import torch
        >>> from anabranch.data import Dataset, Examples
        >>> x, y = torch.rand(10, 4), torch.arange(10) % 2
        >>> dataset = Dataset("toy", Examples(x[:8], y[:8]), Examples(x[8:], y[8:]), classes=2)
        >>> len(dataset.train), len(dataset.test), dataset.class_names
        (8, 2, ('0', '1'))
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
    unlabeled: Examples | None = None
    ranking: Ranking | None = None

    @property
    def for_pretraining(self) -> "Dataset":
        """The dataset on which a DBN is pretrained. If there are unlabeled rows, it has them too, and no labels."""
        return self if self.unlabeled is None else self._with_unlabeled

    @cached_property
    def _with_unlabeled(self) -> "Dataset":
        train, test = join_features(self.train, self.unlabeled), replace(self.test, labels=None, weights=None)
        return replace(self, train=train, test=test, validation=None, classes=0, unlabeled=None, ranking=None)

    @property
    def fingerprint(self) -> Fingerprint:
        """The fingerprint of these data, with all of their partitions."""
        if self.partitions:
            return self.partitions.fingerprint
        return compute_fingerprint(self.train, self.test, self.classes, self.unlabeled)

    def matches(self, record: DataRecord) -> bool:
        """Return whether these are the data of the run with that `record`."""
        return record.find_difference(self.fingerprint) is None

    @property
    def examples(self) -> int:
        """Total number of training examples on all ranks."""
        return sum(self.partitions.sizes) if self.partitions else len(self.train)

    @property
    def targets(self) -> Scaling | None:
        """The scaling applied to the regression targets, or None if they are not scaled.

        Targets are scaled only for built-in models.
        """
        return self.preparation.targets if self.preparation else None

    @property
    def outputs(self) -> int:
        """Number of outputs that a built-in model needs: one per class or per regression target."""
        return len(self.targets.scale) if self.targets else self.classes

    @property
    def target_description(self) -> str:
        """Description of the targets for messages, such as "10 classes" or "1 regression target"."""
        return format_count(self.outputs, "regression target") if self.targets else f"{self.classes} classes"

    def with_shape(self, shape: tuple[int, ...] | None) -> "Dataset":
        """Return a copy whose batches hold examples of the given `shape`, or flat rows if `shape` is None."""
        return self.map_splits(lambda part: replace(part, shape=shape))

    def with_max_batch(self, size: int) -> "Dataset":
        """Return a copy of the dataset with `size` as the maximum number of examples per forward pass.

        If the test set already has a limit, it keeps that limit.
        """
        test = self.test
        return self.map_splits(lambda part: part if part is test and part.max_batch else replace(part, max_batch=size))

    def map_splits(self, change: Callable[[Examples], Examples]) -> "Dataset":
        """Return a copy with `change` applied to the training, test, validation and unlabeled examples."""
        validation, unlabeled = (None if part is None else change(part) for part in (self.validation, self.unlabeled))
        return replace(
            self, train=change(self.train), test=change(self.test), validation=validation, unlabeled=unlabeled
        )

    def align_labels(self, outputs: int | None) -> "Dataset":
        """Return the dataset with 1-based class labels if the model has an extra output for an unused class 0.

        If the source labels run from 1 to K and the model has K + 1 outputs, the labels are used as output indices and
        output 0 is unused. In all other cases the dataset is returned unchanged.
        """
        if not self.classes:
            return self
        if (
            outputs != self.classes + 1
            or self.preparation is None
            or self.class_names != integer_class_names(1, self.classes)
        ):
            return self
        preparation = replace(self.preparation, class_names=integer_class_names(0, outputs))
        train, test = _increment_labels(self.train), _increment_labels(self.test)
        validation = None if self.validation is None else _increment_labels(self.validation)
        return replace(self, train=train, test=test, validation=validation, classes=outputs, preparation=preparation)

    def __post_init__(self) -> None:
        self.validate()

    @property
    def class_names(self) -> tuple[str, ...]:
        """Names of the classes in the source data, ordered by class index."""
        names = self.preparation.class_names if self.preparation else ()
        return names if len(names) == self.classes else integer_class_names(0, self.classes)

    def validate(self) -> None:
        """Check that the training and test sets are valid and consistent with each other.

        In-memory features are checked completely. Memory-mapped features are not read.

        Raises:
            DataError: A set is empty or has invalid values, or the two sets do not match.
            UsageError: `classes` contradicts the labels.
        """
        for examples, part in ((self.train, "training"), (self.test, "test")):
            self._check_classes(examples, part)
            check_split(examples, self.classes, f"the {part} set of {self.name}")
        if self.train.width != self.test.width:
            raise DataError(
                f"The training set of {self.name} has {self.train.width} features, but the test set has "
                f"{self.test.width}. Provide the same features in both."
            )
        if self.image_shape is not None and self.image_shape[0] * self.image_shape[1] != self.train.width:
            height, width = self.image_shape
            raise DataError(
                f"The image shape {height} x {width} does not match the {self.train.width} features of {self.name}. "
                f"Use a shape with {self.train.width} pixels."
            )

    def _check_classes(self, examples: Examples, part: str) -> None:
        if self.classes > 0 and examples.labels is None:
            raise DataError(
                f"The {part} set of {self.name} has no labels, but {self.classes} classes are expected. "
                "Provide labels for both the training and the test set, or for neither."
            )
        if examples.has_targets:
            if self.classes:
                raise UsageError(
                    f"Dataset {self.name} has regression targets, but classes={self.classes}. Set classes=0."
                )
        elif self.classes < 1 and examples.labels is not None:
            raise UsageError(
                f"Dataset {self.name} has class labels, but classes={self.classes}. Set classes to the number of "
                "classes."
            )


def _increment_labels(part: Examples) -> Examples:
    return replace(part, labels=None if part.labels is None else part.labels + 1)


def infer_image_shape(dataset: Dataset) -> tuple[int, ...] | None:
    """Return the (channels, height, width) of the images in `dataset`, or None if the shape is unknown.

    If the reader found no shape, flat rows with a square number of features count as square grayscale images, except in
    tables and lazily read data. Examples that are stored in a non-image shape return that shape.
    """
    if dataset.shape is not None:
        return dataset.shape
    if dataset.image_shape is not None:
        return 1, *dataset.image_shape
    kind = dataset.preparation.kind if dataset.preparation else "given"
    if kind == "table" or isinstance(dataset.train, LazyExamples) or not is_square(dataset.train.width):
        return None
    return 1, isqrt(dataset.train.width), isqrt(dataset.train.width)


def warn_if_reshaped(data_shape: Sequence[int] | None, model_shape: Sequence[int], name: str) -> None:
    """Warn if the model reshapes images to a shape that differs from their shape in the data."""
    if data_shape is None or len(data_shape) != 3 or tuple(data_shape) == tuple(model_shape):
        return
    check_channels_first(data_shape, name)
    notice(
        f"The images of {name} are {_format_shape(data_shape)}, "
        f"but the model reshapes them to {_format_shape(model_shape)}."
    )


def check_channels_first(shape: Sequence[int], name: str) -> None:
    """Raise `UsageError` if `shape` looks like height x width x channels, which would scramble the pixels."""
    if shape[0] > _MAX_CHANNELS >= shape[2]:
        raise UsageError(
            f"Images must be channels x height x width, but the images of {name} are {_format_shape(shape)}. Move "
            "the channels first, for example with numpy.moveaxis(x, 3, 1)."
        )


def _format_shape(shape: Sequence[int]) -> str:
    return " x ".join(map(str, shape))
