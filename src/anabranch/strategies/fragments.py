"""The weights in fragments, which replicas bring together in turn: what Streaming and Decoupled DiLoCo share."""

from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.utils.fields import option

_FRAGMENTS, _DELAY = 4, 2


def fragments_option() -> Any:
    """The field `fragments`."""
    usual = f"{_FRAGMENTS}, or --every if that is less,"
    return option(None, "equal parts of the weights, which are sent in turn", usual=usual, least=1, paper="P")


def delay_option() -> Any:
    """The field `delay`."""
    default = f"{_DELAY}, or less if --every is short,"
    return option(None, "batches that a worker trains while a fragment travels", usual=default, least=0, paper="τ")


@dataclass(frozen=True)
class Fragments:
    """Each of `count` leaves once in `every` steps, and is back `delay` steps later; one travels at a time."""

    every: int
    count: int
    delay: int

    @classmethod
    def of(cls, every: int, count: int | None, delay: int | None) -> "Fragments":
        """With what is left open as large as usual, or as fits."""
        count = count or max(1, min(_FRAGMENTS, every // (delay or 1)))
        delay = min(_DELAY, every // count, every - 1) if delay is None else delay
        if (least := count * max(delay, 1)) > every:
            raise UsageError(
                f"{flag('fragments')} {count} with {flag('delay')} {delay} travel one after another, for which "
                f"{flag('every')} {every} leaves no time: use {flag('every')} {least} or more."
            )
        if delay >= every:  # the result would overwrite the weights just before the next update is taken from them
            raise UsageError(
                f"{flag('delay')} {delay} must be less than {flag('every')} {every}. Use {flag('delay')} {every - 1} "
                "or less."
            )
        return cls(every, count, delay)

    def slices(self, weights: int) -> list[slice]:
        """Of so many weights."""
        return [slice(*ends) for ends in pairwise(weights * p // self.count for p in range(self.count + 1))]

    def leaves(self, turn: int) -> int:
        """After how many steps the fragment `turn % count` leaves in this turn, counted from 0."""
        return self.every + turn * self.every // self.count

    def latest(self, steps: int) -> int:
        """The last turn that has begun after so many steps; below 0 before the first."""
        return ((steps - self.every + 1) * self.count - 1) // self.every
