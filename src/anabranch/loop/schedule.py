"""A user's learning rate scheduler, which must follow when the step count jumps."""

import copy
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from anabranch.errors import UsageError
from anabranch.utils.framework_compat import INNER_SCHEDULERS
from anabranch.utils.launch_info import count_process_group_ranks
from anabranch.utils.notices import notice

_CHECKED_STEPS = 20  # A gradient scaler may skip the first steps, and the scheduler's with them.
_JUMPED = -2  # Any step after this one is a jump.


def advance_scheduler(scheduler: Any, steps: int) -> None:
    """Advance `scheduler` by that many `steps`, without any of its optimizer."""
    with warnings.catch_warnings(action="ignore"):  # torch expects a step of the optimizer in between
        for _ in range(steps):
            scheduler.step()


class Schedule:
    """The follower of a `scheduler` that the loop advances after each optimizer step, or after each pass.

    Attributes:
        scheduler: That scheduler, without any wrapper of Accelerate.
        is_per_pass: Whether the loop has prepared passes, and has never advanced the scheduler within one. Empty
            passes then move it. It is None until the loop's kind is known.
    """

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = getattr(scheduler, "scheduler", scheduler)
        if not (hasattr(self.scheduler, "state_dict") and hasattr(self.scheduler, "optimizer")):
            raise UsageError(
                f"scheduler must be one of torch.optim.lr_scheduler, got {type(scheduler).__name__}. Remove it, and "
                "derive the learning rate from replica.steps."
            )
        # Accelerate's wrapper takes a step for each process.
        self._pace = 1 if getattr(scheduler, "split_batches", True) else max(1, count_process_group_ranks())
        self._follows = not isinstance(self.scheduler, ReduceLROnPlateau)
        self.is_per_pass: bool | None = None
        self._initial = copy.deepcopy(self.state_dict())
        self._steps = 0
        self._before_jump: dict[str, Any] | None = None
        self._checked = 0
        self._is_confirmed = False
        self._position = self.read_position()
        self._has_moved = False

    @property
    def plateau(self) -> ReduceLROnPlateau | None:
        """The scheduler, if it follows a metric."""
        return self.scheduler if isinstance(self.scheduler, ReduceLROnPlateau) else None

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the scheduler, with the learning rates from which some compute their next."""
        rates = [group["lr"] for group in self.scheduler.optimizer.param_groups]
        return {"scheduler": self.scheduler.state_dict(), "rates": rates, "follows": self._follows}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` has returned."""
        self.scheduler.load_state_dict(state["scheduler"])
        for group, rate in zip(self.scheduler.optimizer.param_groups, state["rates"], strict=True):
            group["lr"] = rate
        self._follows = state["follows"]
        self._steps = _JUMPED

    def note_jump(self) -> None:
        """Note that a step has passed without the loop."""
        self._steps = _JUMPED

    def rewind(self) -> None:
        """Give the scheduler the state that it had at the start."""
        self.load_state_dict(copy.deepcopy(self._initial))

    def replay(self, steps: int) -> None:
        """Give the scheduler the state that it has after that many `steps`, if the loop advances it in each."""
        self.rewind()
        advance_scheduler(self.scheduler, steps * self._pace - self.read_position())

    def expect_passes(self) -> None:
        """Assume that the scheduler moves once in each pass, unless more is known."""
        if self.is_per_pass is None:
            self.is_per_pass = True
            if self._before_jump:
                self.load_state_dict(self._before_jump)

    @contextmanager
    def watching_batch(self) -> Iterator[None]:
        """Find out whether the loop advances the scheduler while it trains on a batch."""
        position = self.read_position() if self.is_per_pass and self._follows else None
        yield
        if position is not None and position != self.read_position():
            self.is_per_pass = False

    def follow(self, steps: int) -> None:
        """Bring the scheduler to that many `steps`, if they have jumped. Call it before each step."""
        if self.is_per_pass:
            self._steps = steps if steps - self._steps in (0, 1) else _JUMPED
            return
        advance = steps - self._steps
        self._steps = steps
        if not (advance and self._follows):
            return
        if advance == 1:
            self._check_pace()
            return
        self._before_jump = self._before_jump or copy.deepcopy(self.state_dict())
        if self.read_position() > steps * self._pace:
            self.rewind()
            self._steps = steps
        advance_scheduler(self.scheduler, steps * self._pace - self.read_position())
        self._position = self.read_position()

    def _check_pace(self) -> None:
        if self._is_confirmed:
            return
        position = self.read_position()
        has_moved = position != self._position
        self._is_confirmed = has_moved and self._has_moved
        self._has_moved = has_moved
        self._position = position
        self._checked += 1
        if self._checked >= _CHECKED_STEPS and not self._is_confirmed:
            self._follows = False
            notice(
                "The loop does not call scheduler.step() after every optimizer step, so a site that joins late gets a "
                "wrong learning rate. Advance it in each step, or take the epochs from replica.prepare."
            )

    def read_position(self) -> int:
        """Return the number of steps that the scheduler has taken."""
        state = self.scheduler.state_dict()
        if "last_epoch" not in state:  # ChainedScheduler keeps no count of its own.
            state = state.get(INNER_SCHEDULERS, [{}])[0]
        if "last_epoch" not in state:
            raise UsageError("The scheduler does not count its steps in last_epoch. Remove it, and use replica.steps.")
        return int(state["last_epoch"])
