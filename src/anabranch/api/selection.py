"""Evaluation of a trained model: the selection of examples, their batches, and predictions."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn

from anabranch.api.density import generative_model
from anabranch.api.loading import Trained, class_names, learnt, own_data, scaling_for
from anabranch.api.predictor import predictions
from anabranch.data import Division, Examples, Note, Preparation, Scale, Scaling, fit, load_unscaled
from anabranch.data.formats.catalogue import ending
from anabranch.data.scaling import check_unscaled
from anabranch.errors import DataError, UsageError, flag
from anabranch.objectives.base import weight_dtype
from anabranch.objectives.evaluation.measures import CHUNK, count_batches, evaluation_batches
from anabranch.objectives.evaluation.partition import likelihood
from anabranch.training.callbacks.progress import with_progress
from anabranch.training.config.schema import Config
from anabranch.training.model_checks import output_of, shape_taken, trial_rows
from anabranch.training.plans import evaluation_batch_size
from anabranch.training.resume import is_data_missing
from anabranch.types import Batch
from anabranch.utils.cores import cores, useful_threads
from anabranch.utils.files import make_folder, write_text
from anabranch.utils.status import logger

Part = Literal["train", "validation", "test"]


@dataclass(frozen=True, eq=False)
class Selection:
    """Scaled examples.

    Attributes:
        name: of the data and their part, such as "digits, test part".
        examples: of them.
        classes: of the whole data set; 0 without labels.
        image_shape: (height, width) in pixels where a row is an image.
        class_names: what the data call the classes, one name each.
        shape: (channels, height, width) of an image.
        scaling: that they have got.
    """

    name: str
    examples: Examples
    classes: int
    image_shape: tuple[int, int] | None
    class_names: tuple[str, ...] = ()
    shape: tuple[int, ...] | None = None
    scaling: Scaling | None = None


def own_part(
    config: Config, part: Part | None = None, *, width: int | None = None, noted: Note | None = None
) -> Selection:
    """A part of the data that a run had; that on which it was measured unless one is named.

    Args:
        config: of the run.
        part: of its data.
        width: features that the model takes, if that is known.
        noted: of the run's data, in its folder.
    """
    chosen: Part = part or config.measured_on
    division = own_data(config, noted)
    if width is not None and division.train.width != width:
        raise UsageError(
            f"the model has {width} inputs, but {division.name} has {division.train.width} features: "
            "these are no longer the data that it has learnt from; put them back as they were."
        )
    return _scaled(division, chosen, learnt(config, noted, division).scaling, config)


def other_part(
    config: Config,
    data: str,
    part: Part | None = None,
    *,
    labels: str | None = None,
    test_fraction: float | None = None,
    scale: Scale | None = None,
    width: int | None = None,
    noted: Note | None = None,
) -> Selection:
    """A part of other data; unless one is named, their test part, or all of them where they have none.

    Where the run's own data are gone, these may be they, from another place: then their parts are the run's.

    Args:
        config: of the run.
        data: a name or path, as for `anabranch.data.load`.
        part: of them.
        labels: where theirs are, as for `anabranch.data.load`; unless given, where the run's are.
        test_fraction: held out as training would do, with the run's seed, if they have no test part of their own.
        scale: fitted to these data themselves; unless given, they are scaled as the run's data were.
        width: features that the model takes, if that is known.
        noted: of the run's data, in its folder.
    """
    if noted and is_data_missing(config) and (labels, test_fraction, scale) == (None, None, None):
        moved = config.changed(data=data)
        with suppress(UsageError, DataError):
            return own_part(moved, part, width=width, noted=noted)
    own, reason = None, ""
    try:
        own = learnt(config, noted)
    except (UsageError, DataError) as error:
        reason = error.marked.rstrip(".")
    read = partial(
        load_unscaled,
        data,
        seed=config.training.seed,
        test_fraction=test_fraction,
        header=config.data.header if ending(Path(data)) == ending(Path(config.data.data)) else None,
        names=own.class_names if own and own.class_names else None,
        columns=own.columns if own else (),
        label_column=own.label_column if own else None,
        known=own,
        problem="regression" if own and own.targets else "classification",
        ignore=() if own and own.columns else config.reading["ignore"],
    )
    division = read(labels=labels) if labels else _as_own(read, _own_labels(config, own))
    found = division.train.width
    if width is not None and found != width:
        raise UsageError(
            f"the model has {width} inputs, but {data} has {found} features: give it data like those that it has "
            f"learnt from ({config.data.data})."
        )
    if own is not None and own.scaling.ids:
        if scale not in (None, "auto", "none"):
            check_unscaled(own.scaling.ids, flag("scale", scale))
        scaling = own.scaling
    elif scale is not None:
        scaling = fit(scale, division.train, division.kind)
    elif own is not None:
        _check_width(division, own.scaling, config)
        scaling = scaling_for(division, own.scaling, config.data.scale)
    elif config.run.behavior.scaling_by_dtype and _stays(config.data.scale, division):
        scaling = fit(config.data.scale, division.train)
    else:
        raise UsageError(
            f"{division.name} is to be scaled as the run's data were, which cannot be done ({reason}): "
            f"choose a rule for it with {flag('scale')}."
        )
    scaling = replace(scaling, binary=config.data.binarise)
    chosen = part or ("train" if division.test is None else "test")
    return _scaled(division, chosen, scaling, config, whole=part is None)


def _own_labels(config: Config, own: Preparation | None) -> str | None:
    """How the run was told where its labels are: a table's column by its name, for others may have another place."""
    named = own.label_column if own else None
    given = config.data.target or config.data.labels
    return named if named and given else given


def _as_own(read: Callable[..., Division], labels: str | None) -> Division:
    """Other data, whose labels are called as those of the run were, or by a name that tells; or that have none."""
    if labels is not None:
        with suppress(UsageError):
            return read(labels=labels)
    return read()


def _stays(rule: Scale, division: Division) -> bool:
    """Whether release 0.1.0 left these numbers as they are, whatever the run's own data were."""
    dtype = division.train.features.dtype
    return rule == "none" or (rule == "auto" and (dtype.is_floating_point or dtype == torch.bool))


def _check_width(other: Division, own: Scaling, config: Config) -> None:
    """A module does not tell its inputs; a scaling by columns does."""
    if own.scale.ndim and len(own.scale) != other.train.width:
        raise UsageError(
            f"{config.data.data}, as which {other.name} is to be scaled, has {len(own.scale)} features, but "
            f"{other.name} has {other.train.width}: give data of the same width."
        )


def _scaled(division: Division, part: Part, scaling: Scaling, config: Config, *, whole: bool = False) -> Selection:
    examples = {"train": division.train, "test": division.test, "validation": division.validation}[part]
    undivided = part == "train" and division.test is None
    if examples is None or (undivided and not whole):
        held_out = "" if part == "validation" else f", or hold out a test part with {flag('test_fraction')}"
        raise UsageError(f"{division.name} has no {part} part: leave {flag('part')} out{held_out}.")
    what = "all examples" if undivided else f"{part} part"
    return Selection(
        f"{division.name}, {what}",
        replace(scaling.apply(examples, config.training.kept), max_batch=evaluation_batch_size(config)),
        division.classes,
        division.image_shape,
        division.class_names,
        division.shape,
        scaling,
    )


# Applies the models of a finished run to selected examples: batches, predictions and the log-likelihood.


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
