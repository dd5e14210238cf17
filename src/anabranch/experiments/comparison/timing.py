"""Strategies in the order of their predicted times."""

from collections.abc import Mapping

from anabranch.experiments.comparison.result import Comparison, Standing
from anabranch.experiments.comparison.tables import Sheet, plain
from anabranch.experiments.comparison.terms import ALONE
from anabranch.simulation.relative import FINISHED, Row
from anabranch.utils.formatting import digits, seconds_text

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
