"""A loop's place in the job's data, which the sites compare in each round, since any loop may skip a batch.

A skipped batch looks like accumulation, so a site cannot tell alone. If all sites skip it, they stay at one place, and
the step is that of one site. Otherwise the site that has skipped is ahead. Its gradient has no weight in that exact
step, and it returns to the job's place. It thus takes every step itself, with its own clipping and its own scheduler.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from anabranch.sites import NEW, SHIFTED, SURE

_BATCHES = 1 << 32  # more than any pass has


class Place(NamedTuple):
    """The number `turn` of a pass, and the `position` after the last batch that has been drawn in it."""

    turn: int
    position: int


class DataPlace:
    """The place of a loop that splits its batches, and that of its job.

    Attributes:
        step: The step of the last round that has shown the job's place, or 0.
        job: That place.
        skipped_updates: The exact steps of the job whose update the loop has left out.
    """

    def __init__(self) -> None:
        self.step = 0
        self.job = Place(0, 0)
        self.skipped_updates = 0
        self._own: Place | None = None
        self._find_step: Callable[[], int] = int
        self._is_early = False
        self._sent: Place | None = None  # with the round in flight
        self._compared: Place | None = None  # with `job`, until the loop has moved accordingly
        self._moved_in: int | None = None  # the last pass in which it has
        self._is_new = True

    @contextmanager
    def standing_at(self, turn: int, position: int, find_step: Callable[[], int], *, is_early: bool) -> Iterator[None]:
        """Wrap the time for which the loop has the batch before `position` in the pass `turn`.

        `find_step` returns the step that it would take on that batch. One that `is_early` has fewer batches than usual.
        """
        self._own = Place(turn, position)
        self._find_step = find_step
        self._is_early = is_early
        try:
            yield
        finally:
            self._own = None

    def read(self, step: int) -> tuple[float, int, int]:
        """Return the fields of `LoopPlace` for the round at `step`."""
        local_place = self._own if step == self._find_step() else None
        self._sent = local_place
        # A loop that goes by the index of its batches takes the last step of a pass too soon after an extra one.
        doubt = SHIFTED if local_place and self._is_early and self._moved_in == local_place.turn else SURE
        return (
            local_place.turn * _BATCHES + local_place.position if local_place else 0,
            NEW if self._is_new else doubt,
            self.skipped_updates,
        )

    def follow(self, step: int, place: float, *, is_member: bool) -> None:
        """Take the job's `place` from the round at `step`, in which this site `is_member` or that it only applies."""
        self._is_new = not is_member
        if place:
            self.step = step
            self.job = Place(*divmod(int(place), _BATCHES))
            self._compared = self._sent

    @property
    def is_astray(self) -> bool:
        """Whether the last round has found the loop at another place than the job."""
        return self._compared not in (None, self.job)

    def repeat_step(self) -> None:
        """Note that the loop takes the step of the last round only with its present batch."""
        self._compared = self._own if self._compared else None

    def correct(self, turn: int, position: int, steps: int) -> int:
        """Return the position at which a loop must continue that has reached `position` in the pass `turn`."""
        compared = self._compared
        if compared is None or steps < self.step:
            return position
        self._compared = None
        if compared == self.job or compared.turn != turn:
            return position
        self._moved_in = turn
        return position - compared.position + (self.job.position if self.job.turn == turn else 0)

    def locate(self, turn: int, steps: int, estimate: Callable[[int], int]) -> int:
        """Return the position in the pass `turn` after a jump to that many `steps`.

        `estimate` returns the position after any number of steps, for a job in which no loop skips.
        """
        self._compared = None
        is_known = 0 < self.step <= steps and self.job.turn == turn
        return estimate(steps) + (self.job.position - estimate(self.step) if is_known else 0)

    def is_at(self, turn: int, steps: int) -> bool:
        """Return whether a round has shown the job's place in the pass `turn` after exactly that many `steps`."""
        return self.step > 0 and (self.job.turn, self.step) == (turn, steps)

    def describe(self, steps: int) -> dict[str, Any]:
        """Return the job's place for a checkpoint or a newcomer, whose state has that many `steps`."""
        place = {"drawn": [self.step, *self.job]} if 0 < self.step <= steps else {}
        return place | ({"skipped_updates": self.skipped_updates} if self.skipped_updates else {})

    def restore(self, state: Mapping[str, Any], steps: int) -> None:
        """Take the result of `describe`, now that the site has that many `steps`."""
        step, *job = state.get("drawn", (0, 0, 0))
        if not step < self.step <= steps:  # The site may already have applied a later round.
            self.step = step
            self.job = Place(*job)
        self.skipped_updates = state.get("skipped_updates", 0)
        self._compared = None
        self._is_new = True
