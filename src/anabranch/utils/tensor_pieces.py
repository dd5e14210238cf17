"""Reading and writing safetensors files in pieces, for models that should not be held in memory.

The library maps a file, so that all that was read stays resident, and it writes only tensors that exist at once.
"""

import hashlib
import json
import weakref
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.errors import CheckpointError
from anabranch.utils.files import replacing
from anabranch.utils.tensorfile import encode_header

_DTYPES = {
    **{"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16},
    **{"I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8},
    **{"U64": torch.uint64, "U32": torch.uint32, "U16": torch.uint16, "BOOL": torch.bool, "C64": torch.complex64},
}
_LENGTH_BYTES = 8  # of the number before the header
_MAX_HEADER_BYTES = 100 << 20


class TensorSpec(NamedTuple):
    """The dtype and the shape of a tensor."""

    dtype: torch.dtype
    shape: torch.Size


class TensorFile:
    """An open safetensors file at `path`. It stays readable if another process deletes it.

    Attributes:
        specs: The tensors in the file, by name.
        metadata: The texts in its header.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("rb")
        weakref.finalize(self, self._file.close)
        length = int.from_bytes(self._file.read(_LENGTH_BYTES), "little")
        try:
            header = dict(json.loads(self._file.read(min(length, _MAX_HEADER_BYTES))))
            self.metadata: dict[str, str] = header.pop("__metadata__", None) or {}
            self.specs = {name: TensorSpec(_DTYPES[x["dtype"]], torch.Size(x["shape"])) for name, x in header.items()}
            self._offsets = {name: _LENGTH_BYTES + length + int(x["data_offsets"][0]) for name, x in header.items()}
        except (ValueError, TypeError, LookupError):
            raise self._make_error() from None

    def read(self, name: str, start: int, stop: int) -> Tensor:
        """Return the elements from `start` to `stop` of the flattened tensor `name`."""
        out = torch.empty(stop - start, dtype=self.specs[name].dtype, device="cpu")
        self._file.seek(self._offsets[name] + start * out.itemsize)
        if out.nbytes and self._file.readinto(out.view(torch.uint8).numpy().data) != out.nbytes:
            raise self._make_error()
        return out

    def compute_checksum(self) -> str:
        """Return the SHA-256 hash of the file."""
        self._file.seek(0)
        return hashlib.file_digest(self._file, "sha256").hexdigest()

    def _make_error(self) -> CheckpointError:
        return CheckpointError(f"{self.path} is corrupt. Restore it from a backup, or start a new run.")


def write_in_pieces(
    path: Path,
    specs: Mapping[str, TensorSpec],
    iter_pieces: Callable[[str], Iterable[Tensor]],
    metadata: dict[str, str],
) -> None:
    """Write a safetensors file atomically. `iter_pieces` yields the elements of a tensor in order, in any dtype."""
    names = sorted(specs, key=lambda name: (-specs[name].dtype.itemsize, name))  # This aligns every tensor.
    tensors = {name: torch.empty(specs[name].shape, dtype=specs[name].dtype, device="meta") for name in names}
    header = encode_header(tensors, metadata)
    with replacing(path) as partial, partial.open("wb") as file:
        file.write(header)
        for name in names:
            for piece in iter_pieces(name):
                file.write(piece.detach().to("cpu", specs[name].dtype).reshape(-1).view(torch.uint8).numpy().data)
        assert file.tell() == len(header) + sum(tensor.nbytes for tensor in tensors.values())
