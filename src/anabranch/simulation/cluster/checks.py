"""Validation of the values in a cluster description. Each check raises `UsageError` with a one-line explanation."""

import math
from collections.abc import Collection, Sequence
from itertools import pairwise

from anabranch.errors import UsageError, unknown_name


def check_at_least(label: str, value: float, minimum: float = 0, unit: str = "") -> None:
    """Raise `UsageError` unless `value` is finite and at least `minimum`."""
    if not (value >= minimum and math.isfinite(value)):
        raise UsageError(
            f"{label} must be finite and at least {_format_with_unit(minimum, unit)}, "
            f"got {_format_with_unit(value, unit)}."
        )


def check_positive(label: str, value: float, unit: str = "") -> None:
    """Raise `UsageError` unless `value` is positive. Infinity is allowed, so that a speed can be unlimited."""
    if not value > 0:
        raise UsageError(f"{label} must be greater than 0, got {_format_with_unit(value, unit)}.")


def check_factor(label: str, value: float, minimum: float = 0.0) -> None:
    """Raise `UsageError` unless the slowdown factor `value` is finite, positive and at least `minimum`."""
    if not (0 < value < math.inf and value >= minimum):
        bound = f"at least {minimum:g}" if minimum else "greater than 0"
        raise UsageError(f"{label} must be finite and {bound}, got {value}. A factor of 2 means twice as long.")


def check_increasing(label: str, values: Sequence[int], minimum: int) -> None:
    """Raise `UsageError` unless `values` are strictly increasing and at least `minimum`."""
    if (list(values[:1]) < [minimum] and values) or any(low >= high for low, high in pairwise(values)):
        raise UsageError(f"{label} must be strictly increasing and at least {minimum}, got {list(values)}.")


def check_same_length(label: str, values: Sequence[object], other_label: str, other_values: Sequence[object]) -> None:
    """Raise `UsageError` if two lists differ in length."""
    if len(values) != len(other_values):
        raise UsageError(
            f"Got {len(values)} {label} but {len(other_values)} {other_label}. The two lists must have the same length."
        )


def check_indices(label: str, values: Sequence[int]) -> None:
    """Raise `UsageError` if a rank or node index is negative."""
    for value in values:
        if value < 0:
            raise UsageError(f"{label} must be indices of at least 0, got {value}.")


def check_name(kind: str, value: str, known: Collection[str]) -> None:
    """Raise `UsageError` if `value` is not one of the `known` names."""
    if value not in known:
        raise unknown_name(kind, value, known)


def check_supported_options(label: str, options: Collection[str], supported: Collection[str]) -> None:
    """Raise `UsageError` if a straggler or failure in a cluster description has an unsupported option.

    Args:
        label: Description of the straggler model or failure, for the message.
        options: Names of the options whose values differ from their defaults.
        supported: Names of the options that have an effect.
    """
    for option in options:
        if option not in supported:
            raise UsageError(
                f"{label} does not support '{option}'. Remove it. Supported options: {', '.join(supported)}."
            )


def _format_with_unit(value: float, unit: str) -> str:
    return f"{value} {unit}" if unit else str(value)
