"""A finished run, read back from its folder: its model and its fitted preprocessing."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import torch
from torch import Tensor, nn

from anabranch.data import Division, Note, Preparation, Scale, Scaling, fit, load_unscaled, sketch
from anabranch.data.legacy.arrays import fit_legacy_scaling
from anabranch.data.ranges import ranges
from anabranch.data.scaling import affine
from anabranch.errors import CheckpointError, UsageError, flag
from anabranch.models import DBN
from anabranch.models.state import load_state_tensors
from anabranch.training.build import untried_model
from anabranch.training.config.model import PROGRAM
from anabranch.training.config.schema import Config
from anabranch.training.resume import check_data_exists, load_run_config
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.formatting import quoted
from anabranch.utils.notices import notice
from anabranch.utils.tensorfile import tensors_from

M = TypeVar("M", bound=nn.Module)

DBN_PREFIX, NETWORK_PREFIX = "dbn.", "network."  # of the names in model.safetensors


@dataclass(frozen=True, eq=False)
class Trained:
    """The settings and models of a finished run.

    Attributes:
        folder: the run directory.
        config: the resolved settings.
        dbn: the stack of RBMs as contrastive divergence left it, before any fine-tuning; None for another model.
        network: [batch, inputs] to logits [batch, classes], in evaluation mode; None for an unsupervised run.
    """

    folder: RunDirectory
    config: Config
    dbn: DBN | None
    network: nn.Module | None

    @property
    def inputs(self) -> int | None:
        """Number of input features, or None if a custom module does not reveal it."""
        if self.dbn is not None:
            return self.dbn.sizes[0]
        if self.pictures is not None:
            return math.prod(self.pictures)
        first = self._first
        return first.in_features if isinstance(first, nn.Linear) else None

    @property
    def outputs(self) -> str:
        """The name of the model's outputs in messages."""
        return "codes" if self.network is None else "predictions" if self.config.model.outputs == "linear" else "logits"

    @property
    def pictures(self) -> tuple[int, ...] | None:
        """(channels, height, width) of an example, if the network makes pictures of rows."""
        return pictures_of(self.network)

    @property
    def _first(self) -> nn.Module | None:
        """The first layer of a sequential network, or else the network itself."""
        return self.network[0] if isinstance(self.network, nn.Sequential) and len(self.network) else self.network


def pictures_of(network: nn.Module | None) -> tuple[int, ...] | None:
    """Return the (channels, height, width) into which `network` reshapes its input rows, or None."""
    first = network[0] if isinstance(network, nn.Sequential) and len(network) else network
    if not isinstance(first, nn.Unflatten) or first.dim != 1 or min(first.unflattened_size) < 1:
        return None
    return tuple(first.unflattened_size)


def read_trained(path: Path) -> Trained:
    """Load the finished run in the directory `path`."""
    folder = RunDirectory(path)
    if not folder.config.is_file():
        raise UsageError(f"there is no run in {path} (no config.toml): give the folder that anabranch train wrote.")
    if not folder.model.is_file():
        raise UsageError(
            f"the run in {path} has not ended (no model.safetensors): go on with it by  "
            f"anabranch train --resume {quoted(path)}"
        )
    config = load_run_config(folder)
    if config.model.description.kind == "object":
        raise UsageError(
            f"the model of {path} is a module that a Python program gave ({config.model.description.name}), and only "
            "that program has its code: load model.safetensors there."
        )
    tensors = tensors_from(folder.read_model(), folder.model)
    noted = folder.read_data_note() if config.model.units == "potts" else None
    encoding = noted.preparation.encoding if noted and noted.preparation else ()
    model = untried_model(config.model, config.training.seed, config.training.numerics, encoding)
    if not isinstance(model, DBN):
        return Trained(folder, config, None, _load_weights(model, NETWORK_PREFIX, tensors, folder))
    dbn = _load_weights(model, DBN_PREFIX, tensors, folder)
    classes = _count_classes(tensors)
    if not classes:
        return Trained(folder, config, dbn, None)
    network = dbn.classifier(classes, dropout=config.finetuning.finetune_dropout, generator=torch.Generator())
    return Trained(folder, config, dbn, _load_weights(network, NETWORK_PREFIX, tensors, folder))


def _count_classes(tensors: dict[str, Tensor]) -> int:
    """Return the number of outputs of a DBN's fine-tuned network, or 0 if it was not fine-tuned."""
    layers = {int(name.split(".")[1]): t for name, t in tensors.items() if name.startswith(NETWORK_PREFIX)}
    return len(layers[max(layers)]) if layers else 0


def _load_weights(module: M, prefix: str, tensors: dict[str, Tensor], folder: RunDirectory) -> M:
    """Load the tensors under `prefix` into `module`, and return it frozen and in evaluation mode."""
    own = {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}
    try:
        load_state_tensors(module, own)
    except RuntimeError as error:
        raise CheckpointError(
            f"{folder.model} does not hold the model that {folder.config.name} describes: "
            "put both files, and a module's code, back as they were."
        ) from error
    return module.eval().requires_grad_(False)


_BEYOND = 2.0  # values up to this may be of data in [0, 1], a little outside


def own_data(config: Config, noted: Note | None = None) -> Division:
    """What a run had, unscaled; but encoded as it has `noted`."""
    options = config.data
    if options.data.startswith(PROGRAM):
        raise UsageError(
            f"the run's data were given by a Python program, which alone has them: name others with  {flag('data')}."
        )
    check_data_exists(config)
    return load_unscaled(
        options.data,
        **config.reading,
        classes=options.classes,
        validation_fraction=options.validation_fraction,
        known=noted.preparation if noted else None,
    )


def learnt(config: Config, noted: Note | None, own: Division | None = None) -> Preparation:
    """How a run read its data.

    Args:
        config: of the run.
        noted: in its folder, if anything is.
        own: its data, if they were read already: then they are compared with what is noted.

    Raises:
        UsageError: nothing is noted, and the run's data are no longer what they were.
        UsageError, DataError: or they cannot be read.
    """
    if noted is not None and noted.preparation is not None and own is None:
        return noted.preparation
    own = own or own_data(config)
    if noted is not None and noted.preparation is not None:
        _check_same(own, noted.preparation.scaling, noted)
        return noted.preparation
    scaling = fit(config.data.scale, own.train, own.kind)
    if noted is not None:
        legacy = fit_legacy_scaling(own.train)
        scaling = legacy if _difference(own, scaling, noted) and not _difference(own, legacy, noted) else scaling
        _check_same(own, scaling, noted)
    if scaling.span is None:
        scaling = Scaling(scaling.scale, scaling.shift, ranges(own.train).span, scaling.says)
    return Preparation(scaling, own.class_names, columns=own.columns, label_column=own.label_column)


def class_names(noted: Note | None, own: Sequence[str], outputs: int) -> Sequence[str]:
    """What the outputs of a run's network are called: as the run has noted it, or else as its `own` data call them."""
    known = noted.preparation.class_names if noted and noted.preparation else ()
    found = next((names for names in (known, own) if len(names) == outputs), None)
    return found or [str(number) for number in range(outputs)]


def _check_same(own: Division, scaling: Scaling, noted: Note) -> None:
    if difference := _difference(own, scaling, noted):
        raise UsageError(
            f"{own.name} is no longer what the run has learnt from ({difference}): put the data back as they were, or "
            f"name others with {flag('data')}."
        )


def _difference(own: Division, scaling: Scaling, noted: Note) -> str | None:
    held_out = [part for part in (own.validation, own.test) if part is not None]  # either was measured on
    if not held_out:
        return None
    if scaling.scale.ndim and len(scaling.scale) != own.train.width:
        return f"{own.train.width:,} features in place of {len(scaling.scale):,}"
    train = scaling.apply(own.train)
    found = [noted.sketch.difference(sketch(train, scaling.apply(part), own.classes)) for part in held_out]
    return None if None in found else found[0]


def scaling_for(other: Division, own: Scaling, rule: Scale) -> Scaling:
    """How other data are scaled for a run whose own got the scaling `own`: alike, if they are stored alike.

    Under `--scale auto` pictures of [0, 1] may stand beside such as run to 16 or 255: the one are the other, scaled
    before.
    """
    if rule != "auto" or own.span is None:
        return own
    found, learnt_scaled = ranges(other.train), own.span[0] >= 0 and own.span[1] <= 1
    if learnt_scaled and found.largest > _BEYOND:
        if other.kind == "table" or found.least < 0:
            raise UsageError(
                f"{other.name} runs from {found.least:g} to {found.largest:g}, but the run has learnt from values of "
                f"[0, 1]: scale both alike, or choose a rule for it with {flag('scale')}."
            )
        fitted = fit("auto", other.train, other.kind)
        notice(f"{other.name}: {fitted.says}, for the run has learnt from values of [0, 1].")
        return fitted
    if own.span[1] > _BEYOND and found.scaled and not found.whole and not own.changes_nothing:
        notice(f"{other.name} is taken as it is: its values lie in [0, 1], to which the run's own were scaled.")
        return affine(1.0)
    return own
