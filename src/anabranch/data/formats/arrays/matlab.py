"""Readers for HDF5 files and for MATLAB files of every version.

MATLAB 7.3 files are HDF5 files in which the axes of each array are reversed.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from math import prod
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import numpy as np

from anabranch.data.formats.arrays.choice import NO_LABELS, has_feature_name
from anabranch.data.formats.arrays.layout import content_from_arrays
from anabranch.data.formats.arrays.stored import (
    Arrays,
    Kind,
    StoredArray,
    array_from_header,
    matlab_object_placeholder,
    translate_read_errors,
    wrap_array,
)
from anabranch.data.formats.content import Content
from anabranch.data.tensors import Array
from anabranch.errors import UsageError
from anabranch.utils.status import with_progress

if TYPE_CHECKING:
    import h5py

_MAGIC = b"\x89HDF\r\n\x1a\n"
_MAGIC_OFFSETS = (0, 512, 1024, 2048)  # Possible offsets of the signature. MATLAB writes a 512-byte header before it.
_BLOCK = 64 << 20


def is_hdf5(path: Path) -> bool:
    """Return whether a file has the HDF5 signature, regardless of its extension."""
    with translate_read_errors(path), path.open("rb") as file:
        head = file.read(_MAGIC_OFFSETS[-1] + len(_MAGIC))
    return any(head[start:].startswith(_MAGIC) for start in _MAGIC_OFFSETS)


def read_hdf5(path: Path, labels: str | None = None, /) -> Content:
    """Read features, labels and an optional test set from an HDF5 file.

    Arrays are selected by their full names, which include their groups, as in `train/images`.
    """
    try:
        import h5py
    except ImportError as error:
        raise UsageError(f"Reading {path} requires h5py. Install it with: pip install h5py") from error
    with translate_read_errors(path), path.open("rb"):  # open() reports a permission error more clearly than h5py.
        matlab = h5py.File(path, "r").visititems(lambda _, item: "MATLAB_class" in item.attrs or None)
    return content_from_arrays(_open_hdf5(path), path, labels, matlab=bool(matlab), open_arrays=_open_hdf5)


def _open_hdf5(path: Path) -> Arrays:
    """Open an HDF5 file and return lazy handles to its arrays.

    The file stays open as long as the handles are referenced.
    """
    import h5py

    arrays: dict[str, StoredArray] = {}

    def visit(name: str, item: Any) -> None:
        if name.startswith("#") or "MATLAB_sparse" in item.parent.attrs:
            return  # MATLAB stores the contents of cell arrays in #refs#.
        if "MATLAB_empty" in item.attrs:
            return  # The dataset of an empty array contains only its shape.
        if "MATLAB_sparse" in item.attrs:
            arrays[name] = _wrap_sparse(item)
        elif isinstance(item, h5py.Dataset) and item.shape is not None:
            arrays[name] = _wrap_dataset(item, path)

    with translate_read_errors(path):
        h5py.File(path, "r").visititems(visit)
    return arrays


def _wrap_dataset(item: "h5py.Dataset", path: Path) -> StoredArray:
    import h5py

    shape = item.shape
    kind = item.attrs.get("MATLAB_class", b"")
    if kind == b"cell":
        return StoredArray(shape[::-1], "text", item.nbytes, lambda: _read_cells(item))
    if "MATLAB_object_decode" in item.attrs:
        return matlab_object_placeholder(item.name.strip("/"), kind.decode())
    if kind == b"char" and len(shape) == 2 and shape[1] > 1:
        return StoredArray(
            (shape[1],), "text", item.nbytes, lambda: np.array(["".join(map(chr, row)) for row in item[()].T])
        )
    if kind == b"char":
        return StoredArray((), "text", item.nbytes, lambda: np.array(_read_text(item)))
    if h5py.check_string_dtype(item.dtype) is not None:
        return StoredArray(shape, "text", item.nbytes, lambda: np.asarray(item.asstr()[()]).astype(np.str_))
    if kind:
        return array_from_header(shape[::-1], item.dtype, lambda: _read_values(item, path).T)
    return array_from_header(shape, item.dtype, lambda: _read_values(item, path))


def _read_values(item: "h5py.Dataset", path: Path) -> Array:
    """Read an HDF5 dataset in blocks that are aligned with its chunks, showing progress."""
    array: Array = np.empty(item.shape, item.dtype)
    if not array.size or not array.ndim:
        return np.asarray(item[()])
    rows = max(1, _BLOCK * len(array) // array.nbytes)
    if item.chunks:
        rows = -(-rows // item.chunks[0]) * item.chunks[0]
    for start in with_progress(range(0, len(array), rows), -(-len(array) // rows), f"reading {path.name}"):
        block = np.s_[start : min(start + rows, len(array))]
        item.read_direct(array, block, block)
    return array


def _wrap_sparse(group: "h5py.Group") -> StoredArray:
    """Return a lazy handle that reads a MATLAB sparse matrix (CSC format) as a dense array."""
    from scipy.sparse import csc_matrix

    shape = (int(group.attrs["MATLAB_sparse"]), len(group["jc"]) - 1)

    def read() -> Array:
        if "data" not in group:  # The matrix is all zeros.
            return np.zeros(shape)
        return np.asarray(csc_matrix((group["data"][()], group["ir"][()], group["jc"][()]), shape).toarray())

    return StoredArray(shape, "numbers", 8 * shape[0] * shape[1], read)


def _read_cells(item: "h5py.Dataset") -> Array:
    """Read a MATLAB cell array of strings, in which each cell is an HDF5 reference to its characters."""
    cells = [item.file[reference] for reference in np.asarray(item[()]).T.flat]
    if any(cell.attrs.get("MATLAB_class", b"char") != b"char" for cell in cells):
        return np.empty(len(cells), object)  # The cells contain numbers or nested cells.
    return np.array([_read_text(cell) for cell in cells])


def _read_text(item: "h5py.Dataset") -> str:
    return "" if "MATLAB_empty" in item.attrs else "".join(map(chr, np.asarray(item[()]).flat))


_EMNIST = ("dataset.mapping", 28)  # A field that only EMNIST files have, and the side length of their images.
_TEXT = ("char", "cell")
_BYTES = {"double": 8, "sparse": 8, "single": 4, "logical": 1} | {
    f"{sign}int{8 * size}": size for sign in ("", "u") for size in (1, 2, 4, 8)
}


def read_mat(path: Path, labels: str | None = None, /) -> Content:
    """Read features, labels and an optional test set from a MATLAB file, selecting the variables by name.

    Only the selected variables are read. Struct fields count as variables, with names such as `dataset.train.images`.
    """
    if is_hdf5(path):  # MATLAB 7.3 or later
        return read_hdf5(path, labels)
    arrays = _open_mat(path, labels)
    content = content_from_arrays(arrays, path, labels, matlab=True, open_arrays=partial(_open_mat, labels=None))
    return _transpose_emnist(content, arrays, path)


def _open_mat(path: Path, labels: str | None) -> Arrays:
    with translate_read_errors(path), path.open("rb") as file:
        variables, objects = _list_variables(file)
    arrays = {
        name: _wrap_variable(path, name, shape, kind) for name, shape, kind in variables if kind != "struct"
    } | objects
    structs = [name for name, _, kind in variables if kind == "struct"]
    if not structs or (has_feature_name(arrays) and labels in (None, NO_LABELS, *arrays)):
        return arrays | {name: StoredArray((), "objects", 0, lambda: np.empty(0)) for name in structs}
    with translate_read_errors(path):
        fields = {name: array for struct in structs for name, array in _iter_fields(struct, _load(path, struct))}
    return arrays | {name: wrap_array(array) for name, array in fields.items()}


def _list_variables(file: IO[bytes]) -> tuple[list[tuple[str, tuple[int, ...], str]], dict[str, StoredArray]]:
    """List the variables in a MATLAB file.

    Returns the name, shape and class of each nonempty variable, and separately placeholders for MATLAB objects, on
    which `scipy.io.whosmat` fails.
    """
    import scipy.io  # slow to import, and only this format needs it

    objects = dict[str, StoredArray]()
    try:
        variables = scipy.io.whosmat(file)
    except TypeError:
        file.seek(0)
        variables = []
        for name, stream in scipy.io.matlab.varmats_from_mat(file):
            try:
                variables += scipy.io.whosmat(stream)
            except TypeError:
                [record] = scipy.io.loadmat(stream, spmatrix=False)[name].flat
                objects[name] = matlab_object_placeholder(name, record["_Class"])
    return [variable for variable in variables if not variable[0].startswith("__") and 0 not in variable[1]], objects


def _wrap_variable(path: Path, name: str, shape: tuple[int, ...], matlab_class: str) -> StoredArray:
    size = prod(shape) * _BYTES.get(matlab_class, 1)
    kind: Kind = "numbers" if matlab_class in _BYTES else "text" if matlab_class in _TEXT else "objects"
    return StoredArray(tuple(shape), kind, size, lambda: _to_array(_load(path, name)))


def _load(path: Path, name: str) -> Any:
    import scipy.io

    return scipy.io.loadmat(path, variable_names=[name], spmatrix=False)[name]


def _to_array(value: Any) -> Array:
    """Convert a MATLAB variable to an array. Sparse matrices become dense, and cell arrays of text become strings."""
    import scipy.sparse

    if scipy.sparse.issparse(value):
        return np.asarray(value.toarray())
    array = np.asarray(value)
    if array.dtype == object and all(isinstance(cell, np.ndarray) and cell.dtype.kind == "U" for cell in array.flat):
        return np.array(["".join(cell.flat) for cell in array.flat]).reshape(array.shape)
    return array


def _iter_fields(name: str, value: Any) -> Iterator[tuple[str, Array]]:
    """Yield the arrays in a nested MATLAB struct with dotted names, such as `dataset.train.images`."""
    if isinstance(value, np.ndarray) and value.dtype.names and value.size == 1:
        for field in value.dtype.names:
            yield from _iter_fields(f"{name}.{field}", value.flat[0][field])
    else:
        yield name, _to_array(value)


def _transpose_emnist(content: Content, arrays: Arrays, path: Path) -> Content:
    """Transpose the images if the MATLAB file is EMNIST, which stores them in column-major order."""
    field, side = _EMNIST
    if field not in arrays or content.x.shape[1:] != (side * side,):
        return content
    x, x_test = (
        None if images is None else images.reshape(-1, side, side).transpose(0, 2, 1)
        for images in (content.x, content.x_test)
    )
    assert x is not None  # for the type checker
    note = f"{path} stores EMNIST images in column-major order. They were transposed to be upright."
    return replace(content, x=x, x_test=x_test, images=True, notes=(*content.notes, note))
