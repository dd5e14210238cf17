"""Prediction on new, unscaled data with a trained model and its fitted preprocessing."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any, Literal, Self, cast

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.api.loading import (
    TrainedRun,
    find_run_outputs,
    get_input_image_shape,
    get_raw_input_dtype,
    load_preprocessing,
    load_trained_run,
)
from anabranch.api.rows import iter_prediction_chunks
from anabranch.data import Examples, Preparation
from anabranch.data.appearance import warn_if_unlike
from anabranch.data.dataset import warn_if_reshaped
from anabranch.data.examples import check_finite
from anabranch.data.formats.content import Content, Schema
from anabranch.data.tables.encoding import Column, encode_examples, index_categories
from anabranch.data.tensors import Array, example_shape_of, feature_tensor
from anabranch.errors import UsageError, flag, unknown_name, using_python_option_names
from anabranch.models import DBN
from anabranch.models.modes import eval_mode
from anabranch.objectives.evaluation.measures import evaluation_batches
from anabranch.objectives.model_loss import logits_of
from anabranch.objectives.outputs import OutputKind, compute_probabilities
from anabranch.training.config.schema import Config
from anabranch.training.inspection.model_checks import find_input_shape
from anabranch.training.plans import evaluation_batch_size
from anabranch.utils.notices import notice, skip_repeated_notices
from anabranch.utils.torch_modes import default_modes, with_default_modes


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

    def __post_init__(self) -> None:
        object.__setattr__(self, "config", self.config.to_plain())

    @classmethod
    @with_default_modes
    def load(cls, folder: str | os.PathLike[str]) -> Self:
        """Load the model and preprocessing of the run in the directory `folder`.

        An unfinished run gives its newest checkpoint, and "RUN:STEP" the one at that step.

        Raises:
            UsageError: `folder` holds no model yet, or its model was passed to `fit` as a module, which cannot be
                rebuilt from the directory. Use `Fit.predictor` in that case.
        """
        return cls.from_trained(load_trained_run(os.fspath(folder)))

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
            model,
            preparation,
            trained.config,
            data_note.fingerprint.features if data_note else trained.inputs,
            classifies,
        )

    def __repr__(self) -> str:
        return f"Predictor: {self.config.model.model}; {self.preparation.description}"

    @property
    def classes(self) -> Array:
        """The class labels of the training data, in the order of the columns of `predict_proba`."""
        return self.class_labels(self.config.model.description.outputs or len(self.preparation.class_names))

    def class_labels(self, outputs: int) -> Array:
        """Return the label of each of the model's `outputs`, as it was written in the training data.

        Numbers and booleans are returned as such, and the labels of a data frame in their dtype.
        """
        target = self.preparation.table and self.preparation.table.target
        names = self.class_names(outputs)
        if target and target.spellings:  # "1.0" and "+1" must still compare equal to the numbers that pandas reads
            names = [str(int(Decimal(name.replace(",", ".")))) for name in names]
        return _restore_labels(names, target.dtype if target else "")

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
                    (out.argmax(1), out.shape[1])
                    for _, part in self._iter_examples(rows)
                    for out in self._iter_outputs(part)
                ]
            indices = torch.cat([index for index, _ in best]).numpy()
            return np.asarray(self.class_labels(best[0][1])[indices])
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
        hidden: nn.Module = self.model
        if isinstance(self.model, nn.Sequential):
            *layers, last = self.model
            has_activation = self.classifies and isinstance(last, nn.Softmax | nn.LogSoftmax | nn.Sigmoid)
            hidden = nn.Sequential(*(layers[:-1] if has_activation else layers))
        encoder = replace(self, model=hidden, classifies=False, preparation=replace(self.preparation, targets=None))
        return encoder._compute_outputs(rows)

    def reconstruction_error(self, rows: Any) -> Array:
        """Return the squared error of each scaled row after a pass up and down a DBN without labels, of shape [n].

        An outlier has a large one.
        """
        with using_python_option_names(), default_modes(self._weight.device.type):
            return np.concatenate([outputs[:, -1] for _, outputs in self.predict_chunks(rows, with_error=True)])

    def export_inputs(self, rows: Any, inputs: Literal["raw", "scaled"] = "raw") -> Array:
        """Convert `rows` to the input array of a model that `anabranch export` wrote.

        Args:
            rows: Data in any format that `predict` accepts.
            inputs: Inputs that the exported model takes. "raw" is for an ONNX model that includes the preprocessing.
                It has one value per column: a number, the index of a category (-1 if it is unknown), or a date in
                seconds since 1970, and NaN if the value is missing. "scaled" is for a state dict, and for an ONNX
                model without preprocessing.

        Example:
            >>> import anabranch
            >>> import pandas as pd
            >>> table = pd.DataFrame({"size": [n / 10 for n in range(60)], "is_red": [True, False] * 30})
            >>> trained = anabranch.fit("mlp", (table, table["size"] > 2), epochs=1, progress=False)
            >>> trained.predictor.export_inputs({"is_red": True, "size": 2.0}).tolist()
            [[2.0, 1.0]]
        """
        if inputs not in ("raw", "scaled"):
            raise unknown_name("kind of inputs", inputs, ("raw", "scaled"))
        encoding, dtype = self.preparation.encoding, get_raw_input_dtype(self.preparation, self.config)
        with using_python_option_names(), default_modes(self._weight.device.type), skip_repeated_notices(set()):
            if inputs == "scaled" or (self.preparation.scaling.ids and not encoding):
                scaled = (examples for _, examples in self._iter_examples(rows))
                parts = [batch.x for examples in scaled for batch in evaluation_batches(examples, self._weight.dtype)]
            else:
                parts = []
                for content in self.read_chunks(rows):
                    x = self._to_examples(content).features
                    parts.append((index_categories(x, content.words or {}, encoding) if encoding else x).to(dtype))
            return np.asarray(torch.cat(parts).numpy())

    def predict_chunks(
        self, rows: Any, *, keep: Sequence[str] = (), with_error: bool = False
    ) -> Iterator[tuple[Content, Array]]:
        """Yield each chunk of `rows` with the model's outputs for it, for data that is too large to process at once.

        The outputs are class probabilities, regression values, or the top layer's activations of a DBN. The cells of
        the table columns that `keep` names are in each chunk's `kept`. With `with_error`, a last column has each
        row's `reconstruction_error`.
        """
        if with_error and not isinstance(self.model, DBN):
            raise UsageError(
                "This model was trained with labels, so it has no reconstruction error. Train an RBM or an autoencoder "
                f"with {flag('labels', 'none')}."
            )
        for content, examples in self._iter_examples(rows, keep):
            outputs = torch.cat(list(self._iter_outputs(examples)))
            if with_error:
                errors = [self._measure_error(batch.x) for batch in evaluation_batches(examples, self._weight.dtype)]
                outputs = torch.column_stack([outputs, torch.cat(errors)])
            yield content, outputs.numpy()

    def read_chunks(self, rows: Any, *, allow_missing: bool = False, keep: Sequence[str] = ()) -> Iterator[Content]:
        """Read `rows` and yield them in chunks, without preprocessing.

        Args:
            rows: Data in any format that `predict` accepts.
            allow_missing: Whether any column may have missing values, even if it had none in training.
            keep: Table columns whose cells are also returned unparsed, in each chunk's `kept`.
        """
        _check_takes_rows(self.config)
        preparation, reading = self.preparation, self.config.load_arguments
        encoding = preparation.encoding or ((Column(""),) if allow_missing else ())
        schema = Schema(
            preparation.columns,
            preparation.label_column,
            encoding,
            () if preparation.table else tuple(reading["ignore"]),  # the table's schema lists the ignored columns
            width=self._width,
            table=preparation.table,
            keep=tuple(keep),
        )
        outputs = self.model.sizes[-1] if isinstance(self.model, DBN) else len(preparation.class_names)
        values_per_row, reported = max(self.inputs or 1, outputs), set[str]()
        for content in iter_prediction_chunks(rows, reading["labels"], schema, reading["header"], values_per_row):
            with skip_repeated_notices(reported):
                for message in content.notes:
                    notice(message)
            yield content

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
        preparation, examples = self.preparation, self._to_examples(content)
        if preparation.encoding:
            dtype = self.config.training.feature_dtype
            examples = encode_examples(examples, content.words or {}, preparation.encoding, dtype)
        check_finite(examples.features, None, "the new data")
        warn_if_unlike(examples, preparation.scaling, preparation.kind, preparation.appearance)
        keep_binary = sample_binary or preparation.scaling.binary != "sampled"
        scaling = preparation.scaling if keep_binary else replace(preparation.scaling, binary=None)
        examples = scaling.apply(examples, self.config.training.feature_dtype)
        examples = replace(examples, max_batch=evaluation_batch_size(self.config))
        if self.shape is not None or self.config.model.description.is_built_in:
            return replace(examples, shape=self.shape)
        return replace(
            examples, shape=find_input_shape(self.model, examples, example_shape_of(content.x), self._weight.dtype)
        )

    def _to_examples(self, content: Content) -> Examples:
        x = content.x[:, None] if self.shape == () and content.x.ndim == 1 else content.x
        examples = Examples(feature_tensor(x, "the rows")[0])
        if pictures := get_input_image_shape(self.model):
            warn_if_reshaped(example_shape_of(content.x), pictures, "the new data")
        if self._width not in (None, examples.width):
            raise UsageError(
                f"The data has {examples.width} features, but the model was trained on {self._width}. Pass the same "
                "features as in training."
            )
        return examples

    def _iter_examples(self, rows: Any, keep: Sequence[str] = ()) -> Iterator[tuple[Content, Examples]]:
        reported = set[str]()
        for content in self.read_chunks(rows, keep=keep):
            with skip_repeated_notices(reported):
                examples = self.preprocess(content)
            yield content, examples

    def _iter_outputs(self, examples: Examples) -> Iterator[Tensor]:
        for batch in evaluation_batches(examples, self._weight.dtype):
            outputs = self._forward(batch.x)
            yield compute_probabilities(outputs.double(), self._find_kind(examples)) if self.classifies else outputs

    def _find_kind(self, examples: Examples) -> OutputKind:
        """Return the meaning of a classifier's outputs. That takes a trial pass, so the first answer is kept."""
        if "_kind" not in vars(self):
            vars(self)["_kind"] = find_run_outputs(self.config, self.model, examples)
        return cast(OutputKind, vars(self)["_kind"])

    @torch.no_grad()
    def _measure_error(self, x: Tensor) -> Tensor:
        assert isinstance(self.model, DBN)
        return (x - self.model.reconstruct(x.to(self._weight.device)).cpu()).square().sum(1)

    @torch.no_grad()
    def _forward(self, x: Tensor) -> Tensor:
        with eval_mode(self.model):
            outputs: Tensor = logits_of(self.model(x.to(self._weight.device))).cpu()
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


def _restore_labels(names: list[str], declared: str) -> Array:
    """Convert class names back to the labels of the training data: booleans, numbers or strings.

    Args:
        names: Class names.
        declared: pandas dtype of the labels, or "" if their source had none, as in a text file.
    """
    texts, declared = np.array(names, np.str_), declared.lower()
    if number := re.match(r"(u?int|float)\d+|double", declared):  # also nullable and pyarrow dtypes
        with suppress(ValueError, OverflowError):
            return texts.astype(number[0])
    if declared and not declared.startswith("bool"):
        return texts
    if set(names) <= {"False", "True"}:
        return np.asarray(texts == "True")
    if all(name.removeprefix("-").isdecimal() and str(int(name)) == name for name in names):  # "007" stays text.
        with suppress(OverflowError):
            return texts.astype(np.int64)
    return texts
