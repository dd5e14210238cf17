"""What lies in a folder decides how it is read."""

import re
from pathlib import Path

import pytest
from data_helpers import write_idx_folder
from PIL import Image

from anabranch.data.formats.images.folder import read_folder
from anabranch.errors import UsageError


def write_batch(folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "data_batch_1.bin").write_bytes(bytes(3073))
    return folder


def write_pictures(folder: Path) -> Path:
    for name in ("a", "b"):
        (folder / name).mkdir(parents=True)
        Image.new("L", (5, 5)).save(folder / name / "1.png")
    return folder


def test_each_kind(tmp_path: Path) -> None:
    assert read_folder(write_idx_folder(tmp_path / "idx")).x.shape == (30, 4, 4)
    assert read_folder(write_batch(tmp_path / "cifar")).x.shape == (1, 3, 32, 32)
    assert read_folder(write_pictures(tmp_path / "pictures")).x.shape == (2, 5, 5)


def test_data_sets_below(tmp_path: Path) -> None:
    write_idx_folder(tmp_path / "MNIST" / "raw")
    assert read_folder(tmp_path).x.shape == (30, 4, 4)
    write_batch(tmp_path / "cifar-10-batches-bin")
    names = "cifar-10-batches-bin, MNIST/raw"
    with pytest.raises(
        UsageError, match=re.escape(f"{tmp_path} has several data sets ({names}): give the path of one")
    ):
        read_folder(tmp_path)


def test_one_of_the_four_files_is_missing(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    (tmp_path / "t10k-labels-idx1-ubyte.gz").unlink()
    with pytest.raises(UsageError, match=r"has no t10k-labels-idx1-ubyte \(with or without \.gz\): put the missing"):
        read_folder(tmp_path)


def test_files_that_are_given_by_themselves(tmp_path: Path) -> None:
    for name in ("d.npy", "b.csv", "a.csv.gz", "c.npy", "README"):
        (tmp_path / name).write_bytes(b"")
    sentence = (
        f"{tmp_path} is a folder with a.csv.gz, b.csv, c.npy and 1 more: give the path of the file to learn from, "
        f"such as {tmp_path}/a.csv.gz."
    )
    with pytest.raises(UsageError, match=f"^{re.escape(sentence)}$"):
        read_folder(tmp_path)


def test_nothing_to_read(tmp_path: Path) -> None:
    with pytest.raises(
        UsageError, match=r"is empty: give one with IDX files .*, a subfolder of pictures for each class"
    ):
        read_folder(tmp_path)
    (tmp_path / "a.doc").write_bytes(b"")
    with pytest.raises(UsageError, match="has nothing that can be learned from: give one with IDX files"):
        read_folder(tmp_path)
    with pytest.raises(UsageError, match="there is no folder"):
        read_folder(tmp_path / "gone")
