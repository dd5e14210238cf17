"""MATLAB files: `.mat` of every version, with matrices, sparse ones, structs and cells of text."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from math import prod
from pathlib import Path
from typing import IO, Any

import numpy as np

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.arrays.choice import NO_LABELS, says_features
from anabranch.data.formats.arrays.hdf5 import is_hdf5, read_hdf5
from anabranch.data.formats.arrays.layout import content_of
from anabranch.data.formats.arrays.stored import Arrays, Kind, Stored, of_matlab, reading, stored
from anabranch.data.formats.content import Content
from anabranch.data.tensors import Array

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
