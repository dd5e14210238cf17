"""MATLAB files of every version, and HDF5, in which MATLAB 7.3 stores them."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from math import prod
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import numpy as np

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.arrays.choice import NO_LABELS, says_features
from anabranch.data.formats.arrays.layout import content_of
from anabranch.data.formats.arrays.stored import Arrays, Kind, Stored, header, of_matlab, reading, stored
from anabranch.data.formats.content import Content
from anabranch.data.tensors import Array
from anabranch.errors import UsageError
from anabranch.utils.status import with_progress

if TYPE_CHECKING:
    import h5py

# HDF5 files: `.h5`, `.hdf5`, and the `.mat` of MATLAB 7.3, whose arrays lie there with their axes reversed.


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


_EMNIST = ("dataset.mapping", 28)  # a field that only EMNIST's files have, and the side of their pictures
_TEXT = ("char", "cell")
_BYTES = {"double": 8, "sparse": 8, "single": 4, "logical": 1} | {
    f"{sign}int{8 * size}": size for sign in ("", "u") for size in (1, 2, 4, 8)
}


def read_mat(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content:
    """Features, labels and perhaps a test part, by the names of the variables; only those are read.

    Fields of structs are variables, too: dataset.train.images.

    Raises:
        DataError: the file is damaged, or has no features.
        UsageError: it may not be read, has no variable `labels`, or there is not enough memory.
    """
    if is_hdf5(path):  # since version 7.3
        return read_hdf5(path, labels, behavior=behavior)
    arrays = _variables(path, labels)
    content = content_of(arrays, path, labels, matlab=True, opened=partial(_variables, labels=None), behavior=behavior)
    return _upright(content, arrays, path)


def _variables(path: Path, labels: str | None) -> Arrays:
    with reading(path), path.open("rb") as file:
        listed, objects = _listed(file)
    plain = {name: _stored(path, name, shape, kind) for name, shape, kind in listed if kind != "struct"} | objects
    structs = [name for name, _, kind in listed if kind == "struct"]
    if not structs or (says_features(plain) and labels in (None, NO_LABELS, *plain)):
        return plain | {name: Stored((), "objects", 0, lambda: np.empty(0)) for name in structs}
    with reading(path):
        fields = {name: each for struct in structs for name, each in _fields(struct, _load(path, struct))}
    return plain | {name: stored(each) for name, each in fields.items()}


def _listed(file: IO[bytes]) -> tuple[list[tuple[str, tuple[int, ...], str]], dict[str, Stored]]:
    """Name, shape and class of each variable that has values, and those that are objects, at which whosmat fails."""
    import scipy.io  # slow to import, and only this format needs it

    try:
        found, objects = scipy.io.whosmat(file), dict[str, Stored]()
    except TypeError:
        file.seek(0)
        alone = scipy.io.matlab.varmats_from_mat(file)
        found = [each for name, part in alone if name != "None" for each in scipy.io.whosmat(part)]
        records = [record for name, part in alone if name == "None" for record in scipy.io.loadmat(part)[name].flat]
        names = [(record["s0"].decode(), record["s2"].decode()) for record in records]
        objects = {name: of_matlab(name, kind) for name, kind in names}
    return [each for each in found if not each[0].startswith("__") and 0 not in each[1]], objects


def _stored(path: Path, name: str, shape: tuple[int, ...], matlab_class: str) -> Stored:
    size = prod(shape) * _BYTES.get(matlab_class, 1)
    kind: Kind = "numbers" if matlab_class in _BYTES else "text" if matlab_class in _TEXT else "objects"
    return Stored(tuple(shape), kind, size, lambda: _array(_load(path, name)))


def _load(path: Path, name: str) -> Any:
    import scipy.io

    return scipy.io.loadmat(path, variable_names=[name])[name]


def _array(value: Any) -> Array:
    """A variable as an array: sparse ones in full, cells of text as text."""
    import scipy.sparse

    if scipy.sparse.issparse(value):
        return np.asarray(value.toarray())
    array = np.asarray(value)
    if array.dtype == object and all(isinstance(each, np.ndarray) and each.dtype.kind == "U" for each in array.flat):
        return np.array(["".join(each.flat) for each in array.flat]).reshape(array.shape)
    return array


def _fields(name: str, value: Any) -> Iterator[tuple[str, Array]]:
    """The arrays in a struct, by names such as dataset.train.images."""
    if isinstance(value, np.ndarray) and value.dtype.names and value.size == 1:
        for field in value.dtype.names:
            yield from _fields(f"{name}.{field}", value.flat[0][field])
    else:
        yield name, _array(value)


def _upright(content: Content, arrays: Arrays, path: Path) -> Content:
    """EMNIST's pictures, which are stored column by column, as pictures that stand upright."""
    field, side = _EMNIST
    if field not in arrays or content.x.shape[1:] != (side * side,):
        return content
    x, x_test = (
        None if each is None else each.reshape(-1, side, side).transpose(0, 2, 1)
        for each in (content.x, content.x_test)
    )
    assert x is not None  # for the type checker
    told = f"{path} holds the pictures of EMNIST, column by column: they were turned upright."
    return replace(content, x=x, x_test=x_test, images=True, notes=(*content.notes, told))
