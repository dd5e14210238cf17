import sys
from pathlib import Path

import h5py
import numpy as np
import pytest

from anabranch.data.formats.arrays.matlab import read_hdf5, read_mat
from anabranch.errors import DataError, UsageError

X = np.arange(12, dtype=np.float32).reshape(4, 3)
Y = np.array([0, 1, 2, 1])


def test_train_and_test_groups_are_read_as_training_and_test_sets(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "usps.h5", "w") as file:
        file.update({"train/data": X, "train/target": Y, "test/data": X[:2], "test/target": Y[:2]})
    content = read_hdf5(tmp_path / "usps.h5")
    assert content.x.tolist() == X.tolist()
    for array, expected in ((content.y, Y), (content.x_test, X[:2]), (content.y_test, Y[:2])):
        assert array is not None
        assert array.tolist() == expected.tolist()


@pytest.mark.parametrize("chunks", [None, (3, 2)])
def test_datasets_larger_than_one_read_block_are_read_completely(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chunks: tuple[int, int] | None
) -> None:
    monkeypatch.setattr("anabranch.data.formats.arrays.matlab._BLOCK", 24)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=X, chunks=chunks)
        file["labels"] = ["a", "b", "ä", "b"]
    content = read_hdf5(tmp_path / "a.h5")
    assert content.x.tolist() == X.tolist()
    assert content.y is not None
    assert content.y.dtype.kind == "U"
    assert content.y.tolist() == ["a", "b", "ä", "b"]


def test_channels_last_images_are_converted_to_channels_first(tmp_path: Path) -> None:
    """The array names are those used in Andrew Ng's course."""
    images = np.random.default_rng(0).integers(0, 255, (4, 8, 8, 3), dtype=np.uint8)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.update({"train_set_x": images, "train_set_y": Y, "list_classes": np.array([b"non-cat", b"cat"])})
    content = read_hdf5(tmp_path / "a.h5")
    assert np.array_equal(content.x, images.transpose(0, 3, 1, 2))
    assert content.notes[0].startswith(f"Ignoring unused arrays in {tmp_path / 'a.h5'}: list_classes. ")


def test_hdf5_mat_file_without_matlab_attributes_is_not_transposed(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.mat", "w") as file:
        file.update({"x": X, "y": Y})
    assert read_mat(tmp_path / "a.mat").x.tolist() == X.tolist()


def test_model_weights_file_raises_data_error(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.weights.h5", "w") as file:
        file.update({"layers/dense/vars/0": np.eye(4, 3), "layers/dense/vars/1": np.zeros(3)})
    with pytest.raises(
        DataError, match=r"Cannot identify the features .* \(found layers/dense/vars/0 \[4, 3\], layers/"
    ):
        read_hdf5(tmp_path / "a.weights.h5")


def test_missing_h5py_raises_with_install_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "h5py", None)
    with pytest.raises(UsageError, match=r"^Reading .*a\.h5 requires h5py\. .* pip install h5py$"):
        read_hdf5(tmp_path / "a.h5")


def test_truncated_or_missing_hdf5_file_raises(tmp_path: Path) -> None:
    path = tmp_path / "a.h5"
    with h5py.File(path, "w") as file:
        file["x"] = np.zeros((1000, 3))
    path.write_bytes(path.read_bytes()[:-1000])
    with pytest.raises(DataError, match=r"a\.h5 is corrupt \(.*\)\. Save or download it again\.$"):
        read_hdf5(path)
    with pytest.raises(UsageError, match=r"^File .*b\.h5 does not exist\. Check the path"):
        read_hdf5(tmp_path / "b.h5")
