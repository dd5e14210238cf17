"""CIFAR's binary batches, in small: pixels and labels come back in the order of the files."""

import gzip
import pickle
import re
from pathlib import Path

import numpy as np
import pytest

from anabranch.data.formats.images.folder import is_cifar, read_cifar_file, read_cifar_folder
from anabranch.errors import DataError, UsageError


def record(*labels: int) -> bytes:
    """A picture whose channels are the last label, that plus 1, and plus 2; but for its first pixel, which is 9."""
    planes = b"".join(bytes([labels[-1] + channel]) * 1024 for channel in range(3))
    return bytes(labels) + b"\x09" + planes[1:]


@pytest.fixture
def ten(tmp_path: Path) -> Path:
    for number in range(1, 6):
        (tmp_path / f"data_batch_{number}.bin").write_bytes(record(number) + record(0))
    (tmp_path / "test_batch.bin").write_bytes(record(3))
    (tmp_path / "readme.html").write_text("CIFAR")
    return tmp_path


def test_cifar_10(ten: Path) -> None:
    content = read_cifar_folder(ten)
    assert content.images
    assert (content.x.shape, content.x.dtype) == ((10, 3, 32, 32), np.uint8)
    assert content.y is not None
    assert content.y.tolist() == [1, 0, 2, 0, 3, 0, 4, 0, 5, 0]
    assert content.x[2, :, 0, :2].tolist() == [[9, 2], [3, 3], [4, 4]]
    assert content.x_test is not None
    assert content.y_test is not None
    assert (content.x_test[0, :, 31, 31].tolist(), content.y_test.tolist()) == ([3, 4, 5], [3])
    assert content.notes == ()


def test_names_of_classes_and_missing_batches(ten: Path) -> None:
    (ten / "batches.meta.txt").write_text("plane\ncar\nbird\ncat\ndeer\ndog\n\n")
    (ten / "data_batch_2.bin").unlink()
    (ten / "test_batch.bin").unlink()
    (ten / "data_batch_3.bin").write_bytes(gzip.compress((ten / "data_batch_3.bin").read_bytes()))
    content = read_cifar_folder(ten)
    assert content.y is not None
    assert content.y.tolist() == ["car", "plane", "cat", "plane", "deer", "plane", "dog", "plane"]
    assert content.x_test is None
    assert content.notes == (f"{ten} has no data_batch_2.bin: the training part is that much smaller.",)


def test_one_batch(ten: Path) -> None:
    packed = ten / "data_batch_4.bin.gz"
    packed.write_bytes(gzip.compress((ten / "data_batch_4.bin").read_bytes()))
    assert is_cifar(packed)
    labels = read_cifar_file(packed).y
    assert labels is not None
    assert labels.tolist() == [4, 0]
    assert len(read_cifar_folder(ten).x) == 10  # the same batch in two files counts once


def test_cifar_100(tmp_path: Path) -> None:
    (tmp_path / "train.bin").write_bytes(record(1, 2) + record(0, 1))
    (tmp_path / "test.bin").write_bytes(record(1, 0))
    (tmp_path / "fine_label_names.txt").write_text("apple\nbaby\nbear\n")
    (tmp_path / "coarse_label_names.txt").write_text("fruit\nanimals\n")
    for kind, expected in ((None, ["bear", "baby"]), ("fine", ["bear", "baby"]), ("coarse", ["animals", "fruit"])):
        content = read_cifar_folder(tmp_path, kind)
        assert content.y is not None
        assert content.y.tolist() == expected
        assert (content.x[0, 0, 1, 1], content.notes) == (2, ())
    with pytest.raises(UsageError, match="has no labels for --labels long: choose coarse or fine"):
        read_cifar_folder(tmp_path, "long")


def test_other_files_with_plain_names(tmp_path: Path) -> None:
    (tmp_path / "train.bin").write_bytes(bytes(5000))
    assert not is_cifar(tmp_path / "train.bin")


def test_refusals(ten: Path) -> None:
    with pytest.raises(UsageError, match="has no labels for --labels fine: leave it out"):
        read_cifar_folder(ten, "fine")
    path = ten / "data_batch_1.bin"
    path.write_bytes(bytes(4000))
    with pytest.raises(DataError, match=re.escape(f"{path} is cut off, or no batch of CIFAR: its 4,000 bytes are no")):
        read_cifar_folder(ten)
    for file in ten.glob("data*"):
        file.unlink()
    with pytest.raises(UsageError, match=r"has no data_batch_1\.bin"):
        read_cifar_folder(ten)


def test_the_version_for_python_is_not_opened(tmp_path: Path) -> None:
    path = tmp_path / "data_batch_1"
    path.write_bytes(pickle.dumps({b"data": [0], b"labels": [0]}))
    says = "is CIFAR's version for Python, in pickles, which can run any program when they are opened: fetch the binary"
    with pytest.raises(UsageError, match=re.escape(f"{tmp_path} {says}")):
        read_cifar_folder(tmp_path)
    with pytest.raises(UsageError, match=re.escape(f"{path} {says}")):
        read_cifar_file(path)
