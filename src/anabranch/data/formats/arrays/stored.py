"""Arrays that lie in files: known by their headers, and read when they are wanted."""

import errno
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from math import prod
from pathlib import Path
from textwrap import shorten
from typing import Literal

import numpy as np

from anabranch.data.tensors import Array
from anabranch.errors import AnabranchError, DataError, UsageError

Kind = Literal["numbers", "text", "objects"]

_LISTED = 5  # names in a sentence
_SAVED = {  # what keeps a variable's values, by its class
    "categorical": "double({0}) in its place",
    "string": "cellstr({0}) in its place",
    "table": "table2array({0}) in its place",
    "datetime": "datenum({0}) in its place",
}
NO_MEMORY = ("alloc_cpu", "can't allocate memory", "Cannot allocate memory", "not enough memory")  # in torch's words


@dataclass(frozen=True)
class Stored:
    """An array that is not read yet. `size` is in bytes, once it is read; `unread` says why it never is."""

    shape: tuple[int, ...]
    kind: Kind
    size: int
    read: Callable[[], Array]
    unread: str = ""

    @property
    def lone(self) -> bool:
        """Whether it is [n], [n, 1] or [1, n]."""
        return len(self.shape) == 1 or (len(self.shape) == 2 and 1 in self.shape)

    @property
    def wide(self) -> bool:
        """Whether it may be features: numbers, several for each example."""
        return self.kind == "numbers" and len(self.shape) > 1 and not self.lone


Arrays = Mapping[str, Stored]


def of_matlab(name: str, kind: str) -> Stored:
    """A variable of MATLAB's younger classes, whose content lies elsewhere in the file, in no form that others know."""
    save = _SAVED.get(kind, "its numbers, or a cell array of its text").format(name)
    return Stored(
        (), "objects", 0, lambda: np.empty(0), f"is of MATLAB's class {kind}, which it alone reads: save {save}"
    )


def stored(array: Array) -> Stored:
    """An array that has been read already."""
    return Stored(array.shape, kind(array.dtype), array.nbytes, lambda: array)


def header(shape: Iterable[int], dtype: np.dtype[np.generic], read: Callable[[], Array]) -> Stored:
    """An array by what its header says."""
    shape = tuple(shape)
    return Stored(shape, kind(dtype), prod(shape) * dtype.itemsize, read)


def kind(dtype: np.dtype[np.generic]) -> Kind:
    """What values of this type are."""
    return "numbers" if dtype.kind in "biufc" else "text" if dtype.kind in "SU" else "objects"


def fetch(array: Stored, name: str, path: Path) -> Array:
    """The values of the array `name` of `path`."""
    if array.kind != "objects":
        with reading(path, name, array.size):
            found = array.read()
        if kind(found.dtype) != "objects":
            return found
    if array.unread:
        raise DataError(f"{_named(name, path)} {array.unread}.")
    raise DataError(
        f"{_named(name, path)} holds objects, cells or records, which are not read: save it as an array of numbers or "
        "of text, in Python by astype(str)."
    )


@contextmanager
def reading(path: Path, name: str = "", size: int | None = None) -> Iterator[None]:
    """Whatever fails in here ends in one sentence about `path`, and the array `name` of `size` bytes in it."""
    try:
        yield
    except AnabranchError:
        raise
    except FileNotFoundError as error:
        raise UsageError(f"there is no file {path}: check the path.") from error
    except PermissionError as error:
        raise UsageError(f"{path} cannot be read: check its permissions.") from error
    except MemoryError as error:
        raise _no_memory(path, name, size) from error
    except Exception as error:  # parsers turn damaged files into almost any exception
        if any(words in str(error) for words in NO_MEMORY):
            raise _no_memory(path, name, size) from error
        if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):  # torch seeks before the start
            raise UsageError(f"{path} cannot be read ({error.strerror}): check the disk, or copy it again.") from error
        raise DataError(f"{path} is damaged ({_reason(error)}): save or fetch it again.") from error


def _reason(error: Exception) -> str:
    """The first sentence of an error; its kind where it is no sentence, as of a KeyError."""
    first = re.split(r"\. |\n", str(error).strip())[0].rstrip(".:")
    return shorten(first, 120, placeholder=" …") if " " in first else type(error).__name__


def _no_memory(path: Path, name: str, size: int | None) -> UsageError:
    needed = path.stat().st_size if size is None else size
    remedy = "use" if path.suffix == ".npy" else "save its features as a .npy file, which is read as it is used, or use"
    return UsageError(
        f"there is not enough memory to read {_named(name, path)}, which takes {_bytes(needed)}: {remedy} a machine "
        "with more."
    )


def _named(name: str, path: Path) -> str:
    return f"'{name}' of {path}" if name else str(path)


def _bytes(size: int) -> str:
    return f"{size / 1e9:.1f} GB" if size >= 1e9 else f"{max(1, round(size / 1e6))} MB"


def listed(names: Iterable[str]) -> str:
    """Up to five names, and how many more there are."""
    every = list(names)
    more = f" and {len(every) - _LISTED} more" if len(every) > _LISTED else ""
    return ", ".join(every[:_LISTED]) + more


def shapes(arrays: Arrays) -> str:
    """Up to five arrays by names and shapes: 'a [4, 3], b [4]'."""
    return listed(f"{name} {list(array.shape)}" for name, array in arrays.items())
