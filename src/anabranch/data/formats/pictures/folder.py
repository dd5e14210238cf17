"""Readers for folders, which hold IDX files, CIFAR batches or image files.

Image files lie in one subfolder per class, optionally below one folder per split, such as `train` and `test`.
"""

import os
import re
from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.content import Content, Reader
from anabranch.data.formats.pictures.cifar import cifar_folders, read_cifar_folder
from anabranch.data.formats.pictures.files import (
    Pictures,
    entries,
    has_pictures,
    is_picture,
    pictures_in,
    subfolders,
)
from anabranch.data.formats.pictures.idx import idx_folders, read_idx_folder
from anabranch.data.tensors import Array, Origin
from anabranch.errors import UsageError, flag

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
