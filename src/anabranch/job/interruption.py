"""The state of a round in flight in a site's checkpoint, with which the resumed site completes that round.

A site that was waiting inside its strategy's synchronization repeats that call. An update from an earlier step is in
the strategy's own state, and is sent again under the step at which it began.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from anabranch.strategies.runtime.roles import UPDATE_ARRIVED, UPDATE_IN_FLIGHT, TensorRoles
from anabranch.strategies.runtime.task_state import UNFINISHED


class Interruption:
    """The round in flight of a `task` whose tensors have these `roles`, and the one in its checkpoint.

    Attributes:
        must_repeat: Whether the task was saved inside a synchronization, which it has yet to repeat.
        is_in_weights: Whether the memory of the model's weights holds the update.
        is_synchronizing: Whether the strategy is within the call with which it ends a step.
    """

    def __init__(self, task: Any, roles: TensorRoles) -> None:
        self._task = task
        self._roles = roles
        self._restored: dict[str, Tensor] = task.restored_tensors(UNFINISHED)
        self.must_repeat = "synchronization" in self._restored
        self.is_in_weights = False
        self.is_synchronizing = False
        self._round_step: int | None = None

    def take_repeat(self) -> bool:
        """Return `must_repeat`, and clear it."""
        must_repeat = self.must_repeat
        self.must_repeat = False
        return must_repeat

    @contextmanager
    def synchronizing(self) -> Iterator[None]:
        """Wrap the call with which the strategy ends a step."""
        self.is_synchronizing = True
        yield
        self.is_synchronizing = False

    def begin_round(self, update: Tensor) -> int:
        """Note a round for `update`, and return its step. The first gets both from the checkpoint, if that has them."""
        self.is_in_weights = update is self._task.objective.weights
        if "update" in self._restored:
            update.copy_(self._restored.pop("update"))
        self._round_step = int(self._restored.pop("round", self._task.steps))
        return self._round_step

    def end_round(self) -> None:
        """Note that the round has been committed."""
        self.is_in_weights = False
        self._round_step = None

    def describe(self, *, is_ending: bool, has_diverged: bool) -> dict[str, Tensor]:
        """Return the tensors that a checkpoint from within a wait has besides, or in place of, the strategy's."""
        task = self._task
        statuses = {name: task.registered[name] for name in self._roles.list_names("update status")}
        if has_diverged:  # Nothing of this site's own is worth keeping.
            return {name: x.where(x == UPDATE_ARRIVED, 0) for name, x in statuses.items()}
        tensors = {}
        if self.is_synchronizing:
            tensors[f"{UNFINISHED}synchronization"] = torch.tensor(1, device="cpu")
        if self.is_in_weights:
            tensors[f"{UNFINISHED}update"] = task.objective.weights.to("cpu", copy=True)
        elif self._round_step == task.steps and (self.is_synchronizing or is_ending):  # The strategy resends it.
            tensors |= {name: x.where(x != UPDATE_IN_FLIGHT, 0) for name, x in statuses.items()}
        elif self._round_step is not None:
            tensors[f"{UNFINISHED}round"] = torch.tensor(self._round_step, device="cpu")
        return tensors
