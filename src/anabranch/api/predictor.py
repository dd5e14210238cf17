"""A trained model at work on rows as their owner has them: of a run's folder, or of what `fit` has returned."""

import csv
import io
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Self, TextIO

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.api.loading import Trained, learnt, pictures_of, read_trained
from anabranch.data import Examples, Preparation
from anabranch.data.dataset import check_taken
from anabranch.data.encoding import Column, encoded
from anabranch.data.examples import check_finite
from anabranch.data.formats.content import Content, Schema
from anabranch.data.sources import in_parts
from anabranch.data.tensors import Array, Origin, feature_tensor, image_of
from anabranch.errors import UsageError, speaking_python
from anabranch.models import DBN
from anabranch.models.modes import eval_mode, evaluating
from anabranch.objectives import Outputs
from anabranch.objectives.evaluation.measures import evaluation_batches
from anabranch.training.config.schema import Config
from anabranch.training.model_checks import shape_taken
from anabranch.training.plans import evaluation_batch_size
from anabranch.types import Batch
from anabranch.utils.formatting import cell
from anabranch.utils.notices import notice
from anabranch.utils.torch_modes import default_modes, with_default_modes

_FAR = 10.0  # times beyond the values of training, from where rows must be of another scale


@dataclass(frozen=True, eq=False, repr=False)
class Predictor:
    """A trained model with all that was done to its data. `Predictor.load(folder)` gives that of a run.

    Its methods take a data frame or a dict of columns, which are found by their names; an array, or a list of rows; or
    the path of a file or of a folder of pictures. They raise `UsageError` or `DataError` where the rows do not fit.

    Attributes:
        model: from scaled inputs to logits, or to scaled targets; or a DBN that has not learnt from labels.
        preparation: what was done to the data.
        config: of the run.
        inputs: how many the model takes.
        classifies: whether the model's outputs stand for classes.
        shape: in which a program's own module takes an example, if not as a row.
    """

    model: nn.Module
    preparation: Preparation
    config: Config
    inputs: int | None
    classifies: bool
    shape: tuple[int, ...] | None = None

    @classmethod
    @with_default_modes
    def load(cls, folder: str | os.PathLike[str]) -> Self:
        """That of the finished run in `folder`."""
        return cls.of(read_trained(Path(folder)))

    @classmethod
    def of(cls, trained: Trained) -> Self:
        """That of a run that was read."""
        noted, model = trained.folder.read_data_note(), trained.dbn if trained.network is None else trained.network
        assert model is not None
        try:
            preparation = learnt(trained.config, noted)
        except UsageError as error:
            raise UsageError(
                f"{trained.folder.path} has not noted how it scaled its data, and {trained.config.data.data} no longer "
                "tells it: put them back, or use  anabranch evaluate  with --data, --scale and --predictions."
            ) from error
        classifies = trained.network is not None and not preparation.targets
        return cls(model, preparation, trained.config, noted.sketch.features if noted else trained.inputs, classifies)

    def __repr__(self) -> str:
        return f"Predictor: {self.config.model.model}; {self.preparation.says}"

    @property
    def classes(self) -> Array:
        """As the data had them, in the order of the columns of `predict_proba`."""
        return _typed(self.class_names(self.config.model.description.outputs or len(self.preparation.class_names)))

    def class_names(self, outputs: int) -> list[str]:
        """Of so many outputs: a module may have some for classes that the data had not."""
        names = self.preparation.class_names
        return [*names, *map(str, range(len(names), outputs))]

    def predict(self, rows: Any) -> Array:
        """The likeliest class of each row, [n]; or the numbers of a regression, [n] or [n, outputs]."""
        if isinstance(self.model, DBN):
            raise UsageError("this model has not learnt from labels: use transform, or train it with some.")
        if self.classifies:
            with (
                speaking_python(),
                default_modes(self._weight.device.type),
            ):  # batch by batch: the probabilities of all rows may not fit into memory
                best = [(out.argmax(1), out.shape[1]) for part in self.contents(rows) for out in self._outputs(part)]
            indices = torch.cat([index for index, _ in best]).numpy()
            return np.asarray(_typed(self.class_names(best[0][1]))[indices])
        outputs = self._all(rows)
        return outputs[:, 0] if outputs.shape[1:] == (1,) else outputs

    def predict_proba(self, rows: Any) -> Array:
        """The probability of each of `classes`, [n, classes]."""
        if not self.classifies:
            raise UsageError("this model tells no classes apart: use predict, or transform.")
        return self._all(rows)

    def transform(self, rows: Any) -> Array:
        """The activities of the last hidden layer, [n, units]."""
        if not isinstance(self.model, DBN | nn.Sequential):
            raise UsageError("only a torch.nn.Sequential tells which its last hidden layer is: call that yourself.")
        hidden = self.model if isinstance(self.model, DBN) else nn.Sequential(*list(self.model)[:-1])
        return replace(self, model=hidden, classifies=False, preparation=replace(self.preparation, targets=None))._all(
            rows
        )

    def parts(self, rows: Any) -> Iterator[tuple[Content, Array]]:
        """Some of the rows at a time, with their probabilities, numbers or hidden activities."""
        for content in self.contents(rows):
            yield content, torch.cat(list(self._outputs(content))).numpy()

    def contents(self, rows: Any, *, gaps: bool = False) -> Iterator[Content]:
        """Some of the rows at a time, as they were read; with `gaps` any cell may be empty."""
        known, reading = self.preparation, self.config.reading
        encoding = known.encoding or ((Column(""),) if gaps else ())
        schema = Schema(known.columns, known.label_column, encoding, tuple(reading["ignore"]), width=self._width)
        said = set[str]()
        for content in in_parts(rows, reading["labels"], schema, reading["header"]):
            for sentence in (one for one in content.notes if one not in said):
                said.add(sentence)
                notice(sentence)
            yield content

    def _all(self, rows: Any) -> Array:
        with speaking_python(), default_modes(self._weight.device.type):
            return np.concatenate([found for _, found in self.parts(rows)])

    def examples(self, content: Content, *, drawn: bool = False) -> Examples:
        """The model's inputs for rows that were read; unless `drawn`, probabilities stand for sampled binary ones."""
        x = content.x[:, None] if self.shape == () and content.x.ndim == 1 else content.x
        known, width, examples = self.preparation, self._width, Examples(feature_tensor(x, "the rows")[0])
        if pictures := pictures_of(self.model):
            check_taken(image_of(content.x), pictures, "the new data")
        if width not in (None, examples.width):
            raise UsageError(f"the model has learnt from {width} features, not {examples.width}: give data like those.")
        if known.encoding:
            examples = encoded(examples, content.words or {}, known.encoding)
        check_finite(examples.features, None, "the new data")
        if span := known.scaling.span:
            largest, then = float(examples.features.float().abs().max()), max(map(abs, span))
            if largest > _FAR * then or (known.kind != "table" and 0 < largest < then / _FAR):
                notice(f"these values reach {largest:.1g}, those of training {then:g}: give them as training got them.")
        scaling = known.scaling if drawn or known.scaling.binary != "sampled" else replace(known.scaling, binary=None)
        examples = scaling.apply(examples, self.config.training.kept)
        examples = replace(examples, max_batch=evaluation_batch_size(self.config))
        if self.shape is not None or self.config.model.description.layered:
            return replace(examples, shape=self.shape)
        return replace(examples, shape=shape_taken(self.model, examples, image_of(content.x), self._weight.dtype))

    def _outputs(self, content: Content) -> Iterator[Tensor]:
        for batch in evaluation_batches(self.examples(content), self._weight.dtype):
            yield self._output(batch.x)

    @torch.no_grad()
    def _output(self, x: Tensor) -> Tensor:
        with eval_mode(self.model):
            outputs: Tensor = self.model(x.to(self._weight.device)).cpu()
        if self.classifies:
            return outputs.double().softmax(1) if self.config.model.outputs == "softmax" else outputs.double().sigmoid()
        return (
            self.preparation.targets.undone(outputs)
            if self.preparation.targets and not isinstance(self.model, DBN)
            else outputs
        )

    @property
    def _width(self) -> int | None:
        return len(self.preparation.encoding) or self.inputs

    @property
    def _weight(self) -> Tensor:
        return next(self.model.parameters())


def _typed(names: list[str]) -> Array:
    """Whole numbers and truth values as such."""
    if set(names) <= {"False", "True"}:
        return np.array([name == "True" for name in names])
    return np.array(names).astype(np.int64 if all(name.removeprefix("-").isdecimal() for name in names) else np.str_)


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
