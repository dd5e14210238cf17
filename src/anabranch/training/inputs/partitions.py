"""Support for `partitioned=True`, where each rank loads only its own part of the dataset.

The ranks agree on one class numbering, one feature scaling and one test set. Training examples stay on their rank.
Validation and test examples are copied to every rank.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import all_gather_object, all_gather_rows
from anabranch.data import Dataset, Examples, Fingerprint, Scale, compute_fingerprint
from anabranch.data.dataset import Partitions
from anabranch.data.holdout.hashing import unite
from anabranch.data.holdout.ranking import Ranking
from anabranch.data.labels import encode_labels
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.magnitude import mean_feature_variance, squared_mean_norm
from anabranch.data.ranges import compute_ranges, iter_feature_chunks
from anabranch.data.scaling import Scaling, fit
from anabranch.data.splits import DataSplits
from anabranch.data.targets import LogScaling
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag
from anabranch.strategies import Strategy
from anabranch.strategies.registry.catalogue import SELF_CONTAINED, is_self_contained
from anabranch.utils.notices import notice
from anabranch.utils.status import logger

_MAX_SAMPLE_VALUES = 1 << 23  # size of the sample to which the encoding of a table is fitted
_MAX_SIZE_RATIO = 1.25  # warn if the largest partition exceeds the smallest by more than this factor


def check_partitioned(strategy: Strategy, span: int = 1) -> None:
    """Raise unless `strategy` supports partitioned data and each worker has a single rank.

    A strategy is unsupported if it needs other ranks' examples. `span` is the number of ranks per worker.
    """
    if span > 1 or not is_self_contained(strategy):
        raise UsageError(
            "partitioned=True requires a synchronous strategy in which each rank trains only on its own examples. Set "
            f"`strategy` to one of {', '.join(SELF_CONTAINED)}, and do not set `balance` or `model_parallel`."
        )


def gather_partition_sizes(comm: Communicator, examples: int) -> tuple[int, ...]:
    """Gather the number of training examples of every rank, and warn if they differ widely. Collective."""
    sizes = tuple(all_gather_object(comm, examples))
    if max(sizes) > _MAX_SIZE_RATIO * min(sizes) and comm.rank == 0:
        notice(
            f"The ranks have {min(sizes):,} to {max(sizes):,} examples but are weighted equally, so an example in the "
            f"smallest partition counts {max(sizes) / min(sizes):.1f} times as much as one in the largest. Use "
            "partitions of equal size to avoid this."
        )
    return sizes


@dataclass(frozen=True)
class PartitionPool:
    """The `anabranch.data.division.Pool` of the ranks of `comm`."""

    comm: Communicator

    def merge(self, splits: DataSplits, scale: Scale) -> tuple[DataSplits, Scaling]:
        """Give all partitions the same class numbering, scaling and test set. Collective."""
        return _merge_partitions(self.comm, splits, scale)

    def gather(self, values: Array) -> Array:
        """Return the concatenated `values` of all ranks. Collective."""
        return all_gather_rows(self.comm, torch.from_numpy(values)).numpy()


def _merge_partitions(comm: Communicator, splits: DataSplits, scale: Scale) -> tuple[DataSplits, Scaling]:
    """Renumber the classes, standardize regression targets, merge the test sets and fit a scaling. Collective."""
    train, test = splits.train, splits.test
    assert test is not None  # a test fraction was given
    if splits.encoding:
        raise DataError(
            "partitioned=True does not support categorical or missing values, because each rank would encode them "
            "differently. Convert them to numbers first."
        )
    traits = {
        "features": train.width,
        "columns": splits.columns,
        "column types": splits.table and [column.type for column in splits.table.features],
        "kind": "a PyTorch Dataset" if isinstance(train, LazyExamples) else splits.kind,
        "targets": "classes" if splits.classes else None if train.labels is None else list(train.labels.shape[1:]),
    }
    all_traits = all_gather_object(comm, traits)
    for name in traits:
        if (local_value := all_traits[comm.rank][name]) != all_traits[0][name]:
            raise DataError(
                f"The ranks' data partitions differ in their {name}: this rank has {local_value}, but rank 0 has "
                f"{all_traits[0][name]}. Give all ranks data of the same format."
            )
    if splits.classes:
        names = [np.array(rank_names) for rank_names in all_gather_object(comm, splits.class_names)]
        encoded = encode_labels(names, ["the labels"] * comm.size, splits.name)
        train, test = (replace(split, labels=encoded.parts[comm.rank][split.labels]) for split in (train, test))
        splits = replace(splits, classes=len(encoded.names), class_names=encoded.names)
    if isinstance(splits.targets, LogScaling):
        raise UsageError(
            f"partitioned=True supports {flag('log_target', 'yes')} only for tables. Take the logarithm of the targets "
            "yourself."
        )
    if splits.targets and train.labels is not None:
        raw_targets = replace(splits, train=Examples(splits.targets.restore_targets(train.labels)))
        splits = splits.with_targets(_fit_global_scaling(comm, raw_targets, "standard"))
        train, test = splits.train, splits.test or test
    if splits.table and len(set(all_gather_object(comm, str(test.features.dtype)))) > 1:
        test = replace(test, features=test.features.double())  # The reader's dtype depends on the values.
    splits = replace(splits, train=train, test=_gather_held_out(comm, test))
    if splits.table and splits.kind == "table" and scale == "none":
        return replace(splits, pooled=_gather_sample(comm, train)), fit(scale, train)
    local_scaling = (
        fit(scale, train, splits.kind) if scale == "none" or (scale, splits.kind) == ("auto", "given") else None
    )
    if all(all_gather_object(comm, bool(local_scaling and local_scaling.changes_nothing))) and local_scaling:
        return splits, local_scaling
    return splits, _fit_global_scaling(comm, splits, scale)


def _gather_sample(comm: Communicator, train: Examples) -> Examples:
    """Gather the unencoded training rows of all ranks, or evenly spaced ones if they are many. Collective.

    The sample includes each rank's extremes and a missing value of each column, so that it has the full range.
    """
    step = math.ceil(sum(all_gather_object(comm, len(train))) * train.width / _MAX_SAMPLE_VALUES)
    rows = [torch.arange(0, len(train), step)]
    for stored in train.features.T if step > 1 else ():
        values = (stored if train.rows is None else stored[train.rows]).double()
        extremes = values.nan_to_num(torch.inf).argmin(), values.nan_to_num(-torch.inf).argmax()
        rows.append(torch.stack([*extremes, values.isnan().byte().argmax()]))
    if train.has_targets and train.labels is not None:
        rows += [train.labels.argmin(0).view(-1), train.labels.argmax(0).view(-1)]
    sample = train.subset(torch.unique(torch.cat(rows)))
    labels = None if sample.labels is None else all_gather_rows(comm, sample.labels)
    return Examples(all_gather_rows(comm, sample.features.double()), labels)


def _fit_global_scaling(comm: Communicator, splits: DataSplits, scale: Scale) -> Scaling:
    """Fit one feature scaling to all partitions. Collective.

    The scaling is fitted to a few synthetic rows that have the range, or the mean and variance, of the combined data.
    """
    train, local_ranges = splits.train, compute_ranges(splits.train)
    extremes = all_gather_rows(comm, torch.stack([local_ranges.low, local_ranges.high]).to(train.features.dtype))
    if scale not in ("standard", "robust"):
        return fit(scale, Examples(extremes), splits.kind, splits.shape)
    # Measuring from an actual data value keeps the mean of a constant column exact.
    count, origin = sum(all_gather_object(comm, len(train))), extremes[0].double()

    def moment(center: torch.Tensor, power: int) -> torch.Tensor:
        comm.allreduce(
            total := torch.stack([(x.double() - center).pow(power).sum(0) for x in iter_feature_chunks(train)]).sum(0)
        )
        return total.div_(count)

    mean = origin + moment(origin, 1)
    deviation = moment(mean, 2).sqrt()
    scaling = fit(scale, Examples(torch.stack([mean - deviation, mean + deviation])), splits.kind)
    value_range = float(extremes.min()), float(extremes.max())
    return replace(scaling, span=value_range, description="scaled to mean 0 and variance 1 per feature")


def _gather_held_out(comm: Communicator, held_out: Examples) -> Examples:
    """Gather the validation or test examples of all ranks into one set. Collective.

    `held_out` is returned unchanged if the ranks' examples are identical or lazily loaded.
    """
    if len(set(all_gather_object(comm, compute_fingerprint(held_out, held_out, 0).as_json()))) == 1:
        return held_out
    if any(all_gather_object(comm, isinstance(held_out, LazyExamples))):
        if comm.rank == 0:
            notice(
                "The ranks have different held-out data, and only rank 0's examples are evaluated. Give all ranks the "
                "same test data."
            )
        return held_out
    local_examples = held_out.subset(torch.arange(len(held_out)))
    labels = None if local_examples.labels is None else all_gather_rows(comm, local_examples.labels)
    return replace(local_examples, features=all_gather_rows(comm, local_examples.features), labels=labels, origin=None)


def with_partition_info(dataset: Dataset, comm: Communicator) -> Dataset:
    """Return this rank's `dataset` with metadata about all ranks' partitions, such as their sizes. Collective.

    The metadata also includes feature statistics and a combined fingerprint. The validation sets and the hashes of
    the training examples are merged too. The data must have gone through a `PartitionPool`.
    """
    train, sizes = dataset.train, gather_partition_sizes(comm, len(dataset.train))
    logger.info(f"{sum(sizes):,} training examples in the partitions of all ranks")
    fingerprints = [
        Fingerprint.from_json(entry)
        for entry in all_gather_object(comm, compute_fingerprint(train, dataset.test, dataset.classes).as_json())
    ]
    combined = replace(
        fingerprints[0], examples=sum(sizes), values=tuple(row for entry in fingerprints for row in entry.values)
    )
    offset, variance = (
        weighted_mean_over_ranks(comm, measure(train), sizes) for measure in (squared_mean_norm, mean_feature_variance)
    )
    validation = None if dataset.validation is None else _gather_held_out(comm, dataset.validation)
    partitions = Partitions(sizes, offset, variance, combined)
    return replace(
        dataset, validation=validation, partitions=partitions, ranking=_gather_learned(comm, dataset.ranking)
    )


def _gather_learned(comm: Communicator, ranking: Ranking | None) -> Ranking | None:
    """Return `ranking` with the hashes of all ranks' training examples, or None if a rank has none. Collective."""
    is_known = all(all_gather_object(comm, ranking is not None and ranking.hashes is not None))
    if not is_known or ranking is None or ranking.hashes is None:
        return None
    return replace(
        ranking, other_hashes=unite(ranking.other_hashes, PartitionPool(comm).gather(ranking.hashes.ravel()))
    )


def weighted_mean_over_ranks(comm: Communicator, value: float, sizes: Sequence[int]) -> float:
    """Return the mean of `value` over all ranks, weighted by their partition `sizes`. Collective."""
    return float(np.average(all_gather_object(comm, value), weights=sizes))


def check_one_worker_per_process(workers: int, comm: Communicator) -> None:
    """Raise if there are more workers than processes, because each process loads exactly one partition."""
    if workers > comm.size:
        raise UsageError(
            f"With partitioned=True, each of the {comm.size} processes is one worker, but got workers={workers}. "
            "Remove the workers argument."
        )
