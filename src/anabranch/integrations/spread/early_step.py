"""A step that `average_gradients` has begun before the optimizer's own, and that the loop may yet skip."""

from collections.abc import Sequence
from contextlib import ExitStack

from torch import Tensor

_MAX_REPEATS = 3


class EarlyStep:
    """The record of such a step of the `parameters`. Its hooks last until `undo` closes.

    Attributes:
        is_open: Whether the loop has the mean gradient, and no optimizer has stepped with it.
        is_outdated: Whether the loop has also run another backward pass since.
        is_owed: Whether it has skipped the update, although other sites have taken it.
        repeats: How often it has done so.
    """

    def __init__(self, parameters: Sequence[Tensor], undo: ExitStack) -> None:
        self._parameters = parameters
        self._undo = undo
        self._is_hooked = False
        self.end()

    def begin(self) -> None:
        """Note that the loop has just got the mean gradient."""
        self.is_open = True
        self.is_outdated = False
        self.is_owed = False
        for parameter in () if self._is_hooked else self._parameters:
            if parameter.requires_grad:
                self._undo.enter_context(parameter.register_post_accumulate_grad_hook(self._note_gradient))  # type: ignore[no-untyped-call]
        self._is_hooked = True

    def end(self) -> None:
        """Note that the step has been taken or given up."""
        self.is_open = False
        self.is_outdated = False
        self.is_owed = False
        self.repeats = 0

    @property
    def may_repeat(self) -> bool:
        """Whether the loop should get the mean again. One that tests it by other rules would skip it for ever."""
        return self.repeats < _MAX_REPEATS

    def postpone(self) -> None:
        """Note that the loop has skipped the update, and must take it with a later batch."""
        self.is_open = False
        self.is_outdated = False
        self.is_owed = True
        self.repeats += 1

    def _note_gradient(self, _: Tensor) -> None:
        self.is_outdated = self.is_open
