"""Learning curves: the error of one run over time and over epochs, extracted from the run's outcome."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from anabranch.experiments.cell import Outcome
from anabranch.training.measure import ERROR, LIKELIHOOD, LOSS, Measure


@dataclass(frozen=True)
class Estimate:
    """Details of a run's log-likelihood estimates, such as their epochs and whether the last is reliable.

    The field names are keys in `comparison.json`.

    Attributes:
        after_epochs: Epoch of the top layer, counted from 1, for each point of the learning curve.
        quotable: Whether the final estimate passed its reliability checks.
        bound: Whether the estimates are lower bounds.
        says: Description of how the final estimate was computed.
    """

    after_epochs: tuple[int, ...]
    quotable: bool
    bound: bool
    says: str


@dataclass(frozen=True)
class LearningCurve:
    """The learning curve, final error and cost of one training run.

    Attributes:
        seconds: Time from the start of the run to the end of each evaluated epoch. Simulated runs use virtual time.
        errors: Held-out error after each evaluated epoch: an error rate, a loss, or the negative log-likelihood.
        epochs: Total number of epochs in all training phases.
        total_seconds: Duration of the run.
        final: Error of the final model.
        bytes_per_worker: Bytes sent per worker, or None if they were not counted.
        waiting: Fraction of a worker's time spent waiting for other ranks and transfers, or None if not measured.
        staleness: Mean staleness of the pushed updates, or None if there were no pushes.
        diverged: Whether training diverged. If so, the run has the metric's worst error and no times.
        remark: Warning that the run learned nothing, or an empty string.
        examples: Number of examples on which the errors were measured, or None if unknown.
        others: Fraction of the CPU time that other programs used, for runs timed by the wall clock.
        estimate: Metadata about the log-likelihood estimates, or None if error rates are compared.
        steps: Number of updates before each evaluation, if the run was evaluated by steps instead of epochs.
        metrics: Final values of the user's test metrics, by name.
        updates: Number of steps that a worker has taken in the evaluated phase before each evaluation, if known.
        trained_examples: Number of examples that all workers together have trained on, or 0 if unknown.
    """

    seconds: tuple[float, ...]
    errors: tuple[float, ...]
    epochs: int
    total_seconds: float
    final: float
    bytes_per_worker: float | None = None
    waiting: float | None = None
    staleness: float | None = None
    diverged: bool = False
    remark: str = ""
    examples: int | None = None
    others: float = 0.0
    estimate: Estimate | None = None
    steps: tuple[int, ...] = ()
    metrics: Mapping[str, float | None] = field(default_factory=dict, hash=False)
    updates: tuple[int, ...] = ()
    trained_examples: int = 0

    @property
    def is_unreliable(self) -> bool:
        """Whether the final log-likelihood estimate failed its reliability checks."""
        return self.estimate is not None and not self.estimate.quotable

    def seconds_to(self, target: float) -> float | None:
        """Return the time in seconds at which the error first fell to `target` or below, or None if it never did."""
        return next((seconds for seconds, error in self._points if error <= target), None)

    def steps_to(self, target: float) -> int | None:
        """Return the steps per worker after which the error first fell to `target` or below, or None if unknown."""
        points = zip(self.updates, self._points, strict=False)
        return next((steps for steps, (_, error) in points if error <= target), None)

    def time_resolution_at(self, target: float) -> float:
        """Return the length in seconds of the evaluation interval in which the error first reached `target`.

        Return 0 if the error never reached it.
        """
        previous = 0.0
        for seconds, error in self._points:
            if error <= target:
                return seconds - previous
            previous = seconds
        return 0.0

    def error_at(self, seconds: float) -> float | None:
        """Return the error of the last epoch that finished within `seconds`, or None if no epoch did."""
        return next((error for elapsed, error in reversed(self._points) if elapsed <= seconds), None)

    @property
    def _points(self) -> list[tuple[float, float]]:
        """The (seconds, error) points of the curve.

        The last point is the final model, because asynchronous workers still apply updates after their last epoch.
        """
        if self.diverged:
            return []
        return [*zip(self.seconds[:-1], self.errors[:-1], strict=True), (self.total_seconds, self.final)]


def extract_learning_curve(outcome: Outcome, measure: Measure = ERROR, epoch_steps: int | None = None) -> LearningCurve:
    """Extract the learning curve from a run's `outcome`. A missing log-likelihood or loss counts as divergence.

    `epoch_steps` is the number of steps per worker and epoch, if the log does not count the steps of a worker.
    """
    end, estimate = outcome.rows[0] if outcome.rows else outcome.summary, None
    if measure is LOSS and LOSS.recorded not in end and not outcome.diverged:
        (lines,) = outcome.epochs.values()
        end = end | {LOSS.recorded: lines[-1].get(LOSS.recorded)}  # A classifier's summary has only its error.
    has_loss = end.get(LOSS.recorded) is not None and math.isfinite(end[LOSS.recorded])
    if outcome.diverged or (measure is LIKELIHOOD and not outcome.likelihood) or (measure is LOSS and not has_loss):
        return LearningCurve((), (), 0, 0.0, measure.worst, diverged=True)
    (lines,) = outcome.epochs.values()
    measured = [line for line in lines if line.get(measure.recorded) is not None]
    steps = tuple(line["steps"] for line in measured if "evaluation" in line)
    epochs, metrics = lines[-1]["epoch"] + 1 if steps else len(lines), end.get("metrics", {})
    if measure is LIKELIHOOD:
        end = outcome.likelihood
        # Earlier tasks evaluate models with fewer layers, whose likelihoods are not comparable.
        measured = [line for line in measured if line["task"] == lines[-1]["task"]]
        estimate = Estimate(tuple(line["epoch"] + 1 for line in measured), end["quotable"], end["bound"], end["says"])
    errors, final = (
        tuple(measure.sign * line[measure.recorded] for line in measured),
        measure.sign * end[measure.recorded],
    )
    untimed = LearningCurve(
        (),
        errors,
        epochs,
        0.0,
        final,
        examples=outcome.test_examples,
        others=outcome.others,
        estimate=estimate,
        steps=steps,
        metrics=metrics,
        updates=tuple(
            (line["epoch"] + 1) * epoch_steps if epoch_steps else line["steps"] for line in measured if "steps" in line
        ),
        trained_examples=sum(line.get("examples", 0) for line in lines),
    )
    return (
        _add_simulated_times(untimed, outcome.rows[0], measured)
        if outcome.rows
        else _add_wall_clock_times(untimed, outcome.summary, measured)
    )


def _add_simulated_times(untimed: LearningCurve, row: dict[str, Any], lines: list[dict[str, Any]]) -> LearningCurve:
    return replace(
        untimed,
        seconds=tuple(line["virtual_clock"] for line in lines),
        total_seconds=row["virtual_seconds"],
        bytes_per_worker=row["bytes_per_worker"],
        waiting=row["waiting"] + row.get("communicating", 0.0),
        staleness=row.get("mean_staleness"),
        remark=row.get("remark", ""),
    )


def _add_wall_clock_times(
    untimed: LearningCurve, summary: dict[str, Any], lines: list[dict[str, Any]]
) -> LearningCurve:
    starts = _get_task_starts(summary)
    traffic = [task["traffic"] for task in summary["tasks"] if task.get("traffic")]
    last = traffic[-1] if traffic else {}
    return replace(
        untimed,
        seconds=tuple(starts[line["task"]] + line["seconds"] for line in lines),
        total_seconds=summary["seconds"],
        waiting=last.get("waiting"),
        staleness=last.get("mean_staleness"),
        remark=next((task["remark"] for task in summary["tasks"] if task.get("remark")), ""),
    )


def _get_task_starts(summary: dict[str, Any]) -> dict[str, float]:
    """Return the start time of each training phase, in seconds since the start of the run.

    The log needs these offsets, because it times each phase from its own start.
    """
    starts, elapsed = {}, 0.0
    for task in summary["tasks"]:
        starts[task["task"]] = elapsed
        elapsed += task["seconds"]
    return starts
