"""Descriptions of a table's column types and encoding for the user."""

from typing import get_args

from anabranch.data.scaling import Scale
from anabranch.data.tables.columns import Column, Encoding
from anabranch.data.tables.schema import ColumnType, TableSchema
from anabranch.utils.formatting import format_name_list, wrap_lines

_MAX_LISTED = 12
_LINE_WIDTH = 79


def describe_encoding(encoding: Encoding) -> list[str]:
    """Return messages that list the one-hot encoded columns and the imputed columns."""
    one_hot = format_name_list([f"'{column.name}' ({_count(column)})" for column in encoding if column.categories])
    imputed = format_name_list([_describe_imputed(column) for column in encoding if column.indicator])
    messages = [f"Categorical columns are one-hot encoded: {one_hot}."] if one_hot else []
    if imputed:
        messages.append(f"Missing values are replaced by the median and marked by an indicator input: {imputed}.")
    return messages


def _describe_imputed(column: Column) -> str:
    return f"'{column.name}'" if column.date else f"'{column.name}' (median {column.fill:.4g})"


def _count(column: Column) -> str:
    text = f"{sum(map(bool, column.categories))} categories{' and missing' if '' in column.categories else ''}"
    return f"{text}, pooled into {column.width}" if column.slots else text


def describe_scaling(encoding: Encoding, scale: Scale) -> str:
    """Return a phrase that says how a typed `encoding`, fitted with the option `scale`, scales the numbers."""
    numbers = [column.number for column in encoding if column.number and not column.date]
    if not numbers:
        return "no numbers to scale"
    kind = "numeric " if len(numbers) < len(encoding) else ""  # One-hot and date features are not scaled in this way.
    values = f"{kind}values {min(number.low for number in numbers):.4g} to {max(number.high for number in numbers):.4g}"
    if all((number.center, number.spread) == (0, 1) for number in numbers):
        return f"{values}, not scaled"
    if scale in ("auto", "minmax") or all(number.is_binary for number in numbers):
        return f"{values} scaled to [0, 1] per column"
    return f"{values} scaled to mean 0 and variance 1 per {'column' if kind else 'feature'}"


def tabulate_columns(table: TableSchema, encoding: Encoding) -> list[str]:
    """Return the lines of a short table that lists the columns of each type, with what is special about them."""
    encoded = {schema.position: column for schema, column in zip(table.features, encoding, strict=True)}
    entries: dict[ColumnType, list[str]] = {kind: [] for kind in get_args(ColumnType)}
    for schema in table.columns:
        column = encoded.get(schema.position)
        details = ", ".join(filter(None, [schema.reason, *(_list_details(column) if column else ())]))
        kind = "categorical" if column and column.categories else schema.type
        entries[kind].append(f"{schema.title} ({details})" if details else schema.title)
    lines = []
    for kind, names in entries.items():
        more = f" and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
        text, label = ", ".join(names[:_MAX_LISTED]) + more, f"  {kind:<13}"
        lines += wrap_lines(text, _LINE_WIDTH, label, " " * len(label))
    return lines


def _list_details(column: Column) -> list[str]:
    if column.is_constant:
        return ["constant"]
    if date := column.date:
        cycles = {"trend": True, "time of day": date.daily, "weekday": date.weekdays, "time of year": date.yearly}
        return [name for name, used in (cycles | {"day of the month": date.monthly}).items() if used]
    return ["tails compressed"] if column.number and column.number.knots else []
