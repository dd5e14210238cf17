"""Reader for the IDX files of MNIST and similar data sets, described at http://yann.lecun.com/exdb/mnist/.

A file has two zero bytes, a type, the number of dimensions, their sizes, and then the values (big-endian). It may be
compressed with gzip. File names tell images from labels, training from test data, and one data set from another.
"""

import math
import re
from pathlib import Path
from typing import Literal

import numpy as np

from anabranch.data.formats.content import Content
from anabranch.data.formats.pictures.files import beginning, subfolders, unpacked
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

Part = Literal["train", "test", "validation"]
Role = Literal["images", "labels"]
Files = dict[tuple[Part, Role], Path]

_USUAL = re.compile(r"ubyte|idx\d[-.]int", re.IGNORECASE)
_NEVER = {".txt", ".md", ".part", ".partial", ".crdownload", ".download", ".tmp"}  # texts, and unfinished downloads
_TYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
_LABELS = re.compile(r"label|target|(?<![a-z])y(?![a-z])|(?<![a-z])y_?(train|test)")
_IMAGES = re.compile(r"image|img|picture|pixel|(?<![a-z])x(?![a-z])|(?<![a-z])x_?(train|test)")
# What is left of a name without these is that of its data set.
_WORDS = re.compile(
    r"\(\d+\)|train(ing)?|t10k|test(ing)?|valid(ation)?|images?|imgs?|pictures?|pixels?|labels?|targets?|idx\d*|ubyte"
)
_FILL = {"", "x", "y", "val", "data", "int", "gz", "bin", "dat"}


def has_usual_names(folder: Path) -> bool:
    """Whether a file in this folder is named as IDX files are; none is opened."""
    return any(_USUAL.search(file.name) and _counts(file) for file in folder.iterdir())


def is_idx(file: Path) -> bool:
    """Whether this is an IDX file, by its usual name or else by its first bytes."""
    if not _counts(file):
        return False
    if _USUAL.search(file.name):
        return True
    start = beginning(file, 4)
    return len(start) == 4 and start[:2] == b"\0\0" and start[2] in _TYPES and 0 < start[3] < 6


def _counts(file: Path) -> bool:
    return not file.name.startswith(".") and file.suffix.lower() not in _NEVER and file.is_file()


def data_sets(folder: Path) -> dict[str, Files]:
    """The IDX files in a folder by the names of their data sets, which is "" of `train-images-idx3-ubyte`.

    Of copies that differ in nothing but `.gz` or a browser's (1) the one with the plainest name counts.
    """
    found: dict[str, Files] = {}
    for file in sorted(filter(is_idx, folder.iterdir()), key=lambda file: (len(file.name), file.name)):
        found.setdefault(data_set_of(file), {}).setdefault((part_of(file), role_of(file)), file)
    every = [item for files in found.values() for item in files.items()]
    if not any(map(is_whole, found.values())) and len(dict(every)) == len(every) > 0:
        return {"": dict(every)}  # named without a system, but only one file can be meant for each purpose
    return found


def is_whole(files: Files) -> bool:
    """Whether there are images and labels to learn from."""
    return ("train", "images") in files and ("train", "labels") in files


def part_of(file: Path) -> Part:
    """The part of its data set; the training part where its name does not say."""
    name = file.name.lower()
    if "train" in name:
        return "train"
    if "t10k" in name or "test" in name:
        return "test"
    return "validation" if re.search(r"(?<![a-z])val(?![a-z])|valid", name) else "train"


def role_of(file: Path) -> Role:
    """Images or labels, by the name or else by the number of dimensions."""
    name = file.name.lower()
    if _LABELS.search(name):
        return "labels"
    return "labels" if not _IMAGES.search(name) and beginning(file, 4)[3:] == b"\1" else "images"


def data_set_of(file: Path) -> str:
    """The name of its data set, such as "emnist-letters"."""
    words = re.split(r"[^a-z0-9]+", _WORDS.sub(" ", file.name.lower()))
    return "-".join(word for word in words if word not in _FILL)


def missing(files: Files) -> list[str]:
    """What the files are called that a data set lacks: images or labels of a part, or the whole training part."""
    parts: list[Part] = ["train", *(part for part, _ in files)]
    roles: list[Role] = ["images", "labels"]
    places = dict.fromkeys((part, role) for part in parts for role in roles)
    return [_name_like(files, part, role) for part, role in places if (part, role) not in files]


def _name_like(files: Files, part: Part, role: Role) -> str:
    like = next((file for (own, _), file in files.items() if own == part), next(iter(files.values())))
    plain = re.sub(r"\.gz$", "", like.name)
    name = plain if part_of(like) == part else re.sub("t10k|test", "train", plain)
    swapped = (("images", "labels"), ("idx3", "idx1"))
    for images, labels in swapped:
        name = name.replace(images, labels) if role == "labels" else name.replace(labels, images)
    return name if name != plain else f"{role} for {like.name}"


USUAL = ("train-images-idx3-ubyte", "train-labels-idx1-ubyte", "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte")


def read_idx(path: Path) -> Array:
    """The array in one IDX file, in native byte order."""
    content = unpacked(path, "an IDX file")
    if not content:
        raise DataError(f"{path} is empty: expected an IDX file; fetch it again.")
    if len(content) < 4:
        raise DataError(f"{path} is cut off: an IDX header has at least 4 bytes, found {len(content)}.")
    if content[:2] != b"\0\0" or content[2] not in _TYPES:
        known = ", ".join(f"0000{code:02x}" for code in _TYPES)
        raise DataError(
            f"{path} is no IDX file: expected the magic number {known} in its first three bytes, "
            f"found {content[:3].hex()}."
        )
    return _values(content, path)


def _values(content: bytes, path: Path) -> Array:
    dtype, ndim = np.dtype(_TYPES[content[2]]), content[3]
    start = 4 + 4 * ndim
    if ndim == 0 or len(content) < start:
        raise DataError(
            f"{path} is cut off: a header of {ndim} dimensions (at least 1) takes {max(start, 8)} bytes, "
            f"found {len(content)}."
        )
    shape = [int.from_bytes(content[at : at + 4], "big") for at in range(4, start, 4)]
    expected, found = math.prod(shape) * dtype.itemsize, len(content) - start
    if found != expected:
        fault = "is cut off" if found < expected else "has trailing bytes"
        raise DataError(
            f"{path} {fault}: its dimensions {shape} need {expected} bytes of values, found {found}; fetch it again."
        )
    return np.frombuffer(content, dtype, offset=start).reshape(shape).astype(dtype.newbyteorder("="))


def has_idx_files(folder: Path) -> bool:
    """Whether any of the four files of MNIST lies in this folder, under its usual name."""
    names = [name.replace("-idx", f"{separator}idx") for name in USUAL for separator in "-."]
    return any((folder / f"{name}{suffix}").is_file() for name in names for suffix in (".gz", ""))


def idx_folders(folder: Path) -> list[Path]:
    """`folder`, if it has IDX files; or else those below it that have some, as torchvision makes them: MNIST/raw."""
    if data_sets(folder):
        return [folder]
    below = [place for inner in subfolders(folder) for place in (inner, inner / "raw") if place.is_dir()]
    return [place for place in below if has_usual_names(place)]


def read_idx_folder(path: Path, labels: str | None = None, /) -> Content:
    """The data set whose IDX files lie in a folder, or below it in MNIST/raw: images [n, h, w] and labels [n]."""
    if not path.is_dir():
        raise UsageError(f"there is no folder {path}: give the path of a folder with the four IDX files.")
    if labels is not None:
        raise UsageError(
            f"{path} is a folder, whose files of labels are known by their names: leave out {flag('labels', labels)}, "
            "or give the path of the file of images."
        )
    folders = idx_folders(path)
    if not folders:
        raise UsageError(
            f"the folder {path} has no {', '.join(USUAL)} (with or without .gz): put the missing file there."
        )
    if len(folders) > 1:
        names = ", ".join(str(folder.relative_to(path)) for folder in folders)
        raise UsageError(f"{path} has several data sets ({names}): give the path of one, such as {folders[0]}.")
    files, notes = _chosen(data_sets(folders[0]), folders[0])
    if names := ", ".join(missing(files)):
        raise UsageError(f"the folder {folders[0]} has no {names} (with or without .gz): put the missing file there.")
    return _content(files, notes)


def _chosen(found: dict[str, Files], folder: Path) -> tuple[Files, list[str]]:
    """The only data set, or that of MNIST's own names, which `mnist` stands for whatever lies beside it."""
    names = sorted(name for name, files in found.items() if is_whole(files)) or sorted(found)
    if has_idx_files(folder):
        others = ", ".join(name for name in names if name)
        note = f"Not used of {folder}: {others}. Give the file of its images to learn from one."
        return found[""], [note] * bool(others)
    if len(names) > 1:
        first = found[names[0]]
        raise UsageError(
            f"{folder} has several data sets ({', '.join(names)}): give the file of training images of one, "
            f"such as {first.get(('train', 'images'), next(iter(first.values())))}."
        )
    return found[names[0]], []


def read_idx_file(path: Path, labels: str | None = None, /) -> Content:
    """The images in one IDX file, with the labels that lie beside it; to a training part its test part, too.

    `labels` is another file of labels: its path, or its name where it lies beside the images.
    """
    if not path.is_file():
        raise UsageError(f"there is no file {path}: give the path of an IDX file.")
    if role_of(path) == "labels":
        raise UsageError(f"{path} is a file of labels: give the file of their images.")
    part, beside = part_of(path), data_sets(path.parent)
    files = next((files for files in beside.values() if path in files.values()), beside.get(data_set_of(path), {}))
    used: Files = {("train", "images"): path}
    if labels is not None:
        used["train", "labels"] = next(filter(Path.is_file, (path.parent / labels, Path(labels))), path.parent / labels)
    elif (part, "labels") in files:
        used["train", "labels"] = files[part, "labels"]
    if not is_whole(used):
        return _content(used, [f"{path} has no file of labels beside it: its images are read without labels."])
    if part != "train":
        return _content(used, [])
    if lacking := missing(files | used):
        return _content(used, [f"{path.parent} has no {', '.join(lacking)}: what belongs to it is not used."])
    return _content(files | used, [])


def _content(files: Files, notes: list[str]) -> Content:
    notes = list(notes)
    x, y = _pair(files, "train", notes)
    held_out: Part = "test" if ("test", "images") in files else "validation"
    if (held_out, "images") not in files:
        return Content(x, y, images=True, notes=tuple(notes))
    x_test, y_test = _pair(files, held_out, notes)
    if held_out == "validation":
        notes.append(f"{files[held_out, 'images'].name} is used as the test part.")
    elif ("validation", "images") in files:
        notes.append(f"{files['validation', 'images'].name} is not used.")
    return Content(x, y, x_test, y_test, images=True, notes=tuple(dict.fromkeys(notes)))


def _pair(files: Files, part: Part, notes: list[str]) -> tuple[Array, Array | None]:
    """Images and labels of one part, which fit together; adds to `notes`."""
    image_file, label_file = files[part, "images"], files.get((part, "labels"))
    images, turned = upright(read_idx(image_file), image_file)
    notes += turned
    if label_file is None:
        return images, None
    labels, said = classes(read_idx(label_file), label_file)
    notes += said
    if images.ndim < 2 or labels.ndim != 1:
        raise DataError(
            f"{image_file} and {label_file} have {images.ndim} and {labels.ndim} dimensions: "
            "images need 2 or more, labels 1."
        )
    if len(images) != len(labels):
        raise DataError(
            f"{image_file} has {len(images)} images but {label_file} has {len(labels)} labels: "
            "use two files that belong together."
        )
    return images, labels


UPRIGHT = "EMNIST's pictures are stored transposed: they were turned upright."
_QMNIST = 8  # numbers for each picture: its class, then who wrote it and where it lies in NIST's collection


def upright(images: Array, file: Path) -> tuple[Array, list[str]]:
    """Images as people see them, and a note where that is not how `file` has them."""
    if "emnist" not in data_set_of(file) or images.ndim != 3:
        return images, []
    return np.ascontiguousarray(images.transpose(0, 2, 1)), [UPRIGHT]


def classes(labels: Array, file: Path) -> tuple[Array, list[str]]:
    """The class of each picture, as text where a file beside the labels names the classes, and perhaps a note."""
    if labels.ndim == 2 and labels.shape[1] == _QMNIST and labels.dtype == np.int32:
        return labels[:, 0], [f"{file.name} has {_QMNIST} numbers for each picture: the first is its label."]
    if labels.ndim != 1 or "emnist" not in data_set_of(file):
        return labels, []
    names = _mapping(file.with_name(f"{data_set_of(file)}-mapping.txt"))
    found = np.unique(labels).tolist()
    if not names or not set(found) <= set(names) or all(names[number] == str(number) for number in found):
        return labels, []
    table = np.array([names.get(number, "") for number in range(max(found) + 1)])
    return table[labels], []


def _mapping(file: Path) -> dict[int, str]:
    """Classes by their numbers. Each line has a number, then the codes of the letters that it stands for: 1 65 97."""
    try:
        lines = [[int(word) for word in line.split()] for line in file.read_text(encoding="ascii").splitlines()]
        return {line[0]: chr(line[1]) for line in lines if line}
    except (OSError, ValueError, IndexError, OverflowError):  # the labels then stay the numbers that they are
        return {}
