"""Benchmark data stored as NumPy files, which every candidate can read in any environment."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from anabranch.data import Examples, load

RANDOM = "random"
BYTES = "bytes.npz"  # written for uint8 sources: features [n, width], scale and shift [width]
RANDOM_EXAMPLES = 60_000
RANDOM_TEST, RANDOM_CLASSES = 1000, 10


@dataclass(frozen=True)
class Files:
    """Training data on disk.

    Attributes:
        data: Path of a .npy file, [examples, width] float32 in [0, 1].
        labels: Path of a .npy file, [examples] int64. Empty if there are no labels.
        examples: Number of training examples.
        width: Number of features.
        classes: Number of classes.
        test: Test set in memory, [n, width] float32.
    """

    data: str
    labels: str
    examples: int
    width: int
    classes: int
    test: Tensor


def write_data(name: str, folder: Path, *, max_examples: int | None = None, width: int | None = None) -> Files:
    """Write the training examples of a dataset to `folder`.

    Args:
        name: Dataset name as for `anabranch train --data`, or "random" for uniform noise.
        folder: Existing output directory.
        max_examples: Maximum number of examples. Default: all.
        width: Number of features. Required for random data, and must match any other dataset.
    """
    train, test, classes = _make_random_data(width, max_examples) if name == RANDOM else _load_dataset(name, width)
    count = min(max_examples or len(train), len(train))
    batch = train.take(torch.arange(count))
    np.save(folder / "data.npy", batch.x.numpy())
    if batch.y is not None:
        np.save(folder / "labels.npy", batch.y.numpy())
    if train.features.dtype == torch.uint8 and train.rows is None:
        # Only Anabranch keeps uint8 data as uint8 in memory.
        scale, shift = (x.expand(train.width).numpy() for x in (train.scale, train.shift))
        np.savez(folder / BYTES, features=train.features[:count].numpy(), scale=scale, shift=shift)
    labels = "" if batch.y is None else str(folder / "labels.npy")
    return Files(str(folder / "data.npy"), labels, count, train.width, classes, test.take(torch.arange(len(test))).x)


def _load_dataset(name: str, width: int | None) -> tuple[Examples, Examples, int]:
    dataset = load(name)
    if width not in (None, dataset.train.width):
        raise SystemExit(f"{name} has {dataset.train.width} features, not {width}. Use --data {RANDOM}.")
    return dataset.train, dataset.test, dataset.classes


def _make_random_data(width: int | None, max_examples: int | None) -> tuple[Examples, Examples, int]:
    if width is None:
        raise SystemExit(f"--data {RANDOM} needs --visible.")
    rng = torch.Generator().manual_seed(0)
    count = max_examples or RANDOM_EXAMPLES
    labels = torch.randint(RANDOM_CLASSES, (count,), generator=rng)
    train = Examples(torch.rand(count, width, generator=rng), labels)
    return train, Examples(torch.rand(RANDOM_TEST, width, generator=rng)), RANDOM_CLASSES
