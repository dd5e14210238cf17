"""Speed-ups, captions and summaries for the results of a sweep over worker counts. Imports neither torch nor rich."""

from collections.abc import Sequence
from operator import itemgetter
from typing import Any

import numpy as np

from anabranch.errors import UsageError, flag, spell_options
from anabranch.utils.formatting import format_count, format_duration, format_three_digits

Row = dict[str, Any]
FINISHED = "finished"
BASELINE = "baseline_seconds_per_epoch"  # Key of a row: the time per epoch of ordinary training on one worker.
MIN_FIT_POINTS = 3  # A line always fits two points exactly.
OVERSUBSCRIBED = "* more workers than cores or GPUs on a node, so some workers share one"


def compute_speed_up(baseline_seconds: float | None, seconds: float | None) -> float | None:
    """Return the speed-up of a run that takes `seconds`, or None if a time is missing.

    `baseline_seconds` is the time of ordinary training on one worker for the same work (see `simulation.baseline`).
    """
    return baseline_seconds / seconds if baseline_seconds and seconds else None


def describe_speed_up(speed_up: float, workers: int = 1) -> str:
    """Describe a speed-up over a baseline of `workers`, as in "4.28 times as fast as 1 worker"."""
    return f"{format_three_digits(speed_up)} times as fast as {format_count(workers, 'worker')}"


def is_slower_than_baseline(row: Row) -> bool:
    """Return whether `row`, from `add_speed_ups`, has several workers and is slower than ordinary training on one."""
    return bool(row["workers"] > 1 and BASELINE in row and row["speed_up"] and row["speed_up"] < 1)


def add_speed_ups(rows: Sequence[Row]) -> list[Row]:
    """Return copies of the result `rows` with the keys "speed_up" and "efficiency" added.

    The efficiency is the speed-up divided by the number of workers. Both values are None if a time is missing.

    Rows without a baseline, as in some stored sweeps, are compared with the smallest worker count that has a
    time. They have an efficiency only if that count is 1.
    """
    workers = find_baseline_workers(rows)
    smallest = next((row["seconds_per_epoch"] for row in rows if row["workers"] == workers), None)
    speed_ups = [compute_speed_up(row.get(BASELINE, smallest), row["seconds_per_epoch"]) for row in rows]
    return [
        row | {"speed_up": speed_up, "efficiency": speed_up / row["workers"] if speed_up and workers == 1 else None}
        for row, speed_up in zip(rows, speed_ups, strict=True)
    ]


def find_baseline_workers(rows: Sequence[Row]) -> int | None:
    """Return the worker count that is the baseline for speed-ups, or None if no run has an epoch time.

    It is 1, unless the rows have no baseline. It is then the smallest count whose epoch time is known.
    """
    return min((1 if BASELINE in row else row["workers"] for row in rows if row["seconds_per_epoch"]), default=None)


def describe_baseline(rows: Sequence[Row], workers: int) -> str:
    """Describe what the speed-ups of `rows` are relative to. `workers` is the result of `find_baseline_workers`."""
    return ("ordinary training on " if any(BASELINE in row for row in rows) else "") + format_count(workers, "worker")


def describe_nodes(rows: Sequence[Row], cluster: str) -> str:
    """Describe the nodes that the runs used, as in "1 to 16 nodes of ethernet-1g".

    Only the cluster name is returned if the rows have no node counts.
    """
    nodes = sorted({row["nodes"] for row in rows if "nodes" in row})
    if not nodes:
        return cluster
    return (
        f"{nodes[0]} to {nodes[-1]} nodes of {cluster}"
        if nodes[1:]
        else f"{format_count(nodes[0], 'node')} of {cluster}"
    )


def describe_unused_network(workers: int, cluster: str) -> list[str]:
    """Return a two-line notice that all workers fit on one node, so the cluster's network is not simulated."""
    return [
        f"All {workers} workers fit on one node of {cluster}, so its network is not used.",
        spell_options(f"Pass {flag('tasks_per_node', 1)} to put each worker on a separate node."),
    ]


def fit_scaling_exponent(rows: Sequence[Row]) -> float | None:
    """Fit the exponent k of the power law `epoch_time = c * workers**k` by least squares on the logarithms.

    Return None if there are fewer than three points.
    """
    points = [(row["workers"], row["seconds_per_epoch"]) for row in rows if row["seconds_per_epoch"]]
    if len({workers for workers, _ in points}) < MIN_FIT_POINTS:
        return None
    workers, seconds = zip(*points, strict=True)
    return float(np.polyfit(np.log(workers), np.log(seconds), 1)[0])


def get_evaluation_split(rows: Sequence[Row]) -> str:
    """Return the name of the data split on which errors were measured: "test" or "validation"."""
    return next((str(row["measured_on"]) for row in rows if "measured_on" in row), "test")


def make_sweep_captions(rows: Sequence[Row], target: float | None = None) -> list[str]:
    """Return the caption lines that explain the table or charts of a sweep."""
    base, lines = find_baseline_workers(rows), []
    if base is not None:
        hint = "; add 1 to --workers to get the efficiency" if base > 1 else ""
        lines.append(f"speed-up relative to {describe_baseline(rows, base)}{hint}")
    times = [row["seconds_per_epoch"] for row in sorted(rows, key=itemgetter("workers")) if row["seconds_per_epoch"]]
    is_monotonic = sorted(times) in (times, times[::-1])  # No power law describes a curve that rises and falls.
    if is_monotonic and (power := fit_scaling_exponent(rows)) is not None:
        lines.append(f"power-law fit: time per epoch is proportional to workers^{round(power, 2) + 0.0:.2f}")
    if target is not None:
        lines.append(
            f"time to target: time to reach {100 * target:.2f}% {get_evaluation_split(rows)} error (-: not reached)"
        )
    if staleness := [f"{row['mean_staleness']:.3g} ({row['workers']})" for row in rows if "mean_staleness" in row]:
        lines.append(f"mean staleness (workers): {', '.join(staleness)}")
    if any(row["oversubscribed"] for row in rows):
        lines.append(OVERSUBSCRIBED)
    aborted = [row for row in rows if row["outcome"] != FINISHED]
    return lines + [f"{format_count(row['workers'], 'worker')}: {row['outcome']}" for row in aborted]


MAX_TRACED_WORKERS = 64  # A timeline with more workers is unreadable.


def parse_counts(text: str) -> list[int]:
    """Parse a comma-separated list of worker counts, such as '1,2,4', and drop duplicates."""
    parts = [part.strip() for part in text.split(",")]
    if not all(part.isascii() and part.isdigit() and int(part) > 0 for part in parts):
        raise UsageError(f"Invalid worker counts '{text}'. Use positive integers separated by commas, as in 1,2,4,8.")
    return list(dict.fromkeys(int(part) for part in parts))


def choose_traced_count(counts: Sequence[int], requested: int | None) -> int:
    """Return the worker count whose run records a timeline, or 0 for no timeline.

    Unless a count is requested, it is the largest of `counts` whose timeline is still readable.
    """
    if requested is None:
        return max((count for count in counts if count <= MAX_TRACED_WORKERS), default=0)
    if requested not in (0, *counts):
        listed = ", ".join(str(count) for count in counts)
        raise UsageError(
            f"{flag('trace')} {requested} is not one of the worker counts ({listed}). Pass the worker count of the run "
            "whose timeline you want, or 0 for no timeline."
        )
    return requested


def summarize_sweep(rows: Sequence[Row], target: float | None = None) -> list[str]:
    """Summarize in a few sentences which worker count was fastest.

    The summary also gives that run's error, and the shortest time to reach the `target` error.

    `rows` must come from `add_speed_ups`.
    """
    timed = sorted((row for row in rows if row["seconds_per_epoch"]), key=lambda row: row["workers"])
    if not timed:
        return ["No run finished."]
    base, best = timed[0], min(timed, key=lambda row: row["seconds_per_epoch"])
    workers = find_baseline_workers(rows) or 1
    gain = "" if best["workers"] == workers else f", {describe_speed_up(best['speed_up'], workers)}"
    epoch = f"{format_count(best['workers'], 'worker')}: {format_duration(best['seconds_per_epoch'])} per epoch"
    lines = [f"{'Fastest with' if timed[1:] else 'With'} {epoch}{gain}."]
    if is_slower_than_baseline(best):
        seconds = format_duration(best["speed_up"] * best["seconds_per_epoch"])
        lines = [
            f"Ordinary training on 1 worker is fastest: {seconds} per epoch.",
            f"{'The best' if timed[1:] else 'The'} distributed run has {epoch}, a speed-up of "
            f"{format_three_digits(best['speed_up'])}.",
        ]
    if best.get("test_error") is not None:
        baseline = format_count(base["workers"], "worker")
        comparison = "" if best is base else f", compared with {100 * base['test_error']:.2f}% for {baseline}"
        lines.append(
            f"The {get_evaluation_split(rows)} error of that run is {100 * best['test_error']:.2f}%{comparison}."
        )
    if target is None:
        return lines
    goal = f"{100 * target:.2f}% {get_evaluation_split(rows)} error"
    arrivals = [(row["seconds_to_target"], row["workers"]) for row in rows if row.get("seconds_to_target") is not None]
    if not arrivals:
        return [*lines, f"No run reached {goal}."]
    seconds, workers = min(arrivals)
    return [*lines, f"First to reach {goal}: {format_count(workers, 'worker')}, after {format_duration(seconds)}."]
