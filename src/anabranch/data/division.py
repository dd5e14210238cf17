"""The steps from the examples of a source to a `Dataset`: checking, splitting, encoding and scaling."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from anabranch.data.config import DataConfig
from anabranch.data.dataset import Dataset, check_part
from anabranch.data.encoding import Encoding, Words, described, encoded, fit_encoding
from anabranch.data.examples import Examples, IdType
from anabranch.data.labels import check_classes, check_number, named, numbers
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.preparation import Preparation
from anabranch.data.ranges import Kind
from anabranch.data.scaling import Scale, Scaling, check_unscaled, fit, keep_ids
from anabranch.data.tensors import ImageShape, indices
from anabranch.errors import DataError, UsageError, flag
from anabranch.seeding import generator
from anabranch.utils.formatting import counted
from anabranch.utils.notices import notice

_SPLIT_STREAM = int.from_bytes(b"split")
_VALIDATION_STREAM = int.from_bytes(b"valid")
_SAMPLE_STREAM = int.from_bytes(b"sample")
_COPIED_BYTES = 64 << 20  # parts of more share their memory


@dataclass(frozen=True, eq=False)
class Division:
    """The parts of a data set, checked and unscaled.

    Attributes:
        name: of the data set.
        train: all examples where there is no other part.
        test: None where the source has no test part of its own and none was to be held out.
        validation: None where none was to be held out.
        classes: 0 without labels.
        image_shape: (height, width) in pixels where a row is an image.
        class_names: what the source calls the classes, one name each.
        kind: what `fit` takes the examples for when it chooses a scaling.
        notes: messages about unused content and about decisions made for the user.
        shape: of an example, if it is an image.
        columns: names of the features, if they have names.
        label_column: name of the label column, if it has one.
        encoding: that was applied.
        targets: the scaling that the labels of a regression have got.
    """

    name: str
    train: Examples
    test: Examples | None
    validation: Examples | None
    classes: int
    image_shape: ImageShape
    class_names: tuple[str, ...] = ()
    kind: Kind = "given"
    notes: tuple[str, ...] = ()
    shape: tuple[int, ...] | None = None
    columns: tuple[str, ...] = ()
    label_column: str = ""
    encoding: Encoding = ()
    targets: Scaling | None = None

    def each(self, change: Callable[[Examples], Examples]) -> "Division":
        """With this `change` to all parts."""
        test, validation = (part and change(part) for part in (self.test, self.validation))
        return replace(self, train=change(self.train), test=test, validation=validation)

    def with_targets(self, scaling: Scaling) -> "Division":
        """With the labels in this `scaling`, whichever they had before."""

        def scaled(part: Examples) -> Examples:
            assert part.labels is not None
            return replace(part, labels=scaling.done(self.targets.undone(part.labels) if self.targets else part.labels))

        return replace(self.each(scaled), targets=scaling)


@dataclass(frozen=True, eq=False)
class Parts(Division):
    """A `Division` in the splits in which its source stores it, with the facts that `assemble` needs about the source.

    Until it has passed through `divide`, it is unchecked, `classes` is 0 and `class_names` may be empty.

    Attributes:
        narrowed: Whether integers of a wider type were converted to bytes.
        words: Categories of the text columns; None if there are neither text columns nor missing values.
        regressed: Whether the labels are regression targets [n, outputs] that `divide` is to scale.
        stored: Type of the features in their source, if `parts.alike` may have changed it.
    """

    narrowed: bool = False
    words: Words | None = None
    regressed: bool = False
    stored: torch.dtype | None = None


Pool = Callable[[Division, Scale], tuple[Division, Scaling]]
"""Makes one rank's part of the data agree with those of the others, and fits the scaling to them all."""

FindIds = Callable[[Examples, tuple[int, ...] | None, torch.dtype], IdType | None]
"""Maps unscaled training examples, their shape and their stored dtype to the dtype in which a module takes them as ids.

It returns None if the module takes them as magnitudes.
"""


def assemble(
    name: str, parts: Parts, config: DataConfig, *, pool: Pool | None = None, find_ids: FindIds | None = None
) -> Dataset:
    """Split, encode and scale the examples of a source."""
    division = divide(name, parts, config)
    if config.classes is None and not config.regression:
        check_number(division.classes, len(parts.train) + len(parts.test or ()), division.classes - 1, name)
    dtype = division.train.features.dtype
    stored = dtype if division.encoding else parts.stored or dtype
    ids = find_ids(division.train, division.shape, stored) if find_ids else None
    division, scaling = _fit_scaling(division, config, ids, pool)
    held_out = division.test if division.validation is None else division.validation
    assert held_out is not None  # for the type checker: a test fraction was given
    train, test = scaling.apply(division.train, config.dtype), scaling.apply(held_out, config.dtype)
    preparation = Preparation(
        scaling,
        class_names=division.class_names,
        says=_summarize(division, held_out, scaling),
        notes=division.notes,
        columns=division.columns,
        kind=division.kind,
        label_column=division.label_column,
        encoding=division.encoding,
        targets=division.targets,
        shape=division.shape if ids else None,
    )
    return Dataset(name, train, test, division.classes, division.image_shape, preparation, division.shape)


def _fit_scaling(
    division: Division, config: DataConfig, ids: IdType | None, pool: Pool | None
) -> tuple[Division, Scaling]:
    """Fit the scaling of the features. Pooling and ids also change the division."""
    scale, binarise = config.scale, config.binarise
    if scale not in ("auto", "none") or binarise:
        check_unscaled(ids, flag("binarise", binarise) if binarise else flag("scale", scale))
    scale = "none" if ids else scale
    if binarise and scale == "standard":
        notice("binary values are made of values in [0, 1]: the scale is minmax, not standard.")
        scale = "minmax"
    division, scaling = pool(division, scale) if pool else (division, fit(scale, division.train, division.kind))
    if ids:
        scaling, division = keep_ids(ids), replace(division, image_shape=None)
    if binarise:
        scaling = replace(scaling, binary=binarise, says=f"{scaling.says}, made binary ({binarise})")
    return division, scaling


def _summarize(division: Division, held_out: Examples, scaling: Scaling) -> str:
    """Describe the data in a line: "1,437 + 360 examples of 64 features, 0 to 16 scaled to [0, 1]; 10 classes, …"."""
    pixels = None if scaling.ids else division.image_shape or division.shape
    size = f"{' x '.join(map(str, pixels))} pixels" if pixels else counted(division.train.width, "feature")
    targets = "no labels" if division.train.labels is None else "numbers as targets"
    if division.targets and division.targets.span:
        name = f"'{division.label_column}'" if division.label_column else "numbers"
        targets = f"a regression on {name}, {division.targets.span[0]:.6g} to {division.targets.span[1]:.6g}"
    return (
        f"{len(division.train):,} + {len(held_out):,} examples of {size}, {scaling.says}; "
        f"{named(division.class_names) if division.class_names else targets}"
    )


def divide(name: str, parts: Parts, config: DataConfig, known: Preparation | None = None) -> Division:
    """Check, split and encode the examples of a source.

    The encoding and the scaling of regression targets are those of a run if they are `known`. Otherwise they are fitted
    to the training examples.
    """
    classes = _count_classes(parts, config.classes, name)
    _check_parts(parts, classes, name)
    train, test, validation = parts.train, parts.test, None
    if test is None and config.test_fraction is not None:
        train, test = split(train, config.seed, config.test_fraction)
    train = _subsampled(train, config.subsample, config.seed)
    if config.validation_fraction:
        train, validation = split(train, config.seed, config.validation_fraction, _VALIDATION_STREAM)
    class_names = parts.class_names or numbers(0, classes)
    division: Division = replace(
        parts, name=name, train=train, test=test, validation=validation, classes=classes, class_names=class_names
    )
    if len(known.encoding) == train.width if known else config.categorical or parts.words is not None:
        division = _encode(division, parts.words or {}, known, categorical=config.categorical)
    if parts.regressed and train.labels is not None:
        division = division.with_targets((known and known.targets) or fit("standard", Examples(train.labels)))
    return division


def _check_parts(parts: Parts, classes: int, name: str) -> None:
    def check(examples: Examples, what: str) -> None:
        if parts.words is not None:  # missing values are allowed, because the encoding fills them in
            examples = replace(examples, features=examples.features.nan_to_num())
        check_part(examples, classes, what)

    check(parts.train, name if parts.test is None else f"the training part of {name}")
    if parts.test is not None:
        check(parts.test, f"the test part of {name}")
        _check_both(parts.train, parts.test, name)


def _encode(division: Division, words: Words, known: Preparation | None, *, categorical: bool) -> Division:
    """Encode categorical columns and missing values."""
    encoding = (
        known.encoding if known else fit_encoding(division.train, words, division.columns, categorical=categorical)
    )
    notes = [] if known else described(encoding)
    for sentence in notes:
        notice(sentence)
    division = division.each(partial(encoded, words=words, encoding=encoding))
    return replace(
        division, encoding=encoding, kind="table", image_shape=None, shape=None, notes=(*division.notes, *notes)
    )


def _subsampled(train: Examples, fraction: float, seed: int) -> Examples:
    if not 0 < fraction <= 1:
        raise UsageError(f"{flag('subsample')} is {fraction}: give a part of the examples, such as 0.1.")
    if fraction == 1:
        return train
    if isinstance(train, Asked) and not train.divisible:
        raise UsageError(f"{flag('subsample')} does not go with a stream, or a sampler of your own: leave it out.")
    some = split(train, seed, fraction, _SAMPLE_STREAM)[1]
    notice(f"{len(some):,} of the {len(train):,} training examples are used.")
    return some


def watched(dataset: Dataset, fraction: float, seed: int) -> Dataset:
    """`dataset` with a validation part beside its test part: `fraction` of the training examples, chosen by `seed`.

    They are those that `load` holds out. All are scaled alike already, by the training examples with these among them.

    Raises:
        UsageError, DataError: as `split`; or the examples are a stream's, or drawn by a sampler.
    """
    if isinstance(dataset.train, Asked) and not dataset.train.divisible:
        raise UsageError(
            f"{flag('patience')} and {flag('keep')} best hold training examples out, which a stream, or a sampler of "
            "your own, does not allow: leave them out."
        )
    train, validation = split(dataset.train, seed, fraction, _VALIDATION_STREAM)
    return replace(dataset, train=train, validation=validation)


def split(examples: Examples, seed: int, fraction: float, stream: int = _SPLIT_STREAM) -> tuple[Examples, Examples]:
    """A random split into training and held-out part that depends on `seed` alone; both keep the order of the rows."""
    held = "test" if stream == _SPLIT_STREAM else "validation"
    if not 0 < fraction < 1:
        raise UsageError(f"the {held} fraction is {fraction}: it must be above 0 and below 1.")
    n = len(examples)
    if n < 2:
        raise DataError(f"the data has {n} example: a training and a {held} part need at least 2.")
    held_out = min(max(1, round(n * fraction)), n - 1)
    examples = replace(examples, origin=examples.origin or indices(n))
    order = torch.randperm(n, generator=generator(stream, seed))
    # Sorted rows let a mapped file be read front to back.
    return _select(examples, order[held_out:].sort().values), _select(examples, order[:held_out].sort().values)


def _select(examples: Examples, rows: Tensor) -> Examples:
    if not examples.mapped and examples.features.nbytes <= _COPIED_BYTES:
        return examples.subset(rows)
    labels = None if examples.labels is None else examples.labels[rows]
    origin = examples.origin and examples.origin.select(rows)
    stored = rows if examples.rows is None else examples.rows[rows]
    weights = None if examples.weights is None else examples.weights[rows]
    return replace(examples, labels=labels, rows=stored, origin=origin, weights=weights)


def _count_classes(parts: Parts, classes: int | None, name: str) -> int:
    check_classes(classes)
    both = [parts.train] if parts.test is None else [parts.train, parts.test]
    labels = [part.labels for part in both if part.labels is not None and len(part.labels)]
    if not labels or parts.train.has_targets:
        if classes is not None:
            raise UsageError(f"{classes} classes were asked for, but {name} has no labels: leave classes out.")
        return 0
    if names := parts.class_names:
        if classes not in (None, len(names)):
            raise UsageError(f"{classes} classes were asked for, but {name} has {named(names)}.")
        return len(names)
    return classes if classes is not None else max(1, max(int(label.max()) for label in labels) + 1)


def _check_both(train: Examples, test: Examples, name: str) -> None:
    if (train.labels is None) != (test.labels is None):
        with_labels, without = ("test", "training") if train.labels is None else ("training", "test")
        raise DataError(
            f"the {with_labels} part of {name} has labels but the {without} part has none: "
            "give labels to both or to neither."
        )
    if train.width != test.width:
        raise DataError(
            f"{name} has {train.width} features in its training part but {test.width} in its test part: "
            "both need the same features."
        )
