"""IDX files under the names that data sets, browsers and people give them."""

import gzip
import re
from pathlib import Path

import numpy as np
import pytest
from data_helpers import digits_like, idx_bytes, write_idx_folder
from idx_checks import check_digits

from anabranch.data.formats.images.idx import read_idx_file, read_idx_folder
from anabranch.errors import UsageError


def renamed(folder: Path, pattern: str, replacement: str) -> None:
    for file in sorted(folder.iterdir()):
        file.rename(folder / re.sub(pattern, replacement, file.name))


# --- names


def test_gzip_is_known_by_its_first_bytes(tmp_path: Path) -> None:
    """Browsers unpack a file and leave `.gz` in its name, and people take `.gz` from a name without unpacking."""
    renamed(write_idx_folder(tmp_path / "unpacked", compress=False), "$", ".gz")
    check_digits(read_idx_folder(tmp_path / "unpacked"))
    renamed(write_idx_folder(tmp_path / "packed"), r"\.gz$", "")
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
def test_names_that_people_give(tmp_path: Path, pattern: str, replacement: str) -> None:
    folder = write_idx_folder(tmp_path)
    renamed(folder, pattern, replacement)
    check_digits(read_idx_folder(folder))


def test_names_as_variables(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    for old, new in (
        ("train-images-idx3", "Xtrain"),
        ("train-labels-idx1", "ytrain"),
        ("t10k-images-idx3", "Xtest"),
        ("t10k-labels-idx1", "ytest"),
    ):
        (tmp_path / f"{old}-ubyte.gz").rename(tmp_path / f"{new}.idx")
    check_digits(read_idx_folder(tmp_path))


def test_unfinished_downloads_and_copies_are_left_alone(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    (tmp_path / "train-images-idx3-ubyte.gz.crdownload").write_bytes(b"half")
    (tmp_path / "._train-images-idx3-ubyte").write_bytes(b"what macOS adds to archives")
    (tmp_path / "train-images-idx3-ubyte (1).gz").write_bytes(b"half")
    check_digits(read_idx_folder(tmp_path))


def test_training_files_alone(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    for file in tmp_path.glob("t10k*"):
        file.unlink()
    check_digits(read_idx_folder(tmp_path), tested=False)


def test_test_files_alone(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    for file in tmp_path.glob("train*"):
        file.unlink()
    with pytest.raises(UsageError, match=r"has no train-images-idx3-ubyte, train-labels-idx1-ubyte \(with"):
        read_idx_folder(tmp_path)


def test_a_validation_part(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    renamed(tmp_path, "t10k", "val")
    check_digits(read_idx_folder(tmp_path), notes=("val-images-idx3-ubyte.gz is used as the test part.",))
    for file in sorted(tmp_path.glob("val*")):
        (tmp_path / file.name.replace("val", "test")).write_bytes(file.read_bytes())
    check_digits(read_idx_folder(tmp_path), notes=("val-images-idx3-ubyte.gz is not used.",))


# --- several data sets, and their folders


def test_the_folders_of_torchvision(tmp_path: Path) -> None:
    write_idx_folder(tmp_path / "MNIST" / "raw", compress=False)
    (tmp_path / "MNIST" / "processed").mkdir()
    check_digits(read_idx_folder(tmp_path))
    check_digits(read_idx_folder(tmp_path / "MNIST"))
    write_idx_folder(tmp_path / "FashionMNIST" / "raw")
    sentence = (
        f"{tmp_path} has several data sets (FashionMNIST/raw, MNIST/raw): give the path of one, "
        f"such as {tmp_path}/FashionMNIST/raw."
    )
    with pytest.raises(UsageError, match=f"^{re.escape(sentence)}$"):
        read_idx_folder(tmp_path)


@pytest.fixture
def emnist(tmp_path: Path) -> Path:
    """Two of EMNIST's six data sets; letters have the labels 1 to 3."""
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


def test_several_data_sets_in_a_folder(emnist: Path) -> None:
    sentence = (
        f"{emnist} has several data sets (emnist-balanced, emnist-letters): give the file of training images of one, "
        f"such as {emnist}/emnist-balanced-train-images-idx3-ubyte.gz."
    )
    with pytest.raises(UsageError, match=f"^{re.escape(sentence)}$"):
        read_idx_folder(emnist)


def test_pictures_of_emnist_are_turned_and_its_letters_named(emnist: Path) -> None:
    content = read_idx_file(emnist / "emnist-letters-train-images-idx3-ubyte.gz")
    assert content.x[0].tolist() == [[0, 3], [1, 4], [2, 5]]
    assert content.y is not None
    assert content.y.tolist() == ["A", "B", "C"] * 3
    assert content.x_test is not None
    assert content.x_test.shape == (3, 3, 2)
    assert content.y_test is not None
    assert content.y_test.tolist() == ["A", "B", "C"]
    assert content.notes == ("EMNIST's pictures are stored transposed: they were turned upright.",)
    digits = read_idx_file(emnist / "emnist-balanced-train-images-idx3-ubyte.gz").y
    assert digits is not None
    assert digits.tolist() == [1, 2, 3] * 3
    (emnist / "emnist-letters-mapping.txt").write_text("no numbers\n")
    numbers = read_idx_file(emnist / "emnist-letters-test-images-idx3-ubyte.gz").y
    assert numbers is not None
    assert numbers.tolist() == [1, 2, 3]


def test_mnist_is_read_beside_others(emnist: Path) -> None:
    write_idx_folder(emnist)
    note = f"Not used of {emnist}: emnist-balanced, emnist-letters. Give the file of its images to learn from one."
    check_digits(read_idx_folder(emnist), notes=(note,))


def test_no_other_data_set_stands_in_for_an_unfinished_mnist(emnist: Path) -> None:
    write_idx_folder(emnist)
    (emnist / "train-labels-idx1-ubyte.gz").unlink()
    with pytest.raises(UsageError, match=r"has no train-labels-idx1-ubyte \(with or without"):
        read_idx_folder(emnist)


def test_the_long_labels_of_qmnist(tmp_path: Path) -> None:
    images = np.zeros((5, 4, 4), np.uint8)
    labels = np.arange(40, dtype=np.int32).reshape(5, 8)
    (tmp_path / "qmnist-train-images-idx3-ubyte").write_bytes(idx_bytes(images))
    (tmp_path / "qmnist-train-labels-idx2-int").write_bytes(idx_bytes(labels))
    content = read_idx_folder(tmp_path)
    assert content.y is not None
    assert content.y.tolist() == [0, 8, 16, 24, 32]
    note = "qmnist-train-labels-idx2-int has 8 numbers for each picture: the first is its label."
    assert content.notes == (note,)


# --- one file


def test_a_file_of_images_finds_what_belongs_to_it(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    check_digits(read_idx_file(tmp_path / "train-images-idx3-ubyte.gz"))
    held_out = read_idx_file(tmp_path / "t10k-images-idx3-ubyte.gz")
    assert held_out.y is not None
    assert (held_out.y.tolist(), held_out.x_test) == (list(range(10)), None)


def test_an_unfinished_test_part(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    (tmp_path / "t10k-labels-idx1-ubyte.gz").unlink()
    note = f"{tmp_path} has no t10k-labels-idx1-ubyte: what belongs to it is not used."
    check_digits(read_idx_file(tmp_path / "train-images-idx3-ubyte.gz"), tested=False, notes=(note,))


def test_a_file_of_images_without_labels(tmp_path: Path) -> None:
    path = tmp_path / "scans"
    path.write_bytes(idx_bytes(digits_like(7)[0]))
    content = read_idx_file(path)
    assert (content.x.shape, content.y, content.x_test) == ((7, 4, 4), None, None)
    assert content.notes == (f"{path} has no file of labels beside it: its images are read without labels.",)


def test_labels_by_their_name(tmp_path: Path) -> None:
    images = tmp_path / "scans"
    images.write_bytes(idx_bytes(digits_like(7)[0]))
    (tmp_path / "who").write_bytes(idx_bytes(np.arange(7, dtype=np.uint8)))
    for name in ("who", str(tmp_path / "who")):
        found = read_idx_file(images, name).y
        assert found is not None
        assert found.tolist() == list(range(7))
    images.rename(tmp_path / ".scans")
    assert read_idx_file(tmp_path / ".scans", "who").y is not None
    (tmp_path / ".scans").rename(images)
    with pytest.raises(UsageError, match=r"there is no file .*when: give"):
        read_idx_file(images, "when")
    with pytest.raises(UsageError, match="whose files of labels are known by their names: leave out --labels who"):
        read_idx_folder(tmp_path, "who")


def test_a_file_of_labels_is_no_file_of_images(tmp_path: Path) -> None:
    write_idx_folder(tmp_path)
    with pytest.raises(UsageError, match="is a file of labels: give the file of their images"):
        read_idx_file(tmp_path / "train-labels-idx1-ubyte.gz")
    with pytest.raises(UsageError, match="there is no file"):
        read_idx_file(tmp_path / "gone")
