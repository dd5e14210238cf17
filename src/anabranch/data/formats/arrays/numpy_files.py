"""NumPy files: `.npz` with features and labels, and `.npy` with features, which may be too large for the memory."""

import zipfile
from collections.abc import Callable
from functools import partial
from math import prod
from pathlib import Path
from typing import IO, Any

import numpy as np

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.arrays.layout import content_of, with_others
from anabranch.data.formats.arrays.stored import Arrays, Stored, header, reading
from anabranch.data.formats.content import Content
from anabranch.data.tensors import Array
from anabranch.errors import DataError
from anabranch.utils.status import with_progress

MAP_ABOVE_BYTES = 256 << 20

_ARRAY, _ARCHIVE = b"\x93NUMPY", b"PK"  # how the files begin, whatever they are called
_BLOCK = 16 << 20


def read_npz(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content:
    """Features, labels and perhaps a test part, by the names of the arrays; only those are read.

    Raises:
        DataError: the file is damaged, or has no features.
        UsageError: it may not be read, has no array `labels`, or there is not enough memory.
    """
    if _begins(path, _ARRAY):
        return read_npy(path, labels)
    return content_of(_members(path), path, labels, opened=_members, behavior=behavior)


def _members(path: Path) -> Arrays:
    """The arrays of an archive, which stays open as long as they are wanted."""
    with reading(path):
        archive = zipfile.ZipFile(path)
    members = [name for name in archive.namelist() if name.endswith(".npy")]
    if {"format.npy", "shape.npy", "data.npy"} <= set(members):
        raise DataError(
            f"{path} holds a sparse matrix of SciPy: save it in full, with its labels, by "
            "numpy.savez(…, x=matrix.toarray(), y=labels)."
        )
    return {name.removesuffix(".npy"): _member(archive, name, path) for name in members}


def _begins(path: Path, magic: bytes) -> bool:
    with reading(path), path.open("rb") as file:
        return file.read(len(magic)) == magic


def _member(archive: zipfile.ZipFile, name: str, path: Path) -> Stored:
    def read() -> Array:
        with archive.open(name) as file:
            shape, fortran, dtype = _header(file)
            _check_whole(path, prod(shape) * dtype.itemsize, archive.getinfo(name).file_size - file.tell())
            return _values(file, shape, fortran, dtype, f"reading {path.name}")

    with reading(path), archive.open(name) as file:
        shape, _, dtype = _header(file)
    return header(shape, dtype, read)


def _header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Shape, whether it is in Fortran order, and type."""
    version = np.lib.format.read_magic(file)
    read: Callable[..., tuple[tuple[int, ...], bool, np.dtype[Any]]] = (
        np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
    )
    return read(file)


def _check_whole(path: Path, promised: int, held: int) -> None:
    """Refuse a file that is cut off, before memory is asked for: so much may be promised that there is too little."""
    if promised > held:
        raise DataError(
            f"{path} is damaged: its header promises {promised:,} bytes, and it holds {held:,}; save or fetch it again."
        )


def _values(file: IO[bytes], shape: tuple[int, ...], fortran: bool, dtype: np.dtype[Any], what: str) -> Array:
    """The values after the header, read block by block into their place: there is no second copy."""
    array: Array = np.empty(shape, dtype, order="F" if fortran else "C")
    room: Array = array.reshape(-1, order="A").view(np.uint8) if array.nbytes else np.empty(0, np.uint8)
    for start in with_progress(range(0, len(room), _BLOCK), -(-len(room) // _BLOCK), what):
        block = file.read(min(_BLOCK, len(room) - start))
        if len(block) < min(_BLOCK, len(room) - start):
            raise EOFError("it ends too early")
        room[start : start + len(block)] = np.frombuffer(block, np.uint8)
    return array


def read_npy(
    path: Path, labels: str | None = None, /, *, map_above_bytes: int = MAP_ABOVE_BYTES, behavior: Behavior = CURRENT
) -> Content:
    """Features [n, ...] from NAME.npy, with labels [n] from NAME.labels.npy or another usual name beside it.

    So y_train.npy belongs to x_train.npy, and x_test.npy with y_test.npy is the test part.

    A file of more than `map_above_bytes` stays on the disk and is mapped into memory; rows are read as they are used.
    (Saved in Fortran order, or of a type that torch cannot use, it must be read whole all the same.)

    Raises:
        DataError: a file is damaged.
        UsageError: a file may not be read, there is no file `labels`, or there is not enough memory.
    """
    if _begins(path, _ARCHIVE):
        return read_npz(path, labels, behavior=behavior)
    opened = partial(_npy, map_above_bytes=map_above_bytes)
    return with_others(opened(path), path, opened, labels, mapped=path.stat().st_size > map_above_bytes)


def _npy(path: Path, *, map_above_bytes: int) -> Stored:
    def read() -> Array:
        _check_whole(path, prod(shape) * dtype.itemsize, held)
        if path.stat().st_size > map_above_bytes:
            # Copy-on-write: torch warns about read-only memory, and a stray write must not reach the user's file.
            return np.asarray(np.load(path, mmap_mode="c", allow_pickle=False))
        with path.open("rb") as file:
            return np.asarray(np.load(file, allow_pickle=False))

    if not _begins(path, _ARRAY):
        raise DataError(f"{path} is no NumPy file, or is damaged: save it again with numpy.save.")
    with reading(path), path.open("rb") as file:
        shape, _, dtype = _header(file)
        held = path.stat().st_size - file.tell()
    return header(shape, dtype, read)
