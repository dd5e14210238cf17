"""Loading of array files into a dataset, end to end."""

import re
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from anabranch.data import load
from anabranch.data.formats.arrays.numpy_files import read_npy
from anabranch.errors import DataError

X = np.arange(12, dtype=np.float64).reshape(4, 3)
Y = np.array([0, 1, 2, 1])


@pytest.mark.parametrize("validation", [0.0, 0.3])
def test_memory_mapped_and_in_memory_loading_give_the_same_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, validation: float
) -> None:
    path = tmp_path / "a.npy"
    np.save(path, np.random.default_rng(0).normal(3, 2, (50, 4)))
    np.save(tmp_path / "a.labels.npy", np.arange(50) % 3)
    read = load(str(path), scale="standard", seed=3, validation_fraction=validation, holdout="random")
    monkeypatch.setattr("anabranch.data.formats.catalogue.FORMATS", {".npy": partial(read_npy, map_above_bytes=100)})
    mapped = load(str(path), scale="standard", seed=3, validation_fraction=validation, holdout="random")
    assert mapped.train.mapped
    for one, other in ((read.train, mapped.train), (read.test, mapped.test)):
        index = torch.randperm(len(one), generator=torch.Generator().manual_seed(0))
        assert torch.allclose(one.take(index).x, other.take(index).x, atol=1e-5)
        assert one.labels is not None
        assert other.labels is not None
        assert torch.equal(one.labels, other.labels)


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        (
            {"x": X[0]},
            "shape [n, features] or [n, height, width], but the feature array of {path} has shape [3]",
        ),
        ({"x": X.astype(complex)}, "Unsupported dtype complex128 in the feature array of {path}. Convert"),
        ({"x": X.astype(str)}, "Unsupported dtype <U32 in the feature array of {path}. Convert the values to real"),
        (
            {"x": X, "y": Y + 0.5},
            "Row 0 of the label array of {path} has the label 0.5, but labels must be integers. For a "
            "regression, use problem='regression'.",
        ),
        (
            {"x": X, "y": np.array([0, 1, np.nan, 2])},
            "Row 2 of the label array of {path} has the label nan, but labels must be integers.",
        ),
        (
            {"x": np.array([[2**63]], np.uint64)},
            "9223372036854775808 in the feature array of {path} is too large. Integers must be below 2^63.",
        ),
        ({"x": X, "y": Y[:2]}, "Found 4 rows of features but 2 labels in {path}. Provide one label per row."),
        ({"x": X[:0], "y": Y[:0]}, "No data in {path} (shape [0, 3])"),
        ({"x": X[:, :0], "y": Y}, "No data in {path} (shape [4, 0])"),
        ({"x": X[:1], "y": Y[:1]}, "Cannot split 1 example into a training and a test set. Provide at least 2"),
        ({"x": X, "y": Y, "x_test": X}, "The training set of {path} has labels, but the test set has none"),
        ({"x": X, "x_test": X[:, 1:]}, "The training set of {path} has 3 features, but the test set has 2"),
        ({"x": X, "x_test": X[:0]}, "No data in the test set of {path} (shape [0, 3])"),
        ({"x": np.where(X == 7, np.nan, X), "y": Y}, "Row 2 of {path} contains nan"),
        ({"x": np.where(X == 4, np.inf, X)}, "Row 1 of {path} contains inf"),
    ],
)
def test_invalid_or_inconsistent_arrays_raise_data_error(tmp_path: Path, arrays: dict[str, Any], message: str) -> None:
    path = tmp_path / "a.npz"
    np.savez(path, **arrays)
    with pytest.raises(DataError, match=re.escape(message.format(path=path))):
        load(str(path))
