"""Conversion of model inputs back to the columns of a table."""

import math

import numpy as np
from torch import Tensor

from anabranch.data.tables.columns import DAY, EPOCH_WEEKDAY, Calendar, Column, Encoding, NumberScale
from anabranch.data.tensors import Array

_MAX_EXPONENT = 200.0  # Keeps the expansion of a tail finite.


def decode_inputs(
    inputs: Tensor,
    encoding: Encoding,
    *,
    allow_missing: bool = True,
    snap: bool = False,
    rng: np.random.Generator | None = None,
) -> list[Array]:
    """Invert `Encoder`, and return one array per column.

    Categories are returned as an object array of names, numbers as float64 and dates as datetime64. Missing values are
    NaN or NaT. A constant column gives its constant.

    Args:
        inputs: Encoded rows, [n, inputs]. One-hot inputs and indicators may be probabilities.
        encoding: Fitted encoding.
        allow_missing: Whether inputs that stand for a missing value give one, instead of the most likely other value.
        snap: Whether values are made to look like the training values: within their range, and integers if they were.
        rng: Generator that chooses among pooled categories. Default: the first is returned.
    """
    edges = np.cumsum([column.width for column in encoding])[:-1]
    decoded = []
    for column, block in zip(encoding, np.split(inputs.double().numpy(force=True), edges, axis=1), strict=True):
        if column.categories:
            decoded.append(_decode_categories(block, column, allow_missing, rng))
            continue
        values = block[:, 0] if column.number is None else _unscale(block[:, 0], column.number)
        if column.date and not column.is_constant:
            values = _align_with_cycles(values, block[:, 1:], column.date)
        if column.number and (snap or column.date):
            values = _snap(values, column.number, within_range=snap)
        if allow_missing and column.indicator:
            values = np.where(block[:, -1] > 0.5, np.nan, values)
        decoded.append((values * 1e6).round().astype("datetime64[us]") if column.date else values)
    return decoded


def _decode_categories(block: Array, column: Column, allow_missing: bool, rng: np.random.Generator | None) -> Array:
    slots = np.array(column.slots or range(len(column.categories)))
    if not allow_missing and "" in column.categories:
        block = np.where(np.arange(column.width) == slots[column.categories.index("")], -np.inf, block)
    chosen, sizes = block.argmax(1), np.bincount(slots)
    member = 0 if rng is None else rng.integers(sizes[chosen])
    indices = np.argsort(slots, kind="stable")[(sizes.cumsum() - sizes)[chosen] + member]
    return np.asarray(np.array([name or np.nan for name in column.categories], object)[indices])


def _unscale(scaled: Array, number: NumberScale) -> Array:
    values = scaled * number.spread + number.center
    if number.knots:
        inner = values.clip(number.knots[0], number.knots[1])
        excess = (values - inner) / number.softness
        values = inner + np.sign(excess) * number.softness * np.expm1(np.abs(excess).clip(max=_MAX_EXPONENT))
    return np.asarray(values.clip(*number.limits))


def _align_with_cycles(trend: Array, cycles: Array, date: Calendar) -> Array:
    """Return the times nearest to `trend` that have the time of day and the weekday in the inputs `cycles`."""
    if date.daily:
        sine, cosine = cycles[:, :2].T - (0.5 if date.unit_interval else 0.0)
        time_of_day = np.arctan2(sine, cosine) / math.tau * DAY
        trend = time_of_day + DAY * ((trend - time_of_day) / DAY).round()
    if date.weekdays:
        start = date.continuous
        weekday = np.array(date.weekdays)[cycles[:, start : start + len(date.weekdays)].argmax(1)]
        # Midnight may have been rounded down to the previous day: by very little if the waves gave the time.
        days = np.floor((trend + (0.05 if date.daily else DAY / 100)) / DAY)
        trend = trend + DAY * ((weekday - days - EPOCH_WEEKDAY + 3) % 7 - 3)
    return trend


def _snap(values: Array, number: NumberScale, *, within_range: bool) -> Array:
    if number.two_values:
        return np.where(values > (number.low + number.high) / 2, number.high, number.low)
    if number.step:
        values = (values / number.step).round() * number.step + 0.0  # Adding 0 turns -0 into 0.
    return values.clip(number.low, number.high) if within_range else values
