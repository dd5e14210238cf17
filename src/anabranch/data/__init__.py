"""Readers, preprocessing and sharding.

`load` reads a named dataset or a file, and `from_torch` converts a PyTorch dataset. Both return a validated `Dataset`
with training and test `Examples`. `shard` and `epoch_batches` are pure functions that assign examples to workers and
batches.
"""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.data.dataset import Dataset, check_unit_interval
    from anabranch.data.division import (
        DataSplits,
        Division,  # deprecated
        watched,  # deprecated
        with_validation_split,
    )
    from anabranch.data.examples import Examples, in_memory
    from anabranch.data.formats.catalogue import FORMATS
    from anabranch.data.legacy.rules import (
        CURRENT_RULES,
        TODAY,  # deprecated
        Rules,
    )
    from anabranch.data.preparation import (
        DataRecord,
        Note,  # deprecated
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
    from anabranch.data.sketch import (
        Fingerprint,
        Sketch,  # deprecated
        compute_fingerprint,
        sketch,  # deprecated
    )
    from anabranch.data.sources import SOURCES, load, load_unscaled

__all__ = [
    "CURRENT_RULES",
    "FORMATS",
    "SOURCES",
    "TODAY",  # deprecated
    "DataRecord",
    "DataSplits",
    "Dataset",
    "Division",  # deprecated
    "Examples",
    "Fingerprint",
    "Note",  # deprecated
    "Preparation",
    "Rules",
    "Scale",
    "Scaling",
    "Sketch",  # deprecated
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
    "sketch",  # deprecated
    "smallest_batch",
    "steps_per_epoch",
    "watched",  # deprecated
    "with_validation_split",
]

export_lazily(
    __name__,
    {
        "data.dataset": "Dataset check_unit_interval",
        "data.division": "DataSplits Division watched with_validation_split",
        "data.examples": "Examples in_memory",
        "data.formats.catalogue": "FORMATS",
        "data.legacy.rules": "CURRENT_RULES TODAY Rules",
        "data.preparation": "DataRecord Note Preparation",
        "data.program.in_memory": "Source as_dataset",
        "data.program.loader": "from_torch",
        "data.scaling": "Scale Scaling fit",
        "data.sharding": "check_sharding epoch_batches shard shard_length smallest_batch steps_per_epoch",
        "data.sketch": "Fingerprint Sketch compute_fingerprint sketch",
        "data.sources": "SOURCES load load_unscaled",
    },
)
