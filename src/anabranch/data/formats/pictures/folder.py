"""Readers for folders, which hold IDX files, CIFAR batches or image files.

Image files lie in one subfolder per class, optionally below one folder per split, such as `train` and `test`.
"""

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.content import Content, Reader
from anabranch.data.formats.pictures.files import (
    Pictures,
    beginning,
    entries,
    has_pictures,
    is_picture,
    pictures_in,
    subfolders,
    unpacked,
)
from anabranch.data.formats.pictures.idx import idx_folders, read_idx_folder
from anabranch.data.tensors import Array, Origin
from anabranch.errors import DataError, UsageError, flag

# CIFAR-10 and CIFAR-100 in their binary version: records of a label (CIFAR-100: two) and 3 x 32 x 32 pixels.
#
# https://www.cs.toronto.edu/~kriz/cifar.html describes it. Files may be compressed with gzip.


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


_PARTS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("test", "testing"), "test"),
    **dict.fromkeys(("val", "valid", "validation"), "validation"),
}
_LISTED_UNUSED = 5  # of the files that are not used


def read_picture_folder(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content:
    """Pictures [n, h, w] or [n, 3, h, w], as `read_pictures` gives them, with the names of their subfolders as labels.

    They are in the order of their names. Pictures that lie in no subfolder, or all in one, have no labels. Where a
    folder has `train` and `test`, these are the parts; `val` is the test part where there is no other.
    """
    from anabranch.data.formats.pictures.decode import (
        read_pictures,  # here: few need Pillow, and it takes its time to import
    )

    if labels is not None:
        raise UsageError(f"{path} has pictures, whose labels are their folders: leave out {flag('labels', labels)}.")
    top = _unwrapped(path)
    parts = _parts(top)
    train = pictures_in(parts.get("train", top))
    if not train.files:
        raise UsageError(f"there are no pictures in {train.folder}: put them there, in a subfolder for each class.")
    test, notes = _held_out(train, parts)
    notes += _unused(path, list(parts.values()) or [top], [*train.others, *(test.others if test else [])])
    x, said = read_pictures([*train.files, *(test.files if test else [])], path, behavior=behavior)
    y = _labels(train, notes)
    y_test = None if test is None or y is None else np.array(test.classes)
    n = len(train.files)
    found = Content(x[:n], y, x[n:] if test else None, y_test, images=True, notes=(*notes, *said))
    return replace(found, origin=_origin(train), origin_test=_origin(test) if test else None)


def _origin(pictures: Pictures) -> Origin:
    return Origin("file", np.array(list(map(str, pictures.files)), object))


def _unused(top: Path, places: list[Path], inside: list[Path]) -> list[str]:
    """A note of what lies beside pictures `inside` the folders `places`, and of what lies beside these, up to `top`."""
    way = {folder for place in places for folder in (place, *place.parents)}
    above = sorted(folder for folder in way.difference(places) if folder.is_relative_to(top))
    unused = [entry for folder in above for entry in entries(folder) if entry not in way] + inside
    names = ", ".join(str(entry.relative_to(top)) for entry in unused[:_LISTED_UNUSED])
    more = f" and {len(unused) - _LISTED_UNUSED} more" if len(unused) > _LISTED_UNUSED else ""
    return [f"Not used of {top}: {names}{more}."] if unused else []


def _unwrapped(folder: Path) -> Path:
    """The folder of the classes, or of the parts: an archive is often unpacked to a folder in a folder."""
    while not any(map(is_picture, entries(folder))):
        inside = list(islice(filter(has_pictures, subfolders(folder)), 2))
        if len(inside) != 1 or not any(map(has_pictures, subfolders(inside[0]))):
            break
        folder = inside[0]
    return folder


def _parts(folder: Path) -> dict[str, Path]:
    """The folders of the parts, such as `train` and `test`, or `seg_train` and `seg_test`; none above classes.

    Of those one may be called "train", as vehicles are; it has no subfolders.
    """
    found: dict[tuple[str, ...], dict[str, Path]] = {}
    for entry in subfolders(folder):
        words = re.split("[^a-z]+", entry.name.lower())
        for part in (_PARTS[word] for word in words if word in _PARTS):
            found.setdefault(tuple(word for word in words if word not in _PARTS), {})[part] = entry
    for parts in found.values():
        if "train" in parts and (len(parts) > 1 or subfolders(parts["train"])):
            return {part: _unwrapped(inner) for part, inner in parts.items()}
    return {}


def _held_out(train: Pictures, parts: dict[str, Path]) -> tuple[Pictures | None, list[str]]:
    """The test part, which is the first that can be judged; and notes of the others."""
    chosen, notes = None, []
    for part in ("test", "validation"):
        if part not in parts:
            continue
        if chosen:
            notes.append(f"{parts[part]} is not used.")
            continue
        found = pictures_in(parts[part])
        if not found.files:
            notes.append(f"{found.folder} is not used: it has no pictures.")
        elif train.classes and not set(train.classes) & set(found.classes or []):
            notes.append(f"{found.folder} is not used: its pictures lie in no folders of the same classes.")
        else:
            chosen = found
            notes += [f"{found.folder} is used as the test part."] * (part == "validation")
    return chosen, notes


def _labels(pictures: Pictures, notes: list[str]) -> Array | None:
    """Their classes, unless all have the same: then a note is added."""
    if pictures.classes is None:
        return None
    if len(set(pictures.classes)) > 1:
        return np.array(pictures.classes)
    notes.append(f"All pictures lie in one subfolder, {pictures.classes[0]}: they are read without labels.")
    return None


_READ = (
    "IDX files (train-images-idx3-ubyte and so on), a subfolder of pictures for each class, or batches of CIFAR "
    "(data_batch_1.bin and so on)"
)
_ARRAYS = {".npy", ".npz", ".csv", ".tsv", ".mat", ".h5", ".hdf5", ".parquet", ".pt", ".xlsx", ".arff"}
_LISTED_ARRAYS = 3


def read_folder(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content:
    """The data set in a folder, or in one below it: IDX files, batches of CIFAR, or pictures in classes."""
    if not path.is_dir():
        raise UsageError(f"there is no folder {path}: give the path of a folder with {_READ}.")
    if not os.access(path, os.R_OK | os.X_OK):
        raise UsageError(f"the folder {path} cannot be read: check its permissions.")
    kinds: tuple[tuple[Callable[[Path], list[Path]], Reader], ...] = (
        (cifar_folders, read_cifar_folder),
        (idx_folders, read_idx_folder),
    )
    found = [(place, read) for places, read in kinds for place in places(path)]
    own = [read for place, read in found if place == path]
    if own:
        return own[0](path, labels)
    if len(found) > 1:
        names = ", ".join(str(place.relative_to(path)) for place, _ in found)
        raise UsageError(f"{path} has several data sets ({names}): give the path of one, such as {found[0][0]}.")
    if found:
        place, read = found[0]
        return read(place, labels)
    if has_pictures(path):
        return read_picture_folder(path, labels, behavior=behavior)
    raise _nothing(path)


def _nothing(folder: Path) -> UsageError:
    inside = entries(folder)
    arrays = [entry for entry in inside if _ARRAYS & set(entry.suffixes) and entry.is_file()]
    if not arrays:
        fault = "has nothing that can be learned from" if inside else "is empty"
        return UsageError(f"the folder {folder} {fault}: give one with {_READ}.")
    names = ", ".join(file.name for file in arrays[:_LISTED_ARRAYS])
    more = f" and {len(arrays) - _LISTED_ARRAYS} more" if len(arrays) > _LISTED_ARRAYS else ""
    return UsageError(
        f"{folder} is a folder with {names}{more}: give the path of the file to learn from, such as {arrays[0]}."
    )
