"""Reading and writing of safetensors files, and tensors backed by memory-mapped files."""

import json
import tempfile
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import safetensors
import safetensors.torch
import torch
from torch import Tensor

from anabranch.errors import CheckpointError
from anabranch.utils.copy_on_write import read_bytes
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
_LENGTH_BYTES = 8
_PIECE_VALUES = 1 << 22


def describe_blocking_write(size: int, seconds: float) -> str:
    """Return a warning if the library, saving `size` bytes, could hold other threads for `seconds`, or else ""."""
    if size < seconds * _SLOW_DISK_BYTES_PER_SECOND or not (version := find_outdated_version("safetensors")):
        return ""
    return (
        f"safetensors {version} holds Python's interpreter lock while it writes, which may take more than "
        f"{seconds:g} s for a trainer's checkpoint of about {size / 1e9:,.1f} GB."
    )


def serialize_tensors(tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> bytes:
    """Serialize `tensors` to bytes in the safetensors format.

    Devices are not recorded, and tensors that share storage are stored as separate copies.
    """
    # safetensors rejects tensors that share storage, as views of flat parameters do, so copy them.
    cpu_tensors = {name: t.detach().to("cpu", copy=True).contiguous() for name, t in tensors.items()}
    return safetensors.torch.save(cpu_tensors, metadata)


def write_tensors(path: Path, tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> None:
    """Write `tensors` to a safetensors file atomically, without copying contiguous CPU tensors.

    Tensors may share their storage. Tied ones are stored under each name, so that `load_state_dict` finds them all.
    """
    # The writer of older safetensors holds the interpreter lock, which would silence a site's heartbeat.
    with replacing(path) as partial:
        delete_file(partial, missing_ok=True)
        with partial.open("xb") as file:
            file.writelines(iter_file_bytes(tensors, metadata))


def iter_file_bytes(tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> Iterator[memoryview]:
    """Yield the content of a safetensors file. A flat tensor on a GPU, or of repeated values, is copied in pieces."""
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))  # That keeps each aligned.
    yield memoryview(encode_header({name: tensors[name] for name in names}, metadata))
    for tensor in map(tensors.__getitem__, names):
        for piece in torch.split(tensor, _PIECE_VALUES) if tensor.dim() == 1 else [tensor]:
            yield read_bytes(piece).data


def encode_header(tensors: Mapping[str, Tensor], metadata: dict[str, str] | None) -> bytes:
    """Return the start of a safetensors file, which the bytes of the `tensors` follow in their order.

    They may be on the meta device.
    """
    entries: dict[str, Any] = {} if metadata is None else {"__metadata__": metadata}
    end = 0
    for name, tensor in tensors.items():
        dtype, packed = _describe_dtype(tensor.dtype)
        shape = [*tensor.shape[:-1], *(size * packed for size in tensor.shape[-1:])]
        entries[name] = {"dtype": dtype, "shape": shape, "data_offsets": [end, end + tensor.nbytes]}
        end += tensor.nbytes
    text = json.dumps(entries, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % _LENGTH_BYTES)
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


@cache
def _describe_dtype(dtype: torch.dtype) -> tuple[str, int]:
    """Return the library's name for `dtype`, and the number of its values that torch packs into one element."""
    content = safetensors.torch.save({"probe": torch.empty(1, dtype=dtype, device="cpu")})
    entry = json.loads(content[_LENGTH_BYTES : -dtype.itemsize])["probe"]
    return entry["dtype"], entry["shape"][0]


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
