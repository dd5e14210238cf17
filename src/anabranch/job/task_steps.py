"""The steps of a site whose task computes its own gradients, as in `train` and `fit`."""

from collections.abc import Iterator, Mapping
from itertools import chain

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.job.contribution import Contribution, StepNotes
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.exact_steps import ExactSteps
from anabranch.job.handover import SHARED_OPTIMIZER
from anabranch.job.site_steps import SiteSteps
from anabranch.objectives.wrapped import find_counted
from anabranch.optim import FlatOptimizer
from anabranch.strategies.allreduce import Allreduce
from anabranch.strategies.auto import Auto
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.types import Batch, Step

WRITES_WEIGHTS = "a layer writes to its own weights, as an embedding with max_norm does"


def train_site(strategy: Allreduce | Auto, task: Task, sites: ElasticGroup, comm: Communicator) -> Iterator[Step]:
    """Train `task` to its end together with the other `sites`. `comm` has only this site."""
    optimizer = task.optimizer(strategy.rule, task.objective.weights)
    stepper = TaskStepper(task, sites, optimizer)
    steps = SiteSteps(task, sites, comm, strategy, optimizer, stepper)
    if received := task.restored_tensors(SHARED_OPTIMIZER):
        optimizer.adopt_state(received)
        received.clear()
    if steps.keeps_exact and not stepper.suits_auto:
        raise UsageError(
            f"This model cannot take exact steps, because {WRITES_WEIGHTS}. Pass {flag('strategy', 'auto')} for local "
            "steps, whose result is close to that of one machine."
        )
    for batches in task.epochs(comm, stepwise=True):
        batch = None
        while steps.exact and (batch := batch if stepper.is_void else next(batches, None)) is not None:
            sites.catch_up()
            if stepper.is_void and task.shard.share:
                batch = task.shard.share.read_again()
            if steps.local:  # The site has entered alone, and has chosen local steps for a newcomer.
                batches = chain([batch], batches)
                break
            step = stepper.take_step(batch, steps.exact)
            if not stepper.is_void:
                steps.end_exact_step()
            if step:
                yield step
        if steps.local:
            yield from steps.local.epoch(batches)
    if steps.local:
        steps.local.end()


class TaskStepper:
    """The `Stepper` of a `task` with that `optimizer`. A step that `is_void` must be taken again."""

    needs_exact = False

    def __init__(self, task: Task, sites: ElasticGroup, optimizer: FlatOptimizer) -> None:
        self.is_void = False
        self._task = task
        self._steps = sites.steps
        self._optimizer = optimizer
        self._counted = find_counted(task.objective)
        self.suits_auto = find_lockstep_scope(task.objective) == "replicated"

    def take_step(self, batch: Batch, exact: ExactSteps) -> Step | None:
        """Take the step on `batch` together with the other sites. Return it if this site has had examples."""
        task = self._task
        loss, own = self._compute(batch)
        mean, notes = exact.average(own)
        self.is_void = notes.is_void
        if self.is_void:
            return None
        self._update(mean, notes)
        if own.is_counted:
            return task.step(loss, batch)
        self._optimizer.take_norm()
        task.skip()
        return None

    def export_optimizer(self) -> Mapping[str, Tensor]:
        return self._optimizer.share_state()

    def _compute(self, batch: Batch) -> tuple[float, Contribution]:
        objective = self._task.objective
        is_late = self._steps.is_late(self._task.steps)
        if is_late or not self._steps.has_examples:
            notes = StepNotes(settings=self._optimizer.list_settings())
            return 0.0, Contribution(torch.zeros_like(objective.weights), notes, is_counted=False, is_missing=is_late)
        loss, gradient = objective.gradient(batch)
        if self._counted:
            self._steps.count_items(self._counted.count(batch))
        share = self._steps.share
        examples = len(share.positions) if share and share.has_microbatches else len(batch)  # Those count equally.
        notes = StepNotes(objective.unused() or (), settings=self._optimizer.list_settings())
        return loss, Contribution(gradient, notes, is_counted=True, examples=examples, can_repeat=True)

    def _update(self, mean: Tensor | None, notes: StepNotes) -> None:
        if mean is None:
            self._optimizer.advance_step()
            return
        self._optimizer.must_match_other_devices = True
        # A site with other data has other epochs, so its schedule is only close to that of the oldest.
        self._optimizer.shared_settings = notes.settings
        self._optimizer.step(mean, notes.unused)
        self._optimizer.shared_settings = ()
        self._optimizer.must_match_other_devices = False
