"""Tensors as safetensors files, and memory that is in a file."""

import errno
import os
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import safetensors
import safetensors.torch
import torch
from torch import Tensor

from anabranch.errors import CheckpointError
from anabranch.utils.files import replacing, reserve_space, storage_error


def tensor_bytes(tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> bytes:
    """A safetensors file's content, which knows no device. Views of one flat tensor are stored one by one."""
    # Copies: safetensors refuses tensors that share storage, as the views of flat parameters do.
    here = {name: t.detach().to("cpu", copy=True).contiguous() for name, t in tensors.items()}
    return safetensors.torch.save(here, metadata)


def write_tensors(path: Path, tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> None:
    """Write such a file, whole or not at all, straight from the memory where the tensors are."""
    here, addresses = {}, set[int]()
    for name, tensor in tensors.items():
        content = tensor.detach().cpu().contiguous()
        # Tied tensors are stored under each of their names, so that `load_state_dict` finds them all.
        here[name] = content.clone() if content.data_ptr() in addresses else _apart(content)
        addresses.add(content.data_ptr())
    with replacing(path) as partial:
        partial.unlink(missing_ok=True)
        partial.touch()
        mode = partial.stat().st_mode
        try:
            safetensors.torch.save_file(here, partial, metadata)
        except safetensors.SafetensorError as error:
            number = re.search(r"os error (\d+)", str(error))
            code = int(number[1]) if number else errno.EIO
            raise OSError(code, os.strerror(code)) from error
        partial.chmod(mode)  # by the user's umask: safetensors keeps its files from all others


def _apart(tensor: Tensor) -> Tensor:
    """The same memory, not known to be a part of any other: safetensors refuses the views of flat parameters."""
    memory = tensor.view(-1).view(torch.uint8) if tensor.dim() else tensor.view(1).view(torch.uint8)
    if not len(memory):
        return tensor.clone()
    return torch.from_numpy(memory.numpy()).view(tensor.dtype).view(tensor.shape)


def mapped(length: int, dtype: torch.dtype = torch.float32, folder: Path | None = None) -> Tensor:
    """Memory [length] in a file without a name: the system keeps what it has no room for in `folder`."""
    size = length * dtype.itemsize
    with tempfile.TemporaryFile(dir=folder) as file:
        try:
            reserve_space(file.fileno(), size)  # a sparse file would end in SIGBUS when the folder fills up
        except OSError as error:
            raise storage_error(folder or Path(tempfile.gettempdir()), error) from error
        return torch.from_numpy(np.memmap(file, np.uint8, "r+", shape=(size,))).view(dtype)


def tensors_in(path: Path) -> dict[str, Tensor]:
    """The tensors of a safetensors file, which are read when they are looked at."""
    try:
        return safetensors.torch.load_file(path)
    except safetensors.SafetensorError as error:
        raise _damaged(path, error) from error


def tensors_from(content: bytes, path: Path) -> dict[str, Tensor]:
    """The tensors of a safetensors file's content."""
    try:
        return safetensors.torch.load(content)
    except safetensors.SafetensorError as error:
        raise _damaged(path, error) from error


def _damaged(path: Path, error: Exception) -> CheckpointError:
    return CheckpointError(f"{path} is damaged ({error}): restore it from a copy, or start the run anew.")
