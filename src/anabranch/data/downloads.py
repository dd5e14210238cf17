"""Named datasets that are read from `$ANABRANCH_DATA` or downloaded: MNIST and the Coursera digits."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from anabranch.data.formats.arrays.matlab import read_mat
from anabranch.data.formats.content import Content
from anabranch.data.formats.images.idx import has_idx_files
from anabranch.errors import DataError, UsageError

# The mirrors are tried in this order. Both host the original files.
MIRRORS = (
    "https://ossci-datasets.s3.amazonaws.com/mnist/",
    "https://storage.googleapis.com/cvdf-datasets/mnist/",
)
SHA256 = {
    "train-images-idx3-ubyte.gz": "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609",
    "train-labels-idx1-ubyte.gz": "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c",
    "t10k-images-idx3-ubyte.gz": "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
    "t10k-labels-idx1-ubyte.gz": "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
}
_TIMEOUT_SECONDS = 30
_MNIST_SUBFOLDERS = ("mnist", "MNIST", "MNIST/raw", "mnist/MNIST/raw", "mnist/raw", "")  # torchvision makes MNIST/raw


def data_folder() -> Path | None:
    """Return the data directory named by `$ANABRANCH_DATA`, or None if that variable is unset or empty."""
    value = os.environ.get("ANABRANCH_DATA", "")
    if value and not Path(value).is_dir():
        raise UsageError(f"ANABRANCH_DATA is {value}, which is not a directory. Create it or unset the variable.")
    return Path(value) if value else None


def mnist_folder() -> Path:
    """Return the directory that holds the four MNIST files, downloading them if they are missing."""
    home = data_folder()
    local_folder = None if home is None else find_mnist(home)
    return local_folder or download_mnist(mnist_cache_dir())


def find_mnist(home: Path) -> Path | None:
    """Return the directory at or below `home` that holds the MNIST files, or None."""
    return next((home / place for place in _MNIST_SUBFOLDERS if has_idx_files(home / place)), None)


def mnist_cache_dir() -> Path:
    """Return the directory in which the MNIST download is cached."""
    import pooch  # Imported lazily, because few runs need it and it imports requests.

    return Path(pooch.os_cache("anabranch")) / "mnist"


def download_mnist(folder: Path, mirrors: Sequence[str] = MIRRORS) -> Path:
    """Download the missing MNIST files to `folder`, each from the first mirror with a matching checksum."""
    for name, checksum in SHA256.items():
        _fetch(name, checksum, folder, mirrors)
    return folder


def _fetch(name: str, checksum: str, folder: Path, mirrors: Sequence[str]) -> None:
    import pooch

    failures = []
    for mirror in mirrors:
        downloader = pooch.HTTPDownloader(progressbar=sys.stderr.isatty(), timeout=_TIMEOUT_SECONDS)
        try:
            pooch.retrieve(mirror + name, f"sha256:{checksum}", name, folder, downloader=downloader)
        except ValueError as error:
            # requests also raises ValueError for a malformed URL.
            failures.append("wrong checksum" if "hash" in str(error) else type(error).__name__)
        except OSError as error:  # includes every error of requests
            failures.append(type(error).__name__)
        else:
            return
    raise UsageError(
        f"Could not download the MNIST file {name} to {folder} from any of {len(mirrors)} mirrors "
        f"({', '.join(failures)}). Set ANABRANCH_DATA to a directory with the four files {', '.join(SHA256)}."
    )


_SIDE = 20  # pixels


def load_coursera_digits() -> Content:
    """Read the Coursera digits from the directory in `$ANABRANCH_DATA`."""
    home = data_folder()
    file = None if home is None else find_coursera_digits(home)
    if file is not None:
        return read_coursera_digits(file)
    reason = "ANABRANCH_DATA is not set" if home is None else f"there is no ex4data1.mat in {home}"
    raise UsageError(
        f"Cannot load the dataset coursera-digits, because {reason}. Its file has no licensed mirror to download from. "
        "Set ANABRANCH_DATA to a directory that contains coursera_digits/ex4data1.mat."
    )


def find_coursera_digits(home: Path) -> Path | None:
    """Return the path of the Coursera digits file at or below `home`, or None."""
    folders, names = (home / "coursera_digits", home), ("ex4data1_u8.mat", "ex4data1.mat")
    return next((file for folder in folders for name in names if (file := folder / name).is_file()), None)


def read_coursera_digits(path: Path) -> Content:
    """Read the Coursera digits file as images of shape [5000, 20, 20] and labels from 0 to 9.

    The file labels the digit 0 as 10, because MATLAB counts from 1, and stores each image in column-major order.
    """
    content = read_mat(path)
    width = int(np.prod(content.x.shape[1:]))
    if content.y is None or width != _SIDE * _SIDE:
        raise DataError(
            f"File {path} has {width} features and {'no labels' if content.y is None else 'labels'}, but the Coursera "
            f"digits have {_SIDE * _SIDE} features and a label per image. Use the original ex4data1.mat."
        )
    upright = content.x.reshape(-1, _SIDE, _SIDE).transpose(0, 2, 1)
    return Content(np.ascontiguousarray(upright), np.where(content.y == 10, 0, content.y))
