"""Tensor copies that share memory until one of them is written to.

torch separates such copies as soon as code asks one of them for a writable pointer. Every in-place operation does, also
through `.data` or NumPy, so sharing never changes a result. But `data_ptr()` and `numpy()` ask for one too. Code that
only reads should use `get_address` and `read_bytes`, which keep the memory shared.
"""

import ctypes

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from anabranch.utils.portable import is_portable
from anabranch.utils.torch_compat import get_storage_id

_WORD_BYTES = torch.int64.itemsize


def can_share(tensor: Tensor) -> bool:
    """Return whether `lazy_clone` can copy `tensor` without allocating memory."""
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout is not torch.strided or tensor.is_quantized:
        return False
    if not (tensor.is_cuda or (tensor.is_cpu and not tensor.is_shared())):  # type: ignore[no-untyped-call]
        return False
    # A write moves the whole storage. So it must hold no other tensors, and must not belong to a file or a NumPy array,
    # in which case it is not resizable.
    storage = tensor.untyped_storage()
    return storage.resizable() and 0 < tensor.nbytes == storage.nbytes()


def lazy_clone(tensor: Tensor) -> Tensor:
    """Return a detached copy of `tensor` that, if possible, needs no memory until either of them is written to."""
    return torch._lazy_clone(tensor.detach()) if can_share(tensor) else tensor.detach().clone()


def is_copy_on_write(tensor: Tensor) -> bool:
    """Return whether `tensor` has been passed to or returned by `lazy_clone`, and has not been written to since."""
    return type(tensor) in (Tensor, nn.Parameter) and torch._C._is_cow_tensor(tensor)


def get_address(tensor: Tensor) -> int:
    """Return the address of the first element of `tensor`, for reading only.

    On a portable device, it is only a number that compares as an address would.
    """
    if is_portable(tensor.device):
        return (get_storage_id(tensor) << 48) + int(tensor.storage_offset()) * tensor.element_size()
    if not is_copy_on_write(tensor):
        return tensor.data_ptr()
    start: int = torch._C._data_address(tensor)  # type: ignore[attr-defined]
    return start + int(tensor.storage_offset()) * tensor.element_size()


def get_writable_address(tensor: Tensor) -> int:
    """Like `get_address`, but first give `tensor` memory of its own."""
    # Each step asks this of every parameter, and reading `device` is slow.
    return tensor.data_ptr() if tensor.is_cpu or tensor.is_cuda else get_address(tensor)


def is_shared(a: Tensor, b: Tensor) -> bool:
    """Return whether `a` and `b` are copy-on-write tensors that still read the same memory in the same way."""
    if not (is_copy_on_write(a) and is_copy_on_write(b)):
        return False
    return (get_address(a), a.dtype, a.shape, a.stride()) == (get_address(b), b.dtype, b.shape, b.stride())


def is_identical(a: object, b: Tensor) -> bool:
    """Return whether `a` is a tensor that is bitwise identical to `b`."""
    if not (isinstance(a, Tensor) and (a.shape, a.dtype) == (b.shape, b.dtype)):
        return False
    if a is b or a.is_meta or is_shared(a, b):
        return True
    pair = [as_bytes(a), as_bytes(b).to(a.device)]
    if a.is_cpu and a.nbytes and not any(len(x) % _WORD_BYTES or x.storage_offset() % _WORD_BYTES for x in pair):
        pair = [x.view(torch.int64) for x in pair]  # torch compares one element at a time.
    return torch.equal(*pair)


def as_bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of `tensor` in row-major order as a uint8 tensor, which is a view if `tensor` is contiguous."""
    flat = tensor.detach().reshape(-1)
    return (flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def read_bytes(tensor: Tensor) -> NDArray[np.uint8]:
    """Return the bytes of `tensor` in row-major order, without copying a contiguous CPU tensor.

    Do not write to the result, and do not use it after `tensor` has been written to.
    """
    content = as_bytes(tensor).cpu()
    if not is_copy_on_write(content):
        return content.numpy()
    memory = (ctypes.c_uint8 * len(content)).from_address(get_address(content))
    vars(memory)["owner"] = content  # keeps the memory alive
    return np.frombuffer(memoryview(memory), np.uint8)
