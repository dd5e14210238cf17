"""Arrays from files all the way to a data set."""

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
def test_mapped_and_read_data_agree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, validation: float) -> None:
    path = tmp_path / "a.npy"
    np.save(path, np.random.default_rng(0).normal(3, 2, (50, 4)))
    np.save(tmp_path / "a.labels.npy", np.arange(50) % 3)
    read = load(str(path), scale="standard", seed=3, validation_fraction=validation)
    monkeypatch.setattr("anabranch.data.formats.catalogue.FORMATS", {".npy": partial(read_npy, map_above_bytes=100)})
    mapped = load(str(path), scale="standard", seed=3, validation_fraction=validation)
    assert mapped.train.mapped
    for one, other in ((read.train, mapped.train), (read.test, mapped.test)):
        index = torch.randperm(len(one), generator=torch.Generator().manual_seed(0))
        assert torch.allclose(one.take(index).x, other.take(index).x, atol=1e-5)
        assert one.labels is not None
        assert other.labels is not None
        assert torch.equal(one.labels, other.labels)


@pytest.mark.parametrize(
    ("arrays", "sentence"),
    [
        (
            {"x": X[0]},
            "the feature array of {path} has shape [3]: features must be [n, features] or [n, height, width]",
        ),
        ({"x": X.astype(complex)}, "the feature array of {path} holds values of type complex128: it must hold real"),
        ({"x": X.astype(str)}, "the feature array of {path} holds values of type <U32: it must hold real numbers."),
        (
            {"x": X, "y": Y + 0.5},
            "row 0 of the label array of {path} has the label 0.5: labels must be whole numbers; for a "
            "regression, use --problem regression.",
        ),
        (
            {"x": X, "y": np.array([0, 1, np.nan, 2])},
            "row 2 of the label array of {path} has the label nan: labels must be whole numbers.",
        ),
        ({"x": np.array([[2**63]], np.uint64)}, "holds the value 9223372036854775808: integers must be below 2^63."),
        ({"x": X, "y": Y[:2]}, "{path} has 4 rows of features but 2 labels: each row needs exactly one label."),
        ({"x": X[:0], "y": Y[:0]}, "{path} is empty (shape [0, 3])"),
        ({"x": X[:, :0], "y": Y}, "{path} is empty (shape [4, 0])"),
        ({"x": X[:1], "y": Y[:1]}, "the data has 1 example: a training and a test part need at least 2."),
        ({"x": X, "y": Y, "x_test": X}, "the training part of {path} has labels but the test part has none"),
        ({"x": X, "x_test": X[:, 1:]}, "{path} has 3 features in its training part but 2 in its test part"),
        ({"x": X, "x_test": X[:0]}, "the test part of {path} is empty (shape [0, 3])"),
        ({"x": np.where(X == 7, np.nan, X), "y": Y}, "row 2 of {path} holds the value nan"),
        ({"x": np.where(X == 4, np.inf, X)}, "row 1 of {path} holds the value inf"),
    ],
)
def test_content_that_does_not_fit_together(tmp_path: Path, arrays: dict[str, Any], sentence: str) -> None:
    path = tmp_path / "a.npz"
    np.savez(path, **arrays)
    with pytest.raises(DataError, match=re.escape(sentence.format(path=path))):
        load(str(path))
