"""The guess of the backward pass after which a parameter's gradient is complete."""

from collections import deque

_REMEMBERED_STEPS = 4  # A short step at the end of an epoch must not make the next one send too soon.
_STEADY_GUESSES = 16


class PassGuess:
    """The guess that each of that many `parameters` gets as many gradients in a step as the most in the last few.

    A wrong guess starts a pause of `first_pause` steps. That doubles if the next wrong one follows soon.
    """

    def __init__(self, parameters: int, first_pause: int) -> None:
        self._first_pause = first_pause
        self._passes = [0] * parameters
        self._expected = [0] * parameters
        self._history = deque[list[int]](maxlen=_REMEMBERED_STEPS)
        self._pause = 0
        self._steps = 0  # since the last wrong guess
        self._right_guesses = 0

    @property
    def is_paused(self) -> bool:
        """Whether nothing should be sent early in this step."""
        return self._steps < self._pause

    @property
    def is_exceeded(self) -> bool:
        """Whether any parameter has had more gradients in this step than expected."""
        return any(passes > expected for passes, expected in zip(self._passes, self._expected, strict=True))

    def count(self, index: int) -> bool:
        """Count a gradient of the parameter with that `index`, and return whether it is probably the step's last."""
        self._passes[index] += 1
        return self._passes[index] == self._expected[index]

    def list_unused(self) -> list[int]:
        """Return the indices of the parameters that will probably get no gradient. They would hold up their buckets."""
        return [index for index, passes in enumerate(self._expected) if not passes]

    def end_step(self) -> None:
        """Learn from the passes of the step that now begins."""
        self._history.append(self._passes)
        self._expected = [max(passes) for passes in zip(*self._history, strict=True)]
        self._passes = [0] * len(self._passes)
        self._steps += 1

    def note_result(self, *, is_right: bool) -> None:
        """Note whether the gradients that were sent by this guess could be used."""
        if is_right:
            self._right_guesses += 1
            return
        is_recurring = self._pause and self._right_guesses < _STEADY_GUESSES
        self._pause = 2 * self._pause if is_recurring else self._first_pause
        self._steps = 0
        self._right_guesses = 0
