"""The report section of a site that shows who took part in each round of its job."""

from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby

import numpy as np

from anabranch.api.report.charts import build_line_chart, escape_markup
from anabranch.api.report.page import Chart, Section, Table
from anabranch.api.report.records import Json, Run
from anabranch.sites import describe_balance
from anabranch.utils.charts import Axis, Series
from anabranch.utils.formatting import format_count, format_duration

_MAX_CHANGES = 200
_STALL_SECONDS = 5.0


def build_membership_section(run: Run) -> Section | None:
    """Build the timeline of the sites. Return None unless the run is a site that has logged a round."""
    if not (rounds := [entry for entry in run.membership if entry["kind"] == "round"]):
        return None
    names = list(dict.fromkeys(name for entry in rounds for name in entry["members"]))
    series = [_build_series(name, row, rounds) for row, name in enumerate(names, 1)]
    note = "A line shows the rounds to which a site contributed. All lines have a gap where this site was away."
    axes = Axis("step"), Axis("site", ticks=tuple(range(1, len(names) + 1)))
    changes = list(_iter_changes(run.membership))
    caption = "Changes" if len(changes) <= _MAX_CHANGES else f"The last {_MAX_CHANGES} of {len(changes):,} changes"
    count = sum(entry.get("rounds", 1) for entry in rounds)
    text = (
        f"This site, {run.config['parallel'].get('site')}, took part in {format_count(count, 'round')}, and "
        f"waited {format_duration(sum(entry['waited'] for entry in rounds))} for them. membership.jsonl lists them all."
    )
    if run.summary is None:
        text += " Only completed rounds appear here. To see whether the job is waiting now, run anabranch status."
    unit = "tokens" if (run.summary or {}).get("tokens_per_second") else "examples"
    texts = tuple(filter(None, (text, describe_balance(run.membership, unit))))
    chart = build_line_chart("membership", "Contributors", note, series, *axes)
    chart.figure["layout"]["yaxis"]["ticktext"] = [*map(escape_markup, names)]
    table = Table(caption, ("step", "change"), tuple(changes[-_MAX_CHANGES:]), words=True)
    return Section("sites", "Sites", texts, (chart, *_build_loss_charts(run, rounds), table))


def _build_loss_charts(run: Run, rounds: Sequence[Json]) -> list[Chart]:
    """Plot the loss against the times of the `rounds`, unless the steps begin again in a phase or a rollback."""
    steps = [entry["step"] for entry in rounds]
    if len(run.steps) != 1 or len(steps) < 2 or steps != sorted(steps) or "task" in rounds[-1]:
        return []
    ((task, points),) = run.steps.items()
    points = [point for point in points if steps[0] <= point[0] <= steps[-1]]
    times = np.interp([step for step, _ in points], steps, [entry["time"] - rounds[0]["time"] for entry in rounds])
    series = [Series(task, times.tolist(), [loss for _, loss in points], markers=False)]
    note = "This site's minibatch loss since its first round. The time includes stalls and restarts."
    return (
        [build_line_chart("clock", "Loss by the clock", note, series, Axis("time (s)"), Axis("loss"))] if points else []
    )


def _build_series(name: str, row: int, rounds: Sequence[Json]) -> Series:
    """Return the first and the last step of each unbroken run of rounds to which the site contributed."""
    steps: list[float] = []
    rows: list[float | None] = []
    counted = zip(accumulate(entry.get("rounds", 1) for entry in rounds), rounds, strict=True)
    runs = groupby(counted, lambda pair: (name in pair[1]["contributors"], pair[1]["round"] - pair[0]))
    for (has_contributed, _), pairs in runs:
        if has_contributed:
            span = [entry["step"] for _, entry in pairs]
            steps += [span[0], span[-1], span[-1] + 0.5]
            rows += [row, row, None]
    return Series(name, steps[:-1], rows[:-1])


def _iter_changes(log: Sequence[Json]) -> Iterator[tuple[str, str]]:
    members: list[str] = []
    for entry in log:
        step = f"{entry['step']:,}"
        if entry["kind"] == "join":
            yield step, f"This site received the state of {entry['source']} in {format_duration(entry['seconds'])}."
            continue
        if "awaited" in entry and entry["waited"] > _STALL_SECONDS:
            yield step, f"This site waited {format_duration(entry['waited'])} for {entry['awaited']}."
        yield from ((step, f"{name} was left out, because {reason}.") for name, reason in entry["dropped"].items())
        if new := [name for name in entry["members"] if name not in members or name in entry["dropped"]]:
            yield step, f"{', '.join(new)} took part from this round on."
        idle = [name for name in entry["members"] if name not in entry["contributors"]]
        idle = [name for name in idle if entry.get("work", {}).get(name, [1])[0]]  # A newcomer has no share at first.
        yield from ((step, f"The update of {name} was not finite, or far too large.") for name in idle)
        members = entry["members"]
