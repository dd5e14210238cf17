"""The figures of a comparison as tables: for a terminal, as Markdown, and as data."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from textwrap import wrap

from anabranch.experiments.cell import Outcome
from anabranch.experiments.comparison.curves import LearningCurve, learning_curve
from anabranch.experiments.comparison.ranking import Interval, Place, Result, interval, speed_up
from anabranch.experiments.comparison.study import Study, Trials
from anabranch.experiments.comparison.terms import ALONE, Contender
from anabranch.strategies import CATALOGUE
from anabranch.training.measure import DOUBT, Measure
from anabranch.utils.formatting import markdown_table


@dataclass(frozen=True)
class Sheet:
    """A table of text; the first column names the row."""

    title: str
    heads: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


def all_sheets(study: Study) -> list[Sheet]:
    """The ranking, what it cost, and how the learning rates were found."""
    return [_ranking(study), _costs(study), _trials(study)]


def markdown(sheet: Sheet) -> str:
    """The table as Markdown."""
    return f"**{sheet.title}**\n\n{markdown_table(sheet.heads, sheet.rows, sheet.heads[:1])}"


def plain(sheet: Sheet) -> str:
    """The table as text, without its title; long heads take several lines."""
    heads = [wrap(head, 14) for head in sheet.heads]
    height = max(map(len, heads))
    rows = [*zip(*([""] * (height - len(head)) + head for head in heads), strict=True), *sheet.rows]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return "\n".join("  ".join([name.ljust(first), *map(str.rjust, cells, widths)]).rstrip() for name, *cells in rows)


def so_far(contenders: Sequence[Contender], outcomes: Mapping[str, Outcome], measure: Measure) -> Sheet:
    """What the finished runs of a stopped comparison have found, by the names of their cells. It ranks nobody."""

    def runs(prefix: str) -> list[LearningCurve]:
        return [learning_curve(done, measure) for name, done in outcomes.items() if name.startswith(prefix)]

    def mean(some: list[LearningCurve]) -> str:
        return _mean([measure.shown(run.final) for run in some], "{:.2f}") + DOUBT * any(run.in_doubt for run in some)

    rows = []
    for one in contenders:
        tried, final = sorted(runs(f"{one.slug}-rate-"), key=lambda run: run.final), runs(f"{one.slug}-seed-")
        rows.append((one.name, str(len(tried)), mean(tried[:1]), str(len(final)), mean(final)))
    heads = ("", "rates tried", f"best validation {measure.label}", "seeds", f"test {measure.label}")
    return Sheet("So far", heads, tuple(rows))


def _ranking(study: Study) -> Sheet:
    measure = study.terms.measure
    goal, at, amount = measure.text(study.target), f"{study.equal_seconds:.3g} s", measure.amount
    heads = ("", "place", f"seconds to {goal}", "times as fast", f"{amount} at the end", f"{amount} after {at}")
    alone = study.results[ALONE]
    rows = []
    for place in study.places:
        shared = "=" if sum(other.number == place.number for other in study.places) > 1 else ""
        times = speed_up(place.result, alone, study.target)
        rows.append(
            (
                place.result.contender.name,
                f"{place.number}{shared}",
                _arrival(place, study.target),
                "" if times is None else f"{times:.2f}",
                _figure(place.error, place.result),
                _figure_at(place, study.equal_seconds),
            )
        )
    return Sheet("Ranking" if measure.raced else f"Ranking by test {measure.name}", heads, tuple(rows))


def _arrival(place: Place, target: float) -> str:
    if place.seconds is not None:
        return _with_bounds(place.seconds, "{:.3g}")
    runs = place.result.runs
    reached = sum(run.seconds_to(target) is not None for run in runs)
    return f"in {reached} of {len(runs)} runs"


def _figure(error: Interval, result: Result) -> str:
    if math.isinf(error.mean):
        return "diverged"
    return _with_bounds(error.times(result.measure.shown(1)), "{:.2f}") + DOUBT * result.in_doubt


def _with_bounds(value: Interval, shape: str) -> str:
    mean = shape.format(value.mean)
    return mean if value.half is None else f"{mean} ± {shape.format(value.half)}"


def _figure_at(place: Place, seconds: float) -> str:
    errors = place.result.errors_at(seconds)
    return "no epoch yet" if errors is None else _figure(interval(errors), place.result)


def _costs(study: Study) -> Sheet:
    heads = ("", "learning rate", "epochs", "seconds", "MB a worker sent", "waiting", "staleness")
    rows = []
    for place in study.places:
        result = place.result
        runs = [run for run in result.runs if not run.diverged]
        rows.append(
            (
                result.contender.name,
                f"{result.rate:g}" if result.contender.tuned else _unruled(result.contender),
                _mean([run.epochs for run in runs], "{:.0f}"),
                _mean([run.whole for run in runs], "{:.3g}"),
                _mean([run.bytes_per_worker and run.bytes_per_worker / 1e6 for run in runs], "{:,.1f}"),
                _mean([run.waiting and 100 * run.waiting for run in runs], "{:.1f} %"),
                _mean([run.staleness for run in runs], "{:.2f}"),
            )
        )
    return Sheet("What a run costs", heads, tuple(rows))


def _unruled(contender: Contender) -> str:
    """What moves it in place of a learning rate; of a strategy of the user's own that is not known."""
    return "line search" if contender.strategy in CATALOGUE else "none"


def _mean(values: Sequence[float | None], shape: str) -> str:
    known = [value for value in values if value is not None]
    return shape.format(math.fsum(known) / len(known)) if known else ""


def _trials(study: Study) -> Sheet:
    rates = sorted({rate for trials in study.trials.values() for rate in trials.errors})
    rows = [
        (name, *(_tried(trials, rate, study.terms.measure) for rate in rates))
        for name, trials in study.trials.items()
        if study.results[name].contender.tuned
    ]
    heads = ("", *(f"{rate:g}" for rate in rates))
    return Sheet(f"Validation {study.terms.measure.label}, by learning rate (the best: *)", heads, tuple(rows))


def _tried(trials: Trials, rate: float, measure: Measure) -> str:
    error = trials.errors.get(rate)
    if error is None:
        return ""
    marks = DOUBT * (rate in trials.in_doubt) + "*" * (rate == trials.rate)
    return "diverged" if math.isinf(error) else f"{measure.shown(error):.2f}{marks}"
