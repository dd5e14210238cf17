"""The mean of a round in the parts that its links have carried, and the form in which it reaches a newcomer."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.compression import Codec
from anabranch.comm.compression.chunks import split_into_blocks
from anabranch.comm.compression.streamed_mean import weigh
from anabranch.sites import Mean, Replay, SiteProcesses
from anabranch.utils.portable import allocate_on_host


@dataclass
class MeanPart:
    """The `slices` of an update that one link has averaged, as the flat host tensor `values`.

    With a codec, `residual` is the new one, and `messages` may have the length and the message of each chunk of
    `values`, by its start.
    """

    slices: Sequence[slice]
    values: Tensor
    residual: Tensor | None = None
    messages: Mapping[int, tuple[int, Tensor]] = field(default_factory=dict)


class Staged:
    """The flat tensor `x` in `host` memory. From a GPU, it travels in one copy each way, without blocking."""

    def __init__(self, x: Tensor) -> None:
        self._x = x
        # torch keeps pinned memory for the next round, and until the copies that use it have ended.
        self.host = x if x.is_cpu else allocate_on_host(x.shape, x.dtype, for_device=x.device)
        self._has_arrived: torch.cuda.Event | None = None

    def start(self) -> None:
        """Queue the copy to the host behind the kernels that compute `x`, and ahead of those of the next step."""
        if self.host is not self._x:
            self.host.copy_(self._x, non_blocking=self._x.is_cuda)
        if self._x.is_cuda:
            self._has_arrived = torch.cuda.current_stream(self._x.device).record_event()

    def wait(self) -> Tensor:
        """Return `host` once it has the values."""
        if self._has_arrived:
            self._has_arrived.synchronize()
        return self.host

    def send_back(self) -> None:
        """Give `x` the values of `host`."""
        if self.host is not self._x:
            self._x.copy_(self.host, non_blocking=self._x.is_cuda)


class RoundMean:
    """The `outcome` of a committed round for a `staged` update of the weights in `span`. Construction is collective.

    Attributes:
        parts: What each link has carried. A `Replay` is decoded with `codec`.
    """

    def __init__(
        self,
        outcome: Sequence[MeanPart] | Replay,
        staged: Staged,
        span: range,
        codec: Codec | None,
        processes: SiteProcesses,
    ) -> None:
        x = staged.wait()
        if isinstance(outcome, Replay):
            outcome = [
                MeanPart(route.locate(span, len(x)), _unpack(tensors, codec, x.dtype))
                for route, tensors in outcome.parts
            ]
        self.parts = outcome
        self._host = x
        # The processes of a site with copies of the model have divided the work, if any of them has a smaller part.
        is_smaller = sum(len(part.values) for part in outcome) < len(x)
        self._complete = processes.join_copies if processes.has_copies and processes.any(is_smaller) else None

    @property
    def is_whole(self) -> bool:
        """Whether one link has carried all of the update."""
        return not self._complete and [part.slices for part in self.parts] == [[slice(0, len(self._host))]]

    def store(self, weight: float) -> None:
        """Store the mean in the update's host memory, given the mean `weight` of the sites. Collective."""
        _scatter(self._host, [(part.slices, part.values) for part in self.parts], weight, self._complete)

    def store_residual(self, out: Tensor) -> None:
        """Store the new residual in `out`, if the round has used a codec. Collective."""
        if residuals := [(part.slices, part.residual) for part in self.parts if part.residual is not None]:
            _scatter(out, residuals, 1, self._complete)


def weigh_slices(x: Tensor, slices: Sequence[slice], weight: float) -> Tensor:
    """Return a copy of the `slices` of `x`, times `weight`."""
    return gather_slices(allocate_zeros(sum(each.stop - each.start for each in slices), x.dtype), x, slices, weight)


def compress_alone(slices: Sequence[slice], values: Tensor, residual: Tensor, codec: Codec) -> MeanPart:
    """Return the part of a lone site, which rounds its `values` in place only so that a newcomer can follow."""
    following = gather_slices(torch.empty_like(values), residual, slices)
    return MeanPart(slices, values, following, _compress(values, following, codec))


def _compress(values: Tensor, residual: Tensor, codec: Codec) -> dict[int, tuple[int, Tensor]]:
    """Round `values` in place to what `codec` can send, and return the messages as `keep_messages` does."""
    messages = {}
    for start, stop in split_into_blocks(0, len(values)):
        message = torch.empty(codec.size(stop - start, values.dtype), dtype=torch.uint8, device="cpu")
        codec.encode(values[start:stop], residual[start:stop], message)
        codec.decode(message, values[start:stop])
        messages[start] = (stop - start, message)
    return messages


def _pair_slices(packed: Tensor, x: Tensor, slices: Sequence[slice]) -> Iterator[tuple[Tensor, Tensor]]:
    pieces = packed.split_with_sizes([each.stop - each.start for each in slices])
    return zip(pieces, (x[each] for each in slices), strict=True)


def allocate_zeros(length: int, dtype: torch.dtype) -> Tensor:
    """Return a host tensor of zeros, which takes no memory until it is written to.

    NumPy asks Linux for huge pages, without which filling it takes twice as long.
    """
    if not length:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.from_numpy(np.zeros(length * dtype.itemsize, np.uint8)).view(dtype)


def gather_slices(out: Tensor, x: Tensor, slices: Sequence[slice], factor: float = 1) -> Tensor:
    """Fill `out` with the `slices` of `x` times `factor`, and return it."""
    for target, source in _pair_slices(out, x, slices):
        weigh(source, factor, target)
    return out


def _scatter(
    out: Tensor,
    parts: Sequence[tuple[Sequence[slice], Tensor]],
    divisor: float,
    complete: Callable[[Tensor], None] | None,
) -> None:
    """Store the values of each of the `parts` in its slices of `out`. `complete` adds those of the other processes."""
    if complete:
        out.zero_()
    for slices, values in parts:
        for source, target in _pair_slices(values, out, slices):
            torch.div(source, divisor, out=target)
    if complete:
        complete(out)


def make_mean(parts: Sequence[MeanPart], span: range, length: int) -> Mean:
    """Return the result of a round as a member keeps it for a newcomer, which is compressed if the round was."""
    chunks = list[tuple[int, Tensor]]()  # the length and the content of each
    runs = list[tuple[int, int, int, int]]()  # the start in the update, the chunk, the start in that, and the length
    for part in parts:
        messages = sorted((part.messages or {0: (len(part.values), part.values)}).items())
        offsets = accumulate((each.stop - each.start for each in part.slices), initial=0)
        bounds = [(start, start + count) for start, (count, _) in messages]
        for each, offset in zip(part.slices, offsets, strict=False):
            for number, start, stop in iter_overlaps(bounds, offset, offset + each.stop - each.start):
                runs.append(
                    (each.start + start - offset, len(chunks) + number, start - bounds[number][0], stop - start)
                )
        chunks += [chunk for _, chunk in messages]
    runs.sort()
    is_compressed = any(part.messages for part in parts)
    size = sum(content.nbytes for _, content in chunks)
    return Mean(span, length, size, partial(_pack, chunks=chunks, runs=runs, is_compressed=is_compressed))


def iter_overlaps(bounds: Sequence[tuple[int, int]], start: int, stop: int) -> Iterator[tuple[int, int, int]]:
    """Yield the index of each of the sorted `bounds` that overlaps those given, with the bounds of the overlap."""
    for number in range(max(0, bisect_right(bounds, start, key=lambda each: each[0]) - 1), len(bounds)):
        first = max(bounds[number][0], start)
        last = min(bounds[number][1], stop)
        if first >= stop:
            return
        if first < last:
            yield number, first, last


def _pack(
    slices: Sequence[slice],
    chunks: Sequence[tuple[int, Tensor]],
    runs: Sequence[tuple[int, int, int, int]],
    *,
    is_compressed: bool,
) -> dict[str, Tensor]:
    """Return the tensors from which `_unpack` restores the `slices` of a mean, one after the other."""
    bounds = [(start, start + length) for start, *_, length in runs]
    rows = [
        (runs[number][1], runs[number][2] + start - runs[number][0], stop - start)
        for each in slices
        for number, start, stop in iter_overlaps(bounds, each.start, each.stop)
    ]
    if not rows:
        return {}
    if not is_compressed:
        pieces = [chunks[number][1][start : start + length] for number, start, length in rows]
        return {"values": pieces[0] if len(pieces) == 1 else torch.cat(pieces)}
    numbers = {number: index for index, number in enumerate(dict.fromkeys(row[0] for row in rows))}
    return {
        "lengths": torch.tensor([chunks[number][0] for number in numbers], device="cpu"),
        "messages": torch.cat([chunks[number][1] for number in numbers]),
        "rows": torch.tensor([(numbers[number], start, length) for number, start, length in rows], device="cpu"),
    }


def _unpack(tensors: Mapping[str, Tensor], codec: Codec | None, dtype: torch.dtype) -> Tensor:
    if "messages" not in tensors or codec is None:
        return tensors.get("values", torch.empty(0, dtype=dtype, device="cpu"))
    lengths = tensors["lengths"].tolist()
    messages = tensors["messages"].split_with_sizes([codec.size(length, dtype) for length in lengths])
    rows = tensors["rows"].tolist()
    values = torch.empty(sum(length for *_, length in rows), dtype=dtype, device="cpu")
    decoded = -1
    chunk = values
    for (number, start, length), target in zip(rows, values.split_with_sizes([row[2] for row in rows]), strict=True):
        if number != decoded:
            decoded = number
            chunk = torch.empty(lengths[number], dtype=dtype, device="cpu")
            codec.decode(messages[number], chunk)
        target.copy_(chunk[start : start + length])
    return values
