"""Readers for dataset folders that contain IDX files, CIFAR batches or image files.

Image files are stored in one subfolder per class, optionally below one folder per split, such as `train` and `test`.

The binary version of CIFAR (https://www.cs.toronto.edu/~kriz/cifar.html) consists of records with one label byte (two
in CIFAR-100) and 3 x 32 x 32 pixels. Its files may be compressed with gzip.
"""

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np

from anabranch.data.formats.content import Content, Reader
from anabranch.data.formats.images.files import (
    ImageListing,
    has_images,
    is_image_file,
    list_entries,
    list_images,
    list_subfolders,
    read_decompressed,
    read_first_bytes,
)
from anabranch.data.formats.images.idx import find_idx_folders, read_idx_folder
from anabranch.data.tensors import Array, Origin
from anabranch.errors import DataError, UsageError, flag

_SHAPE, _PIXELS = (3, 32, 32), 3 * 32 * 32
_CIFAR10_NAME, _CIFAR100_NAME = (
    re.compile(r"(data_batch_\d+|test_batch)\.bin(\.gz)?"),
    re.compile(r"(train|test)\.bin(\.gz)?"),
)
_PICKLED_NAME = re.compile(r"data_batch_\d+|test_batch|batches\.meta|train|test|meta")
_PICKLE = b"\x80"
_LABEL_KINDS = ("coarse", "fine")  # The two labels of CIFAR-100, in the order in which a record stores them.


def is_cifar(file: Path) -> bool:
    """Return whether a file is a batch of the binary CIFAR format.

    A file with a generic name, such as train.bin, must also have a matching size.

    A neighboring fine_label_names.txt identifies a CIFAR-100 batch regardless of its size.
    """
    if _CIFAR100_NAME.fullmatch(file.name):
        has_label_names = file.with_name("fine_label_names.txt").is_file()
        return file.is_file() and (has_label_names or file.stat().st_size % (2 + _PIXELS) == 0)
    return _CIFAR10_NAME.fullmatch(file.name) is not None and file.is_file()


def find_cifar_folders(folder: Path) -> list[Path]:
    """Return the folders that contain CIFAR batches: `folder` itself, or else its subfolders.

    Both binary and pickled batches count.
    """
    if _list_batches(folder) or _is_pickled(folder):
        return [folder]
    return [inner for inner in list_subfolders(folder) if _list_batches(inner) or _is_pickled(inner)]


def read_cifar_folder(path: Path, labels: str | None = None, /) -> Content:
    """Read the CIFAR training and test sets in a folder as images of shape [n, 3, 32, 32].

    The labels are class names if the folder has a file that lists them, and integers otherwise. For CIFAR-100, `labels`
    selects "fine" (100 classes, the default) or "coarse" (20 classes).
    """
    if _is_pickled(path):
        raise _pickled_cifar_error(path)
    files = _list_batches(path)
    train = [file for file in files if not file.name.startswith("test")]
    if not train:
        raise UsageError(
            f"The CIFAR folder {path} has no data_batch_1.bin (with or without .gz). Add the missing training files."
        )
    test = [file for file in files if file not in train]
    expected = train if _CIFAR100_NAME.fullmatch(train[0].name) else [path / f"data_batch_{n}.bin" for n in range(1, 6)]
    missing = [file.name for file in expected if not any(batch.name.startswith(file.name) for batch in train)]
    notes = [f"{path} is missing {', '.join(missing)}, so the training set is incomplete."] if missing else []
    x_test, y_test = _read_batches(test, labels) if test else (None, None)
    return Content(*_read_batches(train, labels), x_test, y_test, images=True, notes=tuple(notes))


def read_cifar_file(path: Path, labels: str | None = None, /) -> Content:
    """Read a single CIFAR batch. For CIFAR-100, `labels` selects "fine" (the default) or "coarse" labels."""
    if read_first_bytes(path, 1) == _PICKLE:
        raise _pickled_cifar_error(path)
    return Content(*_read_batches([path], labels), images=True)


def _list_batches(folder: Path) -> list[Path]:
    """Return the sorted CIFAR batch files in a folder, preferring an uncompressed file to its `.gz` copy."""
    files = sorted(filter(is_cifar, folder.iterdir()), key=lambda file: (len(file.name), file.name), reverse=True)
    return sorted({file.name.removesuffix(".gz"): file for file in files}.values())


def _read_batches(files: Sequence[Path], kind: str | None) -> tuple[Array, Array]:
    records = [_read_records(file) for file in files]
    label_bytes = records[0].shape[1] - _PIXELS
    if kind is not None and (label_bytes == 1 or kind not in _LABEL_KINDS):
        remedy = (
            f"Choose {' or '.join(_LABEL_KINDS)}"
            if label_bytes > 1
            else "Remove the option, because each image has one label"
        )
        raise UsageError(f"{flag('labels', kind)} is not valid for the CIFAR data in {files[0].parent}. {remedy}.")
    x = np.concatenate([batch[:, label_bytes:] for batch in records]).reshape(-1, *_SHAPE)
    column = _LABEL_KINDS.index(kind or "fine") if label_bytes > 1 else 0
    y = np.concatenate([batch[:, column] for batch in records])
    names_file = "batches.meta.txt" if label_bytes == 1 else f"{kind or 'fine'}_label_names.txt"
    return x, _to_class_names(y, files[0].with_name(names_file))


def _read_records(file: Path) -> Array:
    """Read a CIFAR batch as a uint8 array with one row per image: the label bytes, followed by the pixels."""
    content = read_decompressed(file, "a CIFAR batch")
    labels = (2, 1) if _CIFAR100_NAME.fullmatch(file.name) else (1, 2)
    length = next(
        (label_bytes + _PIXELS for label_bytes in labels if len(content) % (label_bytes + _PIXELS) == 0), None
    )
    if length is None or not content:
        raise DataError(
            f"{file} is truncated or is not a CIFAR batch: its {len(content):,} bytes are not a positive multiple of "
            f"the record size, {1 + _PIXELS:,} ({2 + _PIXELS:,} for CIFAR-100). Download it again."
        )
    return np.frombuffer(content, np.uint8).reshape(-1, length)


def _to_class_names(labels: Array, file: Path) -> Array:
    try:
        names = np.array(file.read_text(encoding="utf-8").split())
    except (OSError, UnicodeDecodeError):
        return labels
    return names[labels] if len(names) > labels.max() else labels


def _is_pickled(folder: Path) -> bool:
    return any(
        _PICKLED_NAME.fullmatch(f.name) and f.is_file() and read_first_bytes(f, 1) == _PICKLE for f in folder.iterdir()
    )


def _pickled_cifar_error(path: Path) -> UsageError:
    return UsageError(
        f"{path} is the Python version of CIFAR, whose pickles can execute arbitrary code when loaded. "
        "Download the binary version from https://www.cs.toronto.edu/~kriz/cifar.html instead."
    )


_SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("test", "testing"), "test"),
    **dict.fromkeys(("val", "valid", "validation"), "validation"),
}
_LISTED_UNUSED = 5  # Maximum number of unused files named in a note.


def read_image_folder(path: Path, labels: str | None = None, /, *, may_lack_classes: bool = False) -> Content:
    """Read a folder of images, labeling each image with the name of its subfolder.

    The images have shape [n, h, w] or [n, 3, h, w].

    Images are sorted by path. They have no labels if they are directly in the folder or all in one subfolder.
    Subfolders named `train` and `test` define the splits. `val` is used as the test set if there is no usable `test`.
    With `may_lack_classes`, a single subfolder is a class too.
    """
    from anabranch.data.formats.images.decode import read_images  # Pillow is slow to import and rarely needed.

    if labels is not None:
        raise UsageError(f"The images in {path} are labeled by their subfolders. Remove {flag('labels', labels)}.")
    top = _skip_wrapper_folders(path)
    splits = _find_split_folders(top)
    train = list_images(splits.get("train", top))
    if not train.files:
        raise UsageError(f"Found no images in {train.folder}. Add images, in one subfolder per class.")
    test, notes = _select_test_set(train, splits)
    notes += _describe_unused(path, list(splits.values()) or [top], [*train.others, *(test.others if test else [])])
    x, decode_notes = read_images([*train.files, *(test.files if test else [])], path)
    y = np.array(train.classes) if may_lack_classes and train.classes else _class_labels(train, notes)
    y_test = None if test is None or y is None else np.array(test.classes)
    n = len(train.files)
    content = Content(x[:n], y, x[n:] if test else None, y_test, images=True, notes=(*notes, *decode_notes))
    return replace(content, origin=_origin(train), origin_test=_origin(test) if test else None)


def _origin(images: ImageListing) -> Origin:
    return Origin("file", np.array(list(map(str, images.files)), object))


def _describe_unused(top: Path, split_folders: list[Path], unused_inside: list[Path]) -> list[str]:
    """Return a message that lists the files and folders under `top` that the image reader ignores, if any.

    These are the entries outside `split_folders`, and `unused_inside`, the unused entries within those folders.
    """
    on_path = {folder for place in split_folders for folder in (place, *place.parents)}
    ancestors = sorted(folder for folder in on_path.difference(split_folders) if folder.is_relative_to(top))
    unused = [entry for folder in ancestors for entry in list_entries(folder) if entry not in on_path] + unused_inside
    names = ", ".join(str(entry.relative_to(top)) for entry in unused[:_LISTED_UNUSED])
    more = f" and {len(unused) - _LISTED_UNUSED} more" if len(unused) > _LISTED_UNUSED else ""
    return [f"Ignoring {names}{more} in {top}."] if unused else []


def _skip_wrapper_folders(folder: Path) -> Path:
    """Return the folder that holds the class or train/test subfolders, skipping wrappers such as `data/data/`.

    Unpacking an archive often leaves such wrapper folders.
    """
    while not any(map(is_image_file, list_entries(folder))):
        inside = list(islice(filter(has_images, list_subfolders(folder)), 2))
        if len(inside) != 1 or not any(map(has_images, list_subfolders(inside[0]))):
            break
        folder = inside[0]
    return folder


def _find_split_folders(folder: Path) -> dict[str, Path]:
    """Return the folder of each dataset split, such as `train` and `test`, or `seg_train` and `seg_test`.

    The result is empty if the subfolders are classes. A folder named "train" with no subfolders and no matching test or
    validation folder is treated as a class, as in a dataset of vehicles.
    """
    by_prefix: dict[tuple[str, ...], dict[str, Path]] = {}
    for entry in list_subfolders(folder):
        words = re.split("[^a-z]+", entry.name.lower())
        for split in (_SPLITS[word] for word in words if word in _SPLITS):
            by_prefix.setdefault(tuple(word for word in words if word not in _SPLITS), {})[split] = entry
    for splits in by_prefix.values():
        if "train" in splits and (len(splits) > 1 or list_subfolders(splits["train"])):
            return {split: _skip_wrapper_folders(inner) for split, inner in splits.items()}
    return {}


def _select_test_set(train: ImageListing, splits: dict[str, Path]) -> tuple[ImageListing | None, list[str]]:
    """Choose the test images: those in the test folder if it is usable, or else those in the validation folder.

    Also return notes for the user about the skipped folders.
    """
    test, notes = None, []
    for split in ("test", "validation"):
        if split not in splits:
            continue
        if test:
            notes.append(f"Ignoring {splits[split]}, because there is already a test set.")
            continue
        images = list_images(splits[split])
        if not images.files:
            notes.append(f"Ignoring {images.folder}, because it contains no images.")
        elif train.classes and not set(train.classes) & set(images.classes or []):
            notes.append(
                f"Ignoring {images.folder}, because it has no class subfolder in common with the training set."
            )
        else:
            test = images
            if split == "validation":
                notes.append(f"Using {images.folder} as the test set.")
    return test, notes


def _class_labels(images: ImageListing, notes: list[str]) -> Array | None:
    """Return the class name of each image, or None if there are fewer than two classes.

    If there is exactly one class, append an explanation to `notes`.
    """
    if images.classes is None:
        return None
    if len(set(images.classes)) > 1:
        return np.array(images.classes)
    notes.append(f"All images are in one subfolder, {images.classes[0]}, so they are read without labels.")
    return None


_SUPPORTED_CONTENTS = (
    "IDX files (such as train-images-idx3-ubyte), one subfolder of images per class, or CIFAR batches "
    "(such as data_batch_1.bin)"
)
_DATA_SUFFIXES = {".npy", ".npz", ".csv", ".tsv", ".mat", ".h5", ".hdf5", ".parquet", ".pt", ".xlsx", ".arff"}
_LISTED_ARRAYS = 3


def read_folder(path: Path, labels: str | None = None, /, *, may_lack_classes: bool = False) -> Content:
    """Read the dataset in a folder or in one of its subfolders: IDX files, CIFAR batches or image files."""
    if not path.is_dir():
        raise UsageError(f"Folder {path} does not exist. Pass a folder with {_SUPPORTED_CONTENTS}.")
    if not os.access(path, os.R_OK | os.X_OK):
        raise UsageError(f"Cannot read the folder {path}. Check its permissions.")
    formats: tuple[tuple[Callable[[Path], list[Path]], Reader], ...] = (
        (find_cifar_folders, read_cifar_folder),
        (find_idx_folders, read_idx_folder),
    )
    datasets = [(folder, read) for find_folders, read in formats for folder in find_folders(path)]
    direct_readers = [read for folder, read in datasets if folder == path]
    if direct_readers:
        return direct_readers[0](path, labels)
    if len(datasets) > 1:
        names = ", ".join(str(folder.relative_to(path)) for folder, _ in datasets)
        raise UsageError(f"{path} contains several datasets ({names}). Pass the path of one, such as {datasets[0][0]}.")
    if datasets:
        folder, read = datasets[0]
        return read(folder, labels)
    if has_images(path):
        return read_image_folder(path, labels, may_lack_classes=may_lack_classes)
    raise _no_dataset_error(path)


def _no_dataset_error(folder: Path) -> UsageError:
    inside = list_entries(folder)
    arrays = [entry for entry in inside if _DATA_SUFFIXES & set(entry.suffixes) and entry.is_file()]
    if not arrays:
        problem = "contains no supported data" if inside else "is empty"
        return UsageError(f"Folder {folder} {problem}. Pass a folder with {_SUPPORTED_CONTENTS}.")
    names = ", ".join(file.name for file in arrays[:_LISTED_ARRAYS])
    more = f" and {len(arrays) - _LISTED_ARRAYS} more" if len(arrays) > _LISTED_ARRAYS else ""
    return UsageError(
        f"{folder} is a folder that contains {names}{more}. Pass the path of a single data file, such as {arrays[0]}."
    )
