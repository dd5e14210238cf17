"""Units in cluster files and options: parsing them, formatting them for users, and noticing likely mistakes."""

import math
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Literal

from anabranch.errors import UsageError, flag
from anabranch.simulation.cluster.description import Link
from anabranch.utils.formatting import format_bytes, format_duration

Quantity = Literal["bandwidth", "time", "size", "rate"]

# Values beyond these limits are valid, but were probably meant as Gbit/s, Mbit/s, milliseconds or microseconds.
MIN_PLAUSIBLE_BANDWIDTH = 1e6  # bytes per second
_MIN_PLAUSIBLE_UPLOAD = 1e5  # Between sites, a home's upload of 1 Mbit/s is no mistake.
MAX_PLAUSIBLE_LATENCY = 0.5  # seconds

_LINK_LABELS = {"between_sites": "between sites", "between": "between nodes", "inside": "within a node"}
_QUANTITY = re.compile(r"((?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)\s*(.*)")
_UNIT_PATTERNS = {"bandwidth": "(bits?|bytes?|b)(?:/s|/sec|ps)", "size": "(bytes?|(?-i:B))", "rate": "(flop)(?:s|s?/s)"}
_SECONDS_PER_UNIT = {"h": 3600.0, "min": 60.0, "s": 1.0, "ms": 1e-3, "ns": 1e-9}
_SECONDS_PER_UNIT |= dict.fromkeys(("us", "\u00b5s", "\u03bcs"), 1e-6)
_EXPECTED = {
    "bandwidth": 'a number of bytes per second, or have a unit as in "10Gbit/s" or "1.25GB/s"',
    "time": 'a number of seconds, or have a unit as in "50ms" or "2us"',
    "size": 'a number of bytes, or have a unit as in "80GB" or "80GiB"',
    "rate": 'a number of FLOP/s, or have a unit as in "312 TFLOP/s"',
}
_KEYS: dict[Quantity, str] = {
    "bandwidth": "bandwidth add_bandwidth memory_bandwidth nvlink_bandwidth pcie_bandwidth",
    "time": "latency interface_latency retransmission detection supervision at mean every seconds step_seconds "
    "update_seconds batch_seconds",
    "size": "memory",
    "rate": "flop_per_second float64 float32 tf32 float16 bfloat16 fp8",
}
_KINDS = {key: kind for kind, keys in _KEYS.items() for key in keys.split()}
_LINK_UNITS = {"bandwidth": ("B/s", "Gbit/s", "Mbit/s"), "latency": ("s", "ms", "us")}  # The base unit comes first.
_BANDWIDTH_EXAMPLE = "bandwidth = 1.25e9 for 10 Gbit/s"
_LATENCY_EXAMPLE = "latency = 50e-6 for 50 microseconds"


def parse_quantity(value: float | str, kind: Quantity, label: str) -> float:
    """Convert a number, or a string such as "10Gbit/s", "50ms", "80GB" or "312 TFLOP/s", to its base unit.

    The base units are bytes per second, seconds, bytes and FLOP/s. `label` names the value in errors.

    Raises:
        UsageError: If the string is not a number with a unit of this `kind`.
    """
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    quantity = _QUANTITY.fullmatch(str(value).strip())
    scale = _get_scale(quantity[2], kind) if quantity else None
    if quantity is None or scale is None:
        raise UsageError(f"{label} must be {_EXPECTED[kind]}, got {value!r}.")
    return float(Decimal(quantity[1]) * Decimal(str(scale)))  # In floats, "30us" would differ from 30e-6.


def parse_link_option(name: Literal["bandwidth", "latency"], value: float | str) -> float:
    """Convert the option `bandwidth` to bytes per second, or the option `latency` to seconds.

    Raises:
        UsageError: If `value` is invalid, or is text without a unit whose value is implausible in the base unit.
    """
    text = _QUANTITY.fullmatch(value.strip()) if isinstance(value, str) else None
    if text and re.match(r",\d", text[2]):
        raise UsageError(f"{flag(name)} has a comma in {value!r}. Write a decimal point, and no other separator.")
    if name == "bandwidth" and text and _get_scale(text[2], name) is None:
        raise UsageError(f"{flag(name)} needs a unit per second, as in 10Gbit/s or 1.25GB/s, got {value!r}.")
    number = parse_quantity(value, "bandwidth" if name == "bandwidth" else "time", flag(name))
    if text and not text[2] and _is_implausible(name, number):
        examples = " or ".join(text[1] + unit for unit in _LINK_UNITS[name][1:])
        raise UsageError(f"{flag(name)} {text[1]} needs a unit, as in {examples}.")
    return number


def format_link_option(name: str, number: float) -> str:
    """Return text that `parse_link_option` converts to `number`."""
    return f"{number}{_LINK_UNITS[name][0] if _is_implausible(name, number) else ''}"


def _is_implausible(name: str, number: float) -> bool:
    return 0 < number < MIN_PLAUSIBLE_BANDWIDTH if name == "bandwidth" else number >= MAX_PLAUSIBLE_LATENCY


def convert_units(table: Mapping[str, Any], source: str, section: str = "") -> dict[str, Any]:
    """Return a copy of a parsed cluster file in which strings with units are numbers. Errors name the file `source`."""

    def convert(key: str, value: Any) -> Any:
        if isinstance(value, dict):
            return convert_units(value, source, f"{section}.{key}" if section else key)
        if isinstance(value, list):
            return [convert(key, item) for item in value]
        if isinstance(value, str) and key in _KINDS:
            return parse_quantity(
                value, _KINDS[key], f"{source}, [{section}]: {key}" if section else f"{source}: {key}"
            )
        return value

    return {key: convert(key, value) for key, value in table.items()}


def describe_links(links: Mapping[str, Link]) -> str:
    """Return a one-line summary of the bandwidth and latency of the network links between and inside nodes.

    The keys of `links` are "between_sites", "between" and "inside".
    """
    descriptions = [
        f"{_LINK_LABELS[name]}: {format_bandwidth(link.bandwidth)}, {'' if index else 'latency '}"
        f"{format_duration(link.latency)}"
        for index, (name, link) in enumerate(links.items())
    ]
    return f"Link {'; '.join(descriptions)}"


def describe_implausible_values(links: Mapping[str, Link]) -> list[str]:
    """Return a notice for each bandwidth or latency of `links` that was probably written in the wrong unit."""
    notices = []
    for name, link in links.items():
        if link.bandwidth < (_MIN_PLAUSIBLE_UPLOAD if name == "between_sites" else MIN_PLAUSIBLE_BANDWIDTH):
            notices.append(
                f"A bandwidth of {format_bandwidth(link.bandwidth)} in [network.{name}] is unusually low. "
                f"The unit is bytes per second: write {_BANDWIDTH_EXAMPLE}."
            )
        if link.latency >= MAX_PLAUSIBLE_LATENCY:
            notices.append(
                f"A latency of {format_duration(link.latency)} in [network.{name}] is unusually high. "
                f"The unit is seconds: write {_LATENCY_EXAMPLE}."
            )
    return notices


def format_bandwidth(bytes_per_second: float) -> str:
    """Format a bandwidth with three significant digits and a unit, as in "117 MB/s"."""
    if bytes_per_second == math.inf:
        return "unlimited"
    return f"{format_bytes(bytes_per_second)}/s"


def _get_scale(unit: str, kind: Quantity) -> float | None:
    """Return the value of `unit` in the base unit of `kind`, or None if it is not a unit of that kind."""
    if not unit:
        return 1.0
    if kind == "time":
        return _SECONDS_PER_UNIT.get(unit)
    if not (match := re.fullmatch(f"([kmgtp]i?)?{_UNIT_PATTERNS[kind]}", unit, re.ASCII | re.IGNORECASE)):
        return None
    prefix = (match[1] or "").lower()
    scale = (1024.0 if prefix.endswith("i") else 1000.0) ** ("kmgtp".index(prefix[0]) + 1) if prefix else 1.0
    return scale / 8 if match[2] == "b" or match[2].lower().startswith("bit") else scale
