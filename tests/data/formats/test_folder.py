"""Detection of a folder's format from its contents."""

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


def write_images(folder: Path) -> Path:
    for name in ("a", "b"):
        (folder / name).mkdir(parents=True)
        Image.new("L", (5, 5)).save(folder / name / "1.png")
    return folder


def test_folder_reader_detects_idx_cifar_and_image_folders(tmp_path: Path) -> None:
    assert read_folder(write_idx_folder(tmp_path / "idx")).x.shape == (30, 4, 4)
    assert read_folder(write_batch(tmp_path / "cifar")).x.shape == (1, 3, 32, 32)
    assert read_folder(write_images(tmp_path / "pictures")).x.shape == (2, 5, 5)


def test_folder_reader_finds_one_nested_dataset_but_rejects_several(tmp_path: Path) -> None:
    write_idx_folder(tmp_path / "MNIST" / "raw")
    assert read_folder(tmp_path).x.shape == (30, 4, 4)
    write_batch(tmp_path / "cifar-10-batches-bin")
    names = "cifar-10-batches-bin, MNIST/raw"
    with pytest.raises(
        UsageError, match=re.escape(f"{tmp_path} contains several datasets ({names}). Pass the path of one")
    ):
        read_folder(tmp_path)


def test_missing_idx_file_is_named_in_the_error(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    (tmp_path / "t10k-labels-idx1-ubyte.gz").unlink()
    with pytest.raises(UsageError, match=r"is missing t10k-labels-idx1-ubyte \(with or without \.gz\)\. Add the"):
        read_folder(tmp_path)


def test_folder_of_data_files_raises_and_asks_for_a_single_file(tmp_path: Path) -> None:
    for name in ("d.npy", "b.csv", "a.csv.gz", "c.npy", "README"):
        (tmp_path / name).write_bytes(b"")
    message = (
        f"{tmp_path} is a folder that contains a.csv.gz, b.csv, c.npy and 1 more. Pass the path of a single data file, "
        f"such as {tmp_path}/a.csv.gz."
    )
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        read_folder(tmp_path)


def test_empty_unsupported_or_missing_folder_raises_usage_error(tmp_path: Path) -> None:
    with pytest.raises(
        UsageError, match=r"is empty\. Pass a folder with IDX files .*, one subfolder of images per class"
    ):
        read_folder(tmp_path)
    (tmp_path / "a.doc").write_bytes(b"")
    with pytest.raises(UsageError, match=r"contains no supported data. Pass a folder with IDX files"):
        read_folder(tmp_path)
    with pytest.raises(UsageError, match="gone does not exist"):
        read_folder(tmp_path / "gone")
