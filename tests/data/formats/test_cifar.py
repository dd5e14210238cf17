"""Small CIFAR binary batches, whose pixels and labels must be read in file order."""

import gzip
import pickle
import re
from pathlib import Path

import numpy as np
import pytest

from anabranch.data.formats.images.folder import is_cifar, read_cifar_file, read_cifar_folder
from anabranch.errors import DataError, UsageError


def record(*labels: int) -> bytes:
    """Return a record whose channels are filled with the last label plus 0, 1 and 2. The first pixel is 9."""
    planes = b"".join(bytes([labels[-1] + channel]) * 1024 for channel in range(3))
    return bytes(labels) + b"\x09" + planes[1:]


@pytest.fixture
def cifar10(tmp_path: Path) -> Path:
    for number in range(1, 6):
        (tmp_path / f"data_batch_{number}.bin").write_bytes(record(number) + record(0))
    (tmp_path / "test_batch.bin").write_bytes(record(3))
    (tmp_path / "readme.html").write_text("CIFAR")
    return tmp_path


def test_cifar10_folder_yields_images_and_labels_in_file_order(cifar10: Path) -> None:
    content = read_cifar_folder(cifar10)
    assert content.images
    assert (content.x.shape, content.x.dtype) == ((10, 3, 32, 32), np.uint8)
    assert content.y is not None
    assert content.y.tolist() == [1, 0, 2, 0, 3, 0, 4, 0, 5, 0]
    assert content.x[2, :, 0, :2].tolist() == [[9, 2], [3, 3], [4, 4]]
    assert content.x_test is not None
    assert content.y_test is not None
    assert (content.x_test[0, :, 31, 31].tolist(), content.y_test.tolist()) == ([3, 4, 5], [3])
    assert content.notes == ()


def test_cifar10_reader_loads_class_names_and_reports_missing_batch_files(cifar10: Path) -> None:
    (cifar10 / "batches.meta.txt").write_text("plane\ncar\nbird\ncat\ndeer\ndog\n\n")
    (cifar10 / "data_batch_2.bin").unlink()
    (cifar10 / "test_batch.bin").unlink()
    (cifar10 / "data_batch_3.bin").write_bytes(gzip.compress((cifar10 / "data_batch_3.bin").read_bytes()))
    content = read_cifar_folder(cifar10)
    assert content.y is not None
    assert content.y.tolist() == ["car", "plane", "cat", "plane", "deer", "plane", "dog", "plane"]
    assert content.x_test is None
    assert content.notes == (f"{cifar10} is missing data_batch_2.bin, so the training set is incomplete.",)


def test_gzipped_batch_is_readable_and_not_counted_twice(cifar10: Path) -> None:
    compressed = cifar10 / "data_batch_4.bin.gz"
    compressed.write_bytes(gzip.compress((cifar10 / "data_batch_4.bin").read_bytes()))
    assert is_cifar(compressed)
    labels = read_cifar_file(compressed).y
    assert labels is not None
    assert labels.tolist() == [4, 0]
    assert len(read_cifar_folder(cifar10).x) == 10  # the same batch in two files counts once


def test_cifar100_selects_fine_or_coarse_labels(tmp_path: Path) -> None:
    (tmp_path / "train.bin").write_bytes(record(1, 2) + record(0, 1))
    (tmp_path / "test.bin").write_bytes(record(1, 0))
    (tmp_path / "fine_label_names.txt").write_text("apple\nbaby\nbear\n")
    (tmp_path / "coarse_label_names.txt").write_text("fruit\nanimals\n")
    for kind, expected in ((None, ["bear", "baby"]), ("fine", ["bear", "baby"]), ("coarse", ["animals", "fruit"])):
        content = read_cifar_folder(tmp_path, kind)
        assert content.y is not None
        assert content.y.tolist() == expected
        assert (content.x[0, 0, 1, 1], content.notes) == (2, ())
    with pytest.raises(UsageError, match=r"--labels long is not valid .* Choose coarse or fine"):
        read_cifar_folder(tmp_path, "long")


def test_unrelated_train_bin_file_is_not_detected_as_cifar(tmp_path: Path) -> None:
    (tmp_path / "train.bin").write_bytes(bytes(5000))
    assert not is_cifar(tmp_path / "train.bin")


def test_cifar_reader_rejects_invalid_options_and_incomplete_data(cifar10: Path) -> None:
    with pytest.raises(UsageError, match=r"--labels fine is not valid .* Remove the option"):
        read_cifar_folder(cifar10, "fine")
    path = cifar10 / "data_batch_1.bin"
    path.write_bytes(bytes(4000))
    with pytest.raises(DataError, match=re.escape(f"{path} is truncated or is not a CIFAR batch: its 4,000 bytes")):
        read_cifar_folder(cifar10)
    for file in cifar10.glob("data*"):
        file.unlink()
    with pytest.raises(UsageError, match=r"has no data_batch_1\.bin"):
        read_cifar_folder(cifar10)


def test_pickled_python_version_of_cifar_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "data_batch_1"
    path.write_bytes(pickle.dumps({b"data": [0], b"labels": [0]}))
    message = (
        "is the Python version of CIFAR, whose pickles can execute arbitrary code when loaded. Download the binary"
    )
    with pytest.raises(UsageError, match=re.escape(f"{tmp_path} {message}")):
        read_cifar_folder(tmp_path)
    with pytest.raises(UsageError, match=re.escape(f"{path} {message}")):
        read_cifar_file(path)
