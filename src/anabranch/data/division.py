"""Construction of a `Dataset` from raw examples by checking, encoding and scaling them. `holdout` splits them."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Literal, Protocol, get_args

import torch

from anabranch.data.adoption import check_width, renumber_classes, warn_of_other_units
from anabranch.data.appearance import Appearance
from anabranch.data.config import DataConfig
from anabranch.data.dataset import Dataset, check_split
from anabranch.data.examples import Examples, IdType
from anabranch.data.holdout.sets import hold_out
from anabranch.data.labels import check_classes, check_plausible_classes, describe_classes, integer_class_names
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.preparation import NO_TEST_SET, Preparation
from anabranch.data.ranges import has_far_tails
from anabranch.data.scaling import Scale, Scaling, affine, check_unscaled, fit, fit_two_values, keep_ids, raise_contrast
from anabranch.data.splits import DataSplits, RawSplits
from anabranch.data.tables.column_fitting import FitOptions, fit_encoding, fit_typed_encoding
from anabranch.data.tables.column_summary import describe_encoding, describe_scaling
from anabranch.data.tables.columns import encoded_width, is_typed
from anabranch.data.tables.encoding import Encoding, code_examples, encode_examples
from anabranch.data.targets import LogScaling, estimate_errors, fit_target_scaling
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag, spell_options, unknown_name
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice, skip_repeated_notices

_MAX_DENSE_VALUES = 1 << 24  # A table with more inputs in all rows together keeps its categories as codes.
_MIN_CHECKED_ROWS, _CLEAR_GAIN = 50, 0.8


class Pool(Protocol):
    """The collective operations with which a rank prepares its partition of the data."""

    def merge(self, splits: DataSplits, scale: Scale) -> tuple[DataSplits, Scaling]:
        """Make this rank's `splits` consistent with those of the others, and fit one scaling to all partitions.

        For a table with column types, which is not yet encoded, set `DataSplits.pooled` instead of fitting a scaling.
        """
        ...

    def gather(self, values: Array) -> Array:
        """Return the concatenated `values` of all ranks."""
        ...


InputNeed = IdType | Literal["unscaled"]
FindIds = Callable[[Examples, tuple[int, ...] | None, torch.dtype], InputNeed | None]
"""Callback that detects whether a module takes its inputs as ids, such as the indices of an embedding.

It receives the unscaled training examples, their shape and their stored dtype. It returns the dtype in which the module
takes the ids, "unscaled" if the module scales its inputs itself, or None if they are ordinary numeric features.
"""


def assemble(
    name: str, parts: RawSplits, config: DataConfig, *, pool: Pool | None = None, find_ids: FindIds | None = None
) -> Dataset:
    """Build a `Dataset` by splitting, encoding and scaling raw examples.

    `parts` holds the raw training and test examples.
    """
    checked = _check_examples(name, parts, config)
    if config.classes is None and not (config.regression or config.declared_classes):
        check_plausible_classes(checked.classes, len(parts.train) + len(parts.test or ()), checked.classes - 1, name)
    division = hold_out(checked, config, pool.gather if pool else None)
    if config.shared:
        if pool and not config.shared.is_shared:
            division = pool.merge(division, "none")[0]
        division, scaling = _apply_preparation(division, parts, config, config.shared)
    else:
        division, scaling = _fit_preparation(division, parts, config, pool, find_ids)
    held_out = division.test if division.validation is None else division.validation
    assert held_out is not None  # for the type checker: a test fraction was given
    train, test = scaling.apply(division.train, config.dtype), scaling.apply(held_out, config.dtype)
    preparation = Preparation(
        scaling,
        class_names=division.class_names,
        description=_summarize(division, held_out, scaling),
        notes=tuple(map(spell_options, division.notes)),
        columns=division.columns,
        kind=division.kind,
        label_column=division.label_column,
        encoding=division.encoding,
        targets=division.targets,
        shape=division.shape if scaling.ids else None,
        table=division.table,
        is_shared=bool(config.shared and config.shared.is_shared),
        has_unlabeled=division.unlabeled is not None,
        file_roles=tuple(map(spell_options, division.holdout_lines)),
        holdout=division.holdout,
        appearance=None if scaling.ids or division.encoding else _find_appearance(division, config),
    )
    if config.shared and not config.shared.is_shared and config.shared.description:  # It tells how it was fitted.
        preparation = replace(preparation, description=config.shared.description, notes=config.shared.notes)
    unlabeled = division.unlabeled and scaling.apply(division.unlabeled, config.dtype)
    return Dataset(
        name,
        train,
        test,
        division.classes,
        division.image_shape,
        preparation,
        division.shape,
        unlabeled=unlabeled,
        ranking=division.ranking,
    )


def _find_appearance(division: DataSplits, config: DataConfig) -> Appearance | None:
    if config.shared and not config.shared.is_shared:
        return config.shared.appearance
    return Appearance.measure(division.train, division.shape, division.kind)


def _fit_preparation(
    division: DataSplits, parts: RawSplits, config: DataConfig, pool: Pool | None, find_ids: FindIds | None
) -> tuple[DataSplits, Scaling]:
    """Return the splits with an encoding that is fitted to them, and the scaling that remains to be applied."""
    typed = _is_typed_table(parts)
    if not typed:
        division = _encode_untyped(division, parts, config)
    ids = _detect_ids(division, parts, config, find_ids) if find_ids else None
    if ids == "unscaled":
        ids, config = None, config if config.binarise else replace(config, scale="none")
    if typed and ids:
        typed, division = False, _encode_untyped(division, parts, config)
    scale = _choose_scale(config, ids)
    if typed:
        division = _encode_typed(_pool_table(division, parts, config, pool), parts, config, scale)
        scaling = affine(1.0, description=describe_scaling(division.encoding, _get_table_scale(scale, config)))
    elif pool:
        division, scaling = pool.merge(division, scale)
    elif scale == "auto" and (encoding := _fit_compression(division, config)):
        division = _apply_encoding(_report_encoding(division, encoding), parts, encoding, config.dtype)
        scaling = affine(1.0, description=describe_scaling(encoding, _get_table_scale(scale, config)))
    else:
        scaling = _fit_scaling(division, scale, config)
    if ids:
        scaling, division = keep_ids(ids), replace(division, image_shape=None)
    if config.binarise:
        scaling = replace(
            scaling, binary=config.binarise, description=f"{scaling.description}, then binarized ({config.binarise})"
        )
    return division, scaling


def _apply_preparation(
    division: DataSplits, parts: RawSplits, config: DataConfig, shared: Preparation
) -> tuple[DataSplits, Scaling]:
    """Like `_fit_preparation`, but with the encoding and the scaling of the `shared` preparation."""
    name = division.name
    raw = division.train
    if config.schema.weights and raw.weights is None:
        raise UsageError(f"{name} has no column '{config.schema.weights}'. Name another in {flag('sample_weight')}.")
    if shared.encoding:
        check_width(raw.width, len(shared.encoding), name, shared)
        is_large = is_typed(shared.encoding) and _is_large(len(raw), shared.encoding)
        is_coded = is_large and raw.labels is not None and not (config.generative or shared.scaling.binary)
        dtype = config.dtype if is_typed(shared.encoding) else torch.float64
        division = _apply_encoding(division, parts, shared.encoding, None if is_coded else dtype)
    elif parts.categories is not None:
        raise DataError(
            f"{name} has categories or missing values, but {shared.owner} data have only numbers. Convert them."
        )
    for factors in (shared.scaling.scale, shared.scaling.shift):
        if factors.dim():
            check_width(division.train.width, len(factors), name, shared)
    if shared.is_shared:
        warn_of_other_units(raw, shared, name)
    if parts.is_regression and raw.labels is not None:
        division = division.with_targets(shared.targets or fit_target_scaling(raw, config.log_target))
    if shared.scaling.ids:
        division = replace(division, image_shape=None)
    if shared.table:  # The reader has matched the columns, which may be spelled differently here.
        division = replace(division, columns=shared.columns)
    return division, shared.scaling


def _is_large(rows: int, encoding: Encoding) -> bool:
    """Return whether a table should keep its categories as codes."""
    width = encoded_width(encoding)
    return rows * width > _MAX_DENSE_VALUES and width > 4 * len(encoding)


def _is_typed_table(parts: RawSplits) -> bool:
    """Return whether the columns are encoded by their types. Bytes are left only in a table too large for floats."""
    return parts.table is not None and parts.kind == "table" and parts.train.features.dtype != torch.uint8


def _detect_ids(division: DataSplits, parts: RawSplits, config: DataConfig, find_ids: FindIds) -> InputNeed | None:
    train, encoding = division.train, division.encoding
    if not encoding and (config.categorical or parts.categories is not None):
        words = parts.categories or {}
        encoding = fit_encoding(train, words, division.columns, categorical=config.categorical)
        train = encode_examples(train, words, encoding, quiet=True)
    dtype = train.features.dtype
    return find_ids(train, division.shape, dtype if encoding else parts.stored_dtype or dtype)


def _choose_scale(config: DataConfig, ids: IdType | None) -> Scale:
    scale, binarise = config.scale, config.binarise
    if scale not in get_args(Scale):
        raise unknown_name("scale", scale, get_args(Scale))
    if scale not in ("auto", "none") or binarise:
        check_unscaled(ids, flag("binarise", binarise) if binarise else flag("scale", scale))
    if binarise and scale in ("standard", "robust"):
        notice(f"Binarization requires values in [0, 1]. Using minmax scaling instead of {scale}.")
        return "minmax"
    return "none" if ids else scale


def _wants_binary_inputs(config: DataConfig) -> bool:
    """Return whether data with two values become 0 and 1. They do not if the user has asked for Gaussian units."""
    if not config.generative:
        return False
    return config.mixed_units or config.scale in ("auto", "minmax")


def _fit_compression(division: DataSplits, config: DataConfig) -> Encoding:
    """Return the encoding that a text file would get if the data are an array with far tails, or else an empty one."""
    train = division.fitted
    if division.kind != "table" or division.encoding or train.mapped or train.features.dtype == torch.uint8:
        return ()
    if not has_far_tails(train):
        return ()
    options = FitOptions(
        scale=_get_table_scale("auto", config),
        generative=config.generative,
        binary_two_values=_wants_binary_inputs(config),
    )
    encoding = fit_typed_encoding(train, {}, division.columns, options)
    return encoding if any(column.number and column.number.knots for column in encoding) else ()


def _fit_scaling(division: DataSplits, scale: Scale, config: DataConfig) -> Scaling:
    """Fit the scaling of data without column types."""
    train = division.fitted
    if scale == "auto" and _wants_binary_inputs(config) and not isinstance(train, LazyExamples):
        # A program that chooses the units itself gets its floats unchanged, as for any other model.
        keeps_floats = division.kind == "given" and train.features.is_floating_point() and not config.mixed_units
        if not keeps_floats and (scaling := fit_two_values(train)):
            return scaling
    scaling = fit(scale, train, division.kind, division.shape)
    if scale == "auto" and config.generative and division.kind == "pictures" and train.features.is_floating_point():
        return scaling if config.binarise else raise_contrast(scaling, train)
    return scaling


def _get_table_scale(scale: Scale, config: DataConfig) -> Scale:
    """Return the scaling of a table's numeric columns. Gaussian units need a variance of 1."""
    return "robust" if scale == "auto" and config.mixed_units and not config.binarise else scale


def _pool_table(division: DataSplits, parts: RawSplits, config: DataConfig, pool: Pool | None) -> DataSplits:
    if pool is None:
        return division
    if parts.categories or config.categorical:
        raise DataError(
            "partitioned=True does not support categorical columns, because each rank would encode them differently. "
            "Convert them to numbers first."
        )
    return pool.merge(division, "none")[0]


def _summarize(division: DataSplits, held_out: Examples, scaling: Scaling) -> str:
    """Return a one-line summary of the dataset, such as "142 training and 36 test examples, 13 features; ..."."""
    pixels = None if scaling.ids else division.image_shape or division.shape
    size = f"{' x '.join(map(str, pixels))} pixels" if pixels else format_count(division.train.width, "feature")
    targets = "no labels" if division.train.labels is None else "numeric targets"
    if division.targets and division.targets.span:
        name = f"'{division.label_column}'" if division.label_column else "targets"
        name = f"the logarithm of {name}, which ranges" if isinstance(division.targets, LogScaling) else name
        targets = f"regression on {name} from {division.targets.span[0]:.6g} to {division.targets.span[1]:.6g}"
    labels = division.train.labels
    if labels is not None and not labels.is_floating_point() and labels.shape[1:] == (division.train.width,):
        targets = "one label per position"
        if not division.train.features.is_floating_point() and not pixels:
            size = f"sequences of {format_count(division.train.width, 'token')}"
    contents = f"{size}; {scaling.description}"
    if isinstance(train := division.train, LazyExamples) and train.description:
        contents = train.description
        if train.variable_targets or (labels is not None and labels.dim() > 1):
            targets = "several targets per example"
    if division.class_names:  # The column may have been chosen by its name, without a note.
        column = f" (column '{division.label_column}')" if division.label_column else ""
        targets = describe_classes(division.class_names) + column
    held_out_name = "test" if division.validation is None else "validation"
    counts = f"{len(division.train):,} training"
    if division.unlabeled:
        counts += f", {len(division.unlabeled):,} unlabeled"
    count = "no" if NO_TEST_SET in division.notes and division.validation is None else f"{len(held_out):,}"
    return f"{counts} and {count} {held_out_name} examples, {contents}; {targets}"


def split_and_encode(name: str, parts: RawSplits, config: DataConfig, known: Preparation | None = None) -> DataSplits:
    """Split raw examples into training, test and validation sets, and encode their categorical and missing values.

    The encoding and the scaling of regression targets come from `known`, the preprocessing of a trained model, if it is
    given. Otherwise they are fitted to the training examples.
    """
    division = hold_out(_check_examples(name, parts, config), config)
    if known is None:
        if _is_typed_table(parts) and (config.categorical or parts.categories is not None):
            return _encode_typed(division, parts, replace(config, dtype=torch.float64), "none")
        return _encode_untyped(division, parts, config)
    if len(known.encoding) == division.train.width:
        division = _apply_encoding(division, parts, known.encoding, config.dtype)
    if parts.is_regression and division.train.labels is not None:
        division = division.with_targets(known.targets or fit_target_scaling(division.train, "no"))
    return division


def _check_examples(name: str, parts: RawSplits, config: DataConfig) -> RawSplits:
    """Check the raw examples, and return them with their name and their classes."""
    if config.log_target == "yes" and not parts.is_regression:
        raise UsageError(
            f"{flag('log_target', 'yes')} needs regression targets, but {name} is not loaded for a regression. Remove "
            f"the option, or use {flag('problem', 'regression')}."
        )
    if config.declared_classes:
        renumber = partial(renumber_classes, own=parts.class_names, config=config, name=name)
        parts = replace(parts, train=renumber(parts.train), test=parts.test and renumber(parts.test))
        parts = replace(parts, class_names=config.declared_classes)
    classes = _count_classes(parts, config.classes, name)
    _check_parts(parts, classes, name)
    return replace(parts, name=name, classes=classes, class_names=parts.class_names or integer_class_names(0, classes))


def _check_parts(parts: RawSplits, classes: int, name: str) -> None:
    def check(examples: Examples, data_name: str) -> None:
        if parts.categories is not None:  # missing values are allowed, because the encoding fills them in
            examples = replace(examples, features=examples.features.nan_to_num(0.0, torch.inf, -torch.inf))
        check_split(examples, classes, data_name)

    check(parts.train, name if parts.test is None else f"the training set of {name}")
    if parts.test is not None:
        check(parts.test, f"the test set of {name}")
        _check_splits_match(parts.train, parts.test, name)


def _encode_untyped(division: DataSplits, parts: RawSplits, config: DataConfig) -> DataSplits:
    """Return the splits with categories one-hot encoded, missing values imputed and regression targets scaled."""
    if config.categorical or parts.categories is not None:
        words = parts.categories or {}
        encoding = fit_encoding(division.fitted, words, division.columns, categorical=config.categorical)
        division = _apply_encoding(_report_encoding(division, encoding), parts, encoding, torch.float64)
    if parts.is_regression and division.train.labels is not None:
        division = division.with_targets(
            fit_target_scaling(division.train, "yes" if config.log_target == "yes" else "no")
        )
    return division


def _encode_typed(division: DataSplits, parts: RawSplits, config: DataConfig, scale: Scale) -> DataSplits:
    """Return the splits of a table with each column encoded and scaled by its type, and with scaled targets."""
    assert parts.table is not None
    features, words, pooled = parts.table.features, parts.categories or {}, division.pooled
    options = FitOptions(
        scale=_get_table_scale(scale, config),
        dates={index for index, column in enumerate(features) if column.type == "date"},
        integers_as_categories=config.categorical,
        generative=config.generative,
        binary_two_values=scale != "none" and _wants_binary_inputs(config),
    )
    raw, is_supervised = pooled or division.train, division.train.labels is not None and not config.generative

    def fit_with(options: FitOptions) -> tuple[Encoding, Examples, Scaling | None]:
        encoding = fit_typed_encoding(pooled or division.fitted, words, division.columns, options)
        train: Examples = code_examples(raw, words, encoding, quiet=True)
        has_targets = parts.is_regression and raw.labels is not None
        return encoding, train, fit_target_scaling(train, config.log_target, is_encoded=True) if has_targets else None

    encoding, train, targets = fit_with(options)
    can_check = is_supervised and not config.regression and len(raw) >= _MIN_CHECKED_ROWS
    if can_check and any(column.number and column.number.knots for column in encoding):
        linear = fit_with(replace(options, compress=False))
        if bool((estimate_errors(*linear[1:]) < _CLEAR_GAIN * estimate_errors(train, targets)).all()):
            encoding, _, targets = linear
    if isinstance(targets, LogScaling) and targets.correction is None:
        notice(
            "A few rows make up most of the target's total, so its mean cannot be estimated. Predictions are medians, "
            f"and add up to less than the true total. To predict means all the same, use {flag('log_target', 'no')}."
        )
    keep_codes = is_supervised and _is_large(len(raw), encoding) and not config.binarise
    division = _apply_encoding(
        _report_encoding(division, encoding), parts, encoding, None if keep_codes else config.dtype
    )
    return division.with_targets(targets) if targets else division


def _report_encoding(division: DataSplits, encoding: Encoding) -> DataSplits:
    notes = describe_encoding(encoding)
    for message in notes:
        notice(message)
    return replace(division, notes=(*division.notes, *notes))


def _apply_encoding(
    division: DataSplits, parts: RawSplits, encoding: Encoding, dtype: torch.dtype | None
) -> DataSplits:
    """Return the splits with inputs of `dtype`, or for None with codes that are expanded per batch."""
    encode: Callable[..., Examples] = code_examples if dtype is None else partial(encode_examples, dtype=dtype)
    with skip_repeated_notices(set()):
        division = division.map_splits(lambda part: encode(part, parts.categories or {}, encoding))
    return replace(division, encoding=encoding, kind="table", image_shape=None, shape=None)


def _count_classes(parts: RawSplits, classes: int | None, name: str) -> int:
    check_classes(classes)
    both = [parts.train] if parts.test is None else [parts.train, parts.test]
    labels = [part.labels for part in both if part.labels is not None and len(part.labels)]
    if not labels or parts.train.has_targets:
        if classes is not None:
            raise UsageError(f"Got classes={classes}, but {name} has no class labels. Remove the classes option.")
        return 0
    if names := parts.class_names:
        if classes not in (None, len(names)):
            raise UsageError(
                f"Got classes={classes}, but {name} has {describe_classes(names)}. Correct or remove the option."
            )
        return len(names)
    return classes if classes is not None else max(1, max(int(label.max()) for label in labels) + 1)


def _check_splits_match(train: Examples, test: Examples, name: str) -> None:
    if (train.labels is None) != (test.labels is None):
        with_labels, without = ("test", "training") if train.labels is None else ("training", "test")
        raise DataError(
            f"The {with_labels} set of {name} has labels, but the {without} set has none. "
            "Provide labels for both or for neither."
        )
    if train.width != test.width:
        raise DataError(
            f"The training set of {name} has {train.width} features, but the test set has {test.width}. "
            "Provide the same features in both."
        )
