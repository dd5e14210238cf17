"""Argument checks and JSON encoding that all communicators share."""

import json
import math

import torch
from torch import Tensor

from anabranch.comm.base import Json, Op
from anabranch.errors import CommunicationError, ReceiveTimeout, Unsupported, UsageError

OPS = ("sum", "mean", "max", "min")
REDUCIBLE = frozenset(
    {torch.float64, torch.float32, torch.bfloat16, torch.float16}
    | {torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8}
)
WINDOW_DTYPES = frozenset({torch.float64, torch.float32, torch.int64, torch.int32})
MAX_TAG = 32767  # The largest tag that every MPI library must support.


def dtype_name(x: Tensor) -> str:
    """Return the dtype of `x` without the `torch.` prefix, such as `float32`."""
    return str(x.dtype).removeprefix("torch.")


def describe_tensor(x: Tensor) -> str:
    """Return the dtype and shape of `x` for error messages, such as `float32 [4, 2]`."""
    return f"{dtype_name(x)} {list(x.shape)}"


def check_tensor(x: Tensor, operation: str) -> None:
    """Raise UsageError unless `x` is contiguous and does not require grad. Meta tensors are accepted."""
    if not x.is_contiguous():
        raise UsageError(
            f"{operation}() requires a contiguous tensor, but got {describe_tensor(x)} with strides "
            f"{list(x.stride())}. Pass x.contiguous()."
        )
    if x.requires_grad:
        raise UsageError(f"{operation}() got a tensor that requires grad ({describe_tensor(x)}). Pass x.detach().")


def check_memory(x: Tensor) -> None:
    """Raise UsageError unless `x` is in CPU memory, the only memory that can be sent between processes."""
    if x.is_meta:
        raise UsageError("Cannot send a meta tensor, which has no data. Use a CPU tensor or the simulated backend.")
    if x.device.type != "cpu":
        raise UsageError(f"Cannot send a tensor that is on {x.device}. Pass x.cpu().")


def check_reduction(x: Tensor, op: Op) -> None:
    """Raise UsageError unless `op` is a known reduction that supports the dtype of `x`."""
    check_tensor(x, "allreduce")
    if op not in OPS:
        raise UsageError(f"Unknown allreduce op '{op}'. Choose one of {', '.join(OPS)}.")
    if x.dtype not in REDUCIBLE:
        raise UsageError(f"allreduce() does not support {dtype_name(x)}. Use a floating-point or integer dtype.")
    if op == "mean" and not x.dtype.is_floating_point:
        raise UsageError(f"allreduce() cannot average {dtype_name(x)} tensors. Convert to float64, or use op='sum'.")


def check_allgather(x: Tensor, out: Tensor, size: int) -> None:
    """Raise UsageError unless `out` has the dtype of `x` and `size` times as many elements."""
    check_tensor(x, "allgather")
    check_tensor(out, "allgather")
    if out.dtype != x.dtype or out.numel() != size * x.numel():
        raise UsageError(
            f"allgather() over {size} ranks needs an `out` tensor of {size * x.numel()} {dtype_name(x)} elements, "
            f"but `out` is {describe_tensor(out)}. The input is {describe_tensor(x)}."
        )


def check_rank(rank: int, size: int, argument: str) -> None:
    """Raise UsageError unless 0 <= `rank` < `size`.

    `argument` names the checked argument in the error message, such as "broadcast's root".
    """
    if not 0 <= rank < size:
        raise UsageError(f"Invalid rank {rank} for {argument}. Use a rank from 0 to {size - 1}.")


def check_send(x: Tensor, rank: int, size: int, to: int, tag: int) -> None:
    """Raise UsageError if the tensor, destination or tag of a send is invalid."""
    check_tensor(x, "send")
    _check_peer(rank, size, to, "send's destination", tag)


def check_recv(out: Tensor, rank: int, size: int, source: int | None, tag: int, timeout: float | None) -> None:
    """Raise UsageError if the buffer, source, tag or timeout of a receive is invalid."""
    check_tensor(out, "recv")
    if timeout is not None and not timeout >= 0:
        raise UsageError(f"Invalid recv() timeout {timeout}. Pass 0 or more seconds, or None to wait indefinitely.")
    if source is not None:
        _check_peer(rank, size, source, "recv's source", tag)
    elif size == 1 and timeout is None:
        raise UsageError("recv() would block forever, because the communicator has only 1 rank. Use 2 or more ranks.")
    else:
        _check_tag(tag)


def _check_peer(rank: int, size: int, peer: int, peer_role: str, tag: int) -> None:
    check_rank(peer, size, peer_role)
    _check_tag(tag)
    if peer == rank:
        raise UsageError(f"Rank {rank} cannot send to or receive from itself. Pass another rank as {peer_role}.")


def _check_tag(tag: int) -> None:
    if not 0 <= tag <= MAX_TAG:
        raise UsageError(f"Message tag {tag} is out of range. Use a tag from 0 to {MAX_TAG}.")


def check_color(color: int | None) -> None:
    """Raise UsageError if the `color` (subgroup ID) passed to `Communicator.split` is negative, which MPI forbids."""
    if color is not None and color < 0:
        raise UsageError(
            f"split() got a negative color (subgroup ID), {color}. Pass 0 or more, or None to join no subgroup."
        )


def check_seconds(seconds: float) -> None:
    """Raise UsageError unless `seconds` is finite and non-negative."""
    if not (seconds >= 0 and math.isfinite(seconds)):
        raise UsageError(f"elapse() requires a finite, non-negative duration, but got {seconds} seconds.")


def make_timeout_error(source: int | None, tag: int, timeout: float | None) -> ReceiveTimeout:
    """Return the error for a receive that timed out."""
    peer = "any rank" if source is None else f"rank {source}"
    return ReceiveTimeout(f"Received no message from {peer} (tag {tag}) within {timeout} s.")


def make_mismatch_error(source: int, received: str, out: Tensor) -> CommunicationError:
    """Return the error for a received message whose size or dtype does not match the buffer `out`.

    `received` describes the message.
    """
    return CommunicationError(
        f"recv() expected {describe_tensor(out)}, but rank {source} sent {received}. "
        "Use the same size and dtype on both ranks."
    )


def check_window(local: Tensor) -> None:
    """Raise UsageError unless `local` is a 1-D tensor with a dtype that one-sided MPI operations support."""
    check_tensor(local, "window")
    if local.dim() != 1:
        raise UsageError(f"window() requires a 1-D tensor, but got {describe_tensor(local)}. Pass x.view(-1).")
    if local.dtype not in WINDOW_DTYPES:
        raise UsageError(
            f"window() got a {dtype_name(local)} tensor, but one-sided MPI operations do not support that dtype. "
            "Use float32, float64, int32 or int64."
        )


def make_multi_node_error(size: int) -> Unsupported:
    """Return the error for requesting shared memory when the `size` ranks are on several nodes."""
    return Unsupported(
        f"Shared memory requires all {size} ranks to be on one node. "
        "Use a strategy that sends messages, or run fewer ranks on one node."
    )


def check_shared(local: Tensor) -> None:
    """Raise UsageError unless `local` is a contiguous 1-D tensor that can initialize shared memory."""
    check_tensor(local, "shared")
    if local.dim() != 1:
        raise UsageError(f"shared() requires a 1-D tensor, but got {describe_tensor(local)}. Pass x.view(-1).")


def check_slice(x: Tensor, start: int, local: Tensor, owner: int, length: int, operation: str) -> None:
    """Raise UsageError unless a one-sided read or write of `x` has the right dtype and stays inside the target buffer.

    The access begins at offset `start` of rank `owner`'s buffer, which has `length` elements and the dtype of `local`.
    """
    check_tensor(x, operation)
    if x.dtype != local.dtype:
        raise UsageError(
            f"{operation}() got a {dtype_name(x)} tensor, but the one-sided window's buffer is {dtype_name(local)}. "
            f"Convert the tensor to {dtype_name(local)}."
        )
    if not 0 <= start <= length - x.numel():
        raise UsageError(
            f"{operation}() tried to access elements {start} to {start + x.numel()}, which is out of range for "
            f"rank {owner}'s one-sided window of {length} elements."
        )


def check_get_accumulate(x: Tensor, out: Tensor) -> None:
    """Raise UsageError unless the output `out` of `Window.get_accumulate` has the size and dtype of its input `x`."""
    check_tensor(out, "get_accumulate")
    if out.numel() != x.numel() or out.dtype != x.dtype:
        raise UsageError(
            "get_accumulate() requires `out` to have the same size and dtype as `x`, "
            f"but `out` is {describe_tensor(out)} and `x` is {describe_tensor(x)}."
        )


def check_fetch_add(local: Tensor, owner: int, index: int, length: int) -> None:
    """Raise UsageError unless `Window.fetch_add` targets an int64 buffer and `index` is in range."""
    if local.dtype != torch.int64:
        raise UsageError(
            f"fetch_add() works only on int64 counters, but this one-sided window holds {dtype_name(local)}. "
            "Pass an int64 tensor to window()."
        )
    if not 0 <= index < length:
        raise UsageError(
            f"fetch_add() index {index} is out of range for rank {owner}'s one-sided window of {length} elements."
        )


def encode_record(record: Json) -> bytes:
    """Serialize the Python object `record` as UTF-8 JSON, for sending to another rank."""
    try:
        return json.dumps(record).encode()
    except (TypeError, ValueError) as error:
        raise UsageError(
            f"The object passed to gather() is not JSON-serializable ({error}). "
            "Use only dicts, lists, strings, numbers and None."
        ) from None


def decode_record(data: bytes | bytearray | memoryview) -> Json:
    """Deserialize a Python object from the UTF-8 JSON bytes `data`. Tuples come back as lists."""
    record: Json = json.loads(bytes(data))
    return record
