"""Reading and writing of safetensors files, and tensors backed by memory-mapped files."""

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
from anabranch.utils.copy_on_write import get_address, read_bytes
from anabranch.utils.files import replacing, storage_error
from anabranch.utils.packages import find_outdated_version
from anabranch.utils.platforms import (
    CAN_DELETE_OPEN_FILES,
    IS_LINUX,
    OWN_DESCRIPTORS,
    delete_file,
    reserve_space,
)

_SLOW_DISK_BYTES_PER_SECOND = 100e6


def describe_blocking_write(size: int, seconds: float) -> str:
    """Return a warning if saving `size` bytes could keep all other threads waiting for `seconds`, or else ""."""
    if size < seconds * _SLOW_DISK_BYTES_PER_SECOND or not (version := find_outdated_version("safetensors")):
        return ""
    return (
        f"safetensors {version} holds Python's interpreter lock while it writes, which may take more than "
        f"{seconds:g} s for a checkpoint of about {size / 1e9:,.1f} GB."
    )


def serialize_tensors(tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> bytes:
    """Serialize `tensors` to bytes in the safetensors format.

    Devices are not recorded, and tensors that share storage are stored as separate copies.
    """
    # safetensors rejects tensors that share storage, as views of flat parameters do, so copy them.
    cpu_tensors = {name: t.detach().to("cpu", copy=True).contiguous() for name, t in tensors.items()}
    return safetensors.torch.save(cpu_tensors, metadata)


def write_tensors(path: Path, tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> None:
    """Write `tensors` to a safetensors file atomically, without copying contiguous CPU tensors."""
    cpu_tensors, addresses = {}, set[int]()
    for name, tensor in tensors.items():
        content = tensor.detach().cpu().contiguous()
        # Tied tensors are stored under each of their names, so that `load_state_dict` finds them all.
        cpu_tensors[name] = content.clone() if get_address(content) in addresses else _with_separate_storage(content)
        addresses.add(get_address(content))
    with replacing(path) as partial:
        delete_file(partial, missing_ok=True)
        partial.touch()
        mode = partial.stat().st_mode
        try:
            safetensors.torch.save_file(cpu_tensors, partial, metadata)
        except safetensors.SafetensorError as error:
            match = re.search(r"(?:os error|Os \{ code:) (\d+)", str(error))  # The second is the form of 0.4.
            code = int(match[1]) if match else errno.EIO
            raise OSError(code, os.strerror(code)) from error
        partial.chmod(mode)  # follow the user's umask: safetensors makes its files private


def _with_separate_storage(tensor: Tensor) -> Tensor:
    """Return a tensor that shares the memory of `tensor` but has its own storage object.

    safetensors rejects tensors that are views of one storage.
    """
    if not tensor.numel():
        return tensor.clone()
    return torch.from_numpy(read_bytes(tensor)).view(tensor.dtype).view(tensor.shape)


def allocate_file_backed(length: int, dtype: torch.dtype = torch.float32, folder: Path | None = None) -> Tensor:
    """Return a 1-D tensor backed by an unnamed temporary file in `folder`, so that the OS can page it out."""
    size = length * dtype.itemsize
    with tempfile.TemporaryFile(dir=folder) as file:
        try:
            reserve_space(file.fileno(), size)  # a sparse file would end in SIGBUS when the folder fills up
        except OSError as error:
            raise storage_error(folder or Path(tempfile.gettempdir()), error) from error
        alias = OWN_DESCRIPTORS / str(file.fileno())
        if size and IS_LINUX and alias.exists():  # This keeps no descriptor open.
            return torch.from_file(str(alias), shared=True, size=length, dtype=dtype, device="cpu")
        return torch.from_numpy(np.memmap(file, np.uint8, "r+", shape=(size,))).view(dtype)


def read_tensor_file(path: Path) -> dict[str, Tensor]:
    """Load the tensors of a safetensors file. The file is memory-mapped, so data is read on first access.

    On Windows, all data is read at once, because a mapped file could not be replaced or deleted.
    """
    try:
        tensors = safetensors.torch.load_file(path)
    except safetensors.SafetensorError as error:
        raise _corrupt_file_error(path, error) from error
    return tensors if CAN_DELETE_OPEN_FILES else {name: tensor.clone() for name, tensor in tensors.items()}


def deserialize_tensors(content: bytes, path: Path) -> dict[str, Tensor]:
    """Deserialize the tensors in the safetensors bytes `content`. `path` names the file in error messages."""
    try:
        return safetensors.torch.load(content)
    except safetensors.SafetensorError as error:
        raise _corrupt_file_error(path, error) from error


def _corrupt_file_error(path: Path, error: Exception) -> CheckpointError:
    return CheckpointError(f"{path} is corrupt ({error}). Restore it from a backup, or start a new run.")
