"""Folders: what lies in one decides how it is read."""

import os
from collections.abc import Callable
from pathlib import Path

from anabranch.data.behavior import CURRENT, Behavior
from anabranch.data.formats.content import Content, Reader
from anabranch.data.formats.pictures.cifar import cifar_folders, read_cifar_folder
from anabranch.data.formats.pictures.idx import idx_folders, read_idx_folder
from anabranch.data.formats.pictures.picture_folder import read_picture_folder
from anabranch.data.formats.pictures.picture_names import entries, has_pictures
from anabranch.errors import UsageError

_READ = (
    "IDX files (train-images-idx3-ubyte and so on), a subfolder of pictures for each class, or batches of CIFAR "
    "(data_batch_1.bin and so on)"
)
_ARRAYS = {".npy", ".npz", ".csv", ".tsv", ".mat", ".h5", ".hdf5", ".parquet", ".pt", ".xlsx", ".arff"}
_NAMED = 3


def read_folder(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content:
    """The data set in a folder, or in one below it: IDX files, batches of CIFAR, or pictures in classes.

    Raises:
        UsageError: there is none, or there are several, or one that lacks a file.
        DataError: a file is damaged, or files do not fit together.
    """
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
    names = ", ".join(file.name for file in arrays[:_NAMED])
    more = f" and {len(arrays) - _NAMED} more" if len(arrays) > _NAMED else ""
    return UsageError(
        f"{folder} is a folder with {names}{more}: give the path of the file to learn from, such as {arrays[0]}."
    )
