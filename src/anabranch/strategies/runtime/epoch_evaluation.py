"""The evaluation of a task after an epoch, or between two batches: its error, reduced over the ranks."""

import math
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

import torch

from anabranch.comm.base import Communicator, get_untimed
from anabranch.errors import UsageError
from anabranch.strategies.runtime.evaluation_weights import swap_weights
from anabranch.strategies.runtime.stopping import ErrorMeasure
from anabranch.strategies.runtime.task_parts import TaskInterface, TaskParts


class MeasureStopped(Exception):
    """The news that a signal has ended the measurement of the error on some rank, before anything was recorded."""


class Requests(NamedTuple):
    """The wishes of a rank, or of all ranks: a stop for `signal_number` unless that is 0, and a checkpoint."""

    signal_number: int = 0
    is_checkpoint_due: bool = False


class _Mean(NamedTuple):
    """A mean that can be added over the ranks: the `total` of its terms, and the number of those `terms`."""

    total: float
    terms: float

    @property
    def value(self) -> float:
        return float(torch.tensor(self.total, dtype=torch.float64, device="cpu") / self.terms)  # NaN without terms


class EpochEvaluation:
    """The measurement of the error by which a task stops, and its report to the monitor.

    Args:
        task: The task.
        parts: What it shares with its loop.
        error: How its error is measured.

    Attributes:
        evaluated_at: The step of the last evaluation, if there was one since the task started or resumed.
    """

    def __init__(self, task: TaskInterface, parts: TaskParts, error: ErrorMeasure) -> None:
        self.evaluated_at: int | None = None
        self._task = task
        self._parts = parts
        self._measure = error.measure
        self._finish = error.finish
        self._quantity = error.quantity
        self._last_loss = 0.0
        self._hooks = parts.journal.list_leader_hooks()
        self._shares_edits: bool | None = False if self._hooks is None else None  # None until the ranks have voted

    def evaluate(self, comm: Communicator, epoch: int, *, may_stop: bool) -> tuple[Requests, bool]:
        """Measure the error and report it to the monitor. Collective.

        Args:
            comm: The communicator of the workers.
            epoch: The zero-based epoch to which the evaluation belongs.
            may_stop: Whether a signal may end the measurement.

        Returns:
            This rank's requests, and whether a callback changed the buffers or froze or unfroze parameters.

        Raises:
            MeasureStopped: A signal has ended the measurement.
        """
        task = self._task
        parts = self._parts
        if self._shares_edits is None:  # the ranks may have different callbacks
            get_untimed(comm).allreduce(vote := torch.tensor([int("on_epoch" in (self._hooks or ()))]), "max")
            self._shares_edits = bool(vote)
        if task.sites and task.sites.joint:
            task.sites.catch_up()  # A newcomer that has caught up enters now, to take part in the decision.
        with (
            parts.doing("evaluates"),
            self._use_evaluation_weights(comm),
            task.sites.statistics.loaded() if task.sites else nullcontext(),
        ):
            measured, loss = self._reduce(comm, may_stop=may_stop)
            requests = Requests(parts.monitor.stop_signal(), parts.monitor.checkpoint_due())
            parts.monitor.on_epoch_sync(comm)
            examples = int(loss.terms)
            error = self._compute_error(measured, loss, epoch)
            with parts.edits.sharing(comm) if self._shares_edits else nullcontext():
                if not task.sites or examples or self._last_loss or parts.is_exhausted(task):
                    parts.record_epoch(epoch, error, self._last_loss, examples, self._quantity)
                else:  # A newcomer that has not trained yet has nothing to report.
                    task.errors.append(error)
            has_changed_state = parts.edits.take_state_changes()
            if self._hooks and comm.size > 1 and not task.is_done:
                parts.edits.check_structure()
            if parts.state.best and task.best_epoch == len(task.errors) - 1:
                parts.state.update_best()
        parts.edits.apply()
        self.evaluated_at = task.steps
        signal_number = parts.journal.get_late_signal() or requests.signal_number
        return requests._replace(signal_number=signal_number), has_changed_state

    def _reduce(self, comm: Communicator, *, may_stop: bool) -> tuple[_Mean, _Mean]:
        """Return the measured error and the training loss of all ranks, since the last evaluation."""
        parts = self._parts
        tally = parts.tally
        own_loss = parts.intervals.take(tally) if parts.intervals else (tally.loss, tally.examples)
        own_error: tuple[float, float] = own_loss
        if self._measure and may_stop:  # A rank that was stopped makes the count of all negative.
            own_error = parts.journal.measure_unless_stopped(self._measure) or (0.0, -math.inf)
        elif self._measure:
            own_error = self._measure()
        sums = torch.tensor([*own_error, *own_loss], dtype=torch.float64)
        comm.allreduce(sums, op="sum")
        measured, loss = (_Mean(*pair) for pair in sums.view(2, 2).tolist())
        if measured.terms < 0:
            raise MeasureStopped
        by_labels = self._take_loss_by_labels(comm)
        # A difference by rounding alone must not change the result.
        if by_labels is not None and not math.isclose(by_labels * loss.terms, loss.total, rel_tol=1e-12):
            loss = loss._replace(total=by_labels * loss.terms)
        return measured if self._measure else loss, loss

    def _compute_error(self, measured: _Mean, loss: _Mean, epoch: int) -> float:
        """Return the error by which the task stops, and remember the training loss."""
        task = self._task
        count = measured.terms if self._measure else int(loss.terms)
        if task.sites and not int(loss.terms):  # The site has skipped all of these steps, so its last loss stands.
            loss = _Mean(self._last_loss, 1)
            measured = measured if self._measure else loss
        self._last_loss = loss.value
        error = self._finish(measured.value)
        if not math.isfinite(error):
            if not loss.terms:
                raise UsageError(
                    f"The strategy recorded no step in {task.name}, epoch {epoch + 1}. End each update in its run "
                    "method with `yield task.step(loss, batch)`."
                )
            raise self._parts.make_divergence_error(f"The {self._quantity} became {error}")
        if task.sites and task.sites.joint:
            return task.sites.decide(measured.value, count, self._finish)
        return error

    def _take_loss_by_labels(self, comm: Communicator) -> float | None:
        """Return the mean loss over all ranks' labels since the previous call, or None if none were counted."""
        if not self._parts.counts_labels:
            return None
        tally = self._parts.tally
        sums = tally.by_labels.flatten().clone()
        tally.by_labels.zero_()
        get_untimed(comm).allreduce(sums, "sum")
        total, labels = sums.tolist()
        return float(total / labels) if labels else None

    def _use_evaluation_weights(self, comm: Communicator) -> AbstractContextManager[None]:
        """Return a context in which the model has the weights from `Task.evaluate_with`, if anything looks at them."""
        is_needed = self._measure or self._shares_edits or self._parts.monitor.is_evaluating()
        get_weights = self._parts.find_evaluation_weights()
        if get_weights is None or not is_needed:
            return nullcontext()
        return swap_weights(self._task.objective.weights, get_weights(get_untimed(comm)))
