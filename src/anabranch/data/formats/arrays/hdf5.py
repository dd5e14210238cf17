"""HDF5 files: `.h5`, `.hdf5`, and the `.mat` of MATLAB 7.3, whose arrays lie there with their axes reversed."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.arrays.layout import content_of
from anabranch.data.formats.arrays.stored import Arrays, Stored, header, of_matlab, reading
from anabranch.data.formats.content import Content
from anabranch.data.progress import with_progress
from anabranch.data.tensors import Array
from anabranch.errors import UsageError

if TYPE_CHECKING:
    import h5py

_MAGIC = b"\x89HDF\r\n\x1a\n"
_STARTS = (0, 512, 1024, 2048)  # where it may lie: MATLAB writes 512 bytes before it
_BLOCK = 64 << 20


def is_hdf5(path: Path) -> bool:
    """Whether the file's content is HDF5, whatever it is called."""
    with reading(path), path.open("rb") as file:
        head = file.read(_STARTS[-1] + len(_MAGIC))
    return any(head[start:].startswith(_MAGIC) for start in _STARTS)


def read_hdf5(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content:
    """Features, labels and perhaps a test part, by the names of the arrays; groups belong to these: train/images."""
    try:
        import h5py
    except ImportError as error:
        raise UsageError(f"h5py is missing, which reads {path}: pip install 'anabranch[hdf5]'") from error
    with reading(path), path.open("rb"):  # which tells a missing permission better than h5py
        matlab = h5py.File(path, "r").visititems(lambda _, item: "MATLAB_class" in item.attrs or None)
    opened = partial(_arrays, behavior=behavior)
    return content_of(opened(path), path, labels, matlab=bool(matlab), opened=opened, behavior=behavior)


def _arrays(path: Path, behavior: Behavior) -> Arrays:
    """The arrays of a file, which stays open as long as they are wanted."""
    import h5py

    found: dict[str, Stored] = {}

    def visit(name: str, item: Any) -> None:
        if name.startswith("#") or "MATLAB_sparse" in item.parent.attrs:
            return  # MATLAB keeps the content of cells in #refs#
        if "MATLAB_empty" in item.attrs:
            return  # it holds a shape
        if "MATLAB_sparse" in item.attrs:
            found[name] = _sparse(item)
        elif isinstance(item, h5py.Dataset) and item.shape is not None:
            found[name] = _dataset(item, path, behavior)

    with reading(path):
        h5py.File(path, "r").visititems(visit)
    return found


def _dataset(item: "h5py.Dataset", path: Path, behavior: Behavior) -> Stored:
    import h5py

    shape = item.shape
    kind = item.attrs.get("MATLAB_class", b"")
    if kind == b"cell":
        return Stored(shape[::-1], "text", item.nbytes, lambda: _cells(item, behavior))
    if "MATLAB_object_decode" in item.attrs:
        return of_matlab(item.name.strip("/"), kind.decode())
    if kind == b"char" and len(shape) == 2 and shape[1] > 1 and behavior.matlab_text_arrays:
        return Stored(
            (shape[1],), "text", item.nbytes, lambda: np.array(["".join(map(chr, row)) for row in item[()].T])
        )
    if kind == b"char":
        return Stored((), "text", item.nbytes, lambda: np.array(_text(item)))
    if h5py.check_string_dtype(item.dtype) is not None:
        return Stored(shape, "text", item.nbytes, lambda: np.asarray(item.asstr()[()]).astype(np.str_))
    if kind:
        return header(shape[::-1], item.dtype, lambda: _values(item, path).T)
    return header(shape, item.dtype, lambda: _values(item, path))


def _values(item: "h5py.Dataset", path: Path) -> Array:
    """The values, read in blocks of whole chunks."""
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


def _sparse(group: "h5py.Group") -> Stored:
    """A sparse matrix of MATLAB: its columns are compressed, and the attribute says how many rows it has."""
    from scipy.sparse import csc_matrix

    shape = (int(group.attrs["MATLAB_sparse"]), len(group["jc"]) - 1)

    def read() -> Array:
        if "data" not in group:  # no value but zeros
            return np.zeros(shape)
        return np.asarray(csc_matrix((group["data"][()], group["ir"][()], group["jc"][()]), shape).toarray())

    return Stored(shape, "numbers", 8 * shape[0] * shape[1], read)


def _cells(item: "h5py.Dataset", behavior: Behavior) -> Array:
    """A cell array of text; each cell is a reference to its characters."""
    cells = [item.file[reference] for reference in np.asarray(item[()]).T.flat]
    if behavior.matlab_text_arrays and any(cell.attrs.get("MATLAB_class", b"char") != b"char" for cell in cells):
        return np.empty(len(cells), object)  # numbers, or cells
    return np.array([_text(cell) for cell in cells])


def _text(item: "h5py.Dataset") -> str:
    return "" if "MATLAB_empty" in item.attrs else "".join(map(chr, np.asarray(item[()]).flat))
