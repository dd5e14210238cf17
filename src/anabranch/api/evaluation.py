"""Applies the models of a finished run to selected examples: batches, predictions and the log-likelihood."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from anabranch.api.density import generative_model
from anabranch.api.loading import Trained, class_names
from anabranch.api.predictor import predictions
from anabranch.api.selection import Selection, own_part
from anabranch.data import Examples
from anabranch.errors import UsageError
from anabranch.objectives.base import weight_dtype
from anabranch.objectives.evaluation.likelihood import likelihood
from anabranch.objectives.evaluation.measures import CHUNK, count_batches, evaluation_batches
from anabranch.training.callbacks.progress import with_progress
from anabranch.training.config.schema import Config
from anabranch.training.model_checks import output_of, shape_taken, trial_rows
from anabranch.types import Batch
from anabranch.utils.cores import cores, useful_threads
from anabranch.utils.files import make_folder, write_text
from anabranch.utils.status import logger


def fit_to_network(trained: Trained, selection: Selection) -> Selection:
    """Return `selection` with its examples in the shape that a custom or convolutional network takes."""
    if trained.network is None or trained.config.model.description.layered:
        return selection
    dtype = weight_dtype(trained.config.training.precision)
    shape = shape_taken(trained.network, selection.examples, selection.shape, dtype)
    return replace(selection, examples=replace(selection.examples, shape=shape))


def iterate_batches(trained: Trained, selection: Selection) -> Iterator[Batch]:
    """Iterate over the examples in the run's dtype, and report progress through `say`."""
    examples = selection.examples
    batches = evaluation_batches(examples, weight_dtype(trained.config.training.precision))
    return with_progress(batches, count_batches(examples), f"chunks of {examples.max_batch or CHUNK:,} examples")


def estimate_likelihood(
    trained: Trained, examples: Examples, name: str, *, with_training: bool, runs: int, steps: int
) -> dict[str, Any]:
    """Estimate the log-likelihood of `examples` under the run's DBN.

    Args:
        trained: the run.
        examples: the examples to evaluate.
        name: what the result calls them.
        with_training: whether to evaluate the run's training examples too.
        runs: runs of annealed importance sampling.
        steps: steps of each run.
    """
    dbn, parts = generative_model(trained.dbn, trained.config), {name: examples}
    if with_training:
        parts = {"training": own_part(trained.config, "train", noted=trained.folder.read_data_note()).examples} | parts
    torch.set_num_threads(useful_threads(dbn.layers[-1].weight.numel(), runs, cores()))
    return likelihood(dbn, parts, runs=runs, steps=steps)


def write_predictions(trained: Trained, selection: Selection, path: Path) -> None:
    """Write the predicted class of each example to a CSV file."""
    if trained.network is None:
        raise UsageError(f"{trained.folder.path} has no classifier, only RBMs: leave --predictions out.")
    if trained.config.model.outputs == "linear":
        raise UsageError("--predictions is for classes: a regression's are written by  anabranch predict RUN DATA")
    outputs = count_outputs(trained.network, selection, trained.config)
    names = class_names(trained.folder.read_data_note(), selection.class_names, outputs)
    batches = iterate_batches(trained, selection)
    text = predictions(trained.network, batches, names, trained.config.model.outputs, selection.examples.origin)
    make_folder(path.parent)
    write_text(path, text)
    logger.info(f"what each is taken for is in {path}")


def count_outputs(network: nn.Module, selection: Selection, config: Config) -> int:
    """Return the number of classes that `network` distinguishes, after checking that it can take these examples."""
    first = selection.examples.take(trial_rows(selection.examples), weight_dtype(config.training.precision))
    try:
        outputs = int(output_of(network, first, selection.examples.max_batch).shape[1])
    except Exception as error:  # a user's own module may raise anything
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise UsageError(
            f"the model cannot take {selection.name} ({reason}): give data like those of the run."
        ) from error
    if selection.classes > outputs:
        raise UsageError(
            f"{selection.name}: there are {selection.classes} classes, but the model knows {outputs}: "
            f"give it data like those that it has learnt from ({config.data.data})."
        )
    return outputs
