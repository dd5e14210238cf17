"""Parsing of the dates, times of day and time spans in table cells."""

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from functools import cache

import numpy as np
import pandas as pd

from anabranch.data.tensors import Array

_EPOCH = datetime(1970, 1, 1)
_MONTH_NAMES = "january february march april may june july august september october november december"
_MONTHS = {name[:end]: month for month, name in enumerate(_MONTH_NAMES.split(), 1) for end in (3, 4, None)}
_TIME = (
    r"(?:[T ,]+(?:at )?(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d(?:[.,]\d+)?))? ?(?P<half>[ap]m)?"
    r" ?(?P<zone>Z|UTC|GMT|[+-]\d\d(?::?\d\d)?)?)?"
)
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_DAY, _NAME, _YEAR = r"(?P<day>\d\d?)(?:st|nd|rd|th)?", r"(?P<month>[a-z]{3,9})\.?", r"(?P<year>\d{4}|\d\d)"
_ISO = re.compile(r"\d{4}-\d\d-\d\d")
_FORMATS = [
    re.compile(_WEEKDAY + date + _TIME, re.IGNORECASE | re.ASCII)
    for date in (
        r"(?P<first>\d\d?)(?P<mark>[-/.])(?P<next>\d\d?)(?P=mark)" + _YEAR,  # The order of day and month is open.
        r"(?P<year>\d{4})(?P<mark>[-/.])(?P<month>\d\d?|[a-z]{3,9})(?P=mark)(?P<day>\d\d?)",
        rf"{_DAY}\.?[-/ ]?{_NAME},?[-/ ]?{_YEAR}",
        rf"{_NAME}[-/ ]{_DAY},?[-/ ]{_YEAR}",
        r"(?P<year>(?:1[6-9]|2[01])\d\d)[-/ ](?P<month>\d\d|[a-z]{3,9})",
        r"(?P<month>\d\d?(?=[-/])|[a-z]{3,9})[-/ ](?P<year>(?:1[6-9]|2[01])\d\d)",
    )
]
_CENTURY_PIVOT = 69  # As in POSIX, the year 68 is 2068 and 69 is 1969.
_DURATION = re.compile(
    r"(?:(-?\d+) days?,? \+?)?(\d+):([0-5]\d)(?::([0-5]\d(?:\.\d+)?))?(?: ?([ap])m)?|(-?\d+) days", re.IGNORECASE
)


def parse_date(text: str, *, day_first: bool) -> datetime | None:
    """Parse a date with an optional time and UTC offset. Return None if `text` is not a valid date."""
    if _ISO.match(text):
        with suppress(ValueError):
            return datetime.fromisoformat(text)
    if not (match := next(filter(None, (pattern.fullmatch(text) for pattern in _FORMATS)), None)):
        return None
    parts = match.groupdict()
    if "first" in parts:
        if parts["mark"] == "." and len(parts["year"] + parts["first"] + parts["next"]) < 5 and not parts["hour"]:
            return None  # a version number, such as 1.2.10
        parts["day"], parts["month"] = (parts["first"], parts["next"])[:: 1 if day_first else -1]
    year, hour = int(parts["year"]), int(parts["hour"] or 0)
    if len(parts["year"]) == 2:
        year += 2000 if year < _CENTURY_PIVOT else 1900
    if parts["half"]:
        hour = hour % 12 + 12 * (parts["half"].lower() == "pm")
    month = int(parts["month"]) if parts["month"].isdecimal() else _MONTHS.get(parts["month"].lower(), 0)
    zone = "Z" if (parts["zone"] or "").isalpha() else parts["zone"] or ""
    day, clock = int(parts.get("day") or 1), f"{hour:02}:{parts['minute'] or '00'}:{parts['second'] or '00'}"
    with suppress(ValueError):
        return datetime.fromisoformat(f"{year:04}-{month:02}-{day:02}T{clock}{zone}")
    return None


def parse_compact_date(text: str) -> datetime | None:
    """Parse a date such as 20240131. Return None if `text` is not one."""
    match = re.fullmatch(r"(19\d\d|20\d\d)(\d\d)(\d\d)(?:\.0)?", text, re.ASCII)
    return parse_date("-".join(match.groups()), day_first=False) if match else None


def has_open_order(text: str) -> bool:
    """Return whether `text` is written like a date that may begin with its day or with its month."""
    return bool(_FORMATS[0].fullmatch(text))


def find_day_orders(texts: Iterable[str]) -> tuple[set[bool], str]:
    """Return the values of `day_first` that some of the dates require, and a date that both values read differently."""
    orders, example = set[bool](), ""
    for text in texts:
        if match := _FORMATS[0].fullmatch(text):
            first, second = int(match["first"]), int(match["next"])
            if (first > 12) != (second > 12):
                orders.add(first > 12)
            elif first != second:
                example = example or text
    return orders, example


def guess_day_first(example: str, decimal_mark: str) -> bool:
    """Return whether the ambiguous date `example` probably begins with its day, as dates with dots do."""
    return "." in example[:3] or (bool(example) and decimal_mark == ",")


def zone_name(zone: tzinfo | None) -> str:
    """Return a name under which a time zone can be stored, or "" for None. A zone without one is stored as UTC."""
    with suppress(KeyError, ValueError, TypeError):
        return "" if zone is None else str(_find_zone(str(zone)))
    return "UTC"


@cache
def _find_zone(name: str) -> tzinfo:
    return pd.Timestamp(0, tz=name).tzinfo or UTC


def to_seconds(date: datetime, zone: str) -> float:
    """Return the seconds from 1970 to `date` on the local clock. A date with a UTC offset is converted to `zone`."""
    if date.tzinfo is not None:
        date = (date.astimezone(_find_zone(zone)) if zone else date).replace(tzinfo=None)
    return (date - _EPOCH).total_seconds()


def series_to_seconds(column: pd.Series, zone: str) -> Array:
    """Convert a column of dates like `to_seconds`, or one of time spans to their seconds. Nulls become NaN."""
    if column.dtype.kind == "M" and column.dt.tz is not None:
        column = (column.dt.tz_convert(zone) if zone else column).dt.tz_localize(None)
    microseconds = column.dt.as_unit("us").to_numpy().view("int64")
    return np.where(column.isna(), np.nan, microseconds / 1e6)


def parse_duration(text: str) -> float | None:
    """Return the seconds of a time span or time of day, such as "2 days 01:30:00" or "1:30 PM", or else None."""
    if not (match := _DURATION.fullmatch(text)):
        return None
    days, hours, minutes, seconds, half, whole_days = match.groups()
    hour = int(hours) % 12 + 12 * (half.lower() == "p") if half else int(hours or 0)
    return ((int(days or whole_days or 0) * 24 + hour) * 60 + int(minutes or 0)) * 60 + float(seconds or 0)
