import gzip
import re
from pathlib import Path

import numpy as np
import pytest
from data_helpers import CODES, idx_bytes, write_idx_folder
from idx_checks import check_digits

from anabranch.data.formats.images.idx import has_idx_files, read_idx, read_idx_folder
from anabranch.errors import DataError, UsageError

GOOD = idx_bytes(np.arange(6, dtype=np.uint8).reshape(2, 3))


@pytest.mark.parametrize("dtype", sorted(CODES))
@pytest.mark.parametrize("suffix", ["", ".gz"])
def test_every_idx_dtype_round_trips(tmp_path: Path, dtype: str, suffix: str) -> None:
    array = np.arange(-6, 6).reshape(2, 3, 2).astype(dtype)
    path = tmp_path / f"values{suffix}"
    path.write_bytes(gzip.compress(idx_bytes(array), mtime=0) if suffix else idx_bytes(array))
    loaded = read_idx(path)
    assert loaded.dtype == array.dtype
    assert np.array_equal(loaded, array)


@pytest.mark.parametrize(
    ("content", "name", "message"),
    [
        (b"", "a", "IDX file {path} is empty. Download it again."),
        (b"", "a.gz", "IDX file {path} is empty. Download it again."),
        (b"\0\0", "a", "{path} is truncated: an IDX header needs at least 4 bytes, but found 2."),
        (
            b"\x89PNG1234",
            "a",
            "{path} is not an IDX file: its first three bytes are 89504e, but the magic number must be one of "
            "000008, 000009, 00000b, 00000c, 00000d, 00000e.",
        ),
        (b"\0\0\x0a\x01" + bytes(8), "a", "its first three bytes are 00000a,"),
        (
            GOOD[:6],
            "a",
            "{path} has a truncated or invalid IDX header: it declares 2 dimensions (minimum: 1) and needs 12 bytes, "
            "but found 6.",
        ),
        (
            b"\0\0\x08\0",
            "a",
            "{path} has a truncated or invalid IDX header: it declares 0 dimensions (minimum: 1) and needs 8 bytes, "
            "but found 4.",
        ),
        (
            GOOD[:-2],
            "a",
            "{path} is truncated: its shape [2, 3] needs 6 bytes of data, but found 4. Download it again.",
        ),
        (
            GOOD + b"!",
            "a",
            "{path} has trailing bytes: its shape [2, 3] needs 6 bytes of data, but found 7. Download it again.",
        ),
        (b"\0\0\x08\x03" + b"\xff" * 12, "a", "bytes of data, but found 0. Download it again."),
        (b"<html>not found</html>", "a.gz", "{path} is not an IDX file: its first three bytes"),
        (gzip.compress(GOOD, mtime=0)[:-9], "a", "{path} is corrupt ("),
        (gzip.compress(GOOD, mtime=0)[:12] + bytes(20), "a.gz", "{path} is corrupt ("),
    ],
)
def test_corrupt_idx_file_raises_data_error(tmp_path: Path, content: bytes, name: str, message: str) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    with pytest.raises(DataError, match=re.escape(message.format(path=path))):
        read_idx(path)


def test_missing_idx_file_raises_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=re.escape(f"File {tmp_path / 'gone'} does not exist.")):
        read_idx(tmp_path / "gone")


@pytest.mark.parametrize("separator", ["-", "."])
@pytest.mark.parametrize("compress", [True, False])
def test_idx_files_are_read_whether_gzipped_or_not_and_named_with_dash_or_dot(
    tmp_path: Path, separator: str, compress: bool
) -> None:
    folder = write_idx_folder(tmp_path, separator=separator, compress=compress)
    check_digits(read_idx_folder(folder))
    assert has_idx_files(folder)


def test_empty_folder_error_lists_the_four_expected_files(tmp_path: Path) -> None:
    assert not has_idx_files(tmp_path)
    names = "train-images-idx3-ubyte, train-labels-idx1-ubyte, t10k-images-idx3-ubyte, t10k-labels-idx1-ubyte"
    with pytest.raises(UsageError, match=re.escape(f"Folder {tmp_path} is missing {names} (with or without .gz)")):
        read_idx_folder(tmp_path)


def test_error_for_an_incomplete_idx_folder_names_the_missing_file(tmp_path: Path) -> None:
    (write_idx_folder(tmp_path) / "t10k-labels-idx1-ubyte.gz").unlink()
    with pytest.raises(UsageError, match=re.escape("is missing t10k-labels-idx1-ubyte (with or without .gz). Add the")):
        read_idx_folder(tmp_path)


def test_missing_folder_raises_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"Folder .*gone does not exist"):
        read_idx_folder(tmp_path / "gone")


def test_mismatched_image_and_label_files_raise_data_error(tmp_path: Path) -> None:
    write_idx_folder(tmp_path, compress=False)
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(idx_bytes(np.zeros(29, np.uint8)))
    with pytest.raises(DataError, match=r"ubyte has 30 images, but .*train-labels-idx1-ubyte has 29 labels\. Use"):
        read_idx_folder(tmp_path)
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(idx_bytes(np.zeros((30, 1), np.uint8)))
    with pytest.raises(DataError, match=r"has 3 dimensions and .* has 2. Use an image file with at least 2"):
        read_idx_folder(tmp_path)
