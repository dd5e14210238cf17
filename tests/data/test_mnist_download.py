import hashlib
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from data_helpers import serve_directory, write_idx_folder

from anabranch.data import downloads, load
from anabranch.errors import UsageError


@pytest.fixture
def dead_url() -> Iterator[str]:
    """Yield the URL of a reserved local port that refuses connections."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{unused.getsockname()[1]}/"


@pytest.fixture
def origin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write small stand-ins for the MNIST files and patch the expected checksums to match them."""
    folder = write_idx_folder(tmp_path / "origin")
    sums = {name: hashlib.sha256((folder / name).read_bytes()).hexdigest() for name in downloads.SHA256}
    monkeypatch.setattr(downloads, "SHA256", sums)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.delenv("ANABRANCH_DATA", raising=False)
    return folder


def test_files_are_downloaded_once_and_then_read_from_the_cache(origin: Path, tmp_path: Path, dead_url: str) -> None:
    cache = tmp_path / "cache"
    with serve_directory(origin) as address:
        assert downloads.download_mnist(cache, [address]) == cache
    for name in downloads.SHA256:
        assert (cache / name).read_bytes() == (origin / name).read_bytes()
    downloads.download_mnist(cache, [dead_url])


def test_second_mirror_is_used_when_the_first_is_unreachable(origin: Path, tmp_path: Path, dead_url: str) -> None:
    with serve_directory(origin) as address:
        downloads.download_mnist(tmp_path / "cache", [dead_url, address])
    assert len(list((tmp_path / "cache").iterdir())) == 4


def test_second_mirror_is_used_when_the_first_has_a_wrong_checksum(origin: Path, tmp_path: Path) -> None:
    wrong = write_idx_folder(tmp_path / "wrong", n=33)
    with serve_directory(wrong) as first, serve_directory(origin) as second:
        downloads.download_mnist(tmp_path / "cache", [first, second])
    name = "train-images-idx3-ubyte.gz"
    assert (tmp_path / "cache" / name).read_bytes() == (origin / name).read_bytes()


def test_file_with_wrong_checksum_is_rejected_and_not_cached(origin: Path, tmp_path: Path, dead_url: str) -> None:
    (origin / "train-labels-idx1-ubyte.gz").write_bytes(b"something else")
    with (
        serve_directory(origin) as address,
        pytest.raises(UsageError, match=re.escape("from any of 2 mirrors (wrong checksum, ConnectionError). Set")),
    ):
        downloads.download_mnist(tmp_path / "cache", [address, dead_url])
    assert not (tmp_path / "cache" / "train-labels-idx1-ubyte.gz").exists()


def test_error_lists_each_failure_when_all_mirrors_fail(origin: Path, tmp_path: Path, dead_url: str) -> None:
    empty = tmp_path / "empty"
    empty.mkdir()
    message = (
        f"Could not download the MNIST file train-images-idx3-ubyte.gz to {tmp_path / 'cache'} from any of 2 mirrors "
        "(HTTPError, ConnectionError). Set ANABRANCH_DATA to a directory with the four files "
        "train-images-idx3-ubyte.gz, train-labels-idx1-ubyte.gz, t10k-images-idx3-ubyte.gz, t10k-labels-idx1-ubyte.gz."
    )
    with serve_directory(empty) as address, pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        downloads.download_mnist(tmp_path / "cache", [address, dead_url])


def test_mnist_is_loaded_from_the_download_cache(origin: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pooch.os_cache", lambda name: tmp_path / name)
    with serve_directory(origin) as address:
        downloads.download_mnist(tmp_path / "anabranch" / "mnist", [address])
    dataset = load("mnist")
    assert (len(dataset.train), len(dataset.test), dataset.classes) == (30, 10, 10)
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path / "home"))
    assert len(load("mnist").train) == 30


@pytest.mark.parametrize("subfolder", ["mnist", "MNIST/raw", "mnist/MNIST/raw", "."])
def test_find_mnist_searches_standard_subfolders_and_skips_fashion_mnist(subfolder: str, tmp_path: Path) -> None:
    write_idx_folder(tmp_path / "FashionMNIST" / "raw")
    assert downloads.find_mnist(tmp_path) is None
    write_idx_folder(tmp_path / subfolder)
    assert downloads.find_mnist(tmp_path) == tmp_path / subfolder
