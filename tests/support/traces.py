"""Totals of a simulation's trace."""

from typing import Any

from anabranch.comm.costs import KINDS


def sum_seconds_by_rank(trace: dict[str, Any]) -> dict[int, dict[str, float]]:
    """Return the total seconds that each rank spent computing, communicating and waiting, according to `trace`."""
    result: dict[int, dict[str, float]] = {}
    for event in trace["traceEvents"]:
        if event["name"] == "thread_name":
            result[event["tid"]] = dict.fromkeys(KINDS, 0.0)
        if event["ph"] == "X":
            result[event["tid"]][event["cat"]] += event["dur"] / 1e6
    return result
