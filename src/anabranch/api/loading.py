"""Loads the models of a finished run: its stack of RBMs and its supervised network."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import torch
from torch import Tensor, nn

from anabranch.errors import CheckpointError, UsageError
from anabranch.models import DBN
from anabranch.models.state import load_state_tensors
from anabranch.training.build import untried_model
from anabranch.training.config.schema import Config
from anabranch.training.resume import load_run_config
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.formatting import quoted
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
