"""File access shared by the image readers.

Images and their classes are listed in the same order on every file system. Gzip compression is detected by content,
because browsers sometimes unpack a download and keep its name.
"""

import gzip
import os
import unicodedata
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import compress
from pathlib import Path

from anabranch.errors import DataError, UsageError

SUFFIXES = frozenset(
    [".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm", ".pbm", ".pnm"]
)


@dataclass(frozen=True)
class Pictures:
    """What lies in a folder.

    Attributes:
        folder: where.
        files: the pictures, in the order of their names.
        classes: the subfolder in which each lies; None where all lie in `folder` itself.
        others: files that are no pictures, and folders that hold none.
    """

    folder: Path
    files: list[Path]
    classes: list[str] | None
    others: list[Path]


def pictures_in(folder: Path) -> Pictures:
    """The pictures in the subfolders of `folder`, however deep; or those in itself, where subfolders have none."""
    files, classes, loose, stray = list[Path](), list[str](), list[Path](), list[Path]()
    for entry in entries(folder):
        found = sorted(_below(entry), key=order) if entry.is_dir() else []
        kinds = [is_picture(file) for file in found]
        if any(kinds):
            pictures = list(compress(found, kinds))
            files += pictures
            classes += [unicodedata.normalize("NFC", entry.name)] * len(pictures)
            stray += [file for file, picture in zip(found, kinds, strict=True) if not picture]
        else:
            loose.append(entry)
    if files:
        return Pictures(folder, files, classes, loose + stray)
    flat = [entry for entry in loose if is_picture(entry)]
    return Pictures(folder, flat, None, [entry for entry in loose if not is_picture(entry)])


def has_pictures(folder: Path) -> bool:
    """Whether there are pictures in a folder or anywhere below it."""
    return any(map(is_picture, _below(folder)))


def is_picture(file: Path) -> bool:
    """By its name."""
    return file.suffix.lower() in SUFFIXES


def _below(folder: Path) -> Iterator[Path]:
    """All files below a folder; links are followed, but not in a circle."""
    seen = set()
    for place, folders, names in os.walk(folder, followlinks=True):
        status = Path(place).stat()
        if (mark := (status.st_dev, status.st_ino)) in seen:
            folders.clear()
            continue
        seen.add(mark)
        folders[:] = filter(is_seen, folders)
        yield from (Path(place, name) for name in names if is_seen(name))


_SYSTEM = {"thumbs.db", "desktop.ini", "__macosx"}  # what Windows and macOS leave; the rest of that begins with a dot


def entries(folder: Path) -> list[Path]:
    """Files and folders, but for hidden ones and what systems leave."""
    return sorted((entry for entry in folder.iterdir() if is_seen(entry.name)), key=order)


def subfolders(folder: Path) -> list[Path]:
    """Those that may be entered: a disk has a lost+found that only its administrator may."""
    return [entry for entry in entries(folder) if entry.is_dir() and os.access(entry, os.R_OK | os.X_OK)]


def is_seen(name: str) -> bool:
    """Whether something of this name is a user's own."""
    return not name.startswith(".") and name.lower() not in _SYSTEM


def order(path: Path) -> str:
    """By what to sort paths."""
    name = str(path)
    return name if name.isascii() else unicodedata.normalize("NFC", name)  # macOS writes é as two characters


_GZIP = b"\x1f\x8b"


def unpacked(path: Path, kind: str) -> bytes:
    """The content of the file at `path`, of which `kind` says what it should be: "an IDX file"."""
    if not path.is_file():
        raise UsageError(f"there is no file {path}: give the path of {kind}.")
    try:
        content = path.read_bytes()
    except OSError as error:
        raise UsageError(f"{path} cannot be read ({error.strerror}): check its permissions.") from error
    if not content.startswith(_GZIP):
        return content
    try:
        return gzip.decompress(content)
    except (EOFError, OSError, zlib.error) as error:
        raise DataError(f"{path} is no whole gzip file ({error}): fetch it again.") from error


def beginning(path: Path, length: int) -> bytes:
    """The first bytes of what `unpacked` would give; none where that cannot be read."""
    try:
        with path.open("rb") as file:
            packed = file.read(2) == _GZIP
            file.seek(0)
            return gzip.GzipFile(fileobj=file).read(length) if packed else file.read(length)
    except (EOFError, OSError, zlib.error):
        return b""
