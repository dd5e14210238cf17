"""Readers, preprocessing and sharding.

`load` reads a named data set or a file, `from_torch` takes a PyTorch data set, and both give a checked `Dataset` of two
`Examples`. `shard` and `epoch_batches` are pure functions that say who trains on what, in which order.
"""

from anabranch.data.dataset import Dataset, check_unit_interval
from anabranch.data.division import Division, watched
from anabranch.data.examples import Examples, in_memory
from anabranch.data.formats.catalogue import FORMATS
from anabranch.data.legacy.rules import TODAY, Rules
from anabranch.data.preparation import Note, Preparation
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
from anabranch.data.sketch import Sketch, sketch
from anabranch.data.sources import SOURCES, load, load_unscaled

__all__ = [
    "FORMATS",
    "SOURCES",
    "TODAY",
    "Dataset",
    "Division",
    "Examples",
    "Note",
    "Preparation",
    "Rules",
    "Scale",
    "Scaling",
    "Sketch",
    "Source",
    "as_dataset",
    "check_sharding",
    "check_unit_interval",
    "epoch_batches",
    "fit",
    "from_torch",
    "in_memory",
    "load",
    "load_unscaled",
    "shard",
    "shard_length",
    "sketch",
    "smallest_batch",
    "steps_per_epoch",
    "watched",
]
