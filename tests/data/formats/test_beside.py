"""Labels and a test part in files of their own, beside a file with features alone."""

from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pandas as pd
import pytest
import scipy.io
import torch

from anabranch.data import load
from anabranch.data.formats.catalogue import FORMATS
from anabranch.errors import DataError

X = np.random.default_rng(0).integers(0, 17, (40, 5, 6)).astype(np.uint8)
Y = np.arange(40) % 4


def hdf5(path: Path, array: Any) -> None:
    with h5py.File(path, "w") as file:
        file["array"] = array


SAVE: dict[str, Any] = {
    ".npz": np.savez,
    ".mat": lambda path, array: scipy.io.savemat(path, {"array": array}),
    ".h5": hdf5,
    ".pt": lambda path, array: torch.save({"array": torch.from_numpy(array)}, path),
}


@pytest.mark.parametrize("suffix", SAVE)
def test_beside_a_file_of_one_array(tmp_path: Path, suffix: str) -> None:
    """As Kuzushiji-MNIST comes."""
    for name, array in {"train-imgs": X, "train-labels": Y, "test-imgs": X[:8], "test-labels": Y[:8]}.items():
        SAVE[suffix](tmp_path / f"k49-{name}{suffix}", array)
    path = tmp_path / f"k49-train-imgs{suffix}"
    found = FORMATS[suffix](path)
    assert found.y is not None
    assert found.x_test is not None
    assert (found.x.tolist(), found.y.reshape(-1).tolist()) == (X.tolist(), Y.tolist())
    assert found.x_test.tolist() == X[:8].tolist()
    assert found.notes[0].startswith(f"used beside {path}: k49-train-labels{suffix} as its labels, k49-test-imgs")


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_earlier_runs_go_on_without(tmp_path: Path) -> None:
    np.savez(tmp_path / "x_train.npz", X)
    np.savez(tmp_path / "y_train.npz", Y)
    path = str(tmp_path / "x_train.npz")
    assert (load(path).classes, load(path, rules=3).classes) == (4, 0)


@pytest.mark.parametrize(
    ("suffix", "numbered"), [(".csv", False), (".csv", True), (".txt", False), (".parquet", False), (".parquet", True)]
)
def test_beside_a_table(tmp_path: Path, suffix: str, numbered: bool) -> None:
    """Its last column looks like classes, too; with the numbers of the rows that pandas writes, or without."""
    x, y = pd.DataFrame(X.reshape(40, 30)).add_prefix("f"), pd.DataFrame({"0": np.array(["a", "b"])[Y % 2]})
    order = np.random.default_rng(1).permutation(40)
    for name, table in {"X_train": x, "y_train": y, "labels": y[:9]}.items():
        save_table(tmp_path / f"{name}{suffix}", table.set_index(order[: len(table)]), numbered)
    path = tmp_path / f"X_train{suffix}"
    for labels in (None, f"y_train{suffix}"):
        found = FORMATS[suffix](path, labels)
        assert found.y is not None
        assert (found.x.tolist(), found.y.tolist()) == (x.to_numpy().tolist(), y["0"].tolist())
        told = f"used beside {path}: y_train{suffix} as its labels." in found.notes
        assert told == (labels is None)
    own = FORMATS[suffix](path, "last")
    assert (own.x.shape, own.y is not None) == ((40, 29), True)


def save_table(path: Path, table: pd.DataFrame, numbered: bool) -> None:
    if path.suffix == ".parquet":
        (table.reset_index() if numbered else table).to_parquet(path, index=False)
    else:
        table.to_csv(path, sep="," if path.suffix == ".csv" else " ", index=numbered, header=numbered)


def test_a_table_with_labels_of_its_own(tmp_path: Path) -> None:
    x = pd.DataFrame(X.reshape(40, 30)).add_prefix("f")
    x.assign(species=Y).to_csv(tmp_path / "data.csv", index=False)
    pd.DataFrame({"f": Y[::-1]}).to_csv(tmp_path / "labels.csv", index=False)
    found = FORMATS[".csv"](tmp_path / "data.csv")
    assert (found.label_column, found.notes) == ("species", ())


def test_a_file_of_several_columns(tmp_path: Path) -> None:
    """That may say more than the labels: only a person knows."""
    x = pd.DataFrame(X.reshape(40, 30)).add_prefix("pixel")
    x.to_csv(tmp_path / "train.csv", index=False)
    pd.DataFrame({"a": Y, "b": Y}).to_csv(tmp_path / "train_labels.csv", index=False)
    found = FORMATS[".csv"](tmp_path / "train.csv")
    assert found.y is None
    assert found.notes[-1].endswith("train.csv: train_labels.csv, which has several columns.")
    with pytest.raises(DataError, match=r"train_labels\.csv has several columns: leave that of the labels"):
        FORMATS[".csv"](tmp_path / "train.csv", "train_labels.csv")


def test_rows_in_another_order_are_refused(tmp_path: Path) -> None:
    x = pd.DataFrame(X.reshape(40, 30)).add_prefix("f")
    x.to_csv(tmp_path / "X.csv")
    pd.DataFrame({"kind": Y})[::-1].to_csv(tmp_path / "y.csv")
    with pytest.raises(DataError, match=r"y\.csv numbers its rows otherwise than .*X\.csv: bring both into one order"):
        FORMATS[".csv"](tmp_path / "X.csv")
