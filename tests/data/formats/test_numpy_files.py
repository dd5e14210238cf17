import re
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import scipy.sparse
import torch

from anabranch.data.formats.arrays.numpy_files import read_npy, read_npz
from anabranch.data.formats.arrays.stored import translate_read_errors
from anabranch.errors import DataError, UsageError

X = np.arange(12, dtype=np.float64).reshape(4, 3)
Y = np.array([0, 1, 2, 1])


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
@pytest.mark.parametrize("order", ["C", "F"])
def test_npz(tmp_path: Path, save: Any, order: Any) -> None:
    save(tmp_path / "a.npz", x=np.asarray(X, order=order), y=Y[:, None], x_test=X[:2], y_test=Y[:2])
    found = read_npz(tmp_path / "a.npz")
    assert found.x.tolist() == X.tolist()
    assert found.y is not None
    assert found.y.tolist() == Y[:, None].tolist()
    assert found.x_test is not None
    assert found.x_test.tolist() == X[:2].tolist()
    assert found.y_test is not None
    assert found.y_test.tolist() == Y[:2].tolist()
    assert found.notes == ()


def test_values_of_several_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.data.formats.arrays.numpy_files._BLOCK", 25)
    np.savez(tmp_path / "a.npz", x=X)
    assert read_npz(tmp_path / "a.npz").x.tolist() == X.tolist()


@pytest.mark.parametrize("dtype", ["bool", "u1", "i1", "<u2", ">i2", "u4", "u8", "f2", ">f4", "f8", "longdouble"])
def test_every_real_type(tmp_path: Path, dtype: str) -> None:
    np.save(tmp_path / "a.npy", X.astype(dtype))
    np.savez(tmp_path / "a.npz", x=X.astype(dtype))
    for found in (read_npy(tmp_path / "a.npy"), read_npz(tmp_path / "a.npz")):
        assert found.x.dtype == np.dtype(dtype)
        assert found.x.tolist() == X.astype(dtype).tolist()


def test_only_what_is_used_is_read(tmp_path: Path) -> None:
    """Objects beside the data do no harm, nor does a damaged array that nobody wants."""
    path = tmp_path / "a.npz"
    np.savez(path, x=X, y=Y, names=np.array(["zero", None], dtype=object), other=np.arange(9999.0))
    path.write_bytes(path.read_bytes().replace(np.float64(9998).tobytes(), np.float64(-1).tobytes()))
    with np.load(path) as archive, pytest.raises(zipfile.BadZipFile):
        archive["other"]
    found = read_npz(path)
    assert found.x.tolist() == X.tolist()
    assert len(found.notes) == 1
    assert found.notes[0].startswith(f"not used of {path}: names, other. ")


def test_labels_of_objects_are_refused(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=X, y=np.array(["a", "b", "a", "b"], dtype=object))
    with pytest.raises(DataError, match=r"^'y' of .*a\.npz holds objects, cells or records, which are not read: save"):
        read_npz(tmp_path / "a.npz")
    np.save(tmp_path / "a.npy", {"x": X})  # type: ignore[arg-type]
    with pytest.raises(DataError, match=r"a\.npy holds objects, cells or records"):
        read_npy(tmp_path / "a.npy")


@pytest.mark.parametrize(
    ("name", "labels"),
    [
        ("x_train", "y_train"),
        ("X_train", "Y_train"),
        ("train_images", "train_labels"),
        ("mnist_x_train", "mnist_y_train"),
        ("data", "data.labels"),
        ("digits-2020", "digits-2020_labels"),
        ("data", "labels"),
        ("anything", "labels"),
        ("x_test", "y_test"),
    ],
)
def test_labels_beside_features(tmp_path: Path, name: str, labels: str) -> None:
    np.save(tmp_path / f"{name}.npy", X)
    np.save(tmp_path / "strange.npy", Y)
    assert read_npy(tmp_path / f"{name}.npy").y is None
    np.save(tmp_path / f"{labels}.npy", Y)
    found = read_npy(tmp_path / f"{name}.npy")
    assert found.y is not None
    assert found.y.tolist() == Y.tolist()
    told = f"used beside {tmp_path / name}.npy: {labels}.npy as its labels."
    assert found.notes == (() if labels == f"{name}.labels" else (told,))


def test_the_test_part_beside_the_training_part(tmp_path: Path) -> None:
    path = tmp_path / "x_train.npy"
    for name, array in {"x_train": X, "y_train": Y, "labels": Y, "x_test": X[:2], "x_val": X[:3]}.items():
        np.save(tmp_path / f"{name}.npy", array)
    found = read_npy(path)
    assert found.x_test is None
    assert f"not used beside {path}: x_test.npy, since only one of the two has labels." in found.notes
    np.save(tmp_path / "y_test.npy", Y[:2])
    found = read_npy(path)
    assert found.x_test is not None
    assert found.x_test.tolist() == X[:2].tolist()
    assert found.y_test is not None
    assert found.y_test.tolist() == Y[:2].tolist()
    told = "y_train.npy as its labels, x_test.npy as its test part, y_test.npy as the labels of that"
    assert found.notes == (
        f"used beside {path}: {told}.",
        f"not used beside {path}: x_val.npy, a validation part.",
    )
    unlabelled = read_npy(path, "none")
    assert unlabelled.y is unlabelled.y_test is None
    assert unlabelled.x_test is not None


def test_labels_that_the_user_names_or_that_do_not_fit(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    np.save(path, X)
    np.save(tmp_path / "y.npy", Y[:2])
    found = read_npy(path)
    assert found.y is None
    assert found.notes == (f"not used beside {path}: y.npy, of shape [2] for features of shape [4, 3].",)
    np.save(tmp_path / "mine.npy", Y)
    for name in ("mine", "mine.npy"):
        named = read_npy(path, name)
        assert named.y is not None
        assert named.y.tolist() == Y.tolist()
    with pytest.raises(UsageError, match=r"for --labels: name the file beside x\.npy .*\(mine\.npy, y\.npy\), or none"):
        read_npy(path, "yours")
    np.save(tmp_path / "labels.npy", Y)
    np.save(tmp_path / "targets.npy", Y)
    with pytest.raises(DataError, match=r"labels\.npy and targets\.npy have labels for x\.npy: say which by --labels"):
        read_npy(path)


@pytest.mark.parametrize("order", ["C", "F"])
def test_large_npy_is_mapped_and_writes_do_not_reach_it(tmp_path: Path, order: Any) -> None:
    np.save(tmp_path / "a.npy", np.asarray(X, order=order))
    found = read_npy(tmp_path / "a.npy", map_above_bytes=100)
    assert found.mapped
    assert found.x.tolist() == X.tolist()
    found.x[:] = 0
    assert np.array_equal(np.load(tmp_path / "a.npy"), X)
    assert not read_npy(tmp_path / "a.npy", map_above_bytes=10_000).mapped


def test_renamed_files_are_read_by_their_content(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", X)
    (tmp_path / "a.npy").rename(tmp_path / "a.npz")
    np.savez(tmp_path / "b.npz", x=X, y=Y)
    (tmp_path / "b.npz").rename(tmp_path / "b.npy")
    assert read_npz(tmp_path / "a.npz").x.tolist() == X.tolist()
    found = read_npy(tmp_path / "b.npy")
    assert found.x.tolist() == X.tolist()
    assert found.y is not None


@pytest.mark.parametrize("suffix", [".npz", ".npy"])
@pytest.mark.parametrize("mapped", [False, True])
@pytest.mark.parametrize("fault", ["empty", "text", "truncated", "header"])
def test_damaged_files(tmp_path: Path, suffix: str, mapped: bool, fault: str) -> None:
    path = tmp_path / f"a{suffix}"
    if suffix == ".npz":
        np.savez(path, x=X, y=Y)
    else:
        np.save(path, X)
    whole = path.read_bytes()
    path.write_bytes({"empty": b"", "text": b"hello, world", "truncated": whole[:-20], "header": whole[:30]}[fault])
    with pytest.raises(DataError, match=f"^{re.escape(str(path))} is (damaged|no NumPy file).*again"):
        read_npz(path) if suffix == ".npz" else read_npy(path, map_above_bytes=0 if mapped else 10_000)


def test_sparse_matrices_of_scipy(tmp_path: Path) -> None:
    scipy.sparse.save_npz(tmp_path / "a.npz", scipy.sparse.csr_matrix(X))
    with pytest.raises(DataError, match=r"a\.npz holds a sparse matrix of SciPy: save it in full"):
        read_npz(tmp_path / "a.npz")


def test_a_single_number(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", 3.0)
    np.save(tmp_path / "labels.npy", Y)
    with pytest.raises(DataError, match=r"a\.npy holds a single number: features must be \[n, features\]"):
        read_npy(tmp_path / "a.npy")


def test_a_header_that_promises_more_than_there_is(tmp_path: Path) -> None:
    """More than any machine has, too: that is damage, and no want of memory."""
    path = tmp_path / "a.npz"
    with zipfile.ZipFile(path, "w") as archive, archive.open("x.npy", "w") as file:
        np.lib.format.write_array_header_1_0(file, {"shape": (10**9, 10**6), "fortran_order": False, "descr": "|u1"})
    with pytest.raises(DataError, match=r"is damaged: its header promises 1,000,000,000,000,000 bytes, .* 0;"):
        read_npz(path)


def test_too_little_memory_is_no_damage(tmp_path: Path) -> None:
    path = tmp_path / "a.npz"
    path.touch()
    with (
        pytest.raises(UsageError, match=r"^there is not enough memory to read .*a\.npz, which takes 1 MB"),
        translate_read_errors(path),
    ):
        torch.empty(10**15)


@pytest.mark.parametrize("read", [read_npz, read_npy])
def test_files_that_may_not_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read: Any) -> None:
    """The system's own error, for root may read everything."""
    with pytest.raises(UsageError, match=r"^there is no file .*a\.npz: check the path\.$"):
        read(tmp_path / "a.npz")

    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "open", refuse)
    with pytest.raises(UsageError, match=r"a\.npz cannot be read: check its permissions\.$"):
        read(tmp_path / "a.npz")
