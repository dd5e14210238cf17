"""The hash by which a further site sees whether it has the training examples of the first."""

import hashlib

import torch

from anabranch.data import Dataset
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.sites import hash_text
from anabranch.training.inputs.data import get_fingerprint

_MAX_VALUES = 1 << 25
_MAX_ROWS_FROM_FILES = 1 << 12  # Each may cost a seek.
_VALUES_AT_ONCE = 1 << 20


def hash_training_examples(dataset: Dataset) -> str:
    """Return a hash of the training examples of `dataset`. Of many or slow ones, it covers evenly spaced rows."""
    examples = dataset.for_pretraining.train
    if isinstance(examples, LazyExamples) or dataset.partitions:  # A user's dataset may take long for each item.
        fingerprint = get_fingerprint(dataset)
        return hash_text(f"{fingerprint.examples} {fingerprint.values[: len(fingerprint.values) // 2]}")
    width = max(1, examples.width)
    count = min(len(examples), max(1, _MAX_VALUES // width), _MAX_ROWS_FROM_FILES if examples.mapped else _MAX_VALUES)
    rows = torch.linspace(0, len(examples) - 1, count, dtype=torch.float64, device="cpu").round().long()
    digest = hashlib.sha256(str(len(examples)).encode())
    for index in torch.split(rows, max(1, _VALUES_AT_ONCE // width)):
        batch = examples.take(index)
        for values in (batch.x, batch.y):
            if values is not None:
                digest.update(values.cpu().contiguous().flatten().view(torch.uint8).numpy().data)
    return digest.hexdigest()[:16]
