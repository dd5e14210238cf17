"""The clock that tells how much sending the last backward pass of a step can hide."""

import time
from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch

from anabranch.comm.compression.streamed_mean import LEAST_BUCKET

_NEARLY_HIDDEN = 0.1  # of the backward pass, by which the last bucket may outlast it


def measure_overlap(spans: list[slice], times: list[float | None], end: float) -> float:
    """Return the seconds of sending that a backward pass nearly hides, if the buckets leave from the last to the first.

    The gradients with these `spans` were complete at those `times`, or None if they had none, and the pass has ended at
    `end`. One that yields them evenly and in order hides its whole length. One that ends with a large one hides little.
    """
    length = spans[-1].stop
    leads = [(span, end - at) for span, at in zip(spans, times, strict=True) if at is not None]
    tolerance = _NEARLY_HIDDEN * max((lead for _, lead in leads), default=0.0)
    hidden = min(((lead + tolerance) / min(1, (x.stop + LEAST_BUCKET) / length) for x, lead in leads), default=0.0)
    return hidden - tolerance


class BackwardClock:
    """The times at which `device` completes the gradients of parameters with those `sizes`.

    A gradient's hook runs when its kernels have been queued, which on a GPU can be a whole pass before they end. So
    there, the clock records events among the kernels.

    Attributes:
        spans: The place of each gradient in the flat one.
    """

    def __init__(self, sizes: Sequence[int], device: torch.device) -> None:
        self.spans = [slice(*ends) for ends in pairwise(accumulate(sizes, initial=0))]
        self._device = device
        self._events = list[torch.cuda.Event]()  # one for each parameter, and one for the end
        if device.type == "cuda":
            self._events = [torch.cuda.Event(enable_timing=True) for _ in range(len(sizes) + 1)]  # type: ignore[no-untyped-call]
        self.reset()

    def reset(self) -> None:
        """Forget the gradients so far."""
        self._times: list[float | None] = [None] * len(self.spans)

    def note_gradient(self, index: int) -> None:
        """Note that the gradient of the parameter with that `index` has been computed, or on a GPU queued."""
        self._times[index] = time.perf_counter()
        if self._events:
            self._events[index].record(torch.cuda.current_stream(self._device))

    def measure(self) -> float:
        """Return the seconds of sending that the pass up to this moment hides. On a GPU, that waits for its end."""
        times = self._times
        end = time.perf_counter()
        if self._events:
            *events, last = self._events
            last.record(torch.cuda.current_stream(self._device))
            last.synchronize()
            pairs = zip(times, events, strict=True)
            times = [None if at is None else end - event.elapsed_time(last) / 1000 for at, event in pairs]
        return max(0.0, measure_overlap(self.spans, times, end))
