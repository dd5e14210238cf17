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
def test_npz_round_trips_training_and_test_arrays(tmp_path: Path, save: Any, order: Any) -> None:
    save(tmp_path / "a.npz", x=np.asarray(X, order=order), y=Y[:, None], x_test=X[:2], y_test=Y[:2])
    content = read_npz(tmp_path / "a.npz")
    assert content.x.tolist() == X.tolist()
    assert content.y is not None
    assert content.y.tolist() == Y[:, None].tolist()
    assert content.x_test is not None
    assert content.x_test.tolist() == X[:2].tolist()
    assert content.y_test is not None
    assert content.y_test.tolist() == Y[:2].tolist()
    assert content.notes == ()


def test_array_larger_than_one_read_block_is_read_completely(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.data.formats.arrays.numpy_files._BLOCK", 25)
    np.savez(tmp_path / "a.npz", x=X)
    assert read_npz(tmp_path / "a.npz").x.tolist() == X.tolist()


@pytest.mark.parametrize("dtype", ["bool", "u1", "i1", "<u2", ">i2", "u4", "u8", "f2", ">f4", "f8", "longdouble"])
def test_every_real_dtype_is_preserved(tmp_path: Path, dtype: str) -> None:
    np.save(tmp_path / "a.npy", X.astype(dtype))
    np.savez(tmp_path / "a.npz", x=X.astype(dtype))
    for content in (read_npy(tmp_path / "a.npy"), read_npz(tmp_path / "a.npz")):
        assert content.x.dtype == np.dtype(dtype)
        assert content.x.tolist() == X.astype(dtype).tolist()


def test_unused_arrays_are_not_read(tmp_path: Path) -> None:
    """An object array or a corrupt array does not cause an error unless it is used."""
    path = tmp_path / "a.npz"
    np.savez(path, x=X, y=Y, names=np.array(["zero", None], dtype=object), other=np.arange(9999.0))
    path.write_bytes(path.read_bytes().replace(np.float64(9998).tobytes(), np.float64(-1).tobytes()))
    with np.load(path) as archive, pytest.raises(zipfile.BadZipFile):
        archive["other"]
    content = read_npz(path)
    assert content.x.tolist() == X.tolist()
    assert len(content.notes) == 1
    assert content.notes[0].startswith(f"Ignoring unused arrays in {path}: names, other. ")


def test_object_arrays_raise_data_error(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=X, y=np.array(["a", "b", "a", "b"], dtype=object))
    with pytest.raises(DataError, match=r"^Cannot read 'y' in .*a\.npz, because it contains objects, .* Save it"):
        read_npz(tmp_path / "a.npz")
    np.save(tmp_path / "a.npy", {"x": X})  # type: ignore[arg-type]
    with pytest.raises(DataError, match=r"a\.npy, because it contains objects, cells or records"):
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
def test_label_file_next_to_npy_is_found_by_name(tmp_path: Path, name: str, labels: str) -> None:
    np.save(tmp_path / f"{name}.npy", X)
    np.save(tmp_path / "strange.npy", Y)
    assert read_npy(tmp_path / f"{name}.npy").y is None
    np.save(tmp_path / f"{labels}.npy", Y)
    content = read_npy(tmp_path / f"{name}.npy")
    assert content.y is not None
    assert content.y.tolist() == Y.tolist()
    note = f"Using {labels}.npy as labels for {tmp_path / name}.npy."
    assert content.notes == (() if labels == f"{name}.labels" else (note,))


def test_test_set_file_is_ignored_when_its_label_file_is_missing(tmp_path: Path) -> None:
    path = tmp_path / "x_train.npy"
    for name, array in {"x_train": X, "y_train": Y, "labels": Y, "x_test": X[:2], "x_val": X[:3]}.items():
        np.save(tmp_path / f"{name}.npy", array)
    content = read_npy(path)
    assert content.x_test is None
    assert f"Ignoring x_test.npy next to {path}, because only one of the two has labels." in content.notes
    np.save(tmp_path / "y_test.npy", Y[:2])
    content = read_npy(path)
    assert content.x_test is not None
    assert content.x_test.tolist() == X[:2].tolist()
    assert content.y_test is not None
    assert content.y_test.tolist() == Y[:2].tolist()
    note = "y_train.npy as labels, x_test.npy as test features, y_test.npy as test labels"
    assert content.notes == (
        f"Using {note} for {path}.",
        f"Ignoring the validation set next to {path} (x_val.npy).",
    )
    unlabeled = read_npy(path, "none")
    assert unlabeled.y is unlabeled.y_test is None
    assert unlabeled.x_test is not None


def test_mismatched_or_ambiguous_label_files_require_the_labels_option(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    np.save(path, X)
    np.save(tmp_path / "y.npy", Y[:2])
    content = read_npy(path)
    assert content.y is None
    assert content.notes == (
        f"Ignoring y.npy next to {path}, because its shape [2] does not match the features of shape [4, 3].",
    )
    np.save(tmp_path / "mine.npy", Y)
    for name in ("mine", "mine.npy"):
        named = read_npy(path, name)
        assert named.y is not None
        assert named.y.tolist() == Y.tolist()
    with pytest.raises(
        UsageError, match=r"yours does not exist.* x\.npy \(found: mine\.npy, y\.npy\), or --labels none"
    ):
        read_npy(path, "yours")
    np.save(tmp_path / "labels.npy", Y)
    np.save(tmp_path / "targets.npy", Y)
    with pytest.raises(DataError, match=r"labels\.npy and targets\.npy could be the labels for x\.npy.* --labels"):
        read_npy(path)


@pytest.mark.parametrize("order", ["C", "F"])
def test_large_npy_is_memory_mapped_copy_on_write(tmp_path: Path, order: Any) -> None:
    np.save(tmp_path / "a.npy", np.asarray(X, order=order))
    content = read_npy(tmp_path / "a.npy", map_above_bytes=100)
    assert content.mapped
    assert content.x.tolist() == X.tolist()
    content.x[:] = 0
    assert np.array_equal(np.load(tmp_path / "a.npy"), X)
    assert not read_npy(tmp_path / "a.npy", map_above_bytes=10_000).mapped


def test_npy_and_npz_are_detected_by_content_not_by_suffix(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", X)
    (tmp_path / "a.npy").rename(tmp_path / "a.npz")
    np.savez(tmp_path / "b.npz", x=X, y=Y)
    (tmp_path / "b.npz").rename(tmp_path / "b.npy")
    assert read_npz(tmp_path / "a.npz").x.tolist() == X.tolist()
    content = read_npy(tmp_path / "b.npy")
    assert content.x.tolist() == X.tolist()
    assert content.y is not None


@pytest.mark.parametrize("suffix", [".npz", ".npy"])
@pytest.mark.parametrize("mapped", [False, True])
@pytest.mark.parametrize("fault", ["empty", "text", "truncated", "header"])
def test_corrupt_numpy_file_raises_data_error(tmp_path: Path, suffix: str, mapped: bool, fault: str) -> None:
    path = tmp_path / f"a{suffix}"
    if suffix == ".npz":
        np.savez(path, x=X, y=Y)
    else:
        np.save(path, X)
    intact = path.read_bytes()
    path.write_bytes({"empty": b"", "text": b"hello, world", "truncated": intact[:-20], "header": intact[:30]}[fault])
    with pytest.raises(
        DataError, match=f"^{re.escape(str(path))} is (corrupt|truncated|not a valid NumPy file).*again"
    ):
        read_npz(path) if suffix == ".npz" else read_npy(path, map_above_bytes=0 if mapped else 10_000)


def test_scipy_sparse_npz_raises_data_error(tmp_path: Path) -> None:
    scipy.sparse.save_npz(tmp_path / "a.npz", scipy.sparse.csr_matrix(X))
    with pytest.raises(DataError, match=r"a\.npz contains a SciPy sparse matrix.* Save it as a dense array"):
        read_npz(tmp_path / "a.npz")


def test_scalar_npy_raises_data_error(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", 3.0)
    np.save(tmp_path / "labels.npy", Y)
    with pytest.raises(DataError, match=r"a\.npy contains a single number\. Save features of shape \[n, features\]"):
        read_npy(tmp_path / "a.npy")


def test_npz_with_less_data_than_its_header_declares_is_reported_as_truncated(tmp_path: Path) -> None:
    """The declared array is huge, so allocating it first would give a misleading out-of-memory error."""
    path = tmp_path / "a.npz"
    with zipfile.ZipFile(path, "w") as archive, archive.open("x.npy", "w") as file:
        np.lib.format.write_array_header_1_0(file, {"shape": (10**9, 10**6), "fortran_order": False, "descr": "|u1"})
    with pytest.raises(DataError, match=r"is truncated: its header declares 1,000,000,000,000,000 bytes, .* 0\."):
        read_npz(path)


def test_allocation_failure_is_reported_as_out_of_memory_not_corruption(tmp_path: Path) -> None:
    path = tmp_path / "a.npz"
    path.touch()
    with (
        pytest.raises(UsageError, match=r"^Not enough memory to read .*a\.npz, which needs 0 B"),
        translate_read_errors(path),
    ):
        torch.empty(10**15)


@pytest.mark.parametrize("read", [read_npz, read_npy])
def test_missing_or_unreadable_file_raises_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read: Any
) -> None:
    """The permission error is simulated, because root can read any file."""
    with pytest.raises(UsageError, match=r"^File .*a\.npz does not exist\. Check the path\.$"):
        read(tmp_path / "a.npz")

    def deny_access(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "open", deny_access)
    with pytest.raises(UsageError, match=r"Cannot read .*a\.npz\. Check its permissions\.$"):
        read(tmp_path / "a.npz")
