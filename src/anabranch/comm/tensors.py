"""Broadcast, all-gather and comparison helpers for text, JSON-serializable objects and tensors of any dtype."""

import json
import zlib
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.utils.copy_on_write import as_bytes

_HASHED_WORDS, _MAX_HASHED_PIECES = 2**16, 32  # Pieces limit the temporaries, but each launches kernels.
_SCATTER = 0x2545F491  # odd, so that a product loses no bit


@torch.no_grad()
def broadcast_tensors(comm: Communicator, tensors: Iterable[Tensor], root: int = 0) -> None:
    """Overwrite `tensors` on every rank with their values on `root`, for any dtype and layout. Collective."""
    for tensor in tensors:
        content = tensor.detach().contiguous()  # A mask may be a transposed view.
        comm.broadcast(content.view(-1).view(torch.uint8), root=root)
        tensor.copy_(content)


def broadcast_named_tensors(
    comm: Communicator, tensors: Mapping[str, Tensor], root: int = 0, device: torch.device | str = "cpu"
) -> dict[str, Tensor]:
    """Broadcast the dict `tensors` from rank `root`, and return it with tensors on `device` on every rank. Collective.

    The other ranks do not need to know the names and shapes.
    """
    layout = [[name, str(x.dtype).removeprefix("torch."), list(x.shape)] for name, x in tensors.items()]
    shared = {}
    for name, dtype, shape in json.loads(broadcast_text(comm, json.dumps(layout), root)):
        if comm.rank == root:
            shared[name] = tensors[name].detach().to(device).contiguous()
        else:
            shared[name] = torch.empty(shape, dtype=getattr(torch, dtype), device=device)
        if shared[name].numel():
            comm.broadcast(shared[name].view(-1).view(torch.uint8), root=root)
    return shared


def all_gather_object(comm: Communicator, record: Any) -> list[Any]:
    """Gather a JSON-serializable `record` from each rank, and return the list on every rank. Collective.

    Every record is encoded as JSON and decoded again.
    """
    records: list[Any] = json.loads(broadcast_text(comm, json.dumps(comm.gather(record))))
    return records


def all_gather_rows(comm: Communicator, rows: Tensor) -> Tensor:
    """Concatenate all ranks' `rows` along the first dimension, and return the result on every rank. Collective.

    The number of rows and the dtype may differ between ranks.
    """
    layouts = all_gather_object(comm, [len(rows), str(rows.dtype).removeprefix("torch.")])
    parts = [torch.empty(count, *rows.shape[1:], dtype=getattr(torch, dtype)) for count, dtype in layouts]
    parts[comm.rank].copy_(rows)
    for rank, part in enumerate(parts):
        broadcast_tensors(comm, [part], rank)
    return torch.cat(parts)


def broadcast_text(comm: Communicator, text: str, root: int = 0) -> str:
    """Broadcast the string `text` from rank `root`, and return it on every rank. Collective.

    The other ranks' `text` is ignored.
    """
    content = text.encode()
    length = torch.tensor([len(content)])
    comm.broadcast(length, root=root)
    shared = torch.zeros(int(length), dtype=torch.uint8)
    if comm.rank == root:
        shared.copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8) if content else shared)
    comm.broadcast(shared, root=root)
    return bytes(shared.tolist()).decode()


def compute_checksum(tensor: Tensor) -> int:
    """Return the CRC-32 of the tensor's elements. Files store it. To compare ranks, use `hash_tensors`."""
    return zlib.crc32(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)


def hash_tensors(tensors: Iterable[Tensor]) -> list[int]:
    """Return a 62-bit hash of each tensor's elements. It is computed on their device, and is the same on any device."""
    sums = [hash_on_device(x) for x in tensors]
    pairs = torch.stack([x.to(sums[0].device) for x in sums]).tolist() if sums else []
    return [(first % 2**31) << 31 | second % 2**31 for first, second in pairs]


def hash_on_device(tensor: Tensor) -> Tensor:
    """Return two sums, modulo 2^32, of the 16-bit words of `tensor` times numbers that depend on their positions."""
    if tensor.is_meta:
        return torch.zeros(2, dtype=torch.int32, device="cpu")
    content = as_bytes(tensor)
    words = content.view(torch.int16) if tensor.itemsize > 1 and len(content) else content
    length = max(_HASHED_WORDS, len(words) // _MAX_HASHED_PIECES)
    total = words.new_zeros(2, dtype=torch.int32)
    factors = torch.arange(1, 2 * min(length, len(words)) + 1, 2, dtype=torch.int32, device=words.device).mul_(_SCATTER)
    factors.bitwise_xor_(factors >> 15).bitwise_or_(1)  # Changes could cancel in sums with evenly spaced factors.
    for piece in torch.split(words, length):
        products = piece.int().mul_(factors[: len(piece)])
        first = products.sum(dtype=torch.int32)
        second = products.bitwise_right_shift_(9).mul_(factors[: len(piece)]).sum(dtype=torch.int32)
        total.mul_(_SCATTER).add_(torch.stack([first, second]))
    return total


def find_differences(comm: Communicator, tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors whose hashes differ between the ranks. Collective."""
    if comm.size == 1:
        return []
    sums = torch.tensor(hash_tensors(tensors.values()), dtype=torch.int64, device="cpu")
    comm.allreduce(extremes := torch.stack([sums, -sums]), "max")
    return [name for name, difference in zip(tensors, extremes.sum(0).tolist(), strict=True) if difference]
