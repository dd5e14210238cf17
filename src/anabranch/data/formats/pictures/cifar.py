"""CIFAR-10 and CIFAR-100 in their binary version: records of a label (CIFAR-100: two) and 3 x 32 x 32 pixels.

https://www.cs.toronto.edu/~kriz/cifar.html describes it. Files may be compressed with gzip.
"""

import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from anabranch.data.formats.content import Content
from anabranch.data.formats.pictures.files import beginning, subfolders, unpacked
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

_SHAPE, _PIXELS = (3, 32, 32), 3 * 32 * 32
_TEN, _HUNDRED = re.compile(r"(data_batch_\d+|test_batch)\.bin(\.gz)?"), re.compile(r"(train|test)\.bin(\.gz)?")
_FOR_PYTHON = re.compile(r"data_batch_\d+|test_batch|batches\.meta|train|test|meta")
_PICKLE = b"\x80"
_KINDS = ("coarse", "fine")  # of the labels of CIFAR-100, in the order of a record


def is_cifar(file: Path) -> bool:
    """Whether this is a batch of CIFAR by its name, and by its size where others have such names, too."""
    if _HUNDRED.fullmatch(file.name):
        named = file.with_name("fine_label_names.txt").is_file()
        return file.is_file() and (named or file.stat().st_size % (2 + _PIXELS) == 0)
    return _TEN.fullmatch(file.name) is not None and file.is_file()


def cifar_folders(folder: Path) -> list[Path]:
    """`folder`, if batches lie in it, in whatever version; or else those of its subfolders where some do."""
    if _batches(folder) or _is_pickled(folder):
        return [folder]
    return [inner for inner in subfolders(folder) if _batches(inner) or _is_pickled(inner)]


def read_cifar_folder(path: Path, labels: str | None = None, /) -> Content:
    """Both parts as [n, 3, 32, 32]; their labels are names where a file has these, and else numbers.

    `labels` chooses those of CIFAR-100: "fine" (100 classes, also unless given), or "coarse" (20).
    """
    if _is_pickled(path):
        raise _pickled(path)
    files = _batches(path)
    train = [file for file in files if not file.name.startswith("test")]
    if not train:
        raise UsageError(
            f"the folder {path} has no data_batch_1.bin (with or without .gz): put the missing files there."
        )
    test = [file for file in files if file not in train]
    whole = train if _HUNDRED.fullmatch(train[0].name) else [path / f"data_batch_{n}.bin" for n in range(1, 6)]
    lacking = [file.name for file in whole if not any(each.name.startswith(file.name) for each in train)]
    notes = [f"{path} has no {', '.join(lacking)}: the training part is that much smaller."] * bool(lacking)
    x_test, y_test = _read(test, labels) if test else (None, None)
    return Content(*_read(train, labels), x_test, y_test, images=True, notes=tuple(notes))


def read_cifar_file(path: Path, labels: str | None = None, /) -> Content:
    """The pictures of one batch, with `labels` as of a folder."""
    if beginning(path, 1) == _PICKLE:
        raise _pickled(path)
    return Content(*_read([path], labels), images=True)


def _batches(folder: Path) -> list[Path]:
    """The files in order; of one that is there with and without `.gz` the latter."""
    found = sorted(filter(is_cifar, folder.iterdir()), key=lambda file: (len(file.name), file.name), reverse=True)
    return sorted({file.name.removesuffix(".gz"): file for file in found}.values())


def _read(files: Sequence[Path], kind: str | None) -> tuple[Array, Array]:
    records = [_records(file) for file in files]
    own = records[0].shape[1] - _PIXELS
    if kind is not None and (own == 1 or kind not in _KINDS):
        known = f"choose {' or '.join(_KINDS)}" if own > 1 else "leave it out, for each picture has one label"
        raise UsageError(f"{files[0].parent} has no labels for {flag('labels', kind)}: {known}.")
    x = np.concatenate([each[:, own:] for each in records]).reshape(-1, *_SHAPE)
    column = _KINDS.index(kind or "fine") if own > 1 else 0
    y = np.concatenate([each[:, column] for each in records])
    list_of_names = "batches.meta.txt" if own == 1 else f"{kind or 'fine'}_label_names.txt"
    return x, _named(y, files[0].with_name(list_of_names))


def _records(file: Path) -> Array:
    """[n, labels and pixels]."""
    content = unpacked(file, "a batch of CIFAR")
    labels = (2, 1) if _HUNDRED.fullmatch(file.name) else (1, 2)
    length = next((own + _PIXELS for own in labels if len(content) % (own + _PIXELS) == 0), None)
    if length is None or not content:
        raise DataError(
            f"{file} is cut off, or no batch of CIFAR: its {len(content):,} bytes are no whole number of records of "
            f"{1 + _PIXELS:,} (CIFAR-100: {2 + _PIXELS:,}); fetch it again."
        )
    return np.frombuffer(content, np.uint8).reshape(-1, length)


def _named(labels: Array, file: Path) -> Array:
    try:
        names = np.array(file.read_text(encoding="utf-8").split())
    except (OSError, UnicodeDecodeError):
        return labels
    return names[labels] if len(names) > labels.max() else labels


def _is_pickled(folder: Path) -> bool:
    return any(_FOR_PYTHON.fullmatch(f.name) and f.is_file() and beginning(f, 1) == _PICKLE for f in folder.iterdir())


def _pickled(path: Path) -> UsageError:
    return UsageError(
        f"{path} is CIFAR's version for Python, in pickles, which can run any program when they are opened: "
        "fetch the binary version from https://www.cs.toronto.edu/~kriz/cifar.html instead."
    )
