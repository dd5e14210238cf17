"""Loading of a run from its directory: the trained model or a checkpoint, and the fitted preprocessing."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

from anabranch.data import (
    DataRecord,
    DataSplits,
    Examples,
    Preparation,
    Scale,
    Scaling,
    compute_fingerprint,
    fit,
    load_unscaled,
)
from anabranch.data.ranges import compute_ranges
from anabranch.data.scaling import affine
from anabranch.errors import CheckpointError, UsageError, flag
from anabranch.migrations.first_release import fit_first_scaling
from anabranch.models import DBN
from anabranch.models.state import load_state_tensors
from anabranch.objectives.outputs import OutputKind
from anabranch.training.build import build_unchecked_model, building_on_meta
from anabranch.training.checkpoint.weights import NETWORK_PREFIX, StoredWeights, check_has_weights, open_weights
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.schema import Config
from anabranch.training.inspection.final_activation import find_output_kind
from anabranch.training.module_checks import load_and_check
from anabranch.training.remote_runs import is_backup, open_run
from anabranch.training.resume import check_data_exists, load_run_config
from anabranch.training.run_directory import RunDirectory
from anabranch.training.tokenizer_copy import use_copy_for_reading
from anabranch.utils.files import path_exists
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped
from anabranch.utils.tensorfile import deserialize_tensors

DBN_PREFIX = "dbn."  # of the tensor names in model.safetensors


@dataclass(frozen=True, eq=False)
class TrainedRun:
    """The settings and models of a run, at its end or at a checkpoint.

    Attributes:
        folder: Run directory.
        config: Resolved configuration.
        dbn: Pretrained stack of RBMs, before any fine-tuning. None for other models.
        network: Module in evaluation mode that maps [batch, inputs] to logits [batch, classes]. None for an
            unsupervised run.
        weights: The stored tensors of that network, unless the model is a DBN.
        backup: The address from which `folder` was downloaded, or "".
    """

    folder: RunDirectory
    config: Config
    dbn: DBN | None
    network: nn.Module | None
    weights: StoredWeights | None = None
    backup: str = ""

    @property
    def output_folder(self) -> Path:
        """The default place for what is made of the model: the run directory, or for a backup the current one."""
        return Path() if self.backup else self.folder.path

    @property
    def step(self) -> int | None:
        """The step of the checkpoint that holds the model, or None for the trained model."""
        return self.weights.step if self.weights else None

    @property
    def inputs(self) -> int | None:
        """Number of input features, or None if it cannot be determined for a custom module."""
        if self.dbn is not None:
            return self.dbn.sizes[0]
        if self.image_shape is not None:
            return math.prod(self.image_shape)
        first = self._first_layer
        return first.in_features if isinstance(first, nn.Linear) else None

    @property
    def output_name(self) -> str:
        """The kind of model output: "logits" (classifier), "predictions" (regression) or "codes" (RBM features)."""
        return "codes" if self.network is None else "predictions" if self.config.model.outputs == "linear" else "logits"

    @property
    def image_shape(self) -> tuple[int, ...] | None:
        """The (channels, height, width) into which the network reshapes its input rows, or None."""
        return get_input_image_shape(self.network)

    @property
    def _first_layer(self) -> nn.Module | None:
        """The first layer of a sequential network, or else the network itself."""
        return self.network[0] if isinstance(self.network, nn.Sequential) and len(self.network) else self.network


def get_input_image_shape(network: nn.Module | None) -> tuple[int, ...] | None:
    """Return the (channels, height, width) into which `network` reshapes its input rows, or None."""
    first = network[0] if isinstance(network, nn.Sequential) and len(network) else network
    if not isinstance(first, nn.Unflatten) or first.dim != 1 or min(first.unflattened_size) < 1:
        return None
    return tuple(first.unflattened_size)


def find_run_outputs(config: Config, network: nn.Module, examples: Examples) -> OutputKind:
    """Return the meaning of the outputs of a run's `network`. A user's module is tried on the first `examples`."""
    outputs = config.model.outputs
    return outputs if config.model.description.is_built_in else find_output_kind(network, examples, outputs)


def load_trained_run(path: str | Path, *, may_stream: bool = False, tokenizer: str | None = None) -> TrainedRun:
    """Load the newest model of the run in the directory or backup `path`, or with "RUN:STEP" the one at that step.

    With `may_stream`, a language model that can be exported piece by piece stays on the meta device. `tokenizer`
    replaces the run's own.
    """
    backup = str(path) if is_backup(path) else ""
    folder, step = open_run(path)
    path = backup or folder.path
    if not (path_exists(folder.config) and folder.config.is_file()):
        raise UsageError(
            f"No run found in {path}: config.toml is missing. Pass a run directory that anabranch train wrote."
        )
    config = use_copy_for_reading(folder, load_run_config(folder))
    check_has_weights(folder, config, step)
    if tokenizer is not None:
        if not config.model.description.is_language_model:
            raise UsageError(f"{flag('tokenizer')} does not apply to the model {config.model.model}. Remove it.")
        config = config.with_options(tokenizer=tokenizer)
    if config.model.description.kind == "object":
        raise UsageError(
            f"Cannot rebuild the model of {path}, because it was passed to fit as a Python object "
            f"({config.model.description.name}). Create the module in Python and load model.safetensors into it."
        )
    if (description := config.model.description).kind == "hf" and description.transformer.context is None:
        # A Hugging Face run always stores its context length, so this run called the user's own function.
        raise UsageError(
            f"Cannot import 'hf' for {flag('model')} {description}. Run this command in the directory of your hf.py."
        )
    if description.kind != "dbn":
        trained = replace(_load_network(folder, config, step, may_stream=may_stream), backup=backup)
        _report_step(trained, is_chosen=step is not None)
        return trained
    tensors = deserialize_tensors(folder.read_model(), folder.model)
    data_note = folder.read_data_record() if config.model.units in ("potts", "mixed") else None
    encoding = data_note.preparation.encoding if data_note and data_note.preparation else ()
    model = build_unchecked_model(config.model, config.training.seed, config.training.numerics, encoding)
    assert isinstance(model, DBN)
    dbn = _load_weights(model, DBN_PREFIX, tensors, folder)
    classes = _count_classes(tensors)
    if not classes:
        return TrainedRun(folder, config, dbn, None, backup=backup)
    network = dbn.classifier(classes, dropout=config.finetuning.finetune_dropout, generator=torch.Generator())
    return TrainedRun(folder, config, dbn, _load_weights(network, NETWORK_PREFIX, tensors, folder), backup=backup)


def _load_network(folder: RunDirectory, config: Config, step: int | None, *, may_stream: bool) -> TrainedRun:
    """Load a model other than a DBN. A transformer is in memory at most once."""
    description = config.model.description
    build = partial(build_unchecked_model, config.model, config.training.seed, config.training.numerics)
    with building_on_meta() if description.is_language_model else nullcontext():
        network = build()
    weights = open_weights(folder, config, network, step)
    with _reporting_mismatch(weights.source, folder):
        if description.is_language_model and weights.find_mismatch(network):
            raise RuntimeError
        # transformers renames some tensors when it saves a model that it holds, so that is preferred.
        if may_stream and (description.shape or (description.kind == "hf" and weights.is_sharded)):
            return TrainedRun(folder, config, None, network, weights)
        if description.shape:  # It has no buffers, so it needs nothing but the stored tensors.
            network.load_state_dict({name: weights.read(name) for name in weights.specs}, assign=True)
        else:
            network = build() if description.is_language_model else network
            load_and_check(network, weights, config.model.model, folder)
    return TrainedRun(folder, config, None, network.eval().requires_grad_(False), weights)


def _report_step(trained: TrainedRun, *, is_chosen: bool) -> None:
    """Say which checkpoint is used, if any. That is a warning unless the user has named it, as `is_chosen` tells."""
    if trained.weights is None or trained.step is None:
        return
    common = ", with the workers' common weights" if trained.weights.is_common else ""
    if is_chosen:
        log_wrapped(f"Using the checkpoint at step {trained.step:,}{common}.")
    else:
        place = trained.backup or trained.folder.path
        notice(f"The run in {place} has not finished. Using its checkpoint at step {trained.step:,}{common}.")


def _count_classes(tensors: dict[str, Tensor]) -> int:
    """Return the number of outputs of a DBN's fine-tuned network, or 0 if it was not fine-tuned."""
    layers = {int(name.split(".")[1]): t for name, t in tensors.items() if name.startswith(NETWORK_PREFIX)}
    return len(layers[max(layers)]) if layers else 0


def _load_weights[M: nn.Module](module: M, prefix: str, tensors: dict[str, Tensor], folder: RunDirectory) -> M:
    """Load the tensors under `prefix` into `module`, and return it frozen and in evaluation mode."""
    with _reporting_mismatch(folder.model, folder):
        load_state_tensors(
            module, {name.removeprefix(prefix): x for name, x in tensors.items() if name.startswith(prefix)}
        )
    return module.eval().requires_grad_(False)


@contextmanager
def _reporting_mismatch(source: Path, folder: RunDirectory) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise CheckpointError(
            f"The weights in {source} do not match the model that {folder.config.name} describes. Restore the "
            "original versions of both files and, for a custom module, of its code."
        ) from error


_UNIT_RANGE_LIMIT = 2.0  # data with values up to this limit still counts as scaled to [0, 1]


def load_run_data(config: Config, data_note: DataRecord | None = None) -> DataSplits:
    """Reload a run's dataset without scaling, encoding categorical columns as in training.

    `data_note`, the contents of the run's data.json, holds that encoding.
    """
    options = config.data
    if options.data.startswith(PYTHON_OBJECT_PREFIX):
        raise UsageError(
            "Cannot reload the run's data, because it was passed to fit as a Python object. Specify a dataset with "
            f"{flag('data')}."
        )
    check_data_exists(config)
    return load_unscaled(
        options.data,
        **config.load_arguments,
        classes=options.listed_classes,
        validation_fraction=options.validation_fraction,
        known=data_note.preparation if data_note else None,
        dtype=config.training.feature_dtype,
    )


def load_preprocessing(config: Config, data_note: DataRecord | None, run_data: DataSplits | None = None) -> Preparation:
    """Return the preprocessing that a run fitted to its training data.

    If the run did not store its preprocessing, it is fitted again. Data that has changed since training is rejected.

    Args:
        config: Configuration of the run.
        data_note: Dataset fingerprint and preprocessing stored in the run directory, if any.
        run_data: The run's data, if it is already loaded. It is then checked against `data_note`.
    """
    if data_note is not None and data_note.preparation is not None and run_data is None:
        return data_note.preparation
    run_data = run_data or load_run_data(config)
    if data_note is not None and data_note.preparation is not None:
        _check_data_unchanged(run_data, data_note.preparation.scaling, data_note)
        return data_note.preparation
    scaling = fit(config.data.scale, run_data.train, run_data.kind)
    if data_note is not None:
        candidates = scaling, fit_first_scaling(run_data.train)
        scaling = next((each for each in candidates if not _describe_data_change(run_data, each, data_note)), scaling)
        _check_data_unchanged(run_data, scaling, data_note)
    if scaling.span is None:
        scaling = Scaling(scaling.scale, scaling.shift, compute_ranges(run_data.train).span, scaling.description)
    return Preparation(scaling, run_data.class_names, columns=run_data.columns, label_column=run_data.label_column)


def get_raw_input_dtype(preparation: Preparation, config: Config) -> torch.dtype:
    """Return the dtype in which an exported model takes unscaled values.

    It is that of the weights, unless a column needs float64: float32 rounds a timestamp to two minutes.
    """
    needs_double = any(column.needs_float64 for column in preparation.encoding)
    return torch.float64 if needs_double else config.training.numerics.weight_dtype


def get_output_class_names(data_note: DataRecord | None, fallback_names: Sequence[str], outputs: int) -> Sequence[str]:
    """Return the class name of each network output, where `outputs` is the number of outputs.

    The names come from `data_note` or else from `fallback_names`. If neither has the right length, they are indices.
    """
    stored_names = data_note.preparation.class_names if data_note and data_note.preparation else ()
    matching = next((names for names in (stored_names, fallback_names) if len(names) == outputs), None)
    return matching or [str(number) for number in range(outputs)]


def _check_data_unchanged(run_data: DataSplits, scaling: Scaling, data_note: DataRecord) -> None:
    if difference := _describe_data_change(run_data, scaling, data_note):
        raise UsageError(
            f"{run_data.name} has changed since the run was trained on it ({difference}). Restore the original data, "
            f"or specify another dataset with {flag('data')}."
        )


def _describe_data_change(run_data: DataSplits, scaling: Scaling, data_note: DataRecord) -> str | None:
    held_out = [
        part for part in (run_data.validation, run_data.test) if part is not None
    ]  # the run was evaluated on either one
    if not held_out:
        return None
    if scaling.scale.ndim and len(scaling.scale) != run_data.train.width:
        return f"{run_data.train.width:,} features instead of {len(scaling.scale):,}"
    train = scaling.apply(run_data.train)
    labeled = replace(data_note.fingerprint, unlabeled=())  # Rows without a label are not read again.
    differences = [
        labeled.difference(compute_fingerprint(train, scaling.apply(part), run_data.classes)) for part in held_out
    ]
    return None if None in differences else differences[0]


def choose_scaling(new_data: DataSplits, run_scaling: Scaling, method: Scale) -> Scaling:
    """Choose the scaling for `new_data`, which is normally the scaling of the run's training data.

    With the method "auto", one dataset may hold images in [0, 1] and the other raw pixel values up to 16 or 255. The
    new data is then brought to the range that the model was trained on.
    """
    if method != "auto" or run_scaling.span is None:
        return run_scaling
    value_range, trained_on_unit_range = (
        compute_ranges(new_data.train),
        run_scaling.span[0] >= 0 and run_scaling.span[1] <= 1,
    )
    if trained_on_unit_range and value_range.maximum > _UNIT_RANGE_LIMIT:
        if new_data.kind == "table" or value_range.minimum < 0:
            raise UsageError(
                f"{new_data.name} has values from {value_range.minimum:g} to {value_range.maximum:g}, but the model "
                "was trained on values in [0, 1]. Scale the data in the same way, or choose a scaling with "
                f"{flag('scale')}."
            )
        fitted = fit("auto", new_data.train, new_data.kind)
        notice(f"{new_data.name}: {fitted.description}, because the model was trained on values in [0, 1].")
        return fitted
    if (
        run_scaling.span[1] > _UNIT_RANGE_LIMIT
        and value_range.in_unit_interval
        and not value_range.all_integers
        and not run_scaling.changes_nothing
    ):
        notice(f"{new_data.name} is left unscaled, because it is already in [0, 1], like the scaled training data.")
        return affine(1.0)
    return run_scaling
