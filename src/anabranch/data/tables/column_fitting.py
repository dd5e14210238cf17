"""Fitting of an encoding to the columns of the training set."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch

from anabranch.data.examples import Examples
from anabranch.data.ranges import fills_unit_interval, iter_feature_chunks
from anabranch.data.scaling import Scale
from anabranch.data.tables.columns import (
    DAY,
    EPOCH_WEEKDAY,
    YEAR,
    Calendar,
    CategoryNames,
    Column,
    Encoding,
    NumberScale,
)
from anabranch.data.tables.encoding import MAX_CATEGORIES, Encoder, compress_tails, factorize
from anabranch.data.tensors import Array

# A category is rare if it is below both limits. The share keeps the categories of a small table apart.
_RARE_COUNT, _RARE_SHARE = 5, 0.01
_MAX_INPUTS = 1000  # One-hot inputs of one column.
_MAX_CELLS = 1 << 27  # Rows times one-hot inputs of one column, if it has more than `MAX_CATEGORIES`.
_TARGET_POOLS = 16

# Distances in standard deviations of a column whose outer percent on each side is clipped.
_OUTLIER, _KNOT = 10.0, 8.0
_HEAVY_TAILS = 4.0  # Ratio of that deviation to the one of the bulk. It is 1 for a normal distribution.
_MAX_INPUT = 12.0
_MAX_TAIL_SAMPLE = 100_000
_BLOCK_VALUES = 1 << 21

_DAILY_HARMONICS, _YEARLY_HARMONICS = 3, 2
_MIN_YEARS = 1.5  # Until the seasons repeat, yearly waves can also express a straight trend.


@dataclass(frozen=True, kw_only=True)
class FitOptions:
    """Options for fitting the encoding of a table whose columns have types.

    Attributes:
        scale: Scaling of the numeric columns. "robust" and "auto" compress far tails, and then give mean 0 and
            variance 1 or the range [0, 1].
        dates: Indices of the date columns.
        integers_as_categories: Whether integer columns are one-hot encoded, unless they hold only 0 and 1.
        generative: Whether the model describes the table itself, so that rare categories matter.
        compress: Whether far tails may be compressed.
        binary_two_values: Whether a numeric column with only two values becomes 0 and 1, under any `scale`.
    """

    scale: Scale
    dates: Collection[int] = ()
    integers_as_categories: bool = False
    generative: bool = False
    compress: bool = True
    binary_two_values: bool = False


def fit_typed_encoding(train: Examples, words: CategoryNames, names: Sequence[str], options: FitOptions) -> Encoding:
    """Learn from the training examples how to encode and scale each column of a table.

    Missing values must be NaN, and categorical columns must hold indices into their `words`.
    """
    if options.scale == "auto" and all(
        index in words or _needs_no_scaling(values) for index, _, values in _iter_columns(train, names)
    ):
        options = replace(options, scale="none")  # The values may be probabilities.
    columns = []
    for index, name, values in _iter_columns(train, names):
        if index in options.dates:
            columns.append(_fit_date(name, values, options))
        elif index in words or (options.integers_as_categories and _holds_codes(values)):
            columns.append(_fit_categories(name, values, words.get(index), train, generative=options.generative))
        else:
            columns.append(_fit_number(name, values, options))
    if options.scale in ("standard", "robust"):
        columns = _standardize(columns, train, options)
    if options.scale == "standard":
        columns = [replace(column, number=column.number and replace(column.number, clip=False)) for column in columns]
    return tuple(columns)


def fit_encoding(train: Examples, words: CategoryNames, names: Sequence[str], *, categorical: bool = False) -> Encoding:
    """Learn how to one-hot encode or impute each column of data without column types, such as arrays.

    With `categorical`, integer columns are also one-hot encoded, unless they hold only 0 and 1.
    """
    columns = []
    for index, name, values in _iter_columns(train, names):
        missing = np.isnan(values)
        if index in words or (categorical and _holds_codes(values)):
            categories, row_codes = factorize(torch.tensor(values), words.get(index))
            codes, counts = np.unique(row_codes.numpy(), return_counts=True)
            frequent = codes[np.argsort(-counts, kind="stable")[:MAX_CATEGORIES]]
            columns.append(Column(name, sorted(categories[code] for code in frequent)))
        else:
            columns.append(Column(name, (), 0.0 if missing.all() else float(np.nanmedian(values)), bool(missing.any())))
    return tuple(columns)


def _iter_columns(train: Examples, names: Sequence[str]) -> Iterator[tuple[int, str, Array]]:
    for index, stored in enumerate(train.features.numpy().T):
        values = stored.copy() if train.rows is None else stored[train.rows.numpy()]
        yield index, names[index] if names else f"feature {index + 1}", values


def _needs_no_scaling(values: Array) -> bool:
    present = values[~np.isnan(values)]
    return not len(present) or fills_unit_interval(float(present.min()), float(present.max()))


def _holds_codes(values: Array) -> bool:
    return bool((values[~np.isnan(values)] % 1 == 0).all() and not np.isin(values, (0, 1)).all())


def _fit_categories(
    name: str, values: Array, words: Sequence[str] | None, train: Examples, *, generative: bool
) -> Column:
    all_names, codes = factorize(torch.tensor(values), words)
    # Sorting by name makes the encoding independent of how the reader numbered the categories.
    present = sorted(np.unique(codes.numpy()).tolist(), key=all_names.__getitem__)
    categories, renumbered = [all_names[code] for code in present], np.zeros(len(all_names), np.int64)
    renumbered[present] = np.arange(len(present))
    indices = renumbered[codes.numpy()]
    counts = np.bincount(indices)
    missing = float(counts[0] / len(indices)) if categories[0] == "" else 0.0
    pooled = _find_pooled(counts, has_missing=missing > 0, generative=generative)
    if pooled.sum() < 2:
        # The shares make the first layer compute its average over the known categories.
        return Column(name, categories, unseen=(counts / len(indices)).tolist(), missing=missing)
    pools = np.zeros(len(counts), np.int64)
    if not generative and train.labels is not None and (frequent := pooled & (counts >= 2 * _RARE_COUNT)).any():
        pools[frequent] = 1 + _group_by_target(indices, train, frequent)
    slots = np.cumsum(~pooled) - 1
    slots[pooled] = (~pooled).sum() + np.unique(pools[pooled], return_inverse=True)[1]
    unseen = np.bincount(slots, counts * pooled) / counts[pooled].sum()
    return Column(name, categories, slots=slots.tolist(), unseen=unseen.tolist(), missing=missing)


def _find_pooled(counts: Array, *, has_missing: bool, generative: bool) -> Array:
    """Return a mask of the categories that get no input of their own. Missing values, which come first, always do."""
    rows = int(counts.sum())
    limit = MAX_CATEGORIES if generative else max(MAX_CATEGORIES, min(_MAX_INPUTS, _MAX_CELLS // rows))
    priority = np.where((np.arange(len(counts)) == 0) & has_missing, rows, counts)
    pooled = priority < (0 if generative else min(_RARE_COUNT, _RARE_SHARE * rows))
    if len(counts) > limit:
        pooled[np.argsort(-priority, kind="stable")[limit - 1 :]] = True
    return np.asarray(pooled)


def _group_by_target(indices: Array, train: Examples, chosen: Array) -> Array:
    """Return a group number for each of the `chosen` categories, so that those with similar targets share one.

    This keeps the information in a column that has more frequent categories than inputs, such as postal codes.
    """
    assert train.labels is not None
    labels = train.labels.numpy().reshape(len(indices), -1)[:, 0]
    if not train.has_targets and labels.max() > 1:
        classes = int(labels.max()) + 1
        pairs, counts = np.unique(indices * classes + labels, return_counts=True)
        majority = np.zeros(len(chosen), np.int64)
        for pair in pairs[np.argsort(counts, kind="stable")].tolist():
            majority[pair // classes] = pair % classes
        return np.asarray(majority[chosen])
    means = (np.bincount(indices, labels) / np.bincount(indices))[chosen]
    return np.searchsorted(np.quantile(means, np.arange(1, _TARGET_POOLS) / _TARGET_POOLS), means)


def _fit_number(name: str, stored: Array, options: FitOptions, steps: Sequence[float] = (1.0,)) -> Column:
    """Fit the imputation of a column, and a scaling to [0, 1] that `_standardize` can refine."""
    values = stored.astype(np.float64)
    missing = np.isnan(values)
    present = np.zeros(1) if missing.all() else values[~missing]
    step = next((step for step in steps if (np.round(present / step) * step == present).all()), 0.0)
    number, fill = NumberScale(float(present.min()), float(present.max()), step=step), float(np.median(present))
    if _stays_binary(number, options):
        fill = float(round(fill))
    elif options.binary_two_values and _has_two_values(present, number):
        number = replace(number, center=number.low, spread=number.high - number.low, two_values=True)
        fill = number.high if fill == number.high else number.low  # The median of a tie lies between them.
    elif options.scale != "none":
        if options.scale in ("auto", "robust") and options.compress:
            number = _fit_tails(number, present[:: 1 + len(present) // _MAX_TAIL_SAMPLE])
        low, high = _compress_range(number)
        number = replace(number, center=low, spread=(high - low) or 1.0)
    return Column(name, fill=fill, indicator=bool(missing.any()), number=number, missing=float(missing.mean()))


def _has_two_values(values: Array, number: NumberScale) -> bool:
    return number.low < number.high and bool(((values == number.low) | (values == number.high)).all())


def _stays_binary(number: NumberScale, options: FitOptions) -> bool:
    """Return whether a column of zeros and ones is an indicator, which only an explicit option scales."""
    return number.is_binary and (options.scale not in ("minmax", "standard") or options.generative)


def _fit_tails(number: NumberScale, values: Array) -> NumberScale:
    """Return `number` with knots if the tails of `values` would squeeze the other values together.

    Compression bends linear relations, so a column that is only moderately skewed keeps all or nearly all its values.
    """
    median = float(np.median(values))
    distances = np.abs(values[values != median] - median)  # Leaving out the median suits columns of mostly zeros.
    if not len(distances):
        return number
    bulk = float(np.quantile(distances, 0.75, method="lower")) / 1.15  # The standard deviation, if they are normal.
    clipped = values.clip(np.quantile(values, 0.01, method="higher"), np.quantile(values, 0.99, method="lower"))
    mean, deviation = float(clipped.mean()), float((clipped - median).std())
    if deviation > _HEAVY_TAILS * bulk:
        return replace(number, knots=[median - 2 * bulk, median + 2 * bulk], softness=bulk)
    deviation = deviation or bulk
    if max(number.high - mean, mean - number.low) > _OUTLIER * deviation:
        return replace(number, knots=[mean - _KNOT * deviation, mean + _KNOT * deviation], softness=deviation)
    return number


def _compress_range(number: NumberScale) -> list[float]:
    """Return the smallest and the largest training value after the compression of the tails."""
    if not number.knots:
        return [number.low, number.high]
    parameters = torch.tensor([*number.knots, number.softness], dtype=torch.float64)
    return compress_tails(torch.tensor([number.low, number.high], dtype=torch.float64), *parameters).tolist()


def _standardize(columns: list[Column], train: Examples, options: FitOptions) -> list[Column]:
    """Return `columns` with their numbers and trends scaled to mean 0 and variance 1 instead of to [0, 1]."""
    numbers = {
        index: column.number
        for index, column in enumerate(columns)
        if column.number and not column.is_constant and not _stays_binary(column.number, options)
    }
    if not numbers:
        return columns
    from sklearn.preprocessing import StandardScaler  # The import takes a second.

    # The scaler gets the values from 0 to 1, because it would take large timestamps for a constant.
    encoder = Encoder(tuple(Column("", fill=columns[index].fill, number=number) for index, number in numbers.items()))
    scaler, chosen = StandardScaler(), torch.tensor(list(numbers))
    for chunk in iter_feature_chunks(train):
        for block in chunk.tensor_split(1 + chunk.numel() // _BLOCK_VALUES):
            scaler.partial_fit(encoder(block[:, chosen].double()).numpy())
    columns = list(columns)
    for (index, number), mean, deviation in zip(numbers.items(), scaler.mean_, scaler.scale_, strict=True):
        # In a column that is nearly always the same, standardization would make the other values huge.
        least = max(mean, 1 - mean) / _MAX_INPUT if options.scale == "robust" else 0.0
        center, spread = float(number.center + mean * number.spread), float(max(deviation, least) * number.spread)
        columns[index] = replace(columns[index], number=replace(number, center=center, spread=spread))
    return columns


def _fit_date(name: str, seconds: Array, options: FitOptions) -> Column:
    """Fit a trend, and the cycles that the dates both cover and resolve."""
    unit_interval = options.scale not in ("standard", "robust")
    # Seconds since 1970 are no usable input, so the trend is scaled under every option.
    trend_options = replace(options, scale="auto", binary_two_values=False)
    column = _fit_number(name, seconds, trend_options, steps=(DAY, 3600.0, 60.0, 1.0))
    times = np.unique(seconds[~np.isnan(seconds)])
    if len(times) < 2:
        return replace(column, date=Calendar())
    days, span = np.unique(times // DAY), times[-1] - times[0]
    hours = len(np.unique(times % DAY // 3600))
    months = len(np.unique(days.astype("datetime64[D]").astype("datetime64[M]").astype(np.int64) % 12))
    weekdays = np.unique((days + EPOCH_WEEKDAY) % 7).astype(int).tolist()
    # The first days of months fall on all weekdays, but say nothing about them.
    weekly = span >= 13 * DAY and len(weekdays) > 1 and np.median(np.diff(days)) < 28
    calendar = Calendar(
        daily=min(_DAILY_HARMONICS, hours // 2) if span >= DAY else 0,
        yearly=min(_YEARLY_HARMONICS, months // 2) if span >= _MIN_YEARS * YEAR else 0,
        weekdays=weekdays if weekly else (),
        unit_interval=unit_interval,
        monthly=bool(not options.generative and span >= 90 * DAY and np.median(np.diff(days)) < 28),
    )
    return replace(column, date=calendar)
