"""Discovery of IDX files under the names that datasets, browsers and users give them."""

import gzip
import re
from pathlib import Path

import numpy as np
import pytest
from data_helpers import digits_like, idx_bytes, write_idx_folder
from idx_checks import check_digits

from anabranch.data.formats.images.idx import read_idx_file, read_idx_folder
from anabranch.errors import UsageError


def rename_files(folder: Path, pattern: str, replacement: str) -> None:
    for file in sorted(folder.iterdir()):
        file.rename(folder / re.sub(pattern, replacement, file.name))


# --- names


def test_gzip_is_detected_by_content_not_by_suffix(tmp_path: Path) -> None:
    """Browsers decompress a file but keep its `.gz` suffix, and users remove the suffix without decompressing."""
    rename_files(write_idx_folder(tmp_path / "unpacked", compress=False), "$", ".gz")
    check_digits(read_idx_folder(tmp_path / "unpacked"))
    rename_files(write_idx_folder(tmp_path / "packed"), r"\.gz$", "")
    check_digits(read_idx_folder(tmp_path / "packed"))


@pytest.mark.parametrize(
    ("pattern", "replacement"),
    [
        ("^", "kmnist-"),
        ("t10k", "test"),
        ("(.*)-(.*)-idx.*", r"\2_\1.idx"),
        (r"\.gz", " (1).gz"),
        ("^(train|t10k)-(images|labels).*", r"\2.\1"),
    ],
)
def test_common_variants_of_idx_file_names_are_recognized(tmp_path: Path, pattern: str, replacement: str) -> None:
    folder = write_idx_folder(tmp_path)
    rename_files(folder, pattern, replacement)
    check_digits(read_idx_folder(folder))


def test_idx_files_named_xtrain_and_ytrain_are_recognized(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    for old, new in (
        ("train-images-idx3", "Xtrain"),
        ("train-labels-idx1", "ytrain"),
        ("t10k-images-idx3", "Xtest"),
        ("t10k-labels-idx1", "ytest"),
    ):
        (tmp_path / f"{old}-ubyte.gz").rename(tmp_path / f"{new}.idx")
    check_digits(read_idx_folder(tmp_path))


def test_partial_downloads_and_duplicate_files_are_ignored(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    (tmp_path / "train-images-idx3-ubyte.gz.crdownload").write_bytes(b"half")
    (tmp_path / "._train-images-idx3-ubyte").write_bytes(b"what macOS adds to archives")
    (tmp_path / "train-images-idx3-ubyte (1).gz").write_bytes(b"half")
    check_digits(read_idx_folder(tmp_path))


def test_folder_with_only_training_files_has_no_test_set(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    for file in tmp_path.glob("t10k*"):
        file.unlink()
    check_digits(read_idx_folder(tmp_path), tested=False)


def test_folder_with_only_test_files_raises_usage_error(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    for file in tmp_path.glob("train*"):
        file.unlink()
    with pytest.raises(UsageError, match=r"is missing train-images-idx3-ubyte, train-labels-idx1-ubyte \(with"):
        read_idx_folder(tmp_path)


def test_validation_files_serve_as_the_test_set_when_test_files_are_missing(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    rename_files(tmp_path, "t10k", "val")
    check_digits(read_idx_folder(tmp_path), notes=("Using val-images-idx3-ubyte.gz as the test set.",))
    for file in sorted(tmp_path.glob("val*")):
        (tmp_path / file.name.replace("val", "test")).write_bytes(file.read_bytes())
    check_digits(
        read_idx_folder(tmp_path), notes=("Ignoring val-images-idx3-ubyte.gz, because there is already a test set.",)
    )


# --- folders with several datasets


def test_torchvision_root_folder_is_accepted_if_it_holds_a_single_dataset(tmp_path: Path) -> None:
    write_idx_folder(tmp_path / "MNIST" / "raw", compress=False)
    (tmp_path / "MNIST" / "processed").mkdir()
    check_digits(read_idx_folder(tmp_path))
    check_digits(read_idx_folder(tmp_path / "MNIST"))
    write_idx_folder(tmp_path / "FashionMNIST" / "raw")
    message = (
        f"{tmp_path} contains several datasets (FashionMNIST/raw, MNIST/raw). Pass the path of one, "
        f"such as {tmp_path}/FashionMNIST/raw."
    )
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        read_idx_folder(tmp_path)


@pytest.fixture
def emnist(tmp_path: Path) -> Path:
    """Write two of the six EMNIST datasets. The letters have the labels 1 to 3."""
    for name in ("letters", "balanced"):
        for part, count in (("train", 9), ("test", 3)):
            images = np.arange(count * 6, dtype=np.uint8).reshape(count, 2, 3)
            labels = (np.arange(count) % 3 + 1).astype(np.uint8)
            for kind, array in (("images-idx3", images), ("labels-idx1", labels)):
                path = tmp_path / f"emnist-{name}-{part}-{kind}-ubyte.gz"
                path.write_bytes(gzip.compress(idx_bytes(array), mtime=0))
    (tmp_path / "emnist-letters-mapping.txt").write_text("1 65 97\n2 66 98\n3 67 99\n\n")
    (tmp_path / "emnist-balanced-mapping.txt").write_text("0 48\n1 49\n2 50\n3 51\n")
    return tmp_path


def test_several_datasets_in_one_folder_raise_usage_error(emnist: Path) -> None:
    message = (
        f"{emnist} contains several datasets (emnist-balanced, emnist-letters). Pass the training image file of one, "
        f"such as {emnist}/emnist-balanced-train-images-idx3-ubyte.gz."
    )
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        read_idx_folder(emnist)


def test_emnist_images_are_transposed_and_labels_mapped_to_letters(emnist: Path) -> None:
    content = read_idx_file(emnist / "emnist-letters-train-images-idx3-ubyte.gz")
    assert content.x[0].tolist() == [[0, 3], [1, 4], [2, 5]]
    assert content.y is not None
    assert content.y.tolist() == ["A", "B", "C"] * 3
    assert content.x_test is not None
    assert content.x_test.shape == (3, 3, 2)
    assert content.y_test is not None
    assert content.y_test.tolist() == ["A", "B", "C"]
    assert content.notes == ("EMNIST stores its images transposed. They were transposed back to be upright.",)
    digits = read_idx_file(emnist / "emnist-balanced-train-images-idx3-ubyte.gz").y
    assert digits is not None
    assert digits.tolist() == [1, 2, 3] * 3
    (emnist / "emnist-letters-mapping.txt").write_text("no numbers\n")
    numbers = read_idx_file(emnist / "emnist-letters-test-images-idx3-ubyte.gz").y
    assert numbers is not None
    assert numbers.tolist() == [1, 2, 3]


def test_mnist_is_preferred_over_other_datasets_in_the_folder(emnist: Path) -> None:
    write_idx_folder(emnist)
    note = (
        f"Ignoring other datasets in {emnist}: emnist-balanced, emnist-letters. "
        "To use one, pass the path of its image file."
    )
    check_digits(read_idx_folder(emnist), notes=(note,))


def test_incomplete_mnist_raises_instead_of_falling_back_to_another_dataset(emnist: Path) -> None:
    write_idx_folder(emnist)
    (emnist / "train-labels-idx1-ubyte.gz").unlink()
    with pytest.raises(UsageError, match=r"is missing train-labels-idx1-ubyte \(with or without"):
        read_idx_folder(emnist)


def test_first_column_of_qmnist_labels_is_used_as_the_class(tmp_path: Path) -> None:
    images = np.zeros((5, 4, 4), np.uint8)
    labels = np.arange(40, dtype=np.int32).reshape(5, 8)
    (tmp_path / "qmnist-train-images-idx3-ubyte").write_bytes(idx_bytes(images))
    (tmp_path / "qmnist-train-labels-idx2-int").write_bytes(idx_bytes(labels))
    content = read_idx_folder(tmp_path)
    assert content.y is not None
    assert content.y.tolist() == [0, 8, 16, 24, 32]
    note = "qmnist-train-labels-idx2-int has 8 values per image. Using the first as the label."
    assert content.notes == (note,)


# --- one file


def test_reading_an_image_file_finds_its_labels_and_test_set(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    check_digits(read_idx_file(tmp_path / "train-images-idx3-ubyte.gz"))
    held_out = read_idx_file(tmp_path / "t10k-images-idx3-ubyte.gz")
    assert held_out.y is not None
    assert (held_out.y.tolist(), held_out.x_test) == (list(range(10)), None)


def test_idx_test_set_is_skipped_when_its_label_file_is_missing(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    (tmp_path / "t10k-labels-idx1-ubyte.gz").unlink()
    note = f"{tmp_path} is missing t10k-labels-idx1-ubyte, so only the training set is used."
    check_digits(read_idx_file(tmp_path / "train-images-idx3-ubyte.gz"), tested=False, notes=(note,))


def test_image_file_without_label_file_is_read_as_unlabeled(tmp_path: Path) -> None:
    path = tmp_path / "scans"
    path.write_bytes(idx_bytes(digits_like(7)[0]))
    content = read_idx_file(path)
    assert (content.x.shape, content.y, content.x_test) == ((7, 4, 4), None, None)
    assert content.notes == (f"Found no label file next to {path}, so the images are read without labels.",)


def test_labels_option_selects_a_label_file_by_name_or_path(tmp_path: Path) -> None:
    images = tmp_path / "scans"
    images.write_bytes(idx_bytes(digits_like(7)[0]))
    (tmp_path / "who").write_bytes(idx_bytes(np.arange(7, dtype=np.uint8)))
    for name in ("who", str(tmp_path / "who")):
        labels = read_idx_file(images, name).y
        assert labels is not None
        assert labels.tolist() == list(range(7))
    images.rename(tmp_path / ".scans")
    assert read_idx_file(tmp_path / ".scans", "who").y is not None
    (tmp_path / ".scans").rename(images)
    with pytest.raises(UsageError, match=r"File .*when does not exist"):
        read_idx_file(images, "when")
    with pytest.raises(UsageError, match=r"are identified by name. Remove --labels who"):
        read_idx_folder(tmp_path, "who")


def test_idx_image_reader_rejects_label_files_and_missing_files(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    with pytest.raises(UsageError, match="contains labels, not images"):
        read_idx_file(tmp_path / "train-labels-idx1-ubyte.gz")
    with pytest.raises(UsageError, match=r"File .*gone does not exist"):
        read_idx_file(tmp_path / "gone")
