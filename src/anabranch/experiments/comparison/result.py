"""What a comparison comes to, for a program."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from anabranch.experiments.comparison.ranking import Place, answer, speed_up
from anabranch.experiments.comparison.study import Study
from anabranch.experiments.comparison.tables import Sheet, all_sheets, plain
from anabranch.experiments.comparison.terms import ALONE
from anabranch.simulation.sweep import FINISHED, Row
from anabranch.training.measure import ERROR
from anabranch.utils.formatting import digits, seconds_text


@dataclass(frozen=True)
class Standing:
    """A row of the ranking: means over the seeds, and None for what is not known.

    Attributes:
        strategy: as it was given, or "one process".
        place: from 1; shared by those that cannot be told apart.
        seconds: of a whole run.
        speed_up: over one process, to the target error; with `timing_only`, of a whole run.
        seconds_to_target: None unless every seed reached it.
        test_error: at the end, a fraction.
        learning_rate: the best of those tried.
        log_likelihood: of a test example at the end, in nats, where that is compared; -∞ if a run diverged.
        quotable: whether no estimate behind that is in doubt.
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


@dataclass(frozen=True)
class Comparison:
    """What `compare` returns. It prints as the ranking and the answer.

    Attributes:
        ranking: the best first; `pandas.DataFrame(ranking)` makes a table of it.
        answer: which strategy to use, in words.
        folder: with all figures, charts and runs; None with `timing_only`.
        table: the ranking as text, with confidence intervals.
    """

    ranking: list[Standing]
    answer: str
    folder: Path | None
    table: str

    def __repr__(self) -> str:
        where = [f"results in {self.folder}"] if self.folder else []
        return "\n".join([self.table, *where, self.answer])


def of_study(study: Study, folder: Path) -> Comparison:
    """The result of `study`, whose files are in `folder`."""
    said = answer(study.places, study.target, study.equal_seconds)
    return Comparison([_standing(place, study) for place in study.places], said, folder, plain(all_sheets(study)[0]))


def _standing(place: Place, study: Study) -> Standing:
    result, by_error = place.result, study.terms.measure is ERROR
    wholes = [run.whole for run in result.runs if not run.diverged]
    return Standing(
        strategy=place.name,
        place=place.number,
        seconds=fmean(wholes) if wholes else None,
        speed_up=speed_up(result, study.results[ALONE], study.target),
        seconds_to_target=None if place.seconds is None else place.seconds.mean,
        test_error=place.error.mean if by_error else None,
        log_likelihood=None if by_error else -place.error.mean,
        quotable=None if by_error else not result.in_doubt,
        learning_rate=result.rate if result.contender.tuned else None,
    )


HEADS = ("", "predicted time", "times as fast", "MB a worker sent", "computing")


def by_time(rows: Mapping[str, Row]) -> Comparison:
    """Rank the rows of simulations, by the contenders' names. One that did not finish needs only its "outcome"."""
    times = {name: row["virtual_seconds"] for name, row in rows.items() if row["outcome"] == FINISHED}
    ranking, lines = [], []
    for name in sorted(times, key=times.__getitem__):
        seconds, row = times[name], rows[name]
        gain = times[ALONE] / seconds if ALONE in times else None
        ranking.append(Standing(name, 1 + sum(other < seconds for other in times.values()), seconds, gain))
        costs = digits(row["bytes_per_worker"] / 1e6), f"{100 * row['computing']:.0f} %"
        lines.append((name, seconds_text(seconds), f"{gain:.2f}" if gain else "", *costs))
    untimed = [name for name in rows if name not in times]
    notes = [f"{name} has no time: {rows[name]['outcome']}." for name in untimed]
    notes.append("Nothing was trained: a faster strategy may need more epochs for the same error.")
    table = "\n".join([plain(Sheet("", HEADS, tuple(lines))), *notes])
    return Comparison([*ranking, *map(Standing, untimed)], _answer(ranking), None, table)


def _answer(ranking: list[Standing]) -> str:
    if all(one.strategy == ALONE for one in ranking):
        return "No strategy could be timed."
    first, time = ranking[0], seconds_text(ranking[0].seconds or 0.0)
    if first.strategy == ALONE:
        return f"Do not distribute: one process is fastest, with {time}."
    names = [one.strategy for one in ranking if one.place == 1]
    gain = f", {first.speed_up:.2f} times as fast as one process" if first.speed_up else ""
    return f"{' and '.join(names)} {'are' if names[1:] else 'is'} fastest: {time}{gain}."
