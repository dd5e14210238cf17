"""Memory-mapped NumPy arrays stay on disk during training."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn

import anabranch
from anabranch.data import as_dataset
from anabranch.data.program import conversion

RNG = np.random.default_rng(0)
OPTIONS: dict[str, Any] = {"epochs": 2, "batch_size": 8, "threads": 1, "progress": False}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["r", "r+", "c"])
@pytest.mark.parametrize("dtype", ["float32", "float64", "uint8", "int64", ">f4"])
def test_memory_mapped_arrays_train_identically_to_in_memory_arrays(tmp_path: Path, dtype: str, mode: Any) -> None:
    np.save(tmp_path / "x.npy", x := (RNG.random((90, 2, 3)) * 200).astype(dtype))
    y = (x[:, 0, 0] > 100).astype(int)
    digests = set()
    for features in (x, np.load(tmp_path / "x.npy", mmap_mode=mode)):
        torch.manual_seed(0)
        network = nn.Sequential(nn.Flatten(), nn.BatchNorm1d(6), nn.Linear(6, 2))
        digests.add(anabranch.fit(network, (features, y), workers=2, **OPTIONS).summary["weights_sha256"])
    assert len(digests) == 1


def test_memory_mapped_rows_are_read_lazily(tmp_path: Path) -> None:
    """A NaN row raises no error until it is read."""
    x = np.lib.format.open_memmap(tmp_path / "x.npy", "w+", np.float32, (50, 3))
    x[7] = np.nan
    dataset, _ = as_dataset((x, np.arange(50) % 2), own_module=True)
    rows = dataset.train.rows
    assert rows is not None
    assert dataset.train.mapped
    x[int(rows[0])] = 5
    assert dataset.train.take(torch.tensor([0])).x.tolist() == [[5, 5, 5]]


def test_large_arrays_stay_memory_mapped_for_built_in_models(tmp_path: Path) -> None:
    """Small arrays are loaded into memory."""
    np.save(tmp_path / "x.npy", RNG.random((60, 4), np.float32))
    x = np.load(tmp_path / "x.npy", mmap_mode="r")
    y = (x[:, 0] > 0.5).astype(int)
    assert not as_dataset((x, y))[0].train.mapped
    with patch.object(conversion, "MAP_ABOVE_BYTES", 100):
        assert as_dataset((x, y))[0].train.mapped
        assert anabranch.fit("mlp:4-3-2", (x, y), **OPTIONS).test_error is not None
    assert not as_dataset((x * 2, y), own_module=True)[0].train.mapped  # in memory, though its type may be memmap
