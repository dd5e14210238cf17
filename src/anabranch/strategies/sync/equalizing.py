"""The exchange that makes a module's buffers, frozen parameters and moving averages equal at the end of training.

The workers compare a checksum of each tensor, and send only those that differ.
"""

import json
import math
import zlib
from collections.abc import Mapping, Sequence
from itertools import compress
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import hash_tensors
from anabranch.errors import CommunicationError
from anabranch.objectives.sharing import find_statistics
from anabranch.utils.copy_on_write import is_identical

Kind = Literal["weights", "statistic", "buffer", "cache", "counter"]
"""Weights and batch-norm statistics are averaged. A mean of masks or queues is wrong, so the first worker's stay."""

_MAX_LIST_BYTES = 16 << 20
_BUCKET_BYTES = 64 << 20
_SLACK_BYTES = 64 << 20  # A buffer may have grown at another worker.


class Entry(NamedTuple):
    """A tensor of some `kind`. Its `checksum` is 0 if it is known not to have changed since it was last compared."""

    kind: Kind
    value: Tensor
    checksum: int = 0


class Equalized(NamedTuple):
    """The common `values` of the tensors that differed.

    The lists name the weights that were `averaged`, the buffers that were `replaced` with the first worker's, and the
    tensors that remain `unequal` because of their shapes.
    """

    values: Mapping[str, Tensor] = {}
    averaged: Sequence[str] = ()
    replaced: Sequence[str] = ()
    unequal: Sequence[str] = ()


class _Listed(NamedTuple):
    kind: str = ""
    dtype: str = ""
    shape: Sequence[int] = ()
    checksum: int = 0


def add_checksums(entries: Mapping[str, Entry]) -> dict[str, Entry]:
    """Return the `entries` with checksums, none of which is 0."""
    hashes = zip(entries.items(), hash_tensors(each.value for each in entries.values()), strict=True)
    return {name: each._replace(checksum=1 + value + each.value.numel()) for (name, each), value in hashes}


def differs_by_dtype(own: Tensor | None, other: Tensor) -> bool:
    """Return whether two tensors have different floating-point dtypes, and the same values up to their rounding."""
    if own is None or own.dtype == other.dtype or own.shape != other.shape:
        return False
    if not (own.is_floating_point() and other.is_floating_point()):
        return False
    limits = [torch.finfo(x.dtype) for x in (own, other)]
    tolerances = (max(each.eps for each in limits), max(each.tiny for each in limits))
    return torch.allclose(own.cpu().double(), other.cpu().double(), *tolerances)


def combine_checksums(entries: Mapping[str, Entry]) -> int:
    """Return one checksum for all `entries`."""
    return zlib.crc32(json.dumps(sorted((name, x.checksum) for name, x in entries.items() if x.checksum)).encode())


def equalize(comm: Communicator, entries: Mapping[str, Entry], weight: float) -> Equalized:
    """Return the values that all workers should take, without changing the `entries`. Collective.

    This worker counts with `weight` in the means.
    """
    own_list = {
        name: _Listed(x.kind, str(x.value.dtype).removeprefix("torch."), x.value.shape, x.checksum)
        for name, x in entries.items()
    }
    text = json.dumps(own_list).encode()
    summary = torch.tensor([combine_checksums(entries), len(text), weight], dtype=torch.float64, device="cpu")
    checksums, lengths, weights = _gather(comm, summary).T.tolist()
    if len(set(checksums)) == 1:
        return Equalized()
    lists = _gather_lists(comm, text, int(max(lengths)))
    first = lists[0]
    averaged, copied, unequal = _classify(lists)
    share = weight / sum(weights) if sum(weights) else 1 / comm.size
    values = _average(comm, {name: entries[name].value for name in averaged}, share)
    variances = {
        variance: _to_float(entries[variance].value) + (_to_float(entries[mean].value) - values[mean]).square()
        for mean, variance in find_statistics(values)
        if all(each.get(variance, _Listed())[:3] == first[mean][:3] for each in lists)
    }
    values |= _average(comm, variances, share)
    values |= _copy_from_first(comm, {name: first[name] for name in copied}, entries)
    if mixed := [name for name in copied if len({each[name].dtype for each in lists}) > 1]:
        pairs = [(entries[name].value, values[name]) for name in mixed]
        agrees = torch.tensor([differs_by_dtype(*pair) or is_identical(*pair) for pair in pairs], device="cpu")
        for name in compress(mixed, _gather(comm, agrees.int()).all(0).tolist()):
            copied.remove(name)
            del values[name]
    return Equalized(
        values,
        [name for name in averaged if first[name].kind == "weights"],
        [name for name in copied if first[name].kind == "buffer"],
        unequal,
    )


def _gather(comm: Communicator, row: Tensor) -> Tensor:
    rows = row.new_empty(comm.size, len(row))
    comm.allgather(row, rows)
    return rows


def _gather_lists(comm: Communicator, text: bytes, length: int) -> list[dict[str, _Listed]]:
    _check_size(length, _MAX_LIST_BYTES)
    rows = _gather(comm, torch.frombuffer(bytearray(text.ljust(length)), dtype=torch.uint8))
    return [{name: _Listed(*x) for name, x in json.loads(row.numpy().tobytes()).items()} for row in rows]


def _classify(lists: Sequence[Mapping[str, _Listed]]) -> tuple[list[str], list[str], list[str]]:
    """Return the names of the differing tensors that can be averaged, of those that can be copied, and of the rest."""
    averaged = list[str]()
    copied = list[str]()
    unequal = list[str]()
    for name in dict.fromkeys(name for each in lists for name in each):
        versions = [each.get(name, _Listed()) for each in lists]
        first = versions[0]
        if all(each.checksum == first.checksum for each in versions):
            continue
        are_alike = all(each[:3] == first[:3] for each in versions)
        if are_alike and first.kind in ("weights", "statistic") and "float" in first.dtype:
            averaged.append(name)
        elif are_alike or all(each.kind == "buffer" for each in versions):
            copied.append(name)
        elif not any(each.kind == "cache" for each in versions):
            unequal.append(name)
    return averaged, copied, unequal


def _average(comm: Communicator, tensors: Mapping[str, Tensor], share: float) -> dict[str, Tensor]:
    """Return the means of the `tensors`. They travel in buckets, since each message costs a round trip."""
    buckets = dict[int, list[str]]()
    size = 0
    for name, x in tensors.items():
        buckets.setdefault(size // _BUCKET_BYTES, []).append(name)
        size += x.nbytes
    means = dict[str, Tensor]()
    for names in buckets.values():
        flat = torch.cat([_to_float(tensors[name]).flatten() for name in names])
        comm.allreduce(flat.mul_(share) if share else flat.zero_(), "sum")  # A worker that has diverged may have NaN.
        parts = flat.split_with_sizes([tensors[name].numel() for name in names])
        means |= {name: part.view(tensors[name].shape) for name, part in zip(names, parts, strict=True)}
    return means


def _copy_from_first(
    comm: Communicator, listed: Mapping[str, _Listed], entries: Mapping[str, Entry]
) -> dict[str, Tensor]:
    dtypes: dict[str, Any] = {name: vars(torch)[each.dtype] for name, each in listed.items()}
    sizes = [math.prod(each.shape) * dtypes[name].itemsize for name, each in listed.items()]
    _check_size(sum(sizes), 2 * sum(each.value.nbytes for each in entries.values()) + _SLACK_BYTES)
    values = {name: torch.empty(each.shape, dtype=dtypes[name], device="cpu") for name, each in listed.items()}
    if not sum(sizes):
        return values
    if comm.rank == 0:
        for name, x in values.items():
            x.copy_(entries[name].value.detach())
    contents = [x.view(-1).view(torch.uint8) for x in values.values()]
    comm.broadcast(message := torch.cat(contents), 0)
    for content, part in zip(contents, message.split_with_sizes(sizes), strict=True):
        content.copy_(part)
    return values


def _to_float(x: Tensor) -> Tensor:
    return x.detach().cpu().to(torch.float64 if x.dtype == torch.float64 else torch.float32)


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise CommunicationError(
            f"Another worker offers {size:,} bytes of buffers, where this module allows {limit:,}. Check that all "
            "train the same module."
        )
