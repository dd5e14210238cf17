"""MATLAB files of versions 4, 5 and 7.3."""

import re
import struct
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
import scipy.io
import scipy.sparse

from anabranch.data.downloads import read_coursera_digits
from anabranch.data.formats.arrays.matlab import read_mat
from anabranch.errors import DataError

X = np.arange(12, dtype=np.float64).reshape(4, 3)
Y = np.array([[2], [3], [2], [3]])


def save_7_3(path: Path, content: dict[str, Any]) -> None:
    """Save as MATLAB 7.3 does: axes reversed, sparse matrices as groups, and cells as references to characters."""
    with h5py.File(path, "w", userblock_size=512) as file:
        for name, value in content.items():
            if scipy.sparse.issparse(value):
                item = file.create_group(name)
                item.attrs["MATLAB_sparse"] = value.shape[0]
                item.update({"data": value.data, "ir": value.indices, "jc": value.indptr})
            elif value.dtype == object:
                texts = [
                    file.create_dataset(f"#refs#/{name}{number}", data=[[ord(each) for each in text]])
                    for number, text in enumerate(value.flat)
                ]
                item = file.create_dataset(name, value.T.shape, h5py.ref_dtype)
                item[...] = np.array([text.ref for text in texts], object).reshape(value.T.shape)
            else:
                item = file.create_dataset(name, data=value.T)
            item.attrs["MATLAB_class"] = np.bytes_("cell" if value.dtype == object else "double")
    with path.open("r+b") as file:
        file.write(b"MATLAB 7.3 MAT-file".ljust(124) + b"\x00\x02IM")


SAVE = {"4": lambda path, content: scipy.io.savemat(path, content, format="4"), "5": scipy.io.savemat, "7.3": save_7_3}
every_version = pytest.mark.parametrize("save", SAVE.values(), ids=SAVE)
since_5 = pytest.mark.parametrize("save", [SAVE["5"], SAVE["7.3"]], ids=["5", "7.3"])


@every_version
def test_features_and_labels_are_read_unchanged(tmp_path: Path, save: Any) -> None:
    save(tmp_path / "a.mat", {"X": X, "y": Y})
    loaded = read_mat(tmp_path / "a.mat")
    assert loaded.x.tolist() == X.tolist()
    assert loaded.y is not None
    assert loaded.y.tolist() == Y.tolist()
    assert loaded.x_test is None


@every_version
def test_examples_stored_in_columns_are_transposed(tmp_path: Path, save: Any) -> None:
    save(tmp_path / "a.mat", {"data": X.T, "label": Y.T})
    loaded = read_mat(tmp_path / "a.mat")
    assert loaded.x.tolist() == X.tolist()
    assert loaded.y is not None
    assert loaded.y.tolist() == Y.tolist()


@since_5
@pytest.mark.parametrize("labeled", [True, False])
def test_images_stacked_along_the_last_axis_are_moved_to_the_first(tmp_path: Path, save: Any, labeled: bool) -> None:
    images = np.random.default_rng(0).random((9, 3, 6, 6))
    labels = {"y": np.arange(9.0)[:, None]} if labeled else {}
    save(tmp_path / "grey.mat", {"X": images[:, 0].transpose(1, 2, 0)} | labels)
    save(tmp_path / "colours.mat", {"X": images.transpose(2, 3, 1, 0)} | labels)
    assert np.array_equal(read_mat(tmp_path / "grey.mat").x, images[:, 0])
    assert np.array_equal(read_mat(tmp_path / "colours.mat").x, images)


@every_version
def test_sparse_features_are_read_as_dense(tmp_path: Path, save: Any) -> None:
    save(tmp_path / "a.mat", {"X": scipy.sparse.csc_matrix(X), "y": Y.astype(float)})
    assert read_mat(tmp_path / "a.mat").x.tolist() == X.tolist()


@since_5
def test_cell_array_of_strings_is_read_as_labels(tmp_path: Path, save: Any) -> None:
    """MATLAB's fisheriris dataset stores its labels in this way."""
    save(tmp_path / "a.mat", {"meas": X, "species": np.array([["setosa"], ["virginica"], ["setosa"], ["a"]], object)})
    loaded = read_mat(tmp_path / "a.mat")
    assert loaded.y is not None
    assert loaded.y.reshape(-1).tolist() == ["setosa", "virginica", "setosa", "a"]


def test_column_major_emnist_images_are_transposed(tmp_path: Path) -> None:
    upright = np.random.default_rng(0).integers(0, 255, (3, 28, 28), dtype=np.uint8)
    part = {"images": upright.transpose(0, 2, 1).reshape(3, 784), "labels": Y[:3], "writers": Y[:3]}
    content = {"dataset": {"train": part, "test": part, "mapping": np.arange(6).reshape(3, 2)}}
    scipy.io.savemat(tmp_path / "a.mat", content)
    loaded = read_mat(tmp_path / "a.mat")
    assert loaded.images
    assert np.array_equal(loaded.x, upright)
    assert loaded.x_test is not None
    assert np.array_equal(loaded.x_test, upright)
    assert loaded.y is not None
    assert loaded.y.tolist() == Y[:3].tolist()
    assert loaded.notes[-1].endswith("stores EMNIST images in column-major order. They were transposed to be upright.")
    del content["dataset"]["mapping"]
    scipy.io.savemat(tmp_path / "b.mat", content)
    assert np.array_equal(read_mat(tmp_path / "b.mat").x, part["images"])


def test_unused_variables_are_not_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scipy.io.savemat(tmp_path / "a.mat", {"X": X, "y": Y, "huge": X, "info": {"data": X}})
    requested, load = [], scipy.io.loadmat
    monkeypatch.setattr(
        scipy.io, "loadmat", lambda *args, **kwargs: requested.append(kwargs["variable_names"]) or load(*args, **kwargs)
    )
    assert read_mat(tmp_path / "a.mat").notes[0].startswith(f"Ignoring unused arrays in {tmp_path / 'a.mat'}: huge. ")
    assert requested == [["X"], ["y"]]


def test_coursera_digits_reader_transposes_images_and_maps_label_10_to_digit_0(tmp_path: Path) -> None:
    upright = np.random.default_rng(0).random((3, 20, 20))
    by_columns = np.stack([image.reshape(-1, order="F") for image in upright])
    scipy.io.savemat(tmp_path / "a.mat", {"X": by_columns, "y": np.array([[10], [1], [9]])})
    loaded = read_coursera_digits(tmp_path / "a.mat")
    assert np.array_equal(loaded.x, upright)
    assert loaded.y is not None
    assert loaded.y.tolist() == [[0], [1], [9]]
    scipy.io.savemat(tmp_path / "a.mat", {"X": X, "y": [1, 2, 3, 4]})
    with pytest.raises(DataError, match="has 3 features and labels, but the Coursera digits have 400 features"):
        read_coursera_digits(tmp_path / "a.mat")


@pytest.mark.parametrize(
    "content", [b"", b"hello, world", None, b"MATLAB 7.3".ljust(512) + b"\x89HDF\r\n\x1a\n" + bytes(99)]
)
def test_corrupt_mat_file_raises_data_error(tmp_path: Path, content: bytes | None) -> None:
    path = tmp_path / "a.mat"
    scipy.io.savemat(path, {"X": X, "y": [1, 2, 3, 4]}, do_compression=True)
    path.write_bytes(path.read_bytes()[:-10] if content is None else content)
    with pytest.raises(DataError, match=rf"^{re.escape(str(path))} is corrupt \(.+\)\. Save or download it again\.$"):
        read_mat(path)


def opaque(name: str, kind: str) -> bytes:
    """Encode a MATLAB object, such as a string, as version 7 does: as a reference without a shape."""

    def part(number: int, data: bytes) -> bytes:
        return struct.pack("<II", number, len(data)) + data + bytes(-len(data) % 8)

    reference = (
        part(5, struct.pack("<ii", 6, 1)) + part(1, b"") + part(6, struct.pack("<6I", 0xDD000000, 2, 1, 1, 1, 1))
    )
    names = part(1, name.encode()) + part(1, b"MCOS") + part(1, kind.encode())
    flags = part(6, struct.pack("<II", 17, 0))
    return part(14, flags + names + part(14, part(6, struct.pack("<II", 13, 0)) + reference))


def save_7_with(path: Path, content: dict[str, Any], name: str, kind: str) -> None:
    scipy.io.savemat(path, content)
    path.write_bytes(path.read_bytes() + opaque(name, kind))


def save_7_3_with(path: Path, content: dict[str, Any], name: str, kind: str) -> None:
    save_7_3(path, content)
    with h5py.File(path, "r+") as file:
        item = file.create_dataset(name, data=np.array([[0xDD000000, 2, 1, 1, 1, 1]], np.uint32))
        item.attrs.update({"MATLAB_class": np.bytes_(kind), "MATLAB_object_decode": np.int32(3)})


@pytest.mark.parametrize("save", [save_7_with, save_7_3_with])
def test_unreadable_matlab_objects_are_reported_with_a_conversion_hint(tmp_path: Path, save: Any) -> None:
    path = tmp_path / "a.mat"
    save(path, {"X": X, "Y": Y}, "note", "string")
    loaded = read_mat(path)
    assert loaded.y is not None
    assert (loaded.x.tolist(), loaded.y.tolist()) == (X.tolist(), Y.tolist())
    assert loaded.notes == (
        f"Array 'note' in {path} is a MATLAB string, which only MATLAB can read. Save cellstr(note) instead.",
    )
    save(path, {"X": X}, "Y", "categorical")
    assert read_mat(path).y is None
    with pytest.raises(DataError, match=r"categorical, which only MATLAB can read\. Save double\(Y\) instead\.$"):
        read_mat(path, "Y")


@since_5
def test_empty_arrays_are_ignored(tmp_path: Path, save: Any) -> None:
    save(tmp_path / "a.mat", {"X": X, "Y": Y, "XTest": np.empty((0, 0))})
    if save is save_7_3:
        with h5py.File(tmp_path / "a.mat", "r+") as file:
            del file["XTest"]
            file["XTest"] = np.zeros(2, np.uint64)  # its shape
            file["XTest"].attrs["MATLAB_empty"] = np.uint8(1)
    loaded = read_mat(tmp_path / "a.mat")
    assert (loaded.x_test, loaded.notes) == (None, ())


@since_5
def test_char_matrix_is_read_as_string_labels(tmp_path: Path, save: Any) -> None:
    words = ["cat", "dog", "cow", "dog"]
    letters = np.array([list(map(ord, word)) for word in words], np.uint16)
    save(tmp_path / "a.mat", {"X": X, "Y": letters if save is save_7_3 else np.array(words)})
    if save is save_7_3:
        with h5py.File(tmp_path / "a.mat", "r+") as file:
            file["Y"].attrs["MATLAB_class"] = np.bytes_("char")
    loaded = read_mat(tmp_path / "a.mat")
    assert loaded.y is not None
    assert loaded.y.tolist() == words


def test_numeric_cell_array_in_version_7_3_raises_data_error(tmp_path: Path) -> None:
    """The numbers must not be decoded as characters."""
    save_7_3(tmp_path / "a.mat", {"X": X, "y": np.array([["a"], ["b"], ["a"], ["b"]], object)})
    with h5py.File(tmp_path / "a.mat", "r+") as file:
        for cell in file["#refs#"].values():
            cell.attrs["MATLAB_class"] = np.bytes_("uint8")
    with pytest.raises(DataError, match=r"^Cannot read 'y' in .*a\.mat, because it contains objects, cells or records"):
        read_mat(tmp_path / "a.mat")


def test_cell_array_of_mixed_types_raises_data_error(tmp_path: Path) -> None:
    cells = np.empty((4, 1), object)
    cells[:, 0] = ["a", 1.0, X, "b"]
    scipy.io.savemat(tmp_path / "a.mat", {"X": X, "y": cells})
    with pytest.raises(DataError, match=r"^Cannot read 'y' in .*a\.mat, because it contains objects, cells or records"):
        read_mat(tmp_path / "a.mat")
