"""Temporary storage on disk for the original parameters of a large module, which `fit` needs only when it ends."""

import ctypes
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import IO

from torch import Tensor

from anabranch.utils.copy_on_write import can_share, is_copy_on_write
from anabranch.utils.offload import MIN_OFFLOADED_BYTES
from anabranch.utils.torch_compat import count_storage_references, get_storage_id


@contextmanager
def spilled(tensors: Sequence[Tensor]) -> Iterator[None]:
    """Free the memory of `tensors` inside the context, and keep their values in an unnamed temporary file.

    Do not read them inside the context. A tensor stays in memory if another one, such as a view that the user holds,
    refers to its storage. All stay in memory if they are small, or if the file cannot be written.
    """
    movable = [x for x in tensors if _is_movable(x)]
    with ExitStack() as stack:
        if sum(x.nbytes for x in movable) >= MIN_OFFLOADED_BYTES and (file := _write(movable)):
            stack.enter_context(file)
            stack.callback(_read, file, movable)
            for x in movable:
                x.untyped_storage().resize_(0)
        yield


def _is_movable(x: Tensor) -> bool:
    if not (x.is_cpu and can_share(x) and x.is_contiguous()) or is_copy_on_write(x):
        return False
    return count_storage_references(get_storage_id(x)) == 2  # `x` and the storage object that Python keeps for it


def _view_memory(x: Tensor) -> memoryview:
    """Return the bytes of the contiguous tensor `x`. `numpy()` would forbid resizing its storage."""
    return memoryview((ctypes.c_uint8 * x.nbytes).from_address(x.data_ptr()))


def _write(tensors: Sequence[Tensor]) -> IO[bytes] | None:
    with suppress(OSError), ExitStack() as stack:
        file = stack.enter_context(tempfile.TemporaryFile(prefix="anabranch-"))
        for x in tensors:
            file.write(_view_memory(x))
        file.flush()
        stack.pop_all()
        return file
    return None


def _read(file: IO[bytes], tensors: Sequence[Tensor]) -> None:
    file.seek(0)
    for x in tensors:
        x.untyped_storage().resize_(x.nbytes)
        file.readinto(_view_memory(x))  # type: ignore[attr-defined]
