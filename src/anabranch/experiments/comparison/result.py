"""The result that `anabranch.compare` returns, and the ranking of timing-only comparisons."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from anabranch.errors import unknown_name
from anabranch.experiments.comparison.ranking import Place, speed_up
from anabranch.experiments.comparison.study import Study
from anabranch.experiments.comparison.tables import ResultTable, format_plain_text, make_result_tables
from anabranch.experiments.comparison.terms import BASELINE_NAME
from anabranch.experiments.comparison.verdict import format_conclusion
from anabranch.experiments.comparison.writing import describe_caveats
from anabranch.simulation.sweep import FINISHED, Row, compute_speed_up, describe_speed_up
from anabranch.training.measure import ERROR, LIKELIHOOD, LOSS
from anabranch.utils.formatting import format_duration, format_three_digits


@dataclass(frozen=True)
class Standing:
    """One row of a comparison's ranking. Values are means over the seeds, or None if they are not available.

    Attributes:
        strategy: Label of the strategy, or else its name and options, or "one process" for the baseline.
        place: Position in the ranking, from 1. Strategies that the runs do not separate share a place.
        seconds: Duration of a full run.
        speed_up: Speed-up over one process in reaching the target error. With `timing_only`, speed-up of a full run.
        seconds_to_target: Time to reach the target error, or None unless every seed reached it.
        test_error: Final test error, as a fraction.
        learning_rate: Best learning rate found by tuning.
        log_likelihood: Final log-likelihood per test example in nats, if log-likelihoods are compared. It is -∞ if a
            run diverged.
        quotable: Whether this strategy's log-likelihood estimates are all reliable. None if the comparison ranks by
            error rate or loss.
        test_loss: Final test loss, if losses are compared.
        metrics: Final values of the `metrics` that were passed to `compare`.
        steps_to_target: Steps per worker to reach the target error, or None unless every seed reached it.
        period: Steps of a worker between two synchronizations, as the runs resolved it and at most their length.
    """

    strategy: str
    place: int | None = None
    seconds: float | None = None
    speed_up: float | None = None
    seconds_to_target: float | None = None
    test_error: float | None = None
    learning_rate: float | None = None
    log_likelihood: float | None = None
    quotable: bool | None = None
    test_loss: float | None = None
    metrics: Mapping[str, float] = field(default_factory=dict, hash=False)
    steps_to_target: float | None = None
    period: int | None = None

    @property
    def reliable(self) -> bool | None:
        """Whether this strategy's log-likelihood estimates are all reliable.

        It is None if the comparison ranks by error rate or loss.
        """
        return self.quotable


@dataclass(frozen=True)
class Comparison:
    """The result of `compare`. Printing it shows the ranking table and the recommendation.

    Attributes:
        ranking: One row per strategy, best first. `pandas.DataFrame(ranking)` converts it to a table.
        answer: Recommendation of which strategy to use, in a few sentences.
        folder: Directory with all results, charts and runs. None with `timing_only`.
        table: Ranking as a text table, with confidence intervals.
        arguments: The result of `fit_arguments` for each strategy.
        optimizers: Description of the optimizer settings with which the strategies trained. Empty with `timing_only`.
        notes: Sentences on the network that the workers used, and on candidates whose budget or period differs.
    """

    ranking: list[Standing]
    answer: str
    folder: Path | None
    table: str
    arguments: Mapping[str, Mapping[str, Any]] = field(default_factory=dict, compare=False)
    optimizers: str = ""
    notes: tuple[str, ...] = ()

    def fit_arguments(self, strategy: str | None = None) -> dict[str, Any]:
        """Return the keyword arguments with which `fit` trains as `strategy` did, which defaults to the first ranked.

        They hold every training setting of the compared run, including the tuned learning rate, and a schedule spans
        the new run. Add the model, the data with the options that say how to read it, the loss, the length, and what
        to measure and write: `fit(model, data, epochs=10, **result.fit_arguments())`. The cluster, the backend and the
        device are left out too. To change a setting, write `**result.fit_arguments() | {"dtype": "float64"}`.
        """
        name = self.ranking[0].strategy if strategy is None else strategy
        if name not in self.arguments:
            raise unknown_name("strategy", name, self.arguments)
        return dict(self.arguments[name])

    def __repr__(self) -> str:
        location = [f"Results are in {self.folder}"] if self.folder else []
        return "\n".join([self.table, *self.notes, *filter(None, [self.optimizers]), *location, self.answer])


def make_comparison(study: Study, folder: Path) -> Comparison:
    """Build the `Comparison` for a finished `study` whose files are in `folder`."""
    return Comparison(
        [_make_standing(place, study) for place in study.places],
        format_conclusion(study),
        folder,
        format_plain_text(make_result_tables(study)[0]),
        optimizers=study.optimizers,
        notes=tuple(describe_caveats(study)),
    )


def _make_standing(place: Place, study: Study) -> Standing:
    result, measure = place.result, study.terms.measure
    durations = [run.total_seconds for run in result.runs if not run.diverged]
    return Standing(
        strategy=place.name,
        place=place.number,
        seconds=fmean(durations) if durations else None,
        speed_up=speed_up(result, study.results[BASELINE_NAME], study.target),
        seconds_to_target=None if place.seconds is None else place.seconds.mean,
        steps_to_target=result.mean_steps_to(study.target),
        period=study.get_period(place.name),
        test_error=place.error.mean if measure is ERROR else None,
        test_loss=place.error.mean if measure is LOSS else None,
        metrics={name: value.mean for name, value in result.metrics.items()},
        log_likelihood=-place.error.mean if measure is LIKELIHOOD else None,
        quotable=not result.is_unreliable if measure is LIKELIHOOD else None,
        learning_rate=result.rate if result.candidate.tuned else None,
    )


TIMING_HEADERS = ("", "predicted time", "speed-up", "MB sent per worker", "compute share")


def rank_by_predicted_time(rows: Mapping[str, Row]) -> Comparison:
    """Rank strategies by their predicted run time. `rows` maps each strategy's name to its simulation result.

    The result of a simulation that did not finish needs only the key "outcome".
    """
    times = {name: row["virtual_seconds"] for name, row in rows.items() if row["outcome"] == FINISHED}
    ranking, lines = [], []
    for name in sorted(times, key=times.__getitem__):
        seconds, row = times[name], rows[name]
        gain = compute_speed_up(times.get(BASELINE_NAME), seconds)
        ranking.append(Standing(name, 1 + sum(other < seconds for other in times.values()), seconds, gain))
        costs = format_three_digits(row["bytes_per_worker"] / 1e6), f"{100 * row['computing']:.0f}%"
        lines.append((name, format_duration(seconds), f"{gain:.2f}" if gain else "", *costs))
    untimed = [name for name in rows if name not in times]
    notes = [f"{name} could not be timed: {rows[name]['outcome']}." for name in untimed]
    notes.append("Timing only: a faster strategy may need more epochs to reach the same error.")
    table = "\n".join([format_plain_text(ResultTable("", TIMING_HEADERS, tuple(lines))), *notes])
    return Comparison([*ranking, *map(Standing, untimed)], _recommend_by_time(ranking), None, table)


def _recommend_by_time(ranking: list[Standing]) -> str:
    if all(row.strategy == BASELINE_NAME for row in ranking):
        return "No strategy could be timed."
    first, time = ranking[0], format_duration(ranking[0].seconds or 0.0)
    if first.strategy == BASELINE_NAME:
        return f"Do not distribute: one process is fastest ({time})."
    names = [row.strategy for row in ranking if row.place == 1]
    gain = f", {describe_speed_up(first.speed_up)}" if first.speed_up else ""
    return f"{' and '.join(names)} {'are' if names[1:] else 'is'} fastest: {time}{gain}."
