"""How the error of one run fell, over its time and over its epochs; read from the outcome of its cell."""

from dataclasses import dataclass, replace
from typing import Any

from anabranch.experiments.cell import Outcome
from anabranch.training.measure import ERROR, LIKELIHOOD, Measure


@dataclass(frozen=True)
class Estimate:
    """What there is to know of a run's likelihoods.

    Attributes:
        after_epochs: of the top layer, from 1, for each on its curve.
        quotable: the last one has passed its checks.
        bound: they are lower bounds.
        says: how the last one was found, in sentences.
    """

    after_epochs: tuple[int, ...]
    quotable: bool
    bound: bool
    says: str


@dataclass(frozen=True)
class LearningCurve:
    """What one run of a contender came to.

    Attributes:
        seconds: at the end of each measured epoch, from the start of the run; virtual in the simulated world.
        errors: the held-out error then: a fraction, or the negative log-likelihood.
        epochs: of all tasks.
        whole: seconds of the whole run.
        final: the error of what it ends in.
        bytes_per_worker: sent; None where it was not counted.
        waiting: part of the time in which a worker neither computed nor communicated; None where it was not measured.
        staleness: versions that a push came late, on average; None where there were none.
        diverged: it ended so; its error is the measure's worst, and it has no time.
        remark: a sentence, where it has learnt nothing.
        examples: that the errors are measured on; None where that is not known.
        others: part of the cores' time that other programs had meanwhile, where the seconds are the clock's.
        estimate: where likelihoods are compared.
    """

    seconds: tuple[float, ...]
    errors: tuple[float, ...]
    epochs: int
    whole: float
    final: float
    bytes_per_worker: float | None = None
    waiting: float | None = None
    staleness: float | None = None
    diverged: bool = False
    remark: str = ""
    examples: int | None = None
    others: float = 0.0
    estimate: Estimate | None = None

    @property
    def in_doubt(self) -> bool:
        """Whether what it ends in may not be quoted."""
        return self.estimate is not None and not self.estimate.quotable

    def seconds_to(self, target: float) -> float | None:
        """Until the error first was `target` or less; None: never."""
        return next((at for at, error in self._points if error <= target), None)

    def epoch_before(self, target: float) -> float:
        """Seconds from the measurement before to the first with an error of `target` or less; 0 where none had it."""
        before = 0.0
        for at, error in self._points:
            if error <= target:
                return at - before
            before = at
        return 0.0

    def error_at(self, seconds: float) -> float | None:
        """Of the last epoch that had ended by then; None: none had."""
        return next((error for at, error in reversed(self._points) if at <= seconds), None)

    @property
    def _points(self) -> list[tuple[float, float]]:
        """The last one is what the run ends in: workers at their own pace have more to apply after their last epoch."""
        if self.diverged:
            return []
        return [*zip(self.seconds[:-1], self.errors[:-1], strict=True), (self.whole, self.final)]


def learning_curve(outcome: Outcome, measure: Measure = ERROR) -> LearningCurve:
    """The run that `outcome` tells of. A likelihood that is no number counts as divergence."""
    if outcome.diverged or (measure is LIKELIHOOD and not outcome.likelihood):
        return LearningCurve((), (), 0, 0.0, measure.worst, diverged=True)
    (lines,) = outcome.epochs.values()
    measured = [line for line in lines if line.get(measure.recorded) is not None]
    end, estimate = outcome.rows[0] if outcome.rows else outcome.summary, None
    if measure is LIKELIHOOD:
        end = outcome.likelihood
        measured = [line for line in measured if line["task"] == lines[-1]["task"]]  # the others are of fewer layers
        estimate = Estimate(tuple(line["epoch"] + 1 for line in measured), end["quotable"], end["bound"], end["says"])
    errors, final = (
        tuple(measure.sign * line[measure.recorded] for line in measured),
        measure.sign * end[measure.recorded],
    )
    untimed = LearningCurve(
        (), errors, len(lines), 0.0, final, examples=outcome.test_examples, others=outcome.others, estimate=estimate
    )
    return _simulated(untimed, outcome.rows[0], measured) if outcome.rows else _real(untimed, outcome.summary, measured)


def _simulated(untimed: LearningCurve, row: dict[str, Any], lines: list[dict[str, Any]]) -> LearningCurve:
    return replace(
        untimed,
        seconds=tuple(line["virtual_clock"] for line in lines),
        whole=row["virtual_seconds"],
        bytes_per_worker=row["bytes_per_worker"],
        waiting=row["waiting"],
        staleness=row.get("mean_staleness"),
        remark=row.get("remark", ""),
    )


def _real(untimed: LearningCurve, summary: dict[str, Any], lines: list[dict[str, Any]]) -> LearningCurve:
    before = _starts(summary)
    traffic = [task["traffic"] for task in summary["tasks"] if task.get("traffic")]
    last = traffic[-1] if traffic else {}
    return replace(
        untimed,
        seconds=tuple(before[line["task"]] + line["seconds"] for line in lines),
        whole=summary["seconds"],
        waiting=last.get("waiting"),
        staleness=last.get("mean_staleness"),
        remark=next((task["remark"] for task in summary["tasks"] if task.get("remark")), ""),
    )


def _starts(summary: dict[str, Any]) -> dict[str, float]:
    """Seconds before each task: the record counts from its own start."""
    found, so_far = {}, 0.0
    for task in summary["tasks"]:
        found[task["task"]] = so_far
        so_far += task["seconds"]
    return found
