"""Labels and test sets in separate (sidecar) files next to a file that contains only features."""

from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pandas as pd
import pytest
import scipy.io
import torch

from anabranch.data.formats.catalogue import FORMATS
from anabranch.errors import DataError

X = np.random.default_rng(0).integers(0, 17, (40, 5, 6)).astype(np.uint8)
Y = np.arange(40) % 4


def save_hdf5(path: Path, array: Any) -> None:
    with h5py.File(path, "w") as file:
        file["array"] = array


SAVE: dict[str, Any] = {
    ".npz": np.savez,
    ".mat": lambda path, array: scipy.io.savemat(path, {"array": array}),
    ".h5": save_hdf5,
    ".pt": lambda path, array: torch.save({"array": torch.from_numpy(array)}, path),
}


@pytest.mark.parametrize("suffix", SAVE)
def test_labels_and_test_set_are_found_next_to_an_array_file(tmp_path: Path, suffix: str) -> None:
    """Kuzushiji-MNIST is distributed in this layout."""
    for name, array in {"train-imgs": X, "train-labels": Y, "test-imgs": X[:8], "test-labels": Y[:8]}.items():
        SAVE[suffix](tmp_path / f"k49-{name}{suffix}", array)
    path = tmp_path / f"k49-train-imgs{suffix}"
    content = FORMATS[suffix](path)
    assert content.y is not None
    assert content.x_test is not None
    assert (content.x.tolist(), content.y.reshape(-1).tolist()) == (X.tolist(), Y.tolist())
    assert content.x_test.tolist() == X[:8].tolist()
    assert content.notes[0].startswith(f"Using k49-train-labels{suffix} as labels, k49-test-imgs")
    assert content.notes[0].endswith(f" for {path}.")


@pytest.mark.parametrize(
    ("suffix", "with_index"),
    [(".csv", False), (".csv", True), (".txt", False), (".parquet", False), (".parquet", True)],
)
def test_label_file_next_to_a_table_takes_precedence_over_its_last_column(
    tmp_path: Path, suffix: str, with_index: bool
) -> None:
    """The last feature column also looks like classes. The tables are saved with and without a pandas index."""
    x, y = pd.DataFrame(X.reshape(40, 30)).add_prefix("f"), pd.DataFrame({"0": np.array(["a", "b"])[Y % 2]})
    order = np.random.default_rng(1).permutation(40)
    for name, table in {"X_train": x, "y_train": y, "labels": y[:9]}.items():
        save_table(tmp_path / f"{name}{suffix}", table.set_index(order[: len(table)]), with_index)
    path = tmp_path / f"X_train{suffix}"
    for labels in (None, f"y_train{suffix}"):
        content = FORMATS[suffix](path, labels)
        assert content.y is not None
        assert (content.x.tolist(), content.y.tolist()) == (x.to_numpy().tolist(), y["0"].tolist())
        reported = f"Using y_train{suffix} as the labels for {path}." in content.notes
        assert reported == (labels is None)
    from_column = FORMATS[suffix](path, "last")
    assert from_column.y.tolist() == x["f29"].tolist()
    assert from_column.columns[-1] == "f28" if from_column.columns else from_column.x.shape == (40, 29)


def save_table(path: Path, table: pd.DataFrame, with_index: bool) -> None:
    if path.suffix == ".parquet":
        (table.reset_index() if with_index else table).to_parquet(path, index=False)
    else:
        table.to_csv(path, sep="," if path.suffix == ".csv" else " ", index=with_index, header=with_index)


def test_table_with_a_label_column_ignores_a_separate_label_file(tmp_path: Path) -> None:
    x = pd.DataFrame(X.reshape(40, 30)).add_prefix("f")
    x.assign(species=Y).to_csv(tmp_path / "data.csv", index=False)
    pd.DataFrame({"f": Y[::-1]}).to_csv(tmp_path / "labels.csv", index=False)
    content = FORMATS[".csv"](tmp_path / "data.csv")
    assert (content.label_column, content.notes) == ("species", ())


def test_label_file_with_several_columns_is_not_used(tmp_path: Path) -> None:
    """Only the user can know which of the columns holds the labels."""
    x = pd.DataFrame(X.reshape(40, 30)).add_prefix("pixel")
    x.to_csv(tmp_path / "train.csv", index=False)
    pd.DataFrame({"a": Y, "b": Y}).to_csv(tmp_path / "train_labels.csv", index=False)
    content = FORMATS[".csv"](tmp_path / "train.csv")
    assert content.y is None
    assert content.notes[-1] == (
        f"Not using train_labels.csv as the labels for {tmp_path / 'train.csv'}, because it has several columns."
    )
    with pytest.raises(DataError, match=r"train_labels\.csv has several columns\. Keep only the column"):
        FORMATS[".csv"](tmp_path / "train.csv", "train_labels.csv")


def test_label_file_with_different_row_order_raises_data_error(tmp_path: Path) -> None:
    x = pd.DataFrame(X.reshape(40, 30)).add_prefix("f")
    x.to_csv(tmp_path / "X.csv")
    pd.DataFrame({"kind": Y})[::-1].to_csv(tmp_path / "y.csv")
    with pytest.raises(DataError, match=r"row IDs in .*y\.csv differ from those in .*X\.csv\. Sort both"):
        FORMATS[".csv"](tmp_path / "X.csv")
