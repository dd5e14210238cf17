"""The mean of the sites' updates in a round, and the form in which it reaches a newcomer that has missed the round."""

import threading
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from typing import Any, Protocol, cast

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import BucketedMean, Codec
from anabranch.comm.compression.chunks import split_into_blocks
from anabranch.comm.compression.pair_mean import make_prompt_mean
from anabranch.sites import Mean, Membership, Mesh, Replay, Round, RoundFunction, Route


class RoundRunner(Protocol):
    """The part of an `ElasticGroup` that a `SiteMean` uses."""

    membership: Membership
    input_lock: threading.Lock

    def start_round(
        self,
        x: Tensor,
        span: range,
        weight: float,
        exchange: RoundFunction,
        forward: Callable[[Any], Mean],
        stage: Callable[[], None],
    ) -> Round:
        """Start a round for the update `x` of the weights in `span`."""

    def finish_round(self, pending: Round) -> tuple[Any, float]:
        """Return the result of a round, and the mean weight of its members."""

    def end_mean(self, mean: Tensor, span: range) -> None:
        """Note the `mean` update of the weights in `span`, whose round has just finished."""


@dataclass
class _Part:
    """The `slices` of an update that one link has averaged, as the flat host tensor `values`.

    With a codec, `residual` is the new one, and `messages` may have the length and the message of each chunk of
    `values`, by its start.
    """

    slices: Sequence[slice]
    values: Tensor
    residual: Tensor | None = None
    messages: Mapping[int, tuple[int, Tensor]] = field(default_factory=dict)


class _Staged:
    """The flat tensor `x` in `host` memory. From a GPU, it travels in one copy each way, and neither blocks."""

    def __init__(self, x: Tensor) -> None:
        self._x = x
        # torch keeps pinned memory for the next round, and until the copies that use it have ended.
        self.host = x if x.is_cpu else torch.empty_like(x, device="cpu", pin_memory=x.is_cuda)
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


class SiteMean:
    """A mean over the sites of `group` with the methods of `BucketedMean`. The input is unchanged until `finish`.

    The input is like `like`, and covers this process's part of `span` in the flat weights. `weight` is the site's.
    If it `is_prompt`, it has the arithmetic of `make_prompt_mean`. It updates a given `residual` in place.
    An input that `is_gradient` keeps its bits at a lone site, although its weight is not 1.

    Attributes:
        error: This site's compression residual [P] in host memory, or empty without a codec.
    """

    def __init__(
        self,
        group: RoundRunner,
        like: Tensor,
        span: range,
        codec: Codec | None,
        weight: float,
        *,
        is_prompt: bool = False,
        residual: Tensor | None = None,
        is_gradient: bool = False,
    ) -> None:
        self._is_gradient = is_gradient
        self._is_prompt = is_prompt
        self._group = group
        self._span = span
        self._codec = codec
        self._weight = weight
        if residual is None or codec is None:
            residual = torch.zeros(len(like) if codec else 0, dtype=like.dtype, device="cpu")
        self.error = residual
        self._pending: tuple[_Staged, Round] | None = None

    def __call__(self, x: Tensor) -> None:
        """Replace the flat tensor `x` with its mean over the sites."""
        self.begin(x)
        self.finish()

    def begin(self, x: Tensor) -> None:
        """Start the round for `x`, which runs in the background."""
        membership = self._group.membership
        is_sending = membership.processes.any(membership.is_sending)
        staged = _Staged(x)

        def exchange(mesh: Mesh | None, weight: float) -> list[_Part]:
            if self._is_gradient and not (mesh or is_sending):
                return []
            # A newcomer can catch up only if the mean itself is compressed.
            is_prompt = bool(self._is_prompt and mesh and len(mesh.sites) == 2 and not mesh.has_followers)
            keeps_messages = is_sending and not is_prompt
            average = partial(
                self._average, x=staged.wait(), weight=weight, keeps_messages=keeps_messages, is_prompt=is_prompt
            )
            return mesh.map(average) if mesh else [average(None)]

        forward = partial(_make_mean, span=self._span, length=len(x))
        self._pending = staged, self._group.start_round(x, self._span, self._weight, exchange, forward, staged.start)

    def serve(self) -> None:
        """Do nothing, because the round needs no help from training."""

    def finish(self) -> Callable[[], None]:
        """Wait until the round is committed, and store its mean in the input. Return a function that repeats that."""
        assert self._pending is not None
        staged, pending = self._pending
        self._pending = None
        outcome, weight = self._group.finish_round(pending)
        if not (weight and outcome):  # An exact step is skipped, or has only this site.
            return lambda: None
        x = staged.wait() if isinstance(outcome, Replay) else staged.host
        parts: list[_Part] = outcome
        if isinstance(outcome, Replay):
            parts = [
                _Part(route.locate(self._span, len(x)), _unpack(tensors, self._codec, x.dtype))
                for route, tensors in outcome.parts
            ]
        processes = self._group.membership.processes
        # The processes of a site with copies of the model have divided the work, if any of them has a smaller part.
        is_smaller = sum(len(part.values) for part in parts) < len(x)
        complete = None
        if processes.has_copies and processes.any(is_smaller):
            complete = processes.join_copies
        store = partial(_scatter, x, [(part.slices, part.values) for part in parts], weight, complete)
        store()
        self._group.end_mean(x, self._span)
        staged.send_back()
        residuals = [(part.slices, part.residual) for part in parts if part.residual is not None]
        if residuals:
            _scatter(self.error, residuals, 1, complete)

        def store_again() -> None:
            store()
            staged.send_back()

        return store_again

    def _average(
        self, route: Route | None, x: Tensor, weight: float, *, keeps_messages: bool, is_prompt: bool
    ) -> _Part:
        """Return the weighted mean of what `route` carries of `x`. Without a route, the site is alone."""
        slices = route.locate(self._span, len(x)) if route else [slice(0, len(x))]
        values = _allocate(sum(each.stop - each.start for each in slices), x.dtype)
        if weight:
            with self._group.input_lock:
                _gather(values, x, slices, weight)
        else:  # The input may not be finite.
            values.zero_()
        codec = self._codec
        if codec is None or not (route or keeps_messages):
            if route and len(values):
                route.link.allreduce(values, "mean")
            return _Part(slices, values)
        if route is None or not len(values):  # A lone site compresses only so that a newcomer can follow.
            residual = _gather(torch.empty_like(values), self.error, slices)
            return _Part(slices, values, residual, _compress(values, residual, codec))
        mean = (make_prompt_mean if is_prompt else BucketedMean)(cast(Communicator, route.link), values, codec)
        _gather(mean.error, self.error, slices)
        messages = mean.keep_messages() if keeps_messages else {}
        mean(values)
        return _Part(slices, values, mean.error, messages)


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


def _allocate(length: int, dtype: torch.dtype) -> Tensor:
    """Return an empty host tensor. NumPy asks Linux for huge pages, without which filling it takes twice as long."""
    if not length:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.from_numpy(np.empty(length * dtype.itemsize, np.uint8)).view(dtype)


def _gather(out: Tensor, x: Tensor, slices: Sequence[slice], factor: float = 1) -> Tensor:
    """Fill `out` with the `slices` of `x` times `factor`, and return it."""
    for target, source in _pair_slices(out, x, slices):
        if factor == 1:
            target.copy_(source)
        else:
            torch.mul(source, factor, out=target)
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


def _make_mean(parts: Sequence[_Part], span: range, length: int) -> Mean:
    """Return the result of a round as a member keeps it for a newcomer, which is compressed if the round was."""
    chunks = list[tuple[int, Tensor]]()  # the length and the content of each
    runs = list[tuple[int, int, int, int]]()  # the start in the update, the chunk, the start in that, and the length
    for part in parts:
        messages = sorted((part.messages or {0: (len(part.values), part.values)}).items())
        offsets = accumulate((each.stop - each.start for each in part.slices), initial=0)
        bounds = [(start, start + count) for start, (count, _) in messages]
        for each, offset in zip(part.slices, offsets, strict=False):
            for number, start, stop in _iter_overlaps(bounds, offset, offset + each.stop - each.start):
                runs.append(
                    (each.start + start - offset, len(chunks) + number, start - bounds[number][0], stop - start)
                )
        chunks += [chunk for _, chunk in messages]
    runs.sort()
    is_compressed = any(part.messages for part in parts)
    size = sum(content.nbytes for _, content in chunks)
    return Mean(span, length, size, partial(_pack, chunks=chunks, runs=runs, is_compressed=is_compressed))


def _iter_overlaps(bounds: Sequence[tuple[int, int]], start: int, stop: int) -> Iterator[tuple[int, int, int]]:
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
        for number, start, stop in _iter_overlaps(bounds, each.start, each.stop)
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
