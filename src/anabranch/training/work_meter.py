"""A record of the work that each task has done since the run was started or last resumed."""

import time
from dataclasses import dataclass

from anabranch.kernels.products.counter import MultiplyAddCounter


@dataclass(frozen=True)
class MeasuredWork:
    """The work of a task over a span of whole epochs.

    Attributes:
        examples: Examples processed by all workers.
        seconds: Training time.
        tiled_fraction: Fraction of the `tiled` backend's multiply-adds that were not skipped, or None if this process
            did not use that backend.
    """

    examples: int
    seconds: float
    tiled_fraction: float | None = None


class WorkMeter:
    """A meter that is read at the end of each epoch.

    Work from before a resume is left out, because it may have run on other processors or on more of them.

    Attributes:
        by_task: The measured work by task name.
        own_rest: This rank's own work in the rest of the epoch in which the last task resumed, or None.
    """

    def __init__(self) -> None:
        self.by_task: dict[str, MeasuredWork] = {}
        self.begin(resumed=False)

    def begin(self, *, resumed: bool) -> None:
        """Start to measure a task. A resumed task is measured from the end of its current epoch."""
        self._start: tuple[int, float] | None = None if resumed else (0, 0.0)
        self._counter = MultiplyAddCounter()
        self.own_rest: MeasuredWork | None = None
        self._own_examples, self._began = 0, time.monotonic()

    def count_step(self, examples: int) -> None:
        """Count the `examples` of a step of this rank."""
        self._own_examples += examples

    def record(self, task: str, examples: int, seconds: float) -> None:
        """Record the total `examples` and `seconds` of `task` at the end of an epoch."""
        if self._start is None:
            self.own_rest = MeasuredWork(self._own_examples, time.monotonic() - self._began)
            self._start, self._counter = (examples, seconds), MultiplyAddCounter()
            return
        done, dense = self._counter.read()
        self.by_task[task] = MeasuredWork(
            examples - self._start[0], seconds - self._start[1], done / dense if dense else None
        )
