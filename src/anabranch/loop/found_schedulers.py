"""The schedulers that a script has not passed to `spread`.

A site that joins late has such a scheduler at its start. It follows the oldest site's rates, but would train with wrong
ones once that site has left. So it takes the position of the oldest site's scheduler, if that gives the job's rates.
"""

import copy
import math
import weakref
from collections.abc import Sequence
from contextlib import suppress

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from anabranch.loop.schedule import Schedule
from anabranch.loop.wrappers import find_instances
from anabranch.optim.group_settings import iter_differences


def find_other_schedulers(optimizers: Sequence[Optimizer], known: Sequence[object]) -> list[LRScheduler]:
    """Return the schedulers of the `optimizers` that are neither `known` nor parts of another, in a fixed order."""
    schedulers = [
        x for each in optimizers for x in find_instances(LRScheduler) if getattr(x, "optimizer", None) is each
    ]
    parts = [part for each in schedulers for value in vars(each).values() if isinstance(value, list) for part in value]
    ignored = set(map(id, [*parts, *known]))
    return sorted((each for each in schedulers if id(each) not in ignored), key=lambda each: type(each).__name__)


class FoundSchedulers:
    """The schedulers that the `optimizers` have at the start of a loop."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._schedules = weakref.WeakKeyDictionary[LRScheduler, Schedule]()  # The script may replace a scheduler.
        self._has_failed = False
        for scheduler in find_other_schedulers(optimizers, ()):
            if not isinstance(scheduler, ReduceLROnPlateau):
                with suppress(Exception):  # It does not count its steps, or its state cannot be copied.
                    self._schedules[scheduler] = Schedule(weakref.proxy(scheduler))

    def read_position(self) -> int:
        """Return the number of steps that the first scheduler has taken, or 0 if there is none."""
        return next((each.read_position() for each in self._schedules.values()), 0)

    def catch_up(self, position: int, settings: Sequence[float]) -> None:
        """Move the schedulers to `position`, if the optimizers then have the job's encoded `settings`."""
        if position == self.read_position():
            self._has_failed = False
            return
        if self._has_failed:  # An attempt repeats the whole schedule.
            return
        self._has_failed = True
        groups = [(group, dict(group)) for each in self._optimizers for group in each.param_groups]
        states = [(each, copy.deepcopy(each.state_dict())) for each in self._schedules]
        with suppress(Exception):  # A shorter schedule may have no rate for that position.
            for schedule in self._schedules.values():
                schedule.replay(position)
            self._has_failed = self._differs(settings)
        if self._has_failed:
            for scheduler, state in states:
                scheduler.load_state_dict(state)
            for group, values in groups:
                group.update(values)

    def _differs(self, settings: Sequence[float]) -> bool:
        differences = iter_differences(self._optimizers, settings)
        return any(not math.isclose(slot.read(group), value, rel_tol=1e-6) for group, slot, value in differences)
