"""Lazy handles to arrays in files, and the conversion of read failures to user-facing errors."""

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
from anabranch.utils.formatting import format_bytes

Kind = Literal["numbers", "text", "objects"]

_MAX_LISTED = 5  # Maximum number of names in a message.
_MATLAB_CONVERSIONS = {  # The MATLAB expression that converts a variable of each class to a readable array.
    "categorical": "double({0})",
    "string": "cellstr({0})",
    "table": "table2array({0})",
    "datetime": "datenum({0})",
}
NO_MEMORY = ("alloc_cpu", "can't allocate memory", "Cannot allocate memory", "not enough memory")  # torch's messages


@dataclass(frozen=True)
class StoredArray:
    """A lazy handle to an array in a file, whose shape and type are known before its values are read.

    Attributes:
        shape: Shape of the array.
        kind: Type of the values.
        size: Size in bytes once the array is in memory.
        read: Function that reads the values.
        unreadable_reason: Why the array cannot be read, as a phrase that follows its name. Empty otherwise.
    """

    shape: tuple[int, ...]
    kind: Kind
    size: int
    read: Callable[[], Array]
    unreadable_reason: str = ""

    @property
    def is_vector(self) -> bool:
        """Whether the array has shape [n], [n, 1] or [1, n]."""
        return len(self.shape) == 1 or (len(self.shape) == 2 and 1 in self.shape)

    @property
    def could_be_features(self) -> bool:
        """Whether the array could be features: it is numeric and has several values per example."""
        return self.kind == "numbers" and len(self.shape) > 1 and not self.is_vector


Arrays = Mapping[str, StoredArray]


def matlab_object_placeholder(name: str, kind: str) -> StoredArray:
    """Return a placeholder for a MATLAB object, such as a table or string, whose format only MATLAB can read."""
    save = _MATLAB_CONVERSIONS.get(kind, "a numeric array or a cell array of text").format(name)
    return StoredArray(
        (), "objects", 0, lambda: np.empty(0), f"is a MATLAB {kind}, which only MATLAB can read. Save {save} instead"
    )


def wrap_array(array: Array) -> StoredArray:
    """Wrap an array that is already in memory in a `StoredArray`."""
    return StoredArray(array.shape, classify_dtype(array.dtype), array.nbytes, lambda: array)


def array_from_header(shape: Iterable[int], dtype: np.dtype[np.generic], read: Callable[[], Array]) -> StoredArray:
    """Create a lazy array handle from the shape and dtype in a file header, and a function that reads the values."""
    shape = tuple(shape)
    return StoredArray(shape, classify_dtype(dtype), prod(shape) * dtype.itemsize, read)


def classify_dtype(dtype: np.dtype[np.generic]) -> Kind:
    """Classify a NumPy dtype as "numbers", "text" or "objects"."""
    return "numbers" if dtype.kind in "biufc" else "text" if dtype.kind in "SU" else "objects"


def read_array(array: StoredArray, name: str, path: Path) -> Array:
    """Read the values of the array `name` in the file `path`, raising `DataError` unless they are numbers or text."""
    if array.kind != "objects":
        with translate_read_errors(path, name, array.size):
            values = array.read()
        if classify_dtype(values.dtype) != "objects":
            return values
    if array.unreadable_reason:
        raise DataError(f"{_describe_array(name, path)} {array.unreadable_reason}.")
    raise DataError(
        f"Cannot read {_describe_array(name, path)}, because it contains objects, cells or records. Save it as an "
        "array of numbers or strings, for example with astype(str) in NumPy."
    )


@contextmanager
def translate_read_errors(path: Path, name: str = "", size: int | None = None) -> Iterator[None]:
    """Convert any exception raised while reading `path` to a `DataError` or `UsageError`.

    The array's `name` and its `size` in bytes are used in the out-of-memory message.
    """
    try:
        yield
    except AnabranchError:
        raise
    except FileNotFoundError as error:
        raise UsageError(f"File {path} does not exist. Check the path.") from error
    except PermissionError as error:
        raise UsageError(f"Cannot read {path}. Check its permissions.") from error
    except MemoryError as error:
        raise _out_of_memory_error(path, name, size) from error
    except Exception as error:  # Parsers raise almost any exception on a corrupt file.
        if any(pattern in str(error) for pattern in NO_MEMORY):
            raise _out_of_memory_error(path, name, size) from error
        # EINVAL indicates corruption: torch seeks to a position before the start of a truncated file.
        if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):
            raise UsageError(
                f"Cannot read {path} ({error.strerror}). Check the disk, or copy the file again."
            ) from error
        raise DataError(f"{path} is corrupt ({_summarize_error(error)}). Save or download it again.") from error


def _summarize_error(error: Exception) -> str:
    """Return the first sentence of an exception's message.

    If that is a single word, as for a KeyError, return the name of the exception type instead.
    """
    first = re.split(r"\. |\n", str(error).strip())[0].rstrip(".:")
    return shorten(first, 120, placeholder=" …") if " " in first else type(error).__name__


def _out_of_memory_error(path: Path, name: str, size: int | None) -> UsageError:
    needed = path.stat().st_size if size is None else size
    remedy = "Use" if path.suffix == ".npy" else "Save the features as a .npy file, which is read on demand, or use"
    return UsageError(
        f"Not enough memory to read {_describe_array(name, path)}, which needs {format_bytes(needed)}. "
        f"{remedy} a machine with more memory."
    )


def _describe_array(name: str, path: Path) -> str:
    return f"'{name}' in {path}" if name else str(path)


def join_names(names: Iterable[str]) -> str:
    """Join the first five names with commas, and summarize the rest as 'and N more'."""
    all_names = list(names)
    more = f" and {len(all_names) - _MAX_LISTED} more" if len(all_names) > _MAX_LISTED else ""
    return ", ".join(all_names[:_MAX_LISTED]) + more


def format_shapes(arrays: Arrays) -> str:
    """Format the names and shapes of up to five arrays, as in 'a [4, 3], b [4]'."""
    return join_names(f"{name} {list(array.shape)}" for name, array in arrays.items())
