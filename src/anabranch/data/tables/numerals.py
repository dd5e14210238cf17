"""Parsing of numbers in text tables, such as 1e-3, +5, .5 and 1.234,5, and recognition of dates and missing values."""

import re
from collections.abc import Iterable
from functools import lru_cache

MISSING = frozenset(
    {"", "?", "na", "n/a", "#n/a", "nan", "-nan", "<na>", "null", "none", "nil", "missing", "-", "--", "."}
)
MISSING_LABELS = MISSING - {"none", "nil", "missing", "-", "--", "."}
"""The missing-value markers that are not accepted as class names. The others, such as "none", can be classes."""

_SPACES = "' \u00a0\u202f\u2009’"  # Thousands separators that cannot be decimal marks.
_MONTH = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]{0,6}"
_DATE = re.compile(
    r"(?:\d{4}([-/.])\d{1,2}\1\d{1,2}|\d{1,2}([-/. ])(?:\d{1,2}|[a-z]{3,9})\2(?:\d{4}|\d\d)|[a-z]{3,9} \d{1,2}, \d{4}"
    rf"|\d{{4}}[-/ ](?:0[1-9]|1[0-2]|{_MONTH})|{_MONTH}[-/ ]\d{{4}})"
    r"(?:[T ,]+\d{1,2}:\d\d.*)?",
    re.IGNORECASE,
)
_UNIT = (
    r"[%‰°$€£¥]|° ?[CF]|[munµkMG]?(?:m|g|l|s|V|A|Hz|Pa|bar|mol)[²³]?|c?m[²³]?|min|h|kB|[MG]B|kcal|in|ft|lbs?|mph"
    "|km/h|m/s"
)
"""The recognized units of measurement. The list is explicit, so that values such as 1st and 9E remain text."""


@lru_cache
def _number_pattern(decimal: str) -> re.Pattern[str]:
    point = re.escape(decimal)
    return re.compile(rf"[+-]?(?:\d+(?:{point}\d*)?|{point}\d+)(?:[eE][+-]?\d+)?", re.ASCII)


@lru_cache
def _grouped_number_pattern(decimal: str) -> re.Pattern[str]:
    marks = f"[{_SPACES}]|{re.escape('.' if decimal == ',' else ',')}"
    return re.compile(rf"[+-]?[1-9]\d{{0,2}}({marks})\d{{3}}(?:\1\d{{3}})*(?:{re.escape(decimal)}\d*)?", re.ASCII)


def is_missing(text: str) -> bool:
    """Return whether a table cell is a missing-value marker, such as "", "NA" or "?"."""
    return text.lower() in MISSING


def find_missing(texts: Iterable[str]) -> set[str]:
    """Return the missing-value markers among `texts`."""
    longest = max(map(len, MISSING))
    return {text for text in texts if len(text) <= longest and is_missing(text)}


def is_number(text: str) -> bool:
    """Return whether `text` is an integer or a number with a decimal point or decimal comma."""
    # Most numbers are integers, which can be recognized without a regex.
    return (text.isascii() and text.isdecimal()) or bool(
        _number_pattern(".").fullmatch(text) or _number_pattern(",").fullmatch(text)
    )


def is_date(text: str) -> bool:
    """Return whether `text` is a date, optionally followed by a time."""
    return bool(_DATE.fullmatch(text))


def has_unit(text: str) -> bool:
    """Return whether `text` is a number with a unit, such as 12%, $5 or 5.1 cm."""
    match = re.fullmatch(rf"([$€£¥]?) ?([+-]?[\d.,]+) ?((?:{_UNIT})?)", text)
    return bool(match and (match[1] or match[3]) and is_number(match[2]))


def parse_number(text: str, decimal: str) -> float | int | None:
    """Parse `text` as a number with the decimal mark `decimal`. Return None if it is not a number."""
    text = text.replace("\u2212", "-")
    if _grouped_number_pattern(decimal).fullmatch(text):
        text = re.sub(rf"[{_SPACES}{'.' if decimal == ',' else ','}]", "", text)
    if not _number_pattern(decimal).fullmatch(text):
        return None
    text = text.replace(decimal, ".")
    return int(text) if text.lstrip("+-").isdigit() else float(text)


def parse_any_number(text: str) -> float | int | None:
    """Parse `text` as a number with a decimal point or, failing that, a decimal comma. Return None if both fail."""
    value = parse_number(text, ".")
    return parse_number(text, ",") if value is None else value


def infer_decimal_marks(texts: Iterable[str]) -> set[str]:
    """Return the set of decimal marks ("." or ",") used by the numbers in `texts`.

    "1,5" implies a comma. An ambiguous number such as "1,234" is ignored.
    """
    marks = set()
    for text in texts:
        if "." not in text and "," not in text:
            continue
        point, comma = parse_number(text, ".") is not None, parse_number(text, ",") is not None
        if point != comma:
            marks.add("." if point else ",")
    return marks


_CURRENCY = r"[A-Z]{0,2}\$|[€£¥₹₩₽₺₪₫฿₦₱¢]|USD|EUR|GBP|JPY|CHF|CNY|INR|CAD|AUD|Rs\.?|kr\.?|zł"
_AMOUNT = re.compile(
    rf"(\()?([-+\u2212]?)(?:({_CURRENCY})\s?)?([-+\u2212]?[\d.,](?:[\d.,{_SPACES}]*\d)?)"
    rf"(?:\s?({_CURRENCY}|{_UNIT}))?(?(1)\))"
)


def split_unit(text: str) -> tuple[str, str]:
    """Split an amount such as "12%", "-$5" or "($1,200)" into its number and unit. Other text has the unit ""."""
    if not (match := _AMOUNT.fullmatch(text)) or bool(match[3]) == bool(match[5]):
        return text, ""
    return ("-" if match[1] else "") + match[2] + match[4], match[3] or match[5]  # Accountants write -5 as (5).


def is_currency(unit: str) -> bool:
    """Return whether `unit` is the sign or code of a currency."""
    return bool(re.fullmatch(_CURRENCY, unit))


_MARKED = re.compile(r"\((?P<bracketed>[\d.,][^()]*)\)|(?P<trailing>[\d.,].*?) ?[-\u2212]|[<>≤≥]=? ?(?P<limit>.+)")


def remove_marks(text: str) -> str:
    """Return "-5" for "(5)" and "5-", and "5" for a limit such as "<5". Any other text is unchanged."""
    if not (match := _MARKED.fullmatch(text)):
        return text
    plain = match["limit"] or f"-{match['bracketed'] or match['trailing']}"
    return text if parse_any_number(split_unit(plain)[0]) is None else plain
