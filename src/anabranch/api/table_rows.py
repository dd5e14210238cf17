"""Conversion of an RBM's visible values to rows of the training table, for sampling and imputation."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from anabranch.data import Preparation
from anabranch.data.formats.content import Content
from anabranch.data.tables.decoding import decode_inputs
from anabranch.data.tables.encoding import Column, Encoding
from anabranch.data.tables.schema import ColumnSchema
from anabranch.data.tensors import Array
from anabranch.utils.formatting import format_name_list
from anabranch.utils.notices import notice
from anabranch.utils.table_writer import escape_formulas, is_parquet, write_table

_LEADING_UNITS = ("$", "£", "¥")
_SIGNIFICANT_DIGITS = 7  # The model computes in float32, so further digits would be noise.


def get_columns(preparation: Preparation, inputs: int) -> Encoding:
    """Return the encoding of each feature column of a model with `inputs` inputs, even if none was encoded."""
    return preparation.encoding or tuple(map(Column, preparation.columns or [""] * inputs))


def decode_visible(v: Tensor, preparation: Preparation, seed: int | None = None) -> list[Array]:
    """Convert the visible values `v` of shape [n, visible] to one array per column, in the original units.

    Pass a `seed` for sampled states, to choose among pooled categories. Their values may then be missing. In a table
    with column types, they also stay in the training range, and are rounded in a column of integers.
    """
    scaling, columns = preparation.scaling, get_columns(preparation, v.shape[1])
    inputs = scaling.inverse_transform(1 - v if scaling.binary == "inverted" else v)
    if seed is None:
        return decode_inputs(inputs, columns, allow_missing=False)
    return decode_inputs(inputs, columns, snap=True, rng=np.random.default_rng(seed % 2**64))


def fill_missing(content: Content, missing: Array, estimates: Sequence[Array]) -> list[Array]:
    """Return the columns of `content`, with `estimates` in the cells that the mask `missing` marks."""
    columns = []
    for index, (values, estimate) in enumerate(zip(content.x.reshape(missing.shape).T, estimates, strict=True)):
        if names := (content.words or {}).get(index):
            known = np.array(names, object)[values.astype(int)]
        elif estimate.dtype.kind == "M":
            known = np.rint(np.nan_to_num(values) * 1e6).astype(np.int64).astype("datetime64[us]")
        else:
            known = values
        columns.append(np.where(missing[:, index], estimate, known))
    return columns


def build_frame(columns: Sequence[Array], preparation: Preparation, index: Any = None) -> Any:
    """Return the decoded `columns` as a data frame with the dtypes of the training table, where they fit.

    Columns without a name are labeled by their position.
    """
    import pandas as pd

    frame = pd.DataFrame(dict(enumerate(columns)), index)
    for position, column in enumerate(get_columns(preparation, len(columns))):
        if preparation.table:
            frame[position] = _restore_dtype(frame[position], column, preparation.table.features[position])
            continue
        with suppress(ValueError):  # a text column stays text, even if all values here look like numbers
            pd.to_numeric(list(column.categories))
            frame[position] = pd.to_numeric(frame[position])
    return frame.set_axis(preparation.columns, axis=1) if preparation.columns else frame


def _restore_dtype(values: Any, column: Column, schema: ColumnSchema) -> Any:
    import pandas as pd

    dtype = schema.dtype.lower()
    if schema.type == "date":
        if not schema.zone:
            return values
        return values.dt.tz_localize(schema.zone, np.zeros(len(values), bool), "shift_forward")
    if schema.type == "categorical":
        if dtype.startswith("bool"):
            return values.map(lambda name: {"True": True, "False": False}.get(name, name))
        if not dtype.startswith(("int", "uint", "float")) and (dtype or not _are_plain_integers(column.categories)):
            return values
    with suppress(ValueError):  # A known value of an imputed row may be a new category.
        values = pd.to_numeric(values)
        if dtype.startswith("bool") and values.isin((0, 1)).all():
            return values.astype(bool)
        if not dtype.startswith("float") and ((values % 1 == 0) & (values.abs() < 2**53)).all():
            return values.astype(np.int64)
    return values


def _are_plain_integers(names: Sequence[str]) -> bool:
    """Return whether all category `names` would keep their spelling as integers, which "007" does not."""
    return all(name.removeprefix("-").isdecimal() and str(int(name)) == name for name in names if name)


def write_sampled_rows(
    path: Path, v: Tensor, preparation: Preparation, labels: Sequence[str] | None, seed: int
) -> None:
    """Write the sampled visible states `v` to a CSV or Parquet file with the columns of the training table.

    `labels` holds the class that each row was sampled for, if any. The table's other columns are named in a notice.
    """
    columns, table = decode_visible(v, preparation, seed), preparation.table
    schemas = table.features if table else [ColumnSchema("", index, "numeric") for index in range(len(columns))]
    names = preparation.columns or [schema.title for schema in schemas]
    frame = build_frame(columns, preparation).set_axis(names, axis=1)
    if not is_parquet(path):
        for name, values, schema in zip(names, columns, schemas, strict=True):
            if values.dtype.kind == "O":
                frame[name] = escape_formulas(values)
            elif values.dtype.kind == "M":
                frame[name] = frame[name].astype(str).where(frame[name].notna())
            elif frame[name].dtype.kind != "b":
                frame[name] = [_spell_number(value, schema) for value in values.tolist()]
    omitted = [column for column in table.columns if column not in schemas] if table else []
    target = table and table.target
    if labels is not None:
        position = sum(schema.position < target.position for schema in schemas) if target else len(names)
        frame.insert(position, target.title if target else preparation.label_column or "class", list(labels))
    elif target:
        omitted.append(target)
    if omitted:
        titles = format_name_list([f"'{column.title}'" for column in omitted])
        notice(f"The samples omit the columns that are not inputs of the RBM: {titles}.")
    write_table([frame if is_parquet(path) else frame.set_axis(escape_formulas(frame.columns), axis=1)], path)


def _spell_number(value: float, schema: ColumnSchema) -> str | None:
    """Write a number with the decimal mark and the unit of its column, so that the run can read it back."""
    if np.isnan(value):
        return None
    digits = max(_SIGNIFICANT_DIGITS, len(f"{abs(value):.0f}") + 4)
    text = np.format_float_positional(value + 0.0, digits, fractional=False, trim="-").replace(".", schema.decimal)
    return schema.unit + text if schema.unit in _LEADING_UNITS else text + schema.unit
