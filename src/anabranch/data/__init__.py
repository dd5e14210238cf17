"""Readers, preprocessing and sharding.

`load` reads a named dataset or a file, and `from_torch` converts a PyTorch dataset. Both return a validated `Dataset`
with training and test `Examples`. `shard` and `epoch_batches` are pure functions that assign examples to workers and
batches.
"""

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
