"""Data of which each rank brings a part: one numbering of classes, one scaling, and one test part for all.

Training examples stay where they are. Those that are held out are copied to every rank.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import concatenated, gather_all
from anabranch.data import Dataset, Examples, Scale, Sketch, sketch
from anabranch.data.dataset import Partitions
from anabranch.data.division import Division
from anabranch.data.labels import number
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.magnitude import offset_of, variance_of
from anabranch.data.ranges import ranges, stored
from anabranch.data.scaling import Scaling, fit
from anabranch.errors import DataError, UsageError
from anabranch.strategies import Strategy
from anabranch.strategies.catalogue import SELF_CONTAINED, is_self_contained
from anabranch.utils.notices import notice
from anabranch.utils.status import logger

_UNEVEN = 1.25  # the largest part over the smallest, from where it is said


def check_partitioned(strategy: Strategy, span: int = 1) -> None:
    """Refuse workers that would need the examples of others, or that have `span` ranks each."""
    if span > 1 or not is_self_contained(strategy):
        raise UsageError(
            "partitioned needs ranks that all work in step, each on its own examples: use one of "
            f"{', '.join(SELF_CONTAINED)}, without balance or split."
        )


def partition_sizes(comm: Communicator, examples: int) -> tuple[int, ...]:
    """How many `examples` each rank has; the first one says what follows where they differ much. Collective."""
    sizes = tuple(gather_all(comm, examples))
    if max(sizes) > _UNEVEN * min(sizes) and comm.rank == 0:
        notice(
            f"the ranks have {min(sizes):,} to {max(sizes):,} examples, but count alike, so that an example of the "
            f"smallest part weighs {max(sizes) / min(sizes):.1f} times as much: make the parts equal to avoid that."
        )
    return sizes


def pooled(comm: Communicator, found: Division, scale: Scale) -> tuple[Division, Scaling]:
    """See `anabranch.data.division.Pool`. Collective."""
    train, test = found.train, found.test
    assert test is not None  # a test fraction was given
    if found.encoding:
        raise DataError(
            "with partitioned each rank would encode words and gaps in its own way: make numbers of them first."
        )
    traits = {
        "features": train.width,
        "columns": found.columns,
        "kind": "a data set of PyTorch" if isinstance(train, Asked) else found.kind,
        "targets": "classes" if found.classes else None if train.labels is None else list(train.labels.shape[1:]),
    }
    everyone = gather_all(comm, traits)
    for name in traits:
        if (own := everyone[comm.rank][name]) != everyone[0][name]:
            raise DataError(
                f"the parts differ in their {name}: {own}, but {everyone[0][name]} on rank 0; make them alike."
            )
    if found.classes:
        names = [np.array(one) for one in gather_all(comm, found.class_names)]
        common = number(names, ["the labels"] * comm.size, found.name)
        train, test = (replace(part, labels=common.parts[comm.rank][part.labels]) for part in (train, test))
        found = replace(found, classes=len(common.names), class_names=common.names)
    if found.targets and train.labels is not None:
        amounts = replace(found, train=Examples(found.targets.undone(train.labels)))
        found = found.with_targets(_scaling(comm, amounts, "standard"))
        train, test = found.train, found.test or test
    found = replace(found, train=train, test=_gathered(comm, test))
    as_it_is = fit(scale, train, found.kind) if scale == "none" or (scale, found.kind) == ("auto", "given") else None
    if all(gather_all(comm, bool(as_it_is and as_it_is.changes_nothing))) and as_it_is:
        return found, as_it_is
    return found, _scaling(comm, found, scale)


def _scaling(comm: Communicator, found: Division, scale: Scale) -> Scaling:
    """Fitted to a few rows that have the range, or the mean and variance, of all parts."""
    train, own = found.train, ranges(found.train)
    extremes = concatenated(comm, torch.stack([own.low, own.high]).to(train.features.dtype))
    if scale != "standard":
        return fit(scale, Examples(extremes), found.kind)
    count, origin = sum(gather_all(comm, len(train))), extremes[0].double()  # from which constant columns stay exact

    def moment(centre: torch.Tensor, power: int) -> torch.Tensor:
        comm.allreduce(total := torch.stack([(x.double() - centre).pow(power).sum(0) for x in stored(train)]).sum(0))
        return total.div_(count)

    mean = origin + moment(origin, 1)
    deviation = moment(mean, 2).sqrt()
    scaling = fit(scale, Examples(torch.stack([mean - deviation, mean + deviation])), found.kind)
    span = float(extremes.min()), float(extremes.max())
    return replace(scaling, span=span, says="scaled to mean 0 and variance 1, feature by feature")


def _gathered(comm: Communicator, held: Examples) -> Examples:
    """The examples that all ranks hold out; once, where all have the same."""
    if len(set(gather_all(comm, sketch(held, held, 0).as_json()))) == 1:
        return held
    if any(gather_all(comm, isinstance(held, Asked))):
        if comm.rank == 0:
            notice("results are measured on rank 0's held-out examples alone: give all ranks the same test data.")
        return held
    own = held.subset(torch.arange(len(held)))
    labels = None if own.labels is None else concatenated(comm, own.labels)
    return replace(own, features=concatenated(comm, own.features), labels=labels, origin=None)


def as_partition(dataset: Dataset, comm: Communicator) -> Dataset:
    """`dataset`, which was `pooled`, with what all ranks must know of the whole. Collective."""
    train, sizes = dataset.train, partition_sizes(comm, len(dataset.train))
    logger.info(f"with the other ranks' parts there are {sum(sizes):,} training examples")
    sketches = [
        Sketch.from_json(one) for one in gather_all(comm, sketch(train, dataset.test, dataset.classes).as_json())
    ]
    whole = replace(sketches[0], examples=sum(sizes), values=tuple(row for one in sketches for row in one.values))
    offset, variance = (mean_over(comm, measure(train), sizes) for measure in (offset_of, variance_of))
    validation = None if dataset.validation is None else _gathered(comm, dataset.validation)
    return replace(dataset, validation=validation, partitions=Partitions(sizes, offset, variance, whole))


def mean_over(comm: Communicator, value: float, sizes: Sequence[int]) -> float:
    """Of all ranks' `value`, by their examples. Collective."""
    return float(np.average(gather_all(comm, value), weights=sizes))


def check_uncarried(workers: int, comm: Communicator) -> None:
    """Refuse more workers than there are processes, each of which brings one part."""
    if workers > comm.size:
        raise UsageError(f"with partitioned=True each of the {comm.size} processes is one worker: leave workers out.")
