"""Readers, preprocessing and sharding.

`load` reads a named dataset or a file, and `from_torch` converts a PyTorch dataset. Both return a validated `Dataset`
with training and test `Examples`. `shard` and `epoch_batches` are pure functions that assign examples to workers and
batches.
"""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.data.dataset import Dataset, check_unit_interval
    from anabranch.data.examples import Examples, in_memory
    from anabranch.data.fingerprint import (
        Fingerprint,
        compute_fingerprint,
    )
    from anabranch.data.formats.catalogue import FORMATS
    from anabranch.data.holdout.sets import with_validation_split
    from anabranch.data.preparation import (
        DataRecord,
        Preparation,
    )
    from anabranch.data.program.in_memory import Source, as_dataset
    from anabranch.data.program.loader import from_torch
    from anabranch.data.scaling import Scale, Scaling, fit
    from anabranch.data.sharding import (
        check_sharding,
        epoch_batches,
        shard,
        shard_length,
        smallest_batch,
        steps_per_epoch,
    )
    from anabranch.data.sources import SOURCES, load, load_unscaled
    from anabranch.data.splits import DataSplits
    from anabranch.migrations.config import CURRENT_RULES, Rules

__all__ = [
    "CURRENT_RULES",
    "FORMATS",
    "SOURCES",
    "DataRecord",
    "DataSplits",
    "Dataset",
    "Examples",
    "Fingerprint",
    "Preparation",
    "Rules",
    "Scale",
    "Scaling",
    "Source",
    "as_dataset",
    "check_sharding",
    "check_unit_interval",
    "compute_fingerprint",
    "epoch_batches",
    "fit",
    "from_torch",
    "in_memory",
    "load",
    "load_unscaled",
    "shard",
    "shard_length",
    "smallest_batch",
    "steps_per_epoch",
    "with_validation_split",
]

export_lazily(
    __name__,
    {
        "data.dataset": "Dataset check_unit_interval",
        "data.examples": "Examples in_memory",
        "data.formats.catalogue": "FORMATS",
        "data.holdout.sets": "with_validation_split",
        "data.preparation": "DataRecord Preparation",
        "data.program.in_memory": "Source as_dataset",
        "data.program.loader": "from_torch",
        "data.scaling": "Scale Scaling fit",
        "data.sharding": "check_sharding epoch_batches shard shard_length smallest_batch steps_per_epoch",
        "data.splits": "DataSplits",
        "data.fingerprint": "Fingerprint compute_fingerprint",
        "data.sources": "SOURCES load load_unscaled",
        "migrations.config": "CURRENT_RULES Rules",
    },
)
