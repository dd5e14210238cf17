"""The place of a loop with epochs in its job: which pass it is in, and which passes the job has already finished.

A loop counts its passes from 0 at every start. It runs through those that the job has finished without any batch.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any


class Passes:
    """The passes over a loop's prepared loaders.

    Attributes:
        lengths: The length of a pass on which the workers have agreed for each loader, or 0 if none is known.
        turn: The number of the loop's present pass.
        number: The number of the latest pass that the job is known to have begun.
        start: The step at which that began.
        is_behind: Whether the job has taken steps since the end of the loop's present pass.
    """

    def __init__(self) -> None:
        self.lengths = list[int]()
        self.turn = 0
        self.number = 0
        self.start = 0
        self.is_behind = False
        self._measured = [0, 0]  # the length and the steps of the last pass without skipped steps
        self._is_confirmed = False  # whether the pass before that had the same
        self._paces = Counter[float]()
        self._least_pace = math.inf  # A skipped batch only raises a step's.
        self._restored_pace = 0.0
        self._open_batches = 0
        self._deferred = list[tuple[float, Callable[[], None]]]()

    @property
    def pace(self) -> float:
        """The usual number of batches in a step."""
        if self._paces:
            return self._paces.most_common(1)[0][0]
        return self._restored_pace or self._open_batches + 1

    def describe(self) -> dict[str, Any]:
        """Return the job's place, for a checkpoint or a newcomer."""
        place = {"number": self.number, "start": self.start, "pace": self.pace}
        return place | {"lengths": list(self.lengths), "measured": self._measured}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Take the result of `describe`."""
        self.number = state["number"]
        self.start = state["start"]
        self.lengths[: len(state["lengths"])] = state["lengths"]
        self._restored_pace = state["pace"]
        self._measured = state["measured"]

    def count_batch(self, steps: int, *, is_usual: bool = True, ends_pass: bool = False) -> None:
        """Count a batch on which the loop has taken that many `steps`. They tell the pace if the last `is_usual`."""
        self._open_batches += 1
        if steps and is_usual:
            self._paces[self._open_batches / steps] += 1
        if steps and is_usual and not ends_pass:
            self._least_pace = min(self._least_pace, self._open_batches / steps)
        if steps:
            self._open_batches = 0

    def can_rewind_step(self, position: int) -> bool:
        """Return whether a step on the batch before `position` has batches of its own, and all in the present pass."""
        return self.pace >= 1 and self._open_batches < position

    def rewind_step(self) -> int:
        """Forget the batches of a void step that the present one has ended, and return their number."""
        count = self._open_batches + 1
        self._open_batches = 0
        return count

    @property
    def is_step_early(self) -> bool:
        """Whether a step on the next batch would have fewer than usual."""
        return bool(self._paces) and self._open_batches + 1 < self.pace

    def may_lack_steps(self, length: int, steps: int) -> bool:
        """Return whether a pass of `length` batches may have taken only that many `steps` because the loop skipped."""
        if self._measured[0] != length:  # The pace is not certain either.
            return steps < length
        most = self.count_most_steps(length)
        drops_rest = self._is_confirmed and self._measured[1] == steps == most - 1 and length % self.pace > 0
        return steps < most and not drops_rest

    def count_most_steps(self, length: int) -> int:
        """Return the steps in a pass of `length` batches in which the loop skips none, and steps on any rest."""
        return math.ceil(length / min(self._least_pace, self.pace))

    def count_pass(self, length: int, steps: int) -> None:
        """Note that a whole pass over a loader of that `length` has taken that many `steps`."""
        self._is_confirmed = self._measured == [length, steps]
        self._measured = [length, steps]

    def ends_with_short_step(self, length: int) -> bool:
        """Return whether a whole pass of `length` batches has taken a step on those that were left over."""
        return length % self.pace > 0 and self._measured == [length, math.ceil(length / self.pace)]

    def estimate_steps(self, length: int, total_steps: int) -> float:
        """Return the steps in a pass of `length` batches, in a job of `total_steps`. Either is 0 if it is unknown."""
        measured_length, steps = self._measured
        if steps and measured_length == length:
            return steps
        if not length:
            return math.inf
        # A loop that accumulates may or may not step on the batches that are left over.
        fewer = max(1, math.floor(length / self.pace))
        more = math.ceil(length / self.pace)
        return fewer if total_steps % more and not total_steps % fewer else more

    def advance(self, pass_steps: float, latest_start: float) -> None:
        """Let the job's pass be the loop's, if that is later. The passes in between take `pass_steps` each."""
        self._open_batches = 0
        if self.turn > self.number:
            self.start = int(min(self.start + (self.turn - self.number) * pass_steps, latest_start))
            self.number = self.turn

    def begin(self, number: int, start: int) -> None:
        """Note that the job has begun the pass with that `number` at the step `start`."""
        self.number = number
        self.start = start

    def defer(self, restore: Callable[[], None], *, until_end: bool = False) -> None:
        """Call `restore` when the loop has reached the job's pass, to undo what it does after the empty ones."""
        self._deferred.append((math.inf if until_end else self.number, restore))

    def run_deferred(self, turn: float) -> None:
        """Call the deferred functions that are due in the pass `turn`."""
        due = [restore for number, restore in self._deferred if number <= turn]
        self._deferred = [entry for entry in self._deferred if entry[0] > turn]
        for restore in due:
            restore()
