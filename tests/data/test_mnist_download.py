import hashlib
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from data_helpers import served, write_idx_folder

from anabranch.data import downloads, load
from anabranch.errors import UsageError


@pytest.fixture
def dead() -> Iterator[str]:
    """An address of this test's own where nobody listens."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{silent.getsockname()[1]}/"


@pytest.fixture
def origin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with small files in place of MNIST's, which count as the right ones."""
    folder = write_idx_folder(tmp_path / "origin")
    sums = {name: hashlib.sha256((folder / name).read_bytes()).hexdigest() for name in downloads.SHA256}
    monkeypatch.setattr(downloads, "SHA256", sums)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.delenv("ANABRANCH_DATA", raising=False)
    return folder


def test_from_the_first_mirror_and_then_from_the_cache(origin: Path, tmp_path: Path, dead: str) -> None:
    cache = tmp_path / "cache"
    with served(origin) as address:
        assert downloads.download_mnist(cache, [address]) == cache
    for name in downloads.SHA256:
        assert (cache / name).read_bytes() == (origin / name).read_bytes()
    downloads.download_mnist(cache, [dead])


def test_the_second_mirror_stands_in_for_a_dead_one(origin: Path, tmp_path: Path, dead: str) -> None:
    with served(origin) as address:
        downloads.download_mnist(tmp_path / "cache", [dead, address])
    assert len(list((tmp_path / "cache").iterdir())) == 4


def test_the_second_mirror_stands_in_for_a_wrong_one(origin: Path, tmp_path: Path) -> None:
    wrong = write_idx_folder(tmp_path / "wrong", n=33)
    with served(wrong) as first, served(origin) as second:
        downloads.download_mnist(tmp_path / "cache", [first, second])
    name = "train-images-idx3-ubyte.gz"
    assert (tmp_path / "cache" / name).read_bytes() == (origin / name).read_bytes()


def test_wrong_content_is_refused(origin: Path, tmp_path: Path, dead: str) -> None:
    (origin / "train-labels-idx1-ubyte.gz").write_bytes(b"something else")
    with (
        served(origin) as address,
        pytest.raises(UsageError, match=re.escape("from any of 2 mirrors (wrong checksum, ConnectionError): set")),
    ):
        downloads.download_mnist(tmp_path / "cache", [address, dead])
    assert not (tmp_path / "cache" / "train-labels-idx1-ubyte.gz").exists()


def test_every_mirror_fails(origin: Path, tmp_path: Path, dead: str) -> None:
    empty = tmp_path / "empty"
    empty.mkdir()
    sentence = (
        f"train-images-idx3-ubyte.gz of MNIST could not be downloaded to {tmp_path / 'cache'} from any of 2 mirrors "
        "(HTTPError, ConnectionError): set ANABRANCH_DATA to a folder with the four files "
        "train-images-idx3-ubyte.gz, train-labels-idx1-ubyte.gz, t10k-images-idx3-ubyte.gz, t10k-labels-idx1-ubyte.gz."
    )
    with served(empty) as address, pytest.raises(UsageError, match=f"^{re.escape(sentence)}$"):
        downloads.download_mnist(tmp_path / "cache", [address, dead])


def test_load_uses_the_cache(origin: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pooch.os_cache", lambda name: tmp_path / name)
    with served(origin) as address:
        downloads.download_mnist(tmp_path / "anabranch" / "mnist", [address])
    dataset = load("mnist")
    assert (len(dataset.train), len(dataset.test), dataset.classes) == (30, 10, 10)
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path / "home"))
    assert len(load("mnist").train) == 30


@pytest.mark.parametrize("place", ["mnist", "MNIST/raw", "mnist/MNIST/raw", "."])
def test_the_folder_of_the_files(place: str, tmp_path: Path) -> None:
    write_idx_folder(tmp_path / "FashionMNIST" / "raw")
    assert downloads.find_mnist(tmp_path) is None
    write_idx_folder(tmp_path / place)
    assert downloads.find_mnist(tmp_path) == tmp_path / place
