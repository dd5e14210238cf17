"""What a model takes examples for, as a table."""

import csv
import io
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, TextIO

import numpy as np
import torch
from torch import nn

from anabranch.api.predictor import Predictor
from anabranch.data.origin import Origin
from anabranch.data.tensors import Array
from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.objectives import Outputs
from anabranch.types import Batch
from anabranch.utils.formatting import cell

HEADS = ("row", "class", "probability")
MOST_CLASSES = 1000  # whose probabilities are all written


def write_predictions(predictor: Predictor, data: str, file: TextIO) -> int:
    """Write a line of CSV for each row of `data`, part by part; how many there were."""
    count, labelled = 0, False
    for content, found in predictor.parts(data):
        assert content.origin is not None
        labelled = labelled if count else content.y is not None
        columns = {str(content.origin.kind): _texts(content.origin.places)}
        if labelled:
            columns["label"] = _texts(np.full(len(found), "") if content.y is None else content.y)
        if predictor.classifies:
            names = predictor.class_names(found.shape[1])
            columns["class"] = "%s", np.array(list(map(cell, names)), object)[found.argmax(1)].tolist()
            columns["probability"] = "%.6f", found.max(1).tolist()
            for name, chances in zip(names, found.T, strict=True) if len(names) <= MOST_CLASSES else ():
                columns[f"probability of {name}" if name in columns else name] = "%.6f", chances.tolist()
        else:
            kind, form = ("unit", "%.9g") if isinstance(predictor.model, DBN) else ("prediction", "%.15g")
            for number, values in enumerate(found.T, 1):
                columns[f"{kind} {number}" if found.shape[1] > 1 else kind] = form, values.tolist()
        if not count:
            file.write(",".join(map(cell, columns)) + "\n")
        forms, cells = zip(*columns.values(), strict=True)
        line = ",".join(forms) + "\n"  # several times as fast as a writer of CSV, which looks at every cell
        file.write("".join([line % row for row in zip(*cells, strict=True)]))
        count += len(found)
    return count


def _texts(values: Array) -> tuple[str, list[Any]]:
    return "%s", values.tolist() if values.dtype.kind in "biuf" else list(map(cache(cell), map(str, values.tolist())))


@torch.no_grad()
def predictions(
    network: nn.Module,
    batches: Iterable[Batch],
    names: Sequence[str],
    outputs: Outputs,
    origin: Origin | None = None,
) -> str:
    """A line of CSV for each example: its row, counted from 0, its likeliest class, and that class's probability.

    Behind these are where it is stored and its own class, as far as they are known, and the probability of each class,
    unless there are more than `MOST_CLASSES`.

    Args:
        network: [batch, features] to logits [batch, classes].
        batches: examples, with labels or without.
        names: of the classes.
        outputs: what the logits are of.
        origin: of the examples.
    """
    text, row = io.StringIO(), 0
    table = csv.writer(text, lineterminator="\n")
    every = names if len(names) <= MOST_CLASSES else ()
    places = [] if origin is None else origin.places.tolist()
    with evaluating(network):
        for batch in batches:
            if not row:
                known = [*([origin.kind] if origin else []), *(["label"] if batch.y is not None else [])]
                heads = [*HEADS, *known]
                table.writerow([*heads, *(f"probability of {name}" if name in heads else name for name in every)])
            logits = network(batch.x).double()
            chances = logits.softmax(1) if outputs == "softmax" else logits.sigmoid()
            labels = [] if batch.y is None else batch.y.tolist()
            for at, (number, each) in enumerate(zip(chances.argmax(1).tolist(), chances.tolist(), strict=True)):
                known = [*places[row : row + 1], *(names[label] for label in labels[at : at + 1])]
                written = (f"{chance:.6f}" for chance in each[: len(every)])
                table.writerow((row, names[number], f"{each[number]:.6f}", *known, *written))
                row += 1
    return text.getvalue()
