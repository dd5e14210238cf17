"""The tables of predictions that `anabranch predict` and `anabranch evaluate --predictions` write."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from anabranch.api.predictor import Predictor
from anabranch.data.formats.content import Content
from anabranch.data.tables.schema import ColumnSchema
from anabranch.data.tensors import Array, Origin
from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.objectives.outputs import OutputKind, compute_probabilities
from anabranch.types import Batch
from anabranch.utils.notices import notice, skip_repeated_notices
from anabranch.utils.table_writer import Chunk, escape_formulas, is_parquet, write_table

MAX_PROBABILITY_COLUMNS = 1000  # with more classes, the per-class probability columns are omitted
PROBABILITY_FORMAT = "%.6f"
_FLOAT32_DIGITS = 7
_ERROR = "reconstruction error"
_OWN_COLUMNS = ("line", "file", "index", "label", "class", "probability", "prediction")


def write_predictions(
    predictor: Predictor, data: str, path: Path, keep: Sequence[str] = (), *, with_error: bool = False
) -> int:
    """Write the predictions for the file or folder `data` to `path` as CSV or Parquet, and return the number of rows.

    The columns of `data` that `keep` names are copied to the result as text. With `with_error`, a DBN adds each row's
    reconstruction error.
    """
    float_format = "%.9g" if isinstance(predictor.model, DBN) else "%.15g"
    chunks = _tabulate_predictions(predictor, data, keep, typed=is_parquet(path), with_error=with_error)
    return write_table(chunks, path, PROBABILITY_FORMAT if predictor.classifies else float_format)


def _tabulate_predictions(
    predictor: Predictor, data: str, keep: Sequence[str], *, typed: bool, with_error: bool
) -> Iterator[Chunk]:
    """Yield the table of predictions in chunks. If `typed` is set, labels are numbers or booleans where they can be."""
    has_labels, reported = None, set[str]()
    own_columns = (*_OWN_COLUMNS, _ERROR) if with_error else _OWN_COLUMNS
    for content, results in predictor.predict_chunks(data, keep=keep, with_error=with_error):
        outputs = results[:, :-1] if with_error else results
        assert content.origin is not None
        has_labels = content.y is not None if has_labels is None else has_labels
        places = content.origin.places
        columns: dict[str, Any] = {content.origin.kind: places if typed else _escape_places(places)}
        for name, cells in content.raw_cells.items():
            columns[f"input {name}" if name in own_columns else name] = cells
        if with_error:
            columns[_ERROR] = results[:, -1]
        classes = predictor.class_labels(outputs.shape[1]) if predictor.classifies else None
        if has_labels:
            columns["label"] = (np.full(len(outputs), "") if content.y is None else content.y).astype(str)
            if not typed and classes is None and not isinstance(predictor.model, DBN):
                columns["label"] = escape_formulas(columns["label"])
            if typed and not isinstance(predictor.model, DBN):
                with skip_repeated_notices(reported):
                    dtype = outputs.dtype if classes is None else classes.dtype
                    columns["label"] = _convert_labels(columns["label"], dtype, _get_label_conventions(content))
        if classes is None:
            kind = "unit" if isinstance(predictor.model, DBN) else "prediction"
            for number, values in enumerate(outputs.T, 1):
                name = f"{kind} {number}" if outputs.shape[1] > 1 else kind
                if name in columns:
                    columns[f"input {name}"] = columns.pop(name)
                columns[name] = values if typed or kind == "unit" else _round_predictions(values, predictor)
        else:
            names = predictor.class_names(outputs.shape[1])
            columns["class"] = (classes if typed else np.array(names, object))[outputs.argmax(1)]
            columns["probability"] = outputs.max(1)
            _add_probabilities(columns, names, outputs)
        yield columns


def _escape_places(places: Array) -> Array:
    return places if places.dtype.kind in "iu" else escape_formulas(places)


def _round_predictions(values: Array, predictor: Predictor) -> Array:
    """Round regression values to the significant digits that a float32 model determines."""
    if any(parameter.dtype == torch.float64 for parameter in predictor.model.parameters()):
        return values
    # Targets far from zero, such as timestamps, begin with digits that come from their mean and not from the model.
    targets = predictor.preparation.targets
    digits = _FLOAT32_DIGITS + int(math.log10(max(1.0, float(targets.shift.abs().max())) if targets else 1.0))
    values = values.astype(np.float64)
    with np.errstate(all="ignore"):
        factor = 10.0 ** (digits - 1 - np.floor(np.log10(np.abs(values))))
        rounded = np.round(values * factor) / factor
    return np.where(np.isfinite(rounded), rounded, values)


def _convert_labels(texts: Array, dtype: np.dtype[Any], column: ColumnSchema) -> Any:
    """Convert the true labels to the kind of `dtype`, so that they can be compared with the predictions.

    They are read with the conventions of `column`, unless they prove the other decimal mark.
    """
    import pandas as pd

    from anabranch.data.tables.cells import parse_cell
    from anabranch.data.tables.numerals import infer_decimal_marks, is_missing, split_unit

    if dtype.kind not in "biuf":
        return np.where(texts == "", np.array(None), texts)
    codes, distinct = pd.factorize(texts)
    if len(marks := infer_decimal_marks(split_unit(text)[0] for text in distinct)) == 1:
        column = replace(column, decimal=marks.pop())

    def convert(text: str) -> object:
        number = parse_cell(text, column)
        if number is None or dtype.kind == "f":
            return number
        if dtype.kind == "b":
            return bool(number) if number in (0, 1) else None
        return int(number) if number % 1 == 0 and abs(number) < 2**63 else None

    values = [convert(str(text)) for text in distinct]
    if lost := [text for text, value in zip(distinct, values, strict=True) if value is None and not is_missing(text)]:
        notice(f"Labels of another type than in training are written as missing values, such as '{lost[0]}'.")
    return pd.Series(pd.array(values, {"b": "boolean", "f": "Float64"}.get(dtype.kind, "Int64"))[codes])


def _get_label_conventions(content: Content) -> ColumnSchema:
    """Return how the labels of `content` are written. Only text files can have the training file's decimal comma."""
    column = (content.table and content.table.target) or ColumnSchema("label", -1, "numeric")
    return column if content.origin and content.origin.kind == "line" else replace(column, decimal=".")


def _add_probabilities(columns: dict[str, Any], names: Sequence[str], probs: Array) -> None:
    if len(names) <= MAX_PROBABILITY_COLUMNS:
        for name, values in zip(names, probs.T, strict=True):
            columns[f"probability of {name}" if name in columns else name] = values


def tabulate_batches(
    network: nn.Module,
    batches: Iterable[Batch],
    names: Sequence[str],
    outputs: OutputKind,
    origin: Origin | None = None,
    *,
    typed: bool = True,
) -> Iterator[Chunk]:
    """Yield a classifier's predictions for preprocessed examples, as one chunk of a table per batch.

    The first columns are the row index (from 0), the most likely class and its probability. The example's location and
    true label follow if they are known. The last columns are the probabilities of all classes, unless there are more
    than `MAX_PROBABILITY_COLUMNS`.

    Args:
        network: Module that maps [batch, features] to logits [batch, classes].
        batches: Examples, with or without labels.
        names: Class names.
        outputs: Kind of output layer, which determines whether softmax or sigmoid converts the logits.
        origin: Location of each example in its source file or folder.
        typed: Whether the table is for Parquet. Otherwise file names are protected from becoming formulas.
    """
    classes, start = np.array(names, object), 0
    for batch in batches:
        with torch.no_grad(), evaluating(network):
            probs = compute_probabilities(network(batch.x).double(), outputs).numpy()
        rows = np.arange(start, start := start + len(probs))
        columns: dict[str, Any] = {"row": rows, "class": classes[probs.argmax(1)], "probability": probs.max(1)}
        if origin:
            columns[origin.kind] = origin.places[rows] if typed else _escape_places(origin.places[rows])
        if batch.y is not None:
            columns["label"] = classes[batch.y.numpy()]
        _add_probabilities(columns, names, probs)
        yield columns
