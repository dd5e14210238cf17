"""The phases of a job across sites: one for most models, and for a DBN one for each layer and one for fine-tuning.

The job counts its steps through all phases. Each begins at the step at which the one before would end at the latest.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from anabranch.job.shared_settings import with_period
from anabranch.strategies import Averaging, Strategy
from anabranch.strategies.auto import Auto
from anabranch.strategies.runtime.stopping import BySteps
from anabranch.training.plans import Phase
from anabranch.training.pretrain import Pretraining

_LAYER_CODEC = "int8"


class JobPhase(NamedTuple):
    """The task with that `name`, which takes at most some `steps`, with `epoch_steps` in an epoch of the first site."""

    name: str
    steps: int
    epoch_steps: int
    strategy: Strategy


class PhaseChanged(Exception):
    """The news that the site has received other layers, or the state of another phase, from which it starts again."""


def list_job_phases(names: Sequence[str], phase: Phase[Any], own_steps: int, job_steps: int | None) -> list[JobPhase]:
    """Return the tasks with these `names` of `phase`. An epoch has `own_steps` here, and any `job_steps` in the job."""
    stopping = phase.plan.stopping
    epoch_steps = job_steps or own_steps
    steps = stopping.with_epoch_length(own_steps).steps if isinstance(stopping, BySteps) else stopping.limit * own_steps
    strategy = phase.plan.strategy
    if isinstance(strategy, Auto) and isinstance(phase.plan, Pretraining):
        strategy = Averaging(
            strategy.rule,
            strategy.every,
            strategy.compress or _LAYER_CODEC,
            weight_by_examples=strategy.weight_by_examples,
        )
    return [JobPhase(name, steps, epoch_steps, with_period(strategy, epoch_steps)) for name in names]
