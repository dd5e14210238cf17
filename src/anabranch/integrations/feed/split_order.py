"""Split batches in a loop that the user writes. It counts its batches, so it gets one part of each."""

import math
from collections.abc import Iterator
from typing import Any

from torch import nn

from anabranch.errors import UsageError
from anabranch.integrations.feed.recipe import check_one_microbatch, propose_recipe
from anabranch.integrations.feed.samplers import END_OF_DATA
from anabranch.integrations.feed.source import ExampleSource
from anabranch.integrations.feed.split_feed import LoopSplit


class SplitOrder:
    """The counterpart of `BatchOrder` for a `loader` whose batches are `split`. Construction is collective.

    The loop trains `module`, and `number` counts its loaders.

    Attributes:
        length: The batches in a pass, or 0 for a stream.
    """

    def __init__(self, loader: Any, split: LoopSplit, module: nn.Module, number: int = 0) -> None:
        source = ExampleSource(loader, split.processes.size)
        self._split = split
        self._accelerated = loader if hasattr(loader, "gradient_state") else None
        self._problem: UsageError | None = None
        try:
            proposal = propose_recipe(source, module, split.processes.size, accumulate=1)
        except UsageError as error:
            if split.recipe is None:
                raise
            self._problem = error  # The loop may only evaluate this loader.
        if split.recipe is None:
            self._loader = split.open(source, proposal)
            check_one_microbatch(proposal, self._loader.order.recipe)
            split.unused_parts = 0
        else:
            self._loader = split.open_further(source, number)
        self.length = self._loader.order.length if source.length else 0

    def close(self) -> None:
        """End the loader's workers."""
        self._loader.close()

    def count_batches(self, steps: int, pace: float) -> int:
        """Return the batches that a loop has drawn after that many `steps`, with usually `pace` batches in each."""
        if not (self.length and self._accelerated and self._accelerated.gradient_state.num_steps > 1):
            return round(steps * pace)
        pace = self._accelerated.gradient_state.num_steps
        if not self._accelerated.gradient_state.sync_with_dataloader:
            return round(steps * pace)
        passes, rest = divmod(steps, math.ceil(self.length / pace))
        return passes * self.length + round(rest * pace)

    def iter_batches(self, turn: int, skipped: int) -> Iterator[Any]:
        """Yield endless passes from that with the number `turn`, without the first `skipped` batches."""
        if self._problem:
            raise self._problem
        order = self._loader.order
        while True:
            part = self._loader.read(turn, skipped)
            [microbatch] = part.microbatches
            turn = order.turn
            skipped = order.index + 1
            self._split.count_part(part)
            self._split.begin_microbatch(microbatch)
            if self._accelerated is None:
                yield microbatch.inputs
            else:
                yield from self._yield_as_accelerate(microbatch.inputs, ends_pass=part.ends_pass)
            if part.ends_pass:
                yield END_OF_DATA

    def _yield_as_accelerate(self, batch: Any, *, ends_pass: bool) -> Iterator[Any]:
        """Move `batch` to the device, and let `Accelerator.accumulate` see the end of a pass."""
        from accelerate.utils import send_to_device

        loader: Any = self._accelerated
        device = getattr(loader, "state", loader).device
        loader.begin()
        loader.end_of_dataloader = ends_pass
        loader.remainder = -1  # `gather_for_metrics` has no padding to drop.
        try:
            yield batch if device is None else send_to_device(batch, device)
        finally:
            loader.end()
