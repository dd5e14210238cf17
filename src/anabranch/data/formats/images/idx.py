"""Reader for the IDX files of MNIST and similar datasets, described at http://yann.lecun.com/exdb/mnist/.

A file has two zero bytes, a type, the number of dimensions, their sizes, and then the values (big-endian). It may be
compressed with gzip. File names distinguish images from labels, training from test data, and one dataset from another.
"""

import math
import re
from pathlib import Path
from typing import Literal

import numpy as np

from anabranch.data.formats.content import Content
from anabranch.data.formats.images.files import list_subfolders, read_decompressed, read_first_bytes
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

SplitName = Literal["train", "test", "validation"]
Role = Literal["images", "labels"]
Files = dict[tuple[SplitName, Role], Path]

_STANDARD_NAME = re.compile(r"ubyte|idx\d[-.]int", re.IGNORECASE)
_IGNORED_SUFFIXES = {
    ".txt",
    ".md",
    ".part",
    ".partial",
    ".crdownload",
    ".download",
    ".tmp",
}  # Text and incomplete downloads.
_TYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
_LABELS = re.compile(r"label|target|(?<![a-z])y(?![a-z])|(?<![a-z])y_?(train|test)")
_IMAGES = re.compile(r"image|img|picture|pixel|(?<![a-z])x(?![a-z])|(?<![a-z])x_?(train|test)")
# Removing these words from a file name leaves the name of the dataset.
_WORDS = re.compile(
    r"\(\d+\)|train(ing)?|t10k|test(ing)?|valid(ation)?|images?|imgs?|pictures?|pixels?|labels?|targets?|idx\d*|ubyte"
)
_FILLER_WORDS = {"", "x", "y", "val", "data", "int", "gz", "bin", "dat"}


def has_standard_idx_names(folder: Path) -> bool:
    """Return whether a folder contains a file with a standard IDX name, without opening any file."""
    return any(_STANDARD_NAME.search(file.name) and _is_candidate(file) for file in folder.iterdir())


def is_idx(file: Path) -> bool:
    """Return whether a file is an IDX file, based on its name or its first bytes."""
    if not _is_candidate(file):
        return False
    if _STANDARD_NAME.search(file.name):
        return True
    start = read_first_bytes(file, 4)
    return len(start) == 4 and start[:2] == b"\0\0" and start[2] in _TYPES and 0 < start[3] < 6


def _is_candidate(file: Path) -> bool:
    return not file.name.startswith(".") and file.suffix.lower() not in _IGNORED_SUFFIXES and file.is_file()


def find_idx_datasets(folder: Path) -> dict[str, Files]:
    """Group the IDX files in a folder by the dataset name in their file names.

    The name is "" for MNIST's files, such as `train-images-idx3-ubyte`.

    Among duplicates that differ only by `.gz` or a browser's "(1)", the file with the shortest name is used.
    """
    datasets: dict[str, Files] = {}
    for file in sorted(filter(is_idx, folder.iterdir()), key=lambda file: (len(file.name), file.name)):
        datasets.setdefault(infer_dataset_name(file), {}).setdefault((infer_split(file), infer_role(file)), file)
    all_files = [item for files in datasets.values() for item in files.items()]
    if not any(map(has_training_pair, datasets.values())) and len(dict(all_files)) == len(all_files) > 0:
        return {"": dict(all_files)}  # The names share no prefix, but each split and role has only one candidate.
    return datasets


def has_training_pair(files: Files) -> bool:
    """Return whether an IDX dataset has both training images and training labels."""
    return ("train", "images") in files and ("train", "labels") in files


def infer_split(file: Path) -> SplitName:
    """Return "train", "test" or "validation" for an IDX file, based on its name.

    The default is "train".
    """
    name = file.name.lower()
    if "train" in name:
        return "train"
    if "t10k" in name or "test" in name:
        return "test"
    return "validation" if re.search(r"(?<![a-z])val(?![a-z])|valid", name) else "train"


def infer_role(file: Path) -> Role:
    """Return "images" or "labels" for an IDX file, based on its name or its number of dimensions."""
    name = file.name.lower()
    if _LABELS.search(name):
        return "labels"
    return "labels" if not _IMAGES.search(name) and read_first_bytes(file, 4)[3:] == b"\1" else "images"


def infer_dataset_name(file: Path) -> str:
    """Return the dataset name in an IDX file name, such as "emnist-letters"."""
    words = re.split(r"[^a-z0-9]+", _WORDS.sub(" ", file.name.lower()))
    return "-".join(word for word in words if word not in _FILLER_WORDS)


def missing_file_names(files: Files) -> list[str]:
    """Return the expected names of the image and label files that are missing from an IDX dataset."""
    parts: list[SplitName] = ["train", *(part for part, _ in files)]
    roles: list[Role] = ["images", "labels"]
    expected = dict.fromkeys((part, role) for part in parts for role in roles)
    return [_expected_name(files, part, role) for part, role in expected if (part, role) not in files]


def _expected_name(files: Files, part: SplitName, role: Role) -> str:
    template = next((file for (file_split, _), file in files.items() if file_split == part), next(iter(files.values())))
    template_name = re.sub(r"\.gz$", "", template.name)
    name = template_name if infer_split(template) == part else re.sub("t10k|test", "train", template_name)
    swapped = (("images", "labels"), ("idx3", "idx1"))
    for images, labels in swapped:
        name = name.replace(images, labels) if role == "labels" else name.replace(labels, images)
    return name if name != template_name else f"{role} for {template.name}"


MNIST_FILE_NAMES = (
    "train-images-idx3-ubyte",
    "train-labels-idx1-ubyte",
    "t10k-images-idx3-ubyte",
    "t10k-labels-idx1-ubyte",
)


def read_idx(path: Path) -> Array:
    """Read the array in an IDX file, in native byte order."""
    content = read_decompressed(path, "an IDX file")
    if not content:
        raise DataError(f"IDX file {path} is empty. Download it again.")
    if len(content) < 4:
        raise DataError(
            f"{path} is truncated: an IDX header needs at least 4 bytes, but found {len(content)}. Download it again."
        )
    if content[:2] != b"\0\0" or content[2] not in _TYPES:
        magic_numbers = ", ".join(f"0000{code:02x}" for code in _TYPES)
        raise DataError(
            f"{path} is not an IDX file: its first three bytes are {content[:3].hex()}, but the magic number must be "
            f"one of {magic_numbers}. Check the path, or download it again."
        )
    return _parse_values(content, path)


def _parse_values(content: bytes, path: Path) -> Array:
    dtype, ndim = np.dtype(_TYPES[content[2]]), content[3]
    start = 4 + 4 * ndim
    if ndim == 0 or len(content) < start:
        raise DataError(
            f"{path} has a truncated or invalid IDX header: it declares {ndim} dimensions (minimum: 1) and needs "
            f"{max(start, 8)} bytes, but found {len(content)}. Download it again."
        )
    shape = [int.from_bytes(content[offset : offset + 4], "big") for offset in range(4, start, 4)]
    expected, actual = math.prod(shape) * dtype.itemsize, len(content) - start
    if actual != expected:
        is_truncated_or_too_long = "is truncated" if actual < expected else "has trailing bytes"
        raise DataError(
            f"{path} {is_truncated_or_too_long}: its shape {shape} needs {expected} bytes of data, but found "
            f"{actual}. Download it again."
        )
    return np.frombuffer(content, dtype, offset=start).reshape(shape).astype(dtype.newbyteorder("="))


def has_idx_files(folder: Path) -> bool:
    """Return whether a folder contains any of the four MNIST files under its standard name."""
    names = [name.replace("-idx", f"{separator}idx") for name in MNIST_FILE_NAMES for separator in "-."]
    return any((folder / f"{name}{suffix}").is_file() for name in names for suffix in (".gz", ""))


def find_idx_folders(folder: Path) -> list[Path]:
    """Return the folders that contain IDX files: `folder` itself, or else subfolders such as MNIST/raw."""
    if find_idx_datasets(folder):
        return [folder]
    candidates = [
        candidate for inner in list_subfolders(folder) for candidate in (inner, inner / "raw") if candidate.is_dir()
    ]
    return [candidate for candidate in candidates if has_standard_idx_names(candidate)]


def read_idx_folder(path: Path, labels: str | None = None, /) -> Content:
    """Read images and labels from the IDX files in a folder or in a subfolder such as MNIST/raw.

    The images have shape [n, h, w] and the labels have shape [n].
    """
    if not path.is_dir():
        raise UsageError(f"Folder {path} does not exist. Pass a folder that contains the four IDX files.")
    if labels is not None:
        raise UsageError(
            f"Cannot select labels for the IDX folder {path}, because its label files are identified by name. Remove "
            f"{flag('labels', labels)}, or pass the path of the image file instead of the folder."
        )
    folders = find_idx_folders(path)
    if not folders:
        raise UsageError(
            f"Folder {path} is missing {', '.join(MNIST_FILE_NAMES)} (with or without .gz). Add these files."
        )
    if len(folders) > 1:
        names = ", ".join(str(folder.relative_to(path)) for folder in folders)
        raise UsageError(f"{path} contains several datasets ({names}). Pass the path of one, such as {folders[0]}.")
    files, notes = _select_dataset(find_idx_datasets(folders[0]), folders[0])
    if names := ", ".join(missing_file_names(files)):
        raise UsageError(f"Folder {folders[0]} is missing {names} (with or without .gz). Add the missing files.")
    return _read_dataset(files, notes)


def _select_dataset(datasets: dict[str, Files], folder: Path) -> tuple[Files, list[str]]:
    """Select one of the IDX datasets in a folder, and return its files and notes for the user.

    Files with MNIST's standard names take precedence, so that `mnist` loads even if the folder has other datasets.
    """
    names = sorted(name for name, files in datasets.items() if has_training_pair(files)) or sorted(datasets)
    if has_idx_files(folder):
        others = ", ".join(name for name in names if name)
        note = f"Ignoring other datasets in {folder}: {others}. To use one, pass the path of its image file."
        return datasets[""], [note] if others else []
    if len(names) > 1:
        first = datasets[names[0]]
        raise UsageError(
            f"{folder} contains several datasets ({', '.join(names)}). Pass the training image file of one, "
            f"such as {first.get(('train', 'images'), next(iter(first.values())))}."
        )
    return datasets[names[0]], []


def read_idx_file(path: Path, labels: str | None = None, /) -> Content:
    """Read an IDX image file and its label file from the same folder.

    For a file of training images, also read the test set.

    `labels` selects a different label file, by its path or by its name in the folder of the images.
    """
    if not path.is_file():
        raise UsageError(f"File {path} does not exist. Pass the path of an IDX file.")
    if infer_role(path) == "labels":
        raise UsageError(f"{path} contains labels, not images. Pass the corresponding image file.")
    part, datasets = infer_split(path), find_idx_datasets(path.parent)
    files = next(
        (files for files in datasets.values() if path in files.values()), datasets.get(infer_dataset_name(path), {})
    )
    used: Files = {("train", "images"): path}
    if labels is not None:
        used["train", "labels"] = next(filter(Path.is_file, (path.parent / labels, Path(labels))), path.parent / labels)
    elif (part, "labels") in files:
        used["train", "labels"] = files[part, "labels"]
    if not has_training_pair(used):
        return _read_dataset(used, [f"Found no label file next to {path}, so the images are read without labels."])
    if part != "train":
        return _read_dataset(used, [])
    if missing_names := missing_file_names(files | used):
        return _read_dataset(
            used, [f"{path.parent} is missing {', '.join(missing_names)}, so only the training set is used."]
        )
    return _read_dataset(files | used, [])


def _read_dataset(files: Files, notes: list[str]) -> Content:
    notes = list(notes)
    x, y = _read_split(files, "train", notes)
    held_out: SplitName = "test" if ("test", "images") in files else "validation"
    if (held_out, "images") not in files:
        return Content(x, y, images=True, notes=tuple(notes))
    x_test, y_test = _read_split(files, held_out, notes)
    if held_out == "validation":
        notes.append(f"Using {files[held_out, 'images'].name} as the test set.")
    elif ("validation", "images") in files:
        notes.append(f"Ignoring {files['validation', 'images'].name}, because there is already a test set.")
    return Content(x, y, x_test, y_test, images=True, notes=tuple(dict.fromkeys(notes)))


def _read_split(files: Files, part: SplitName, notes: list[str]) -> tuple[Array, Array | None]:
    """Read the images and labels of one split, check that they match, and append any notes to `notes`."""
    image_file, label_file = files[part, "images"], files.get((part, "labels"))
    images, image_notes = transpose_emnist(read_idx(image_file), image_file)
    notes += image_notes
    if label_file is None:
        return images, None
    labels, label_notes = decode_idx_labels(read_idx(label_file), label_file)
    notes += label_notes
    if images.ndim < 2 or labels.ndim != 1:
        raise DataError(
            f"{image_file} has {images.ndim} dimensions and {label_file} has {labels.ndim}. "
            "Use an image file with at least 2 dimensions and a label file with 1."
        )
    if len(images) != len(labels):
        raise DataError(
            f"{image_file} has {len(images)} images, but {label_file} has {len(labels)} labels. "
            "Use files from the same dataset and split."
        )
    return images, labels


EMNIST_NOTE = "EMNIST stores its images transposed. They were transposed back to be upright."
_QMNIST = 8  # Label values per image in QMNIST: the class, followed by the writer and the position in NIST's data.


def transpose_emnist(images: Array, file: Path) -> tuple[Array, list[str]]:
    """Transpose EMNIST images, which are stored transposed, and leave those of other datasets unchanged.

    Return the images and any note for the user.
    """
    if "emnist" not in infer_dataset_name(file) or images.ndim != 3:
        return images, []
    return np.ascontiguousarray(images.transpose(0, 2, 1)), [EMNIST_NOTE]


def decode_idx_labels(labels: Array, file: Path) -> tuple[Array, list[str]]:
    """Decode the special label formats of QMNIST and EMNIST, and return the labels with any messages for the user.

    For QMNIST, the class is the first of 8 label values. For EMNIST, it is a character if a mapping file exists.
    """
    if labels.ndim == 2 and labels.shape[1] == _QMNIST and labels.dtype == np.int32:
        return labels[:, 0], [f"{file.name} has {_QMNIST} values per image. Using the first as the label."]
    if labels.ndim != 1 or "emnist" not in infer_dataset_name(file):
        return labels, []
    names = _read_mapping(file.with_name(f"{infer_dataset_name(file)}-mapping.txt"))
    distinct = np.unique(labels).tolist()
    if not names or not set(distinct) <= set(names) or all(names[number] == str(number) for number in distinct):
        return labels, []
    table = np.array([names.get(number, "") for number in range(max(distinct) + 1)])
    return table[labels], []


def _read_mapping(file: Path) -> dict[int, str]:
    """Read an EMNIST mapping file, whose lines give a class index and its character codes, as in "1 65 97"."""
    try:
        lines = [[int(word) for word in line.split()] for line in file.read_text(encoding="ascii").splitlines()]
        return {line[0]: chr(line[1]) for line in lines if line}
    except (OSError, ValueError, IndexError, OverflowError):  # Without a mapping, the labels remain integers.
        return {}
