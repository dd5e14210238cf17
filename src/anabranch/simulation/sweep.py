"""The rows of a sweep over worker counts: speed-ups, captions and conclusions. Imports neither torch nor rich."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from anabranch.errors import UsageError, flag
from anabranch.utils.formatting import counted, digits, seconds_text

Row = dict[str, Any]
FINISHED = "finished"
LEAST_POINTS = 3  # through two there is always a line
OVERSUBSCRIBED = "* more workers than the cluster has room for: some share their cores"


def relative(rows: Sequence[Row]) -> list[Row]:
    """Copies of `rows` with "speed_up" and "efficiency" (a fraction), None where a time is missing.

    On T_n seconds an epoch and a base of b workers, n workers have a speed-up of T_b / T_n. The base is one worker, or
    else the smallest number that has a time; their efficiency, the speed-up divided by n, is known against one alone.
    """
    workers = base_workers(rows)
    base = next((row["seconds_per_epoch"] for row in rows if row["workers"] == workers), 0.0)
    speed_ups = [base / row["seconds_per_epoch"] if row["seconds_per_epoch"] else None for row in rows]
    return [
        row | {"speed_up": speed_up, "efficiency": speed_up / row["workers"] if speed_up and workers == 1 else None}
        for row, speed_up in zip(rows, speed_ups, strict=True)
    ]


def base_workers(rows: Sequence[Row]) -> int | None:
    """The number of workers that speed-ups are against; None where no row has a time."""
    return min((row["workers"] for row in rows if row["seconds_per_epoch"]), default=None)


def place(rows: Sequence[Row], cluster: str) -> str:
    """Where the workers were: "1 node of ours", "1 to 16 nodes of ours"; or the cluster alone, if rows do not tell."""
    nodes = sorted({row["nodes"] for row in rows if "nodes" in row})
    if not nodes:
        return cluster
    return f"{nodes[0]} to {nodes[-1]} nodes of {cluster}" if nodes[1:] else f"{counted(nodes[0], 'node')} of {cluster}"


def unused_network(workers: int, cluster: str) -> list[str]:
    """What to say where so many workers are on one node, though the cluster has more: two lines of a terminal."""
    return [
        f"all {workers} workers fit on one node of {cluster}: its network is not used",
        "--tasks-per-node 1 spreads them",
    ]


def exponent(rows: Sequence[Row]) -> float | None:
    """Of the power of the workers that fits the times best (least squares of logarithms); None below three of them."""
    points = [(row["workers"], row["seconds_per_epoch"]) for row in rows if row["seconds_per_epoch"]]
    if len({workers for workers, _ in points}) < LEAST_POINTS:
        return None
    workers, seconds = zip(*points, strict=True)
    return float(np.polyfit(np.log(workers), np.log(seconds), 1)[0])


def held_out(rows: Sequence[Row]) -> str:
    """The part of the data on which errors were measured: "test" or "validation"."""
    return next((str(row["measured_on"]) for row in rows if "measured_on" in row), "test")


def captions(rows: Sequence[Row], target: float | None = None) -> list[str]:
    """What a reader of the rows has to know, a line each."""
    base, lines = base_workers(rows), []
    if base is not None:
        lines.append(
            f"speed-up against {counted(base, 'worker')}{'; for the efficiency add 1 to --workers' * (base > 1)}"
        )
    if (power := exponent(rows)) is not None:
        lines.append(f"time/epoch goes with the workers to the power of {round(power, 2) + 0.0:.2f}")
    if target is not None:
        lines.append(f"time to target: until the error was {100 * target:.2f} %; - where it never was")
    if late := [f"{row['mean_staleness']:.3g} ({row['workers']})" for row in rows if "mean_staleness" in row]:
        lines.append(f"versions that pushes came late, on average (workers): {', '.join(late)}")
    if any(row["oversubscribed"] for row in rows):
        lines.append(OVERSUBSCRIBED)
    broken = [row for row in rows if row["outcome"] != FINISHED]
    return lines + [f"{counted(row['workers'], 'worker')}: {row['outcome']}" for row in broken]


DRAWN = 64  # workers of a time line that people can read


def parse_counts(text: str) -> list[int]:
    """Numbers of workers from a list such as '1,2,4'."""
    parts = [part.strip() for part in text.split(",")]
    if not all(part.isascii() and part.isdigit() and int(part) > 0 for part in parts):
        raise UsageError(f"'{text}' is no list of worker counts: write positive numbers with commas, as in 1,2,4,8.")
    return list(dict.fromkeys(int(part) for part in parts))


def traced_count(counts: Sequence[int], asked: int | None) -> int:
    """The number of workers whose run gets a time line: as asked, or the largest that can be read; 0 for none."""
    if asked is None:
        return max((count for count in counts if count <= DRAWN), default=0)
    if asked not in (0, *counts):
        listed = ", ".join(str(count) for count in counts)
        raise UsageError(
            f"{flag('trace')} {asked} is none of the numbers of workers ({listed}): name one of them, or 0."
        )
    return asked


def answer(rows: Sequence[Row], target: float | None = None) -> list[str]:
    """Which number of workers is fastest, and at what error: a sentence a line. `rows` are as `relative` makes them."""
    timed = sorted((row for row in rows if row["seconds_per_epoch"]), key=lambda row: row["workers"])
    if not timed:
        return ["No run came to its end."]
    base, best = timed[0], min(timed, key=lambda row: row["seconds_per_epoch"])
    gain = "" if best is base else f", {digits(best['speed_up'])} times as fast as on {base['workers']}"
    epoch = f"{counted(best['workers'], 'worker')}: {seconds_text(best['seconds_per_epoch'])} an epoch"
    lines = [f"{'Fastest on' if timed[1:] else 'On'} {epoch}{gain}."]
    if best.get("test_error") is not None:
        other = "" if best is base else f", against {100 * base['test_error']:.2f} % on {base['workers']}"
        lines.append(f"The {held_out(rows)} error there is {100 * best['test_error']:.2f} %{other}.")
    if target is None:
        return lines
    goal = f"an error of {100 * target:.2f} %"
    arrivals = [(row["seconds_to_target"], row["workers"]) for row in rows if row.get("seconds_to_target") is not None]
    if not arrivals:
        return [*lines, f"No run reached {goal}."]
    seconds, workers = min(arrivals)
    return [*lines, f"First at {goal}: {counted(workers, 'worker')}, after {seconds_text(seconds)}."]
