"""Split batches in a loop that the user writes. It counts its batches, so it gets one part of each."""

from collections.abc import Callable, Iterator
from typing import Any

from anabranch.errors import UsageError
from anabranch.integrations.feed import accelerate
from anabranch.integrations.feed.cutting import StepPart
from anabranch.integrations.feed.part_loader import PartLoader
from anabranch.integrations.feed.samplers import END_OF_DATA


class SplitOrder:
    """The counterpart of `BatchOrder` for a `loader` whose batches are split into these `parts`.

    `begin_part` is called before the loop gets one. A `problem` is raised if the loop trains on this loader.

    Attributes:
        length: The batches in a pass, or 0 for a stream.
    """

    def __init__(
        self, loader: Any, parts: PartLoader, begin_part: Callable[[StepPart], None], problem: UsageError | None = None
    ) -> None:
        self._loader = loader
        self._parts = parts
        self._begin_part = begin_part
        self._problem = problem
        self.length = parts.order.length if parts.order.source.length else 0

    def report(self) -> None:
        """Do nothing, because the order is that of one site."""

    def close(self) -> None:
        """End the loader's workers."""
        self._parts.close()

    def count_batches(self, steps: int, pace: float) -> int:
        """Return the batches that a loop has drawn after that many `steps`, with usually `pace` batches in each."""
        drawn = accelerate.count_drawn_batches(self._loader, self.length, steps)
        return round(steps * pace) if drawn is None else drawn

    def iter_batches(self, turn: int, skipped: int) -> Iterator[Any]:
        """Yield endless passes from that with the number `turn`, without the first `skipped` batches."""
        if self._problem:
            raise self._problem
        order = self._parts.order
        while True:
            part = self._parts.read(turn, skipped)
            [microbatch] = part.microbatches
            turn = order.turn
            skipped = order.index + 1
            self._begin_part(part)
            if accelerate.is_prepared(self._loader):
                yield from accelerate.yield_as_loader(self._loader, microbatch.inputs, ends_pass=part.ends_pass)
            else:
                yield microbatch.inputs
            if part.ends_pass:
                yield END_OF_DATA
