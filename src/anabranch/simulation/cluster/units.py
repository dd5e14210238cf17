"""Units of bandwidth and latency: formatting them for users, and explaining mistakes in cluster files."""

import math
import re
from collections.abc import Mapping
from typing import Any

from anabranch.errors import UsageError
from anabranch.simulation.cluster.description import Link
from anabranch.utils.formatting import format_duration

# Values beyond these limits are valid, but were probably meant as Gbit/s, Mbit/s, milliseconds or microseconds.
MIN_PLAUSIBLE_BANDWIDTH = 1e6  # bytes per second
MAX_PLAUSIBLE_LATENCY = 0.5  # seconds

_LINK_LABELS = {"between": "between nodes", "inside": "within a node"}
_QUANTITY = re.compile(r"((?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)\s*(.*)")
_BANDWIDTH_UNIT = re.compile(r"([kmgt]i?)?(bits?|bytes?|b)(?:/s|/sec|ps)", re.ASCII | re.IGNORECASE)
_SECONDS_PER_UNIT = {"": 1.0, "s": 1.0, "ms": 1e-3, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ns": 1e-9}
_BANDWIDTH_EXAMPLE = "bandwidth = 1.25e9 for 10 Gbit/s"
_LATENCY_EXAMPLE = "latency = 50e-6 for 50 microseconds"


def check_no_unit_strings(content: Mapping[str, Any], source: str) -> None:
    """Raise `UsageError` if a link's bandwidth or latency in a parsed cluster file is a string such as "10Gbit/s".

    The message names the expected unit and, if the string can be converted, the number to write.
    """
    network = content.get("network")
    for name in _LINK_LABELS:
        link = network.get(name) if isinstance(network, dict) else None
        if not isinstance(link, dict):
            continue
        for key, unit, parse, example in (
            ("bandwidth", "bytes per second", _parse_bandwidth, _BANDWIDTH_EXAMPLE),
            ("latency", "seconds", _parse_latency, _LATENCY_EXAMPLE),
        ):
            if isinstance(text := link.get(key), str):
                value = parse(text)
                advice = f"For example, write {example}" if value is None else f"Write {key} = {_format_number(value)}"
                raise UsageError(
                    f"{source}, [network.{name}]: {key} must be a number in {unit}, got the string {text!r}. {advice}."
                )


def describe_links(links: Mapping[str, Link]) -> str:
    """Return a one-line summary of the bandwidth and latency of the network links between and inside nodes.

    The keys of `links` are "between" and "inside".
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
        if link.bandwidth < MIN_PLAUSIBLE_BANDWIDTH:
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
    units = (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3))
    unit, scale = next(((unit, scale) for unit, scale in units if bytes_per_second >= 0.9995 * scale), ("bytes", 1.0))
    return f"{bytes_per_second / scale:.3g} {unit}/s"


def _parse_bandwidth(text: str) -> float | None:
    """Convert a string such as "10Gbit/s" or "117 MB/s" to bytes per second. Return None if its unit is unclear."""
    if not (quantity := _QUANTITY.fullmatch(text.strip())):
        return None
    if not quantity[2]:
        return float(quantity[1])
    if not (unit := _BANDWIDTH_UNIT.fullmatch(quantity[2])):
        return None
    prefix = (unit[1] or "").lower()
    scale = (1024.0 if prefix.endswith("i") else 1000.0) ** ("kmgt".index(prefix[0]) + 1) if prefix else 1.0
    is_bytes = unit[2] == "B" or unit[2].lower().startswith("byte")
    return float(quantity[1]) * scale / (1 if is_bytes else 8)


def _parse_latency(text: str) -> float | None:
    """Convert a string such as "50us" or "10 ms" to seconds. Return None if its unit is unknown."""
    quantity = _QUANTITY.fullmatch(text.strip())
    if quantity is None or quantity[2] not in _SECONDS_PER_UNIT:
        return None
    return float(quantity[1]) * _SECONDS_PER_UNIT[quantity[2]]


def _format_number(value: float) -> str:
    """Format `value` as a short TOML number, such as 1.25e9 or 5e-5."""
    return re.sub(r"e\+?(-?)0*", r"e\1", f"{value:g}")
