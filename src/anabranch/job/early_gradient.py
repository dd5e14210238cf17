"""A gradient whose buckets leave while the backward pass computes the others.

    the backward pass          the exchange's thread                      the step
    copies each gradient  -->  takes a checksum of each full bucket,      compares the checksums with the
    into the mean's memory     weights, encodes and sends it, and adds    loop's final gradient, from which
                               the buckets that have arrived              the remaining buckets then come

The loop's own gradients are only read, so it may still change them. The checksums show that.
"""

import threading
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from anabranch.comm.compression.streamed_mean import StreamedMean, weigh
from anabranch.job.checksums import Sums, has_kernel, summarize
from anabranch.job.mean_parts import MeanPart
from anabranch.sites import EarlyExchange, LinkError

_CHECK_SECONDS = 0.1
_PIECE = 1 << 20  # A GPU converts that many elements at once when it copies them to the host.


class EarlyGradient:
    """The gradient of one step, which `exchange` sends through `mean` from now on.

    Args:
        exchange: The exchange, which this starts.
        mean: Its buffers.
        residual: The residual of their codec [P], which stays unchanged.
        scale: The factor by which a `GradScaler` will unscale the gradient, or None.
        stream: The side stream for copies from a GPU, or None on the CPU.

    Attributes:
        is_changed: Whether `seal` has found that the loop has changed a bucket after it had left.
    """

    def __init__(
        self,
        exchange: EarlyExchange,
        mean: StreamedMean,
        residual: Tensor,
        scale: Tensor | None,
        stream: "torch.cuda.Stream | None",
    ) -> None:
        self.is_changed = False
        self._exchange = exchange
        self._mean = mean
        self._residual = residual
        self._scale = None if scale is None else scale.to("cpu", non_blocking=True)
        self._stream = stream
        self._inputs = mean.values if stream else mean.inputs  # Only the values are pinned.
        self._by_kernel = has_kernel(mean.values)
        self._missing = [each.stop - each.start for each in mean.buckets]
        self._uncopied = list[tuple[slice, Tensor | None]]()
        self._changed = threading.Condition()
        self._copied = list[torch.cuda.Event | None]()  # for each full bucket, what ends its copy from a GPU
        self._checksums = list[int]()  # of those that have been sent
        self._final: Tensor | None = None
        self._is_sealed = False
        self._future = exchange.start(self._run)
        self._future.add_done_callback(lambda _: self._notify())

    @property
    def is_accepted(self) -> bool | None:
        """Whether the round could use the buckets, or None if its attempt has ended first."""
        return self._exchange.is_accepted

    # The backward pass.

    def add(self, span: slice, gradient: Tensor | None) -> None:
        """Take the `gradient` of a parameter, which has that `span` of the flat one. None stands for zeros."""
        buckets = self._mean.buckets
        self._uncopied.append((span, gradient))
        number = bisect_right(buckets, -span.stop, key=lambda bucket: -bucket.start)
        while number < len(buckets) and buckets[number].stop > span.start:
            self._missing[number] -= min(span.stop, buckets[number].stop) - max(span.start, buckets[number].start)
            number += 1
        full = len(self._copied)
        while full < len(buckets) and not self._missing[full]:
            full += 1
        if full > len(self._copied) and not self._is_sealed:
            event = self._copy(is_last=full == len(buckets))
            with self._changed:
                self._copied += [event] * (full - len(self._copied))
                self._changed.notify_all()

    @torch.no_grad()
    def _copy(self, *, is_last: bool) -> "torch.cuda.Event | None":
        """Copy the gradients that have come since the last call. From a GPU, return the event at which that ends."""
        with self._on_side_stream():
            for span, gradient in self._uncopied:
                self._copy_gradient(self._inputs[span], gradient)
        self._uncopied.clear()
        if self._stream is None:
            return None
        if is_last:  # A scaler is about to change the gradients in place.
            torch.cuda.current_stream(self._stream.device).wait_stream(self._stream)
        event: torch.cuda.Event = self._stream.record_event()
        return event

    @contextmanager
    def _on_side_stream(self) -> Iterator[None]:
        if self._stream is None:
            yield
            return
        self._stream.wait_stream(torch.cuda.current_stream(self._stream.device))
        with torch.cuda.stream(self._stream):
            yield

    def _copy_gradient(self, out: Tensor, gradient: Tensor | None) -> None:
        if gradient is None:
            out.zero_()
        elif self._stream is None:
            out.view(gradient.shape).copy_(gradient.to_dense())
        else:
            gradient = gradient.to_dense()
            gradient.record_stream(self._stream)
            for target, source in zip(torch.split(out, _PIECE), torch.split(gradient.flatten(), _PIECE), strict=True):
                target.copy_(source, non_blocking=True)

    # The step.

    def seal(self, final: Tensor) -> Sums:
        """Send the remaining buckets from the `final` gradient [P] in host memory, and check the others against it."""
        self._release(final)
        summaries = [summarize(final[bucket], by_kernel=self._by_kernel) for bucket in self._mean.buckets]
        with self._changed:  # The exchange waits for no other site until it has sent all buckets.
            self._changed.wait_for(lambda: len(self._checksums) == len(self._copied) or self._future.done())
        pairs = zip(self._checksums, summaries, strict=False)
        self.is_changed = any(sent != checksum for sent, (checksum, _) in pairs)
        self._exchange.is_valid = not self.is_changed
        return Sums(*map(sum, zip(*(sums for _, sums in summaries), strict=True)))

    def abandon(self) -> None:
        """Send zeros in place of the remaining buckets, because no step will follow. The round cannot use them."""
        self._release(None)

    def _release(self, final: Tensor | None) -> None:
        if self._stream:  # A parameter's copy may reach into a bucket that is not full.
            self._stream.synchronize()
        self._uncopied.clear()
        self._final = final
        self._is_sealed = True
        self._notify()

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    # The exchange's thread.

    def _run(self) -> list[MeanPart]:
        mean = self._mean
        try:
            mean.run(1, self._read)
        finally:
            self._final = None
        return [MeanPart([slice(0, len(mean.values))], mean.values, mean.residual, mean.messages)]

    def _read(self, number: int) -> tuple[Tensor, Tensor]:
        """Return the bucket with that `number` times the site's weight, and its residual."""
        bucket = self._mean.buckets[number]
        values = self._inputs[bucket]
        self._wait_until(lambda: number < len(self._copied) or self._is_sealed)
        if number < len(self._copied):
            self._check_in(values, self._copied[number])
        elif self._final is None:
            values.zero_()
        else:
            weigh(self._final[bucket], self._exchange.weight, values)
        return values, self._residual[bucket]

    def _check_in(self, values: Tensor, event: "torch.cuda.Event | None") -> None:
        """Take the checksum of the `values` that the backward pass has written, and weight them in the same pass."""
        if event:
            event.synchronize()
        if self._scale is not None:
            values.mul_(self._scale)
        self._checksums.append(summarize(values, by_kernel=self._by_kernel, weight=self._exchange.weight)[0])
        if self._is_sealed:
            self._notify()

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        with self._changed:
            while not self._changed.wait_for(condition, _CHECK_SECONDS):
                if self._exchange.closed.is_set():
                    raise LinkError("The site has left its job.")
