"""Conversion of a long column at once, if its cells are written in few ways.

The *shape* of a cell is its text with 1 for each digit but a leading 0. It decides whether and how the cell is a
number, so the parser need only see one cell of each shape. Where a function here returns None, it must see all.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress

import numpy as np
import pandas as pd

from anabranch.data.tables.dates import series_to_seconds
from anabranch.data.tensors import Array

_MIN_CELLS = 200  # With fewer, this saves nothing.
_MAX_SHAPES = 200
_MAX_DIGITS = 18  # More may not fit in int64.
_DATE = re.compile(
    r"(?:[1-9]\d{3}(?P<iso>[-/.])\d\d(?P=iso)\d\d|\d\d?(?P<mark>[-/.])\d\d?(?P=mark)[1-9]\d{3})"
    r"(?:(?P<gap>[T ])\d\d:\d\d(?P<seconds>:\d\d)?)?",
    re.ASCII,
)


def pick_shapes(texts: Sequence[str]) -> list[str] | None:
    """Return the first of the `texts` with each shape, unless there are few texts or many shapes."""
    if len(texts) < _MIN_CELLS:
        return None
    content = np.frombuffer(_join(texts), np.uint8)
    is_digit = (content >= ord("0")) & (content <= ord("9"))
    is_masked = is_digit & (content != ord("0"))
    is_masked[1:] |= is_digit[1:] & is_digit[:-1]
    shapes = (content - is_masked * (content - np.uint8(ord("1")))).tobytes().split(b"\n")
    distinct = dict.fromkeys(shapes)
    if len(shapes) != len(texts) or len(distinct) > _MAX_SHAPES:
        return None
    return [texts[shapes.index(shape)] for shape in distinct]


def convert_numbers(texts: Sequence[str], decimal: str, parse: Callable[[str], float | None]) -> Array | None:
    """Return what `parse` makes of the `texts`, if only their digits, minus signs and `decimal` marks count."""
    if not (examples := pick_shapes(texts)) or None in map(parse, examples):
        return None
    probes = [re.sub("[0-9]", "1", text) for text in examples]  # A value of 0 would hide a sign or a factor.
    numbers = [parse(probe) for probe in probes]
    with suppress(ValueError):
        if numbers != list(map(float, _strip(probes, decimal))) or any(x.count("1") > _MAX_DIGITS for x in probes):
            return None
        digits = _strip(texts, decimal)
        if all(isinstance(number, int) for number in numbers):
            return np.fromiter(map(int, digits), np.int64, len(digits))
        values = np.fromiter(map(float, digits), np.float64, len(digits))
        for index in np.flatnonzero(values == 0).tolist():  # The integer -0 has no sign.
            values[index] = parse(texts[index])
        return values
    return None


def convert_dates(texts: Sequence[str], examples: Sequence[str], *, day_first: bool) -> Array | None:
    """Return the seconds since 1970 of the `texts`, if all are valid dates in one format of digits, without a zone.

    `examples` has each of their shapes.
    """
    if len(texts) < _MIN_CELLS:
        return None
    formats = {_find_format(text, day_first=day_first) for text in examples}
    if len(formats) != 1 or None in formats or b":6" in _join(texts):  # pandas would accept leap seconds.
        return None
    with suppress(ValueError):
        dates = pd.to_datetime(pd.Series(texts, dtype=object), format=formats.pop(), cache=False)
        return series_to_seconds(dates, "")
    return None


def _find_format(text: str, *, day_first: bool) -> str | None:
    if not (match := _DATE.fullmatch(text)):
        return None
    order = ("%Y", "%m", "%d") if match["iso"] else ("%d", "%m", "%Y") if day_first else ("%m", "%d", "%Y")
    clock = f"{match['gap']}%H:%M{':%S' if match['seconds'] else ''}" if match["gap"] else ""
    return (match["iso"] or match["mark"]).join(order) + clock


def _join(texts: Sequence[str]) -> bytes:
    return "\n".join(texts).encode(errors="surrogatepass")


def _strip(texts: Sequence[str], decimal: str) -> list[bytes]:
    others = bytes(set(range(256)) - set(f"0123456789-\n{decimal}".encode()))
    return _join(texts).translate(bytes.maketrans(b",", b"."), others).split(b"\n")
