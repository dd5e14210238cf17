"""The schedule on which Streaming DiLoCo and Decoupled DiLoCo synchronize fragments of the weights in turn."""

from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.optim import Shapes
from anabranch.utils.fields import option

_FRAGMENTS, _DELAY = 4, 2


def fragments_option() -> Any:
    """Define the `fragments` option, the number of weight slices that are synchronized separately."""
    default = f"{_FRAGMENTS} (fewer if --every is small)"
    return option(
        None, "number of equal weight fragments, synchronized in turn", default_text=default, least=1, paper="P"
    )


def delay_option() -> Any:
    """Define the `delay` option, the number of local steps taken while a weight slice is being sent."""
    default = f"{_DELAY} (fewer if --every is small)"
    return option(
        None, "local steps that a worker takes while a fragment is in flight", default_text=default, least=0, paper="τ"
    )


@dataclass(frozen=True)
class Fragments:
    """The schedule for synchronizing `count` fragments of the weights, one at a time.

    Each fragment is sent once in `every` steps, and its result is applied `delay` steps later.
    """

    every: int
    count: int
    delay: int

    @classmethod
    def create(cls, every: int, count: int | None, delay: int | None) -> "Fragments":
        """Create and validate a schedule that synchronizes `count` weight fragments once per `every` steps.

        A `count` or `delay` of None gets its default, reduced to fit `every`.
        """
        count = count or max(1, min(_FRAGMENTS, every // (delay or 1)))
        delay = min(_DELAY, every // count, every - 1) if delay is None else delay
        if (min_every := count * max(delay, 1)) > every:
            raise UsageError(
                f"{flag('every')} {every} is too small: sending {count} weight fragments ({flag('fragments')}) one "
                f"after another with {flag('delay')} {delay} takes {min_every} steps. Use {flag('every')} {min_every} "
                "or more."
            )
        if delay >= every:  # the result would overwrite the weights just before the next update is taken from them
            raise UsageError(
                f"{flag('delay')} {delay} must be less than {flag('every')} {every}. Use {flag('delay')} {every - 1} "
                "or less."
            )
        return cls(every, count, delay)

    def slices(self, weights: int) -> list[slice]:
        """Divide a flat vector of `weights` elements into contiguous fragments, and return the slice of each."""
        return [slice(*ends) for ends in pairwise(weights * p // self.count for p in range(self.count + 1))]

    def group_parameters(self, shapes: Shapes) -> list[Shapes]:
        """Divide consecutive parameters with the given `shapes` into fragments of about equal size."""
        if len(shapes) < self.count:
            raise UsageError(
                f"With outer_optimizer each fragment consists of whole parameters, but the model has {len(shapes)} for "
                f"{self.count} fragments. Use {flag('fragments')} {len(shapes)} or less."
            )
        ends, cuts = [0, *accumulate(shape.numel() for shape in shapes)], [0]
        for p in range(1, self.count):
            candidates = range(cuts[-1] + 1, len(shapes) - (self.count - p) + 1)
            cuts.append(min((abs(ends[cut] * self.count - ends[-1] * p), cut) for cut in candidates)[1])
        return [shapes[start:stop] for start, stop in pairwise([*cuts, len(shapes)])]

    def send_step(self, turn: int) -> int:
        """Return the training step after which transfer number `turn` of a weight fragment starts.

        That transfer sends fragment `turn % count`.
        The index is zero-based.
        """
        return self.every + turn * self.every // self.count

    def latest_turn(self, steps: int) -> int:
        """Return the index of the most recent weight-fragment transfer after `steps` training steps.

        The result is negative if none has started.
        """
        return ((steps - self.every + 1) * self.count - 1) // self.every
