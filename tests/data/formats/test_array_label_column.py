"""Tables saved as a single array, with the labels in one of its columns."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import scipy.io
import torch

from anabranch.data import load
from anabranch.data.formats.arrays.numpy_files import read_npy, read_npz
from anabranch.data.formats.catalogue import FORMATS
from anabranch.errors import UsageError

X = np.random.default_rng(0).normal(size=(40, 4))
Y = np.arange(40.0) % 3
TABLE = np.column_stack([X, Y])
SAVE: dict[str, Any] = {
    ".npy": np.save,
    ".npz": lambda path, table: np.savez(path, data=table),
    ".mat": lambda path, table: scipy.io.savemat(path, {"data": table}),
    ".pt": lambda path, table: torch.save(torch.from_numpy(table), path),
}


@pytest.mark.parametrize("suffix", SAVE)
def test_label_column_can_be_selected_in_every_array_format(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"table{suffix}"
    SAVE[suffix](path, TABLE)
    (note,) = FORMATS[suffix](path).notes
    assert "the last of its 5 columns looks like class labels. To use that column, set the labels option" in note
    assert FORMATS[suffix](path, "none").notes == ()
    for labels in ("last", "5"):
        content = FORMATS[suffix](path, labels)
        assert content.y is not None
        assert (content.x.tolist(), content.y.tolist(), content.notes) == (X.tolist(), Y.tolist(), ())
    SAVE[suffix](path, np.roll(TABLE, 2, axis=1))
    inner = FORMATS[suffix](path, "2")
    assert inner.y is not None
    assert (inner.x.tolist(), inner.y.tolist()) == (np.roll(X, 1, axis=1).tolist(), Y.tolist())


def test_label_column_is_separated_from_the_features_of_the_test_set(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", train=TABLE, test=TABLE[:9])
    content = load(str(tmp_path / "a.npz"), labels="last")
    assert (content.train.width, len(content.test), content.classes) == (4, 9, 3)


def test_array_named_last_takes_precedence_over_the_last_column_as_labels(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=TABLE, last=Y[::-1])
    np.save(tmp_path / "x.npy", TABLE)
    np.save(tmp_path / "last.npy", Y[::-1])
    for content in (read_npz(tmp_path / "a.npz", "last"), read_npy(tmp_path / "x.npy", "last")):
        assert content.y is not None
        assert (content.x.shape, content.y.tolist()) == ((40, 5), Y[::-1].tolist())


def test_nonexistent_label_column_raises_usage_error(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=TABLE)
    np.savez(tmp_path / "pictures.npz", x=np.zeros((4, 8, 8)))
    for labels in ("0", "6"):
        with pytest.raises(UsageError, match=rf"--labels {labels}, because the features in .*a\.npz have 5 columns"):
            read_npz(tmp_path / "a.npz", labels)
    with pytest.raises(UsageError, match=r"--labels last, because .*pictures\.npz have shape \[4, 8, 8\]"):
        read_npz(tmp_path / "pictures.npz", "last")


@pytest.mark.parametrize("table", [TABLE[:, :4], abs(TABLE).round(), np.zeros((40, 5)), np.tile(Y[:, None], 64)])
def test_columns_that_do_not_look_like_classes_are_not_suggested_as_labels(tmp_path: Path, table: Any) -> None:
    """The cases are measurements, counts, zeros, and images whose last pixel has few distinct values."""
    np.save(tmp_path / "x.npy", table)
    assert read_npy(tmp_path / "x.npy").notes == ()
