"""Formatting of numbers, names and tables for display."""

import csv
import errno
import math
import os
import socket
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from textwrap import wrap
from typing import Any

from anabranch.utils.platforms import quote_argument

UNITS = (("s", 1.0), ("ms", 1e3), ("µs", 1e6), ("ns", 1e9))

COLUMNS = 80  # terminal width

METRIC_LABELS = {
    "distance of copies": "relative ADMM residual",
    "examples left out": "examples skipped by the quorum",
    "late pushes, dropped so far": "late pushes dropped (cumulative)",
    "rate factor": "factor on the learning rate",
}
"""Display labels for the keys under which strategies store their metrics."""


def escape_unprintable(text: str) -> str:
    """Escape the unprintable characters in `text`, such as newlines or terminal color codes in a file name."""
    return text if text.isprintable() else "".join(x if x.isprintable() else repr(x)[1:-1] for x in text)


def describe_socket_error(error: OSError) -> str:
    """Return a phrase for why a connection could not be opened, which does not quote the address."""
    if isinstance(error, TimeoutError):
        return "there is no answer, as if a firewall dropped the packets"
    if isinstance(error, socket.gaierror):
        return "the host name is unknown"
    # aiohttp wraps the system's error, and on Windows only that has the right class and text.
    error = getattr(error, "os_error", error)
    if isinstance(error, ConnectionRefusedError) or error.errno == errno.ECONNREFUSED:
        return "nothing listens on that port"
    if getattr(error, "winerror", None) and error.strerror:
        return error.strerror.lower().rstrip(". ")
    return os.strerror(error.errno).lower() if error.errno else "the connection has failed"


def shell_quote(word: str | Path) -> str:
    """Quote `word` for a shell command, using printable characters only.

    A path that starts with a dash gets the prefix "./", so that it is not parsed as an option.
    """
    text = f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word)
    if text.isprintable():
        return quote_argument(text)
    safe = (x if x.isprintable() and x not in "\\'" else "".join(f"\\x{b:02x}" for b in os.fsencode(x)) for x in text)
    return f"$'{''.join(safe)}'"


def wrap_lines(text: str, width: int, first: str = "", rest: str = "  ") -> list[str]:
    """Wrap `text` at spaces into lines of `width` characters, which begin with the prefixes `first` and `rest`.

    Options, paths and names such as `streaming-diloco` are never cut, even if they are longer than a line.
    """
    text = escape_unprintable(text)
    return wrap(
        text, width, initial_indent=first, subsequent_indent=rest, break_long_words=False, break_on_hyphens=False
    )


def format_long_duration(seconds: float) -> str:
    """Format a duration of up to years, such as '45.6 ms', '3.20 h' or '12.3 days'."""
    hour, day = 3600, 86400
    for least, scale, unit in ((1000 * day, 365.25 * day, "years"), (2 * day, day, "days"), (hour, hour, "h")):
        if seconds >= least:
            return f"{format_three_digits(seconds / scale)} {unit}"
    return f"{format_three_digits(seconds / 60)} min" if seconds >= 600 else format_duration(seconds)


def capitalize_first(text: str) -> str:
    """Return `text` with its first character in upper case and the rest unchanged."""
    return text[:1].upper() + text[1:]


def format_count(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as '1 worker' or '8 workers'."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def format_name_list(names: Sequence[str], limit: int = 12) -> str:
    """Join the first `limit` names with commas, and summarize the rest as 'and N more'."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def split_names(text: str) -> list[str]:
    """Split a comma-separated list of names. A name that contains a comma must be in double quotes."""
    return next(csv.reader([text.replace("\n", " ")], skipinitialspace=True))


def quote_csv_field(name: str) -> str:
    """Quote `name` as a CSV field if it contains a comma, a double quote or a line break."""
    return '"' + name.replace('"', '""') + '"' if any(char in name for char in ',"\r\n') else name


def format_amount(value: float | None) -> str:
    """Format a number with four significant digits (0.01235), or in full if it is large (1,234,567)."""
    return "unknown" if value is None else f"{value:,.0f}" if 1e3 <= abs(value) < 1e12 else f"{value:.4g}"


def format_throughput(rate: float) -> str:
    """Format a rate per second as an integer (1,234), or with two significant digits if it is below 10 (0.37)."""
    return f"{rate:,.0f}" if rate >= 9.95 else f"{rate:.2g}"


def format_mfu_peak(summary: Mapping[str, Any]) -> str:
    """Format the peak that the MFU in a run's `summary` refers to, as in "989 TFLOP/s (data sheet of 1 x H100)"."""
    peak = summary["mfu_peak_flop_per_second"]
    scale, unit = (1e12, "TFLOP/s") if peak >= 1e13 else (1e9, "GFLOP/s")
    return f"{format_throughput(peak / scale)} {unit} ({summary['mfu_peak_source']})"


def format_regression_metrics(scores: Mapping[str, float | None]) -> str:
    """Format regression metrics, for example as 'R² 0.812, mean absolute error 31,200'."""
    r2 = "unknown" if scores["r2"] is None else f"{scores['r2']:.3f}"
    return f"R² {r2}, mean absolute error {format_amount(scores['mean_absolute_error'])}"


def format_likelihood_lines(estimate: Mapping[str, Any]) -> list[str]:
    """Format a model's estimated log-likelihood as one line per data split.

    `estimate` comes from `anabranch.objectives.evaluation.partition`.
    """
    metric, lines = "log-likelihood at least" if estimate["bound"] else "log-likelihood", []
    for name, split in estimate["parts"].items():
        nats, low, high = ("unknown" if x is None else f"{x:.2f}" for x in (split["nats"], *split["interval"]))
        accuracy = (
            "unreliable"
            if not estimate["quotable"]
            else f"{low} to {high}"
            if estimate["log_partition"]["runs"]
            else "exact Z"
        )
        lines.append(f"{name} {metric} {nats} nats/example ({accuracy})")
    return lines


def format_duration(seconds: float) -> str:
    """Format a duration with three digits and a unit, such as '1.23 s' or '45.6 ms'. Use hours from 10,000 s."""
    if seconds >= 9999.5:
        return f"{seconds / 3600:,.1f} h"
    unit, scale = choose_time_unit(seconds)
    return f"{format_three_digits(seconds * scale)} {unit}"


def format_time_span(seconds: float) -> str:
    """Format the time of a job or of a wait in whole seconds, in whole minutes or in hours, such as '12 min'."""
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 10_000 else format_duration(seconds)


def choose_time_unit(seconds: float) -> tuple[str, float]:
    """Return the unit in which to display a duration, and the factor that converts seconds to that unit."""
    return next((unit for unit in UNITS if seconds * unit[1] >= 0.9995), UNITS[-1])


def format_three_digits(value: float) -> str:
    """Format `value` with three significant digits and at most three decimals. The integer part is shown in full."""
    if 0 < value < 0.0005:
        return "<0.001"
    decimals = 0 if value >= 99.95 else 1 if value >= 9.995 else 2 if value >= 0.9995 else 3
    return f"{value:.{decimals if value else 0}f}"


def markdown_table(headers: Sequence[str], rows: Iterable[Sequence[str]], left: Container[str]) -> str:
    """Return a Markdown table. Columns whose header is in `left` are left-aligned, and the others right-aligned."""
    lines = [headers, ["---" if header in left else "---:" for header in headers], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"


def format_bytes(size: float) -> str:
    """Format a number of bytes with a decimal prefix, such as '1.25 PB'."""
    return _format_scaled(size, (" B", " kB", " MB", " GB", " TB", " PB", " EB"))


def format_bit_rate(bytes_per_second: float) -> str:
    """Format a bandwidth as `--bandwidth` accepts it, such as '10 Gbit/s'."""
    if bytes_per_second == math.inf:
        return "unlimited"
    return _format_scaled(8 * bytes_per_second, (" bit/s", " kbit/s", " Mbit/s", " Gbit/s", " Tbit/s", " Pbit/s"))


def format_large_count(count: float) -> str:
    """Format a number of parameters or tokens, such as '6.74B' or '1T'."""
    return _format_scaled(count, ("", "K", "M", "B", "T"))


def _format_scaled(value: float, units: Sequence[str]) -> str:
    power = sum(value >= 0.9995 * 1000**exponent for exponent in range(1, len(units)))
    scaled = value / 1000**power
    return f"{scaled:.3g}{units[power]}" if scaled < 999.5 else f"{scaled:,.0f}{units[power]}"


def format_link_usage(link: Mapping[str, float]) -> str:
    """Format the entry "link" of a task's summary."""
    sent, rate = format_bytes(link["bytes_sent"]), format_bit_rate(link["bytes_per_second"])
    return f"sent {sent} at {rate}, waited {link['waiting']:.0%} of the time"
