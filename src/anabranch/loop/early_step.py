"""A step that `average_gradients` has begun before the optimizer's own, and that the loop may yet skip."""

from collections.abc import Sequence
from contextlib import ExitStack
from enum import Enum, auto

from torch import Tensor

_MAX_REPEATS = 3


class MeanState(Enum):
    """The state of the mean gradient that `average_gradients` gives a loop."""

    NONE = auto()
    GIVEN = auto()  # The loop has the mean, and has not stepped.
    EXTENDED = auto()  # It has added another backward pass to that, such as a penalty's.
    OUTDATED = auto()  # It has dropped the mean, and run another backward pass.
    OWED = auto()  # It has skipped an update that other sites have taken.


class EarlyStep:
    """The record of such a step of the `parameters`. Its hooks last until `undo` closes.

    Attributes:
        state: That of its mean.
        repeats: How often the loop has skipped an update that other sites have taken.
    """

    def __init__(self, parameters: Sequence[Tensor], undo: ExitStack) -> None:
        self._parameters = parameters
        self._undo = undo
        self._is_hooked = False
        self.end()

    def begin(self) -> None:
        """Note that the loop has just got the mean gradient."""
        self.state = MeanState.GIVEN
        for parameter in () if self._is_hooked else self._parameters:
            if parameter.requires_grad:
                self._undo.enter_context(parameter.register_hook(self._note_gradient))  # type: ignore[no-untyped-call]
        self._is_hooked = True

    def end(self) -> None:
        """Note that the step has been taken or given up."""
        self.state = MeanState.NONE
        self.repeats = 0

    @property
    def is_open(self) -> bool:
        """Whether the loop has got the mean, and no optimizer has stepped with it."""
        return self.state in (MeanState.GIVEN, MeanState.EXTENDED, MeanState.OUTDATED)

    def withdraw(self) -> None:
        """Note that no step waits for the mean any more. An update that the loop owes stays owed."""
        if self.is_open:
            self.state = MeanState.NONE

    def repeat(self) -> None:
        """Note that the loop is about to get the mean that it owes again."""
        self.state = MeanState.NONE

    @property
    def may_repeat(self) -> bool:
        """Whether the loop should get the mean again. One that tests it by other rules would skip it for ever."""
        return self.repeats < _MAX_REPEATS

    def postpone(self) -> None:
        """Note that the loop has skipped the update, and must take it with a later batch."""
        self.state = MeanState.OWED
        self.repeats += 1

    def _note_gradient(self, _: Tensor) -> None:
        if self.state is MeanState.GIVEN:
            has_mean = any(p.grad is not None for p in self._parameters)
            self.state = MeanState.EXTENDED if has_mean else MeanState.OUTDATED
