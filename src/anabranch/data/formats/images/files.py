"""File access shared by the image readers.

Images and their classes are listed in the same order on every file system. Compression is detected by content,
because browsers sometimes unpack a download and keep its name.
"""

import os
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import compress
from pathlib import Path

from anabranch.data.tables.text import open_decompressed, translate_read_errors
from anabranch.errors import DataError, UsageError

SUFFIXES = frozenset(
    [".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm", ".pbm", ".pnm"]
)


@dataclass(frozen=True)
class ImageListing:
    """The image files in a folder, with their class names.

    Attributes:
        folder: Folder that was searched.
        files: Image files, sorted by path.
        classes: Name of the subfolder of each image, or None if all images are directly in `folder`.
        others: Files that are not used as images, and folders that contain no images.
    """

    folder: Path
    files: list[Path]
    classes: list[str] | None
    others: list[Path]


def list_images(folder: Path) -> ImageListing:
    """List the images in the subfolders of `folder`, recursively.

    If there are none, list the images in `folder` itself.
    """
    files, classes, top_level, non_images = list[Path](), list[str](), list[Path](), list[Path]()
    for entry in list_entries(folder):
        descendants = sorted(_walk_files(entry), key=path_sort_key) if entry.is_dir() else []
        image_mask = [is_image_file(file) for file in descendants]
        if any(image_mask):
            images = list(compress(descendants, image_mask))
            files += images
            classes += [unicodedata.normalize("NFC", entry.name)] * len(images)
            non_images += [file for file, is_image in zip(descendants, image_mask, strict=True) if not is_image]
        else:
            top_level.append(entry)
    if files:
        return ImageListing(folder, files, classes, top_level + non_images)
    flat = [entry for entry in top_level if is_image_file(entry)]
    return ImageListing(folder, flat, None, [entry for entry in top_level if not is_image_file(entry)])


def has_images(folder: Path) -> bool:
    """Return whether a folder or any of its descendants contains an image file."""
    return any(map(is_image_file, _walk_files(folder)))


def is_image_file(file: Path) -> bool:
    """Return whether a file has the extension of a supported image format."""
    return file.suffix.lower() in SUFFIXES


def _walk_files(folder: Path) -> Iterator[Path]:
    """Yield all visible files under a folder recursively, following symbolic links but avoiding cycles."""
    seen = set()
    for directory, folders, names in os.walk(folder, followlinks=True):
        status = Path(directory).stat()
        if (inode := (status.st_dev, status.st_ino)) in seen:
            folders.clear()
            continue
        seen.add(inode)
        folders[:] = filter(is_visible, folders)
        yield from (Path(directory, name) for name in names if is_visible(name))


_SYSTEM_FILES = {"thumbs.db", "desktop.ini", "__macosx"}  # Windows and macOS system files that do not start with a dot.


def list_entries(folder: Path) -> list[Path]:
    """Return the sorted entries of a folder, excluding hidden files and operating system files."""
    return sorted((entry for entry in folder.iterdir() if is_visible(entry.name)), key=path_sort_key)


def list_subfolders(folder: Path) -> list[Path]:
    """Return the subfolders of `folder`, skipping hidden ones and inaccessible ones such as lost+found."""
    return [entry for entry in list_entries(folder) if entry.is_dir() and os.access(entry, os.R_OK | os.X_OK)]


def is_visible(name: str) -> bool:
    """Return False for the names of hidden files and operating system files, and True otherwise."""
    return not name.startswith(".") and name.lower() not in _SYSTEM_FILES


def path_sort_key(path: Path) -> str:
    """Return a sort key that orders paths identically on every file system."""
    name = path.as_posix()
    return name if name.isascii() else unicodedata.normalize("NFC", name)  # macOS stores é as two code points.


def read_decompressed(path: Path, kind: str) -> bytes:
    """Return the bytes of a file, decompressed if it is compressed.

    `kind` names the format in error messages, as in "an IDX file".
    """
    if not path.is_file():
        raise UsageError(f"File {path} does not exist. Pass the path of {kind}.")
    with translate_read_errors(path), open_decompressed(path) as file:
        return file.read()


def read_first_bytes(path: Path, length: int) -> bytes:
    """Return the first `length` bytes of a file after decompression, or no bytes if it cannot be read."""
    try:
        with translate_read_errors(path), open_decompressed(path) as file:
            return file.read(length)
    except (DataError, UsageError):
        return b""
