"""Split batches in a loop that the user writes.

A plain loop counts its batches, so it gets one part of each. Accelerate counts them for its loops, and can be told when
a step ends. So such a loop gets only the site's microbatches of each step, as a trainer does.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from anabranch.errors import UsageError
from anabranch.feed import loaders
from anabranch.feed.base import Order, StepBatches
from anabranch.feed.cutting import StepPart
from anabranch.feed.loaders import END_OF_DATA
from anabranch.feed.loop_losses import measure_change, measure_gradients
from anabranch.feed.part_loader import PartLoader
from anabranch.feed.reduction import read_reduction
from anabranch.feed.weighing import PartWeights


class LoopMicrobatches:
    """The microbatches of a loop that lets Accelerate `accumulate` that many, and the test that it follows Accelerate.

    Args:
        weights: The owner of the gradients' weights.
        accumulate: The number by which Accelerate divides each loss.
        origins: The microbatches in a full step of the job.
        on_fault: Function that gets what the loop has done in place of that.

    Attributes:
        is_proven: Whether the loop has taken a step on fewer microbatches than it would alone.
        measures_change: Whether `has_changed_gradients` is needed, because no check has seen the loop.
    """

    def __init__(self, weights: PartWeights, accumulate: int, origins: int, on_fault: Callable[[str], None]) -> None:
        self._weights = weights
        self._accumulate = accumulate
        self._origins = origins
        self._on_fault = on_fault
        self._is_partial = False  # whether the loop gets fewer in this step than alone
        self._unused = 0  # the microbatches since the last backward pass
        self._has_gradient = False
        self._norm: Tensor | None = None  # of the gradients after the step's last backward pass
        self.is_proven = False
        self.measures_change = False

    def iter_part(self, loader: Any, part: StepPart) -> Iterator[Any]:
        """Yield the microbatches of `part`, which comes from `loader`."""
        count = len(part.microbatches)
        self._is_partial = count < min(self._accumulate, part.origins)
        scale = self._accumulate * part.origins / (count * self._origins)
        for number, microbatch in enumerate(part.microbatches, 1):
            self._weights.begin_microbatch(microbatch, scale)
            self._unused += 1
            is_last = number == count
            with loaders.handing_to_accelerate(loader, microbatch.inputs, ends_pass=False, ends_step=is_last) as inputs:
                yield inputs
        if self._has_gradient:
            self._report("has not stepped when Accelerate told it to")

    def forget_unused(self) -> None:
        """Note that the loop has only looked at its batches so far."""
        self._unused = 0

    @contextmanager
    def watch(self, loss: object) -> Iterator[None]:
        """Wrap the backward pass of `loss`. Collective for the first pass of each microbatch."""
        if self._unused > 1:
            self._report("has drawn another batch before it trained on the last")
        self._has_gradient |= self._unused > 0
        self._unused = 0
        if self._weights.wants_loss:
            shown = read_reduction(loss)
            is_divided = shown.divisors[:1] == (self._accumulate,)
            self._weights.read(shown._replace(divisors=shown.divisors[1:]) if is_divided else shown)
        yield
        if self.measures_change and self._is_partial and self._weights.is_last_microbatch:
            self._norm = measure_gradients(self._weights.parameters)

    def has_changed_gradients(self) -> bool:
        """Return whether the loop has changed the gradients of its part since its last backward pass."""
        norm = self._norm
        self._norm = None
        weights = self._weights
        return norm is not None and measure_change(weights.parameters, norm, weights.scaler) not in (None, 1)

    def begin_step(self) -> None:
        """Note that the loop's gradients are complete."""
        if not self._weights.is_last_microbatch:
            self._report("has stepped before Accelerate told it to")
        self.is_proven |= self._is_partial
        self._has_gradient = False
        self._weights.end_step()  # A further pass, such as a penalty's, adds to the sites' mean.

    def _report(self, fault: str) -> None:
        if self._is_partial:
            self._on_fault(fault)


class SplitOrder(Order):
    """The counterpart of `BatchOrder` for a `loader` whose batches are split into these `parts`.

    `begin_part` is called before the loop gets one. With `microbatches`, each part is a whole step.

    Attributes:
        length: The parts in a pass, or 0 for a stream.
    """

    def __init__(
        self,
        loader: Any,
        parts: PartLoader,
        begin_part: Callable[[StepPart], None],
        microbatches: LoopMicrobatches | None = None,
    ) -> None:
        self._loader = loader
        self._parts = parts
        self._begin_part = begin_part
        self._microbatches = microbatches
        self.length = parts.order.length if parts.order.source.length else 0

    def close(self) -> None:
        """End the loader's workers."""
        self._parts.close()

    def leave_epochs_to_script(self) -> None:
        self._parts.order.sets_epochs = loaders.is_prepared(self._loader)

    def set_epoch(self, epoch: int) -> None:
        order = self._parts.order
        if order.is_own:
            order.sets_epochs = False
            getattr(self._loader, "set_epoch", order.source.set_epoch)(epoch)

    def end_pass(self) -> None:
        self._parts.order.end_pass()

    def repeat_pass(self) -> None:
        self._parts.order.repeat_pass()
        if self._microbatches:
            self._microbatches.forget_unused()

    def count_loader_batches(self, length: int) -> int:
        if not self._microbatches:
            return length
        if length == self.length:
            return loaders.find_length(self._loader)
        recipe = self._parts.order.recipe
        return length * recipe.batch // (recipe.microbatch * self._parts.capacity.processes)

    def count_batches(self, steps: int, pace: float) -> int:
        drawn = None if self._microbatches else loaders.count_drawn_batches(self._loader, self.length, steps)
        return super().count_batches(steps, pace) if drawn is None else drawn

    def iter_batches(self, turn: int, skipped: int) -> Iterator[Any]:
        """Yield endless passes from that with the number `turn`, without the first `skipped` parts."""
        order = self._parts.order
        while True:
            part = self._parts.read(turn, skipped)
            turn = order.turn
            skipped = order.index + 1
            self._begin_part(part)
            inputs = part.microbatches[0].inputs
            if self._microbatches:
                yield StepBatches(self._microbatches.iter_part(self._loader, part))
            elif loaders.is_prepared(self._loader):
                with loaders.handing_to_accelerate(self._loader, inputs, ends_pass=part.ends_pass) as moved:
                    yield moved
            else:
                yield inputs
            if part.ends_pass:
                yield END_OF_DATA


class UndividedOrder(Order):
    """The order of a further `loader` that cannot be divided. That `problem` matters only if the loop trains on it."""

    def __init__(self, loader: Any, problem: UsageError) -> None:
        self._problem = problem
        self.length = loaders.find_length(loader)

    def iter_batches(self, turn: int, skipped: int) -> Iterator[Any]:  # noqa: ARG002
        raise self._problem
