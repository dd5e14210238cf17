"""A stopping criterion that all sites of a job apply to the mean of their errors, so that they stop together."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from anabranch.strategies.runtime.stopping import BySteps, FixedEpochs, Stopping, UntilInterrupted
from anabranch.utils.means import WEIGHT, average_answers

JOINT_ERRORS = "errors of all sites"
"""The name of the tensor [1, 1, N] that tells whether the sites have stopped, and then has their mean errors."""

Gather = Callable[[str, Mapping[str, float]], Mapping[str, Mapping[str, float]]]
"""A function that returns each site's values in a poll of some kind, or none if this site was left out of it."""


class JointStopping:
    """The `criterion` of one task. Its history is a part of the task's state, and so reaches a newcomer."""

    def __init__(self, criterion: Stopping) -> None:
        self._criterion = criterion
        self._errors = list[float]()
        self._has_stopped = False

    @property
    def limit(self) -> int:
        """Maximum number of epochs."""
        return self._criterion.limit

    def done(self, errors: Sequence[float]) -> bool:
        """Return whether the sites have decided to stop, or the limit is reached."""
        return self._has_stopped or len(errors) >= self.limit

    def restore(self, task: Any) -> None:
        """Continue from the state with which `task` was made."""
        stored = task.restored_tensors(JOINT_ERRORS)
        has_stopped, *self._errors = stored[""].flatten().tolist() if stored else [False]
        self._has_stopped = bool(has_stopped)
        self._store(task)

    def decide(self, task: Any, gather: Gather, mean: float, count: float, finish: Callable[[float], float]) -> float:
        """Return the error over all sites, given this one's `mean` of `count` terms. `finish` is that of `task`."""
        joint = average_answers(gather("error", {"mean": mean, WEIGHT: count}).values())
        if joint:
            self._errors.append(finish(joint["mean"]))
        local_values = {"history": len(self._errors), "stop": bool(joint) and self._criterion.done(self._errors)}
        # A site that has just caught up has missed some errors, so the one that knows most of them decides.
        votes = [(each.get("history", 0), each.get("stop", 0)) for each in gather("stop", local_values).values()]
        self._has_stopped = bool(max(votes, default=(0, 0))[1])
        self._store(task)
        return finish(joint.get("mean", mean))

    def _store(self, task: Any) -> None:
        values = torch.tensor([[[self._has_stopped, *self._errors]]], dtype=torch.float64, device="cpu")
        task.keep_all("", {JOINT_ERRORS: values}, scope="replicated")


def get_criterion(stopping: Stopping) -> Stopping:
    """Return the part of `stopping` that looks at the errors."""
    return get_criterion(stopping.criterion) if isinstance(stopping, BySteps | UntilInterrupted) else stopping


def may_stop_early(stopping: Stopping) -> bool:
    """Return whether `stopping` depends on the errors."""
    return not isinstance(get_criterion(stopping), FixedEpochs)


def make_joint(stopping: Stopping) -> Stopping:
    """Return `stopping` for a site. Ctrl-C still stops only that site."""
    if isinstance(stopping, BySteps | UntilInterrupted):
        return replace(stopping, criterion=make_joint(stopping.criterion))
    return JointStopping(stopping) if may_stop_early(stopping) else stopping
