"""Prediction on new, unscaled data with a trained model and its fitted preprocessing."""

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

from anabranch.api.loading import TrainedRun, get_input_image_shape, load_preprocessing, load_trained_run
from anabranch.data import Examples, Preparation
from anabranch.data.dataset import warn_if_reshaped
from anabranch.data.encoding import Column, encode_examples
from anabranch.data.examples import check_finite
from anabranch.data.formats.content import Content, Schema
from anabranch.data.sources import iter_prediction_chunks
from anabranch.data.tensors import Array, Origin, example_shape_of, feature_tensor
from anabranch.errors import UsageError, using_python_option_names
from anabranch.models import DBN
from anabranch.models.modes import eval_mode, evaluating
from anabranch.objectives import Outputs
from anabranch.objectives.evaluation.measures import evaluation_batches
from anabranch.objectives.model_loss import logits_of
from anabranch.training.config.schema import Config
from anabranch.training.model_checks import find_input_shape
from anabranch.training.plans import evaluation_batch_size
from anabranch.types import Batch
from anabranch.utils.deprecation import with_deprecated_names
from anabranch.utils.formatting import quote_csv_field
from anabranch.utils.notices import notice
from anabranch.utils.torch_modes import default_modes, with_default_modes

_SCALE_MISMATCH_FACTOR = (
    10.0  # inputs whose magnitude differs from the training data by this factor are probably scaled differently
)


@with_deprecated_names()
@dataclass(frozen=True, eq=False, repr=False)
class Predictor:
    """A trained model together with its fitted preprocessing, for making predictions on unscaled data.

    Get one from `Fit.predictor`, or load one from a run directory with `Predictor.load`. It applies the categorical
    encoding and scaling of training to new data, and returns predictions as the original class labels or target units.

    The `rows` argument of the methods can be an array, a list of rows, a data frame or a dict of columns (matched by
    name), or the path of a data file or of a folder of images. The methods raise `UsageError` or `DataError` if the
    rows do not match the training data.

    Attributes:
        model: Module that maps scaled inputs to logits or scaled targets, or a deep belief network (DBN) that was
            trained without labels.
        preparation: Preprocessing that was fitted to the training data: scaling, encoding, and column and class names.
        config: Configuration of the training run.
        inputs: Number of input features of the model, or None if it is unknown.
        classifies: Whether the model is a classifier.
        shape: Shape of one example for a custom module, or None if the module takes flat rows.

    Example:
        >>> import tempfile
        >>> import anabranch
        >>> import numpy as np
        >>> x = np.linspace(0, 100, 400).reshape(200, 2)
        >>> y = np.where(x[:, 0] < 50, "low", "high")
        >>> with tempfile.TemporaryDirectory() as run:
        ...     _ = anabranch.fit("mlp:2-16-2", (x, y), epochs=10, out=run, progress=False)
        ...     predictor = anabranch.Predictor.load(run)
        >>> predictor.predict([[5, 5], [95, 95]]).tolist()
        ['low', 'high']
        >>> predictor.predict_proba([[5, 5]]).shape
        (1, 2)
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
        """Load the model and preprocessing of the finished run in the run directory `folder`.

        Raises:
            UsageError: `folder` holds no finished run, or its model was passed to `fit` as a module, which cannot be
                rebuilt from the directory. Use `Fit.predictor` in that case.
        """
        return cls.from_trained(load_trained_run(Path(folder)))

    @classmethod
    def from_trained(cls, trained: TrainedRun) -> Self:
        """Create a predictor from a finished run that has already been loaded."""
        _check_takes_rows(trained.config)
        data_note, model = (
            trained.folder.read_data_record(),
            trained.dbn if trained.network is None else trained.network,
        )
        assert model is not None
        try:
            preparation = load_preprocessing(trained.config, data_note)
        except UsageError as error:
            raise UsageError(
                f"Cannot scale the inputs: the run in {trained.folder.path} did not store its feature scaling, and its "
                f"training data ({trained.config.data.data}) is missing or has changed. Restore the data, or choose "
                "a scaling yourself with `anabranch evaluate RUN --data DATA --scale METHOD --predictions FILE.csv`."
            ) from error
        classifies = trained.network is not None and not preparation.targets
        return cls(
            model, preparation, trained.config, data_note.sketch.features if data_note else trained.inputs, classifies
        )

    of = from_trained  # deprecated

    def __repr__(self) -> str:
        return f"Predictor: {self.config.model.model}; {self.preparation.says}"

    @property
    def classes(self) -> Array:
        """The class labels of the training data, in the order of the columns of `predict_proba`."""
        return _parse_class_names(
            self.class_names(self.config.model.description.outputs or len(self.preparation.class_names))
        )

    def class_names(self, outputs: int) -> list[str]:
        """Return a class name for each of the model's `outputs`. An output without a class is named by its index."""
        names = self.preparation.class_names
        return [*names, *map(str, range(len(names), outputs))]

    def predict(self, rows: Any) -> Array:
        """Return the most likely class of each row, or the predicted values for a regression model.

        The classes have shape [n].

        Regression values are in the original units of the targets, [n] or [n, outputs].
        """
        if isinstance(self.model, DBN):
            raise UsageError(
                "This model was trained without labels, so it cannot predict. Use transform to get its hidden "
                "activations, or train it with labels."
            )
        if self.classifies:
            # The argmax is taken per batch, because the probabilities of all rows may not fit in memory.
            with using_python_option_names(), default_modes(self._weight.device.type):
                best = [
                    (out.argmax(1), out.shape[1]) for part in self.read_chunks(rows) for out in self._iter_outputs(part)
                ]
            indices = torch.cat([index for index, _ in best]).numpy()
            return np.asarray(_parse_class_names(self.class_names(best[0][1]))[indices])
        outputs = self._compute_outputs(rows)
        return outputs[:, 0] if outputs.shape[1:] == (1,) else outputs

    def predict_proba(self, rows: Any) -> Array:
        """Return the class probabilities of each row, of shape [n, classes], in the order of `classes`."""
        if not self.classifies:
            raise UsageError("This model is not a classifier, so it has no probabilities. Use predict or transform.")
        return self._compute_outputs(rows)

    def transform(self, rows: Any) -> Array:
        """Return the activations of the last hidden layer, of shape [n, units].

        The model must be a `Sequential` or a DBN.
        """
        if not isinstance(self.model, DBN | nn.Sequential):
            raise UsageError(
                "transform cannot find the last hidden layer of a model that is not a torch.nn.Sequential. Call that "
                "layer of your module directly."
            )
        hidden = self.model if isinstance(self.model, DBN) else nn.Sequential(*list(self.model)[:-1])
        encoder = replace(self, model=hidden, classifies=False, preparation=replace(self.preparation, targets=None))
        return encoder._compute_outputs(rows)

    def predict_chunks(self, rows: Any) -> Iterator[tuple[Content, Array]]:
        """Yield each chunk of `rows` with the model's outputs for it, for data that is too large to process at once.

        The outputs are class probabilities, regression values, or the top layer's activations of a DBN.
        """
        for content in self.read_chunks(rows):
            yield content, torch.cat(list(self._iter_outputs(content))).numpy()

    parts = predict_chunks  # deprecated

    def read_chunks(self, rows: Any, *, allow_missing: bool = False) -> Iterator[Content]:
        """Read `rows` and yield them in chunks, without preprocessing.

        Args:
            rows: Data in any format that `predict` accepts.
            allow_missing: Whether any column may have missing values, even if it had none in training.
        """
        _check_takes_rows(self.config)
        preparation, reading = self.preparation, self.config.load_arguments
        encoding = preparation.encoding or ((Column(""),) if allow_missing else ())
        schema = Schema(
            preparation.columns, preparation.label_column, encoding, tuple(reading["ignore"]), width=self._width
        )
        reported = set[str]()
        for content in iter_prediction_chunks(rows, reading["labels"], schema, reading["header"]):
            for message in (note for note in content.notes if note not in reported):
                reported.add(message)
                notice(message)
            yield content

    def contents(self, rows: Any, *, gaps: bool = False) -> Iterator[Content]:  # deprecated
        """Read `rows` in chunks. This is the deprecated name of `read_chunks`."""
        return self.read_chunks(rows, allow_missing=gaps)

    def _compute_outputs(self, rows: Any) -> Array:
        with using_python_option_names(), default_modes(self._weight.device.type):
            return np.concatenate([outputs for _, outputs in self.predict_chunks(rows)])

    def preprocess(self, content: Content, *, sample_binary: bool = False) -> Examples:
        """Encode and scale a chunk from `read_chunks`, and return it as inputs for the model.

        Args:
            content: Chunk of unscaled rows.
            sample_binary: Whether to sample binary inputs for a model that was trained with `binarise="sampled"`.
                Otherwise their probabilities are used.
        """
        x = content.x[:, None] if self.shape == () and content.x.ndim == 1 else content.x
        preparation, width, examples = self.preparation, self._width, Examples(feature_tensor(x, "the rows")[0])
        if pictures := get_input_image_shape(self.model):
            warn_if_reshaped(example_shape_of(content.x), pictures, "the new data")
        if width not in (None, examples.width):
            raise UsageError(
                f"The data has {examples.width} features, but the model was trained on {width}. Pass the same features "
                "as in training."
            )
        if preparation.encoding:
            examples = encode_examples(examples, content.words or {}, preparation.encoding)
        check_finite(examples.features, None, "the new data")
        if span := preparation.scaling.span:
            largest, training_max = float(examples.features.float().abs().max()), max(map(abs, span))
            if largest > _SCALE_MISMATCH_FACTOR * training_max or (
                preparation.kind != "table" and 0 < largest < training_max / _SCALE_MISMATCH_FACTOR
            ):
                notice(
                    f"The new data has values up to {largest:.1g}, but the training data had values up to "
                    f"{training_max:g}. Pass it in the same units as the training data."
                )
        keep_binary = sample_binary or preparation.scaling.binary != "sampled"
        scaling = preparation.scaling if keep_binary else replace(preparation.scaling, binary=None)
        examples = scaling.apply(examples, self.config.training.feature_dtype)
        examples = replace(examples, max_batch=evaluation_batch_size(self.config))
        if self.shape is not None or self.config.model.description.is_built_in:
            return replace(examples, shape=self.shape)
        return replace(
            examples, shape=find_input_shape(self.model, examples, example_shape_of(content.x), self._weight.dtype)
        )

    def examples(self, content: Content, *, drawn: bool = False) -> Examples:  # deprecated
        """Encode and scale a chunk of rows. This is the deprecated name of `preprocess`."""
        return self.preprocess(content, sample_binary=drawn)

    def _iter_outputs(self, content: Content) -> Iterator[Tensor]:
        for batch in evaluation_batches(self.preprocess(content), self._weight.dtype):
            yield self._forward(batch.x)

    @torch.no_grad()
    def _forward(self, x: Tensor) -> Tensor:
        with eval_mode(self.model):
            outputs: Tensor = logits_of(self.model(x.to(self._weight.device))).cpu()
        if self.classifies:
            return outputs.double().softmax(1) if self.config.model.outputs == "softmax" else outputs.double().sigmoid()
        return (
            self.preparation.targets.inverse_transform(outputs)
            if self.preparation.targets and not isinstance(self.model, DBN)
            else outputs
        )

    @property
    def _width(self) -> int | None:
        return len(self.preparation.encoding) or self.inputs

    @property
    def _weight(self) -> Tensor:
        return next(self.model.parameters())


def _check_takes_rows(config: Config) -> None:
    if config.model.description.is_language_model:
        raise UsageError(
            f"The language model {config.model.model} does not predict rows of data. Generate text with `anabranch "
            "sample RUN --prompt TEXT`, or score a text with `anabranch evaluate RUN --data FILE`."
        )


def _parse_class_names(names: list[str]) -> Array:
    """Convert class names to an array of booleans or integers if possible, and otherwise to an array of strings."""
    if set(names) <= {"False", "True"}:
        return np.array([name == "True" for name in names])
    return np.array(names).astype(np.int64 if all(name.removeprefix("-").isdecimal() for name in names) else np.str_)


BASE_COLUMNS = ("row", "class", "probability")
MAX_PROBABILITY_COLUMNS = 1000  # with more classes, the per-class probability columns are omitted


def write_predictions(predictor: Predictor, data: str, file: TextIO) -> int:
    """Write the predictions for the file or folder `data` to `file` as CSV, and return the number of rows."""
    count, has_labels = 0, False
    for content, outputs in predictor.predict_chunks(data):
        assert content.origin is not None
        has_labels = has_labels if count else content.y is not None
        columns = {str(content.origin.kind): _make_text_column(content.origin.places)}
        if has_labels:
            columns["label"] = _make_text_column(np.full(len(outputs), "") if content.y is None else content.y)
        if predictor.classifies:
            names = predictor.class_names(outputs.shape[1])
            columns["class"] = "%s", np.array(list(map(quote_csv_field, names)), object)[outputs.argmax(1)].tolist()
            columns["probability"] = "%.6f", outputs.max(1).tolist()
            for name, probs in zip(names, outputs.T, strict=True) if len(names) <= MAX_PROBABILITY_COLUMNS else ():
                columns[f"probability of {name}" if name in columns else name] = "%.6f", probs.tolist()
        else:
            kind, field_format = ("unit", "%.9g") if isinstance(predictor.model, DBN) else ("prediction", "%.15g")
            for number, values in enumerate(outputs.T, 1):
                columns[f"{kind} {number}" if outputs.shape[1] > 1 else kind] = field_format, values.tolist()
        if not count:
            file.write(",".join(map(quote_csv_field, columns)) + "\n")
        formats, fields = zip(*columns.values(), strict=True)
        line = ",".join(formats) + "\n"  # several times faster than csv.writer, which inspects every field
        file.write("".join([line % row for row in zip(*fields, strict=True)]))
        count += len(outputs)
    return count


def _make_text_column(values: Array) -> tuple[str, list[Any]]:
    return "%s", values.tolist() if values.dtype.kind in "biuf" else list(
        map(cache(quote_csv_field), map(str, values.tolist()))
    )


@torch.no_grad()
def format_predictions_csv(
    network: nn.Module,
    batches: Iterable[Batch],
    names: Sequence[str],
    outputs: Outputs,
    origin: Origin | None = None,
) -> str:
    """Return a classifier's predictions as CSV text, with one line per example.

    The first columns are the row index (from 0), the most likely class and its probability. The example's location and
    true label follow if they are known. The last columns are the probabilities of all classes, unless there are more
    than `MAX_PROBABILITY_COLUMNS`.

    Args:
        network: Module that maps [batch, features] to logits [batch, classes].
        batches: Examples, with or without labels.
        names: Class names.
        outputs: Kind of output layer, which determines whether softmax or sigmoid converts the logits.
        origin: Location of each example in its source file or folder.
    """
    text, row = io.StringIO(), 0
    table = csv.writer(text, lineterminator="\n")
    probability_names = names if len(names) <= MAX_PROBABILITY_COLUMNS else ()
    locations = [] if origin is None else origin.places.tolist()
    with evaluating(network):
        for batch in batches:
            if not row:
                extra = [*([origin.kind] if origin else []), *(["label"] if batch.y is not None else [])]
                header = [*BASE_COLUMNS, *extra]
                table.writerow(
                    [*header, *(f"probability of {name}" if name in header else name for name in probability_names)]
                )
            logits = network(batch.x).double()
            probs = logits.softmax(1) if outputs == "softmax" else logits.sigmoid()
            labels = [] if batch.y is None else batch.y.tolist()
            for index, (best, row_probs) in enumerate(zip(probs.argmax(1).tolist(), probs.tolist(), strict=True)):
                extra = [*locations[row : row + 1], *(names[label] for label in labels[index : index + 1])]
                formatted = (f"{prob:.6f}" for prob in row_probs[: len(probability_names)])
                table.writerow((row, names[best], f"{row_probs[best]:.6f}", *extra, *formatted))
                row += 1
    return text.getvalue()
