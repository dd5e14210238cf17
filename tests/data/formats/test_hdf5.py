import sys
from pathlib import Path

import h5py
import numpy as np
import pytest

from anabranch.data.formats.arrays.matlab import read_hdf5, read_mat
from anabranch.errors import DataError, UsageError

X = np.arange(12, dtype=np.float32).reshape(4, 3)
Y = np.array([0, 1, 2, 1])


def test_groups_are_parts_of_names(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "usps.h5", "w") as file:
        file.update({"train/data": X, "train/target": Y, "test/data": X[:2], "test/target": Y[:2]})
    found = read_hdf5(tmp_path / "usps.h5")
    assert found.x.tolist() == X.tolist()
    for array, expected in ((found.y, Y), (found.x_test, X[:2]), (found.y_test, Y[:2])):
        assert array is not None
        assert array.tolist() == expected.tolist()


@pytest.mark.parametrize("chunks", [None, (3, 2)])
def test_values_of_several_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chunks: tuple[int, int] | None
) -> None:
    monkeypatch.setattr("anabranch.data.formats.arrays.matlab._BLOCK", 24)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=X, chunks=chunks)
        file["labels"] = ["a", "b", "ä", "b"]
    found = read_hdf5(tmp_path / "a.h5")
    assert found.x.tolist() == X.tolist()
    assert found.y is not None
    assert found.y.dtype.kind == "U"
    assert found.y.tolist() == ["a", "b", "ä", "b"]


def test_pictures_of_keras(tmp_path: Path) -> None:
    """Channels last, and names as in the files of Andrew Ng's course."""
    pictures = np.random.default_rng(0).integers(0, 255, (4, 8, 8, 3), dtype=np.uint8)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.update({"train_set_x": pictures, "train_set_y": Y, "list_classes": np.array([b"non-cat", b"cat"])})
    found = read_hdf5(tmp_path / "a.h5")
    assert np.array_equal(found.x, pictures.transpose(0, 3, 1, 2))
    assert found.notes[0].startswith(f"not used of {tmp_path / 'a.h5'}: list_classes. ")


def test_a_mat_file_that_python_wrote(tmp_path: Path) -> None:
    """Without MATLAB's marks no axes are turned back."""
    with h5py.File(tmp_path / "a.mat", "w") as file:
        file.update({"x": X, "y": Y})
    assert read_mat(tmp_path / "a.mat").x.tolist() == X.tolist()


def test_weights_are_no_data(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.weights.h5", "w") as file:
        file.update({"layers/dense/vars/0": np.eye(4, 3), "layers/dense/vars/1": np.zeros(3)})
    with pytest.raises(
        DataError, match=r"no features under a usual name \(it has layers/dense/vars/0 \[4, 3\], layers/"
    ):
        read_hdf5(tmp_path / "a.weights.h5")


def test_without_h5py(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "h5py", None)
    with pytest.raises(UsageError, match=r"^h5py is missing, which reads .*a\.h5: pip install 'anabranch\[hdf5\]'$"):
        read_hdf5(tmp_path / "a.h5")


def test_damaged_files(tmp_path: Path) -> None:
    path = tmp_path / "a.h5"
    with h5py.File(path, "w") as file:
        file["x"] = np.zeros((1000, 3))
    path.write_bytes(path.read_bytes()[:-1000])
    with pytest.raises(DataError, match=r"a\.h5 is damaged \(.*\): save or fetch it again\.$"):
        read_hdf5(path)
    with pytest.raises(UsageError, match=r"^there is no file .*b\.h5: check the path"):
        read_hdf5(tmp_path / "b.h5")
