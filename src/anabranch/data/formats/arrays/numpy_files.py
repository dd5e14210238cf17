"""Readers for NumPy's `.npz` archives and `.npy` files. Large `.npy` files are memory-mapped."""

import zipfile
from collections.abc import Callable
from functools import partial
from math import prod
from pathlib import Path
from typing import IO, Any

import numpy as np

from anabranch.data.formats.arrays.layout import content_from_arrays, read_with_sidecars
from anabranch.data.formats.arrays.stored import Arrays, StoredArray, array_from_header, translate_read_errors
from anabranch.data.formats.content import Content
from anabranch.data.tensors import Array
from anabranch.errors import DataError
from anabranch.utils.status import with_progress

MAP_ABOVE_BYTES = 256 << 20

_NPY_MAGIC, _ZIP_MAGIC = b"\x93NUMPY", b"PK"  # File signatures, which take precedence over the extension.
_BLOCK = 16 << 20


def read_npz(path: Path, labels: str | None = None, /) -> Content:
    """Read features, labels and an optional test set from a `.npz` file. Only the arrays selected by name are read."""
    if _starts_with(path, _NPY_MAGIC):
        return read_npy(path, labels)
    return content_from_arrays(_open_npz(path), path, labels, open_arrays=_open_npz)


def _open_npz(path: Path) -> Arrays:
    """Open a `.npz` archive and return lazy handles to its arrays.

    The archive stays open as long as the handles are referenced.
    """
    with translate_read_errors(path):
        archive = zipfile.ZipFile(path)
    members = [name for name in archive.namelist() if name.endswith(".npy")]
    if {"format.npy", "shape.npy", "data.npy"} <= set(members):
        raise DataError(
            f"{path} contains a SciPy sparse matrix, which is not supported. Save it as a dense array with: "
            "numpy.savez(…, x=matrix.toarray(), y=labels)"
        )
    return {name.removesuffix(".npy"): _wrap_member(archive, name, path) for name in members}


def _starts_with(path: Path, magic: bytes) -> bool:
    with translate_read_errors(path), path.open("rb") as file:
        return file.read(len(magic)) == magic


def _wrap_member(archive: zipfile.ZipFile, name: str, path: Path) -> StoredArray:
    def read() -> Array:
        with archive.open(name) as file:
            shape, fortran, dtype = _read_header(file)
            _check_not_truncated(path, prod(shape) * dtype.itemsize, archive.getinfo(name).file_size - file.tell())
            return _read_values(file, shape, fortran, dtype, f"reading {path.name}")

    with translate_read_errors(path), archive.open(name) as file:
        shape, _, dtype = _read_header(file)
    return array_from_header(shape, dtype, read)


def _read_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Read a `.npy` header and return the shape, whether the array is in Fortran order, and the dtype."""
    version = np.lib.format.read_magic(file)
    read: Callable[..., tuple[tuple[int, ...], bool, np.dtype[Any]]] = (
        np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
    )
    return read(file)


def _check_not_truncated(path: Path, expected_bytes: int, actual_bytes: int) -> None:
    """Raise `DataError` if a file is shorter than its header declares.

    This check runs before the possibly huge array is allocated.
    """
    if expected_bytes > actual_bytes:
        raise DataError(
            f"{path} is truncated: its header declares {expected_bytes:,} bytes, but it contains {actual_bytes:,}. "
            "Save or download it again."
        )


def _read_values(
    file: IO[bytes], shape: tuple[int, ...], fortran: bool, dtype: np.dtype[Any], description: str
) -> Array:
    """Read the values after a `.npy` header block by block into a preallocated array, to avoid a second copy."""
    array: Array = np.empty(shape, dtype, order="F" if fortran else "C")
    buffer: Array = array.reshape(-1, order="A").view(np.uint8) if array.nbytes else np.empty(0, np.uint8)
    for start in with_progress(range(0, len(buffer), _BLOCK), -(-len(buffer) // _BLOCK), description):
        block = file.read(min(_BLOCK, len(buffer) - start))
        if len(block) < min(_BLOCK, len(buffer) - start):
            raise EOFError("unexpected end of file")
        buffer[start : start + len(block)] = np.frombuffer(block, np.uint8)
    return array


def read_npy(path: Path, labels: str | None = None, /, *, map_above_bytes: int = MAP_ABOVE_BYTES) -> Content:
    """Read features from a `.npy` file, and the labels and test set from other files in the same folder.

    The labels of NAME.npy are in NAME.labels.npy or in a file with another standard name. For example, x_train.npy is
    paired with y_train.npy, and x_test.npy and y_test.npy form the test set.

    A file larger than `map_above_bytes` is memory-mapped, so that rows are read on demand. It must still be read
    completely if it is in Fortran order or has a dtype that torch does not support.
    """
    if _starts_with(path, _ZIP_MAGIC):
        return read_npz(path, labels)
    open_array = partial(_open_npy, map_above_bytes=map_above_bytes)
    return read_with_sidecars(open_array(path), path, open_array, labels, mapped=path.stat().st_size > map_above_bytes)


def _open_npy(path: Path, *, map_above_bytes: int) -> StoredArray:
    def read() -> Array:
        _check_not_truncated(path, prod(shape) * dtype.itemsize, actual_bytes)
        if path.stat().st_size > map_above_bytes:
            # Copy-on-write: torch warns about read-only memory, and a stray write must not reach the user's file.
            return np.asarray(np.load(path, mmap_mode="c", allow_pickle=False))
        with path.open("rb") as file:
            return np.asarray(np.load(file, allow_pickle=False))

    if not _starts_with(path, _NPY_MAGIC):
        raise DataError(f"{path} is not a valid NumPy file. Save it again with numpy.save.")
    with translate_read_errors(path), path.open("rb") as file:
        shape, _, dtype = _read_header(file)
        actual_bytes = path.stat().st_size - file.tell()
    return array_from_header(shape, dtype, read)
