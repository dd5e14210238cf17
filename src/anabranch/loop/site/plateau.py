"""A `ReduceLROnPlateau` that decides for all sites, by the mean of their metrics."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

from anabranch.loop.workers import Workers

_COUNTERS = ("last_epoch", "num_bad_epochs", "cooldown_counter")
_METRIC = "metric"


class _Replacement:
    """A `function` in the place of the method `name` of `owner`. A copy or a pickle of that has the method again."""

    def __init__(self, owner: object, name: str, function: Callable[..., Any]) -> None:
        self._original = (getattr(type(owner), name), owner)
        self._function = function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, self._original


class SharedPlateau:
    """The patch of `scheduler`, which has no hooks, until `undo` closes.

    `find_step` returns the step at which the `workers` compare their metrics, or None if the job is past that decision.
    """

    def __init__(self, scheduler: Any, workers: Workers, find_step: Callable[[], int | None], undo: ExitStack) -> None:
        self._scheduler = scheduler
        self._workers = workers
        self._find_step = find_step
        self._initial_rates = [float(group["lr"]) for group in scheduler.optimizer.param_groups]
        self._uncounted = 0  # decisions that other sites have taken at steps where this one had no epoch
        replacements: dict[str, Callable[..., Any]] = {"step": self._step, "state_dict": self._read_state}
        for name, function in replacements.items():
            setattr(scheduler, name, _Replacement(scheduler, name, function))
            undo.callback(delattr, scheduler, name)

    def describe(self) -> dict[str, float]:
        """Return the decisions so far."""
        state = {name: float(getattr(self._scheduler, name)) for name in ("best", *_COUNTERS)}
        state["last_epoch"] += self._uncounted
        for number, initial in enumerate(self._initial_rates):
            state[f"rate {number}"] = float(self._scheduler.optimizer.param_groups[number]["lr"])
            state[f"initial {number}"] = initial
        return state

    def follow(self, state: Mapping[str, float]) -> None:
        """Take the `state` from another site's `describe`, if this one has missed some of its decisions."""
        scheduler = self._scheduler
        if state["last_epoch"] <= scheduler.last_epoch + self._uncounted:
            return
        self._uncounted = 0
        scheduler.best = state["best"]
        for name in _COUNTERS:
            setattr(scheduler, name, int(state[name]))
        for number, initial in enumerate(self._initial_rates):
            if other_initial := state.get(f"initial {number}"):
                scheduler.optimizer.param_groups[number]["lr"] = state[f"rate {number}"] * (initial / other_initial)

    def _step(self, metrics: Any, *args: Any, **kwargs: Any) -> None:
        if (step := self._find_step()) is None:
            return
        mean, _ = self._workers.average_inside(float(metrics), 1.0)
        answers = self._workers.gather("plateau", step, {_METRIC: mean, **self.describe()}).values()
        own_epochs = self._scheduler.last_epoch
        for answer in answers:
            self.follow(answer)
        self._uncounted += self._scheduler.last_epoch - own_epochs
        self._scheduler.last_epoch = own_epochs
        mean = sum(answer[_METRIC] for answer in answers) / len(answers)
        type(self._scheduler).step(self._scheduler, mean, *args, **kwargs)

    def _read_state(self) -> dict[str, Any]:
        state = type(self._scheduler).state_dict(self._scheduler)
        return {name: value for name, value in state.items() if not isinstance(value, _Replacement)}
