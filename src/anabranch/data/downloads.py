"""Named data sets that are read from `$ANABRANCH_DATA` or downloaded: MNIST and the Coursera digits."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from anabranch.data.formats.arrays.matlab import read_mat
from anabranch.data.formats.content import Content
from anabranch.data.formats.pictures.idx import has_idx_files
from anabranch.errors import DataError, UsageError

# In order of trial; both hold the original files.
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
_PLACES = ("mnist", "MNIST", "MNIST/raw", "mnist/MNIST/raw", "mnist/raw", "")  # torchvision makes MNIST/raw


def data_folder() -> Path | None:
    """The folder that ANABRANCH_DATA names; None where the variable is unset or empty."""
    value = os.environ.get("ANABRANCH_DATA", "")
    if value and not Path(value).is_dir():
        raise UsageError(f"ANABRANCH_DATA is set to {value}, which is no folder: create it, or unset the variable.")
    return Path(value) if value else None


def mnist_folder() -> Path:
    """The folder with the four files; downloads them where they are missing.

    Raises:
        UsageError: ANABRANCH_DATA names no folder, or no mirror could deliver the files.
    """
    home = data_folder()
    own = None if home is None else mnist_in(home)
    return own or download_mnist(cache())


def mnist_in(home: Path) -> Path | None:
    """The folder with the files in or under `home`; None where there is none."""
    return next((home / place for place in _PLACES if has_idx_files(home / place)), None)


def cache() -> Path:
    """Where downloaded files are kept."""
    import pooch  # here and below: few runs look there, and it brings the whole of requests

    return Path(pooch.os_cache("anabranch")) / "mnist"


def download_mnist(folder: Path, mirrors: Sequence[str] = MIRRORS) -> Path:
    """Bring the four files into `folder`, each from the first mirror that delivers it whole; files there are kept."""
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
            # requests also calls a malformed address a ValueError.
            failures.append("wrong checksum" if "hash" in str(error) else type(error).__name__)
        except OSError as error:  # includes every error of requests
            failures.append(type(error).__name__)
        else:
            return
    raise UsageError(
        f"{name} of MNIST could not be downloaded to {folder} from any of {len(mirrors)} mirrors "
        f"({', '.join(failures)}): set ANABRANCH_DATA to a folder with the four files {', '.join(SHA256)}."
    )


_SIDE = 20  # pixels


def coursera_digits() -> Content:
    """The digits of the file in the folder that ANABRANCH_DATA names."""
    home = data_folder()
    file = None if home is None else coursera_digits_in(home)
    if file is not None:
        return read_coursera_digits(file)
    where = "ANABRANCH_DATA is not set" if home is None else f"there is no ex4data1.mat in {home}"
    raise UsageError(
        f"coursera-digits cannot be downloaded, since the course's file has no licensed mirror, and {where}: "
        "set ANABRANCH_DATA to a folder with coursera_digits/ex4data1.mat."
    )


def coursera_digits_in(home: Path) -> Path | None:
    """The course's file in or under `home`; None where it is not there."""
    folders, names = (home / "coursera_digits", home), ("ex4data1_u8.mat", "ex4data1.mat")
    return next((file for folder in folders for name in names if (file := folder / name).is_file()), None)


def read_coursera_digits(path: Path) -> Content:
    """Images [5000, 20, 20] and labels from 0 to 9.

    The file calls the digit 0 by the label 10, since MATLAB counts from 1, and stores each image column by column.
    """
    found = read_mat(path)
    width = int(np.prod(found.x.shape[1:]))
    if found.y is None or width != _SIDE * _SIDE:
        raise DataError(
            f"{path} has {width} features {'without' if found.y is None else 'and'} labels: "
            f"the Coursera digits have {_SIDE * _SIDE} features and labels."
        )
    upright = found.x.reshape(-1, _SIDE, _SIDE).transpose(0, 2, 1)
    return Content(np.ascontiguousarray(upright), np.where(found.y == 10, 0, found.y))
