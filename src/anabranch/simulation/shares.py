"""What `anabranch split` finds, as rows of figures: for a terminal of 80 columns, and for files."""

from collections.abc import Sequence
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.table import Table

from anabranch.comm.ledger import KINDS
from anabranch.simulation.planner import Cost
from anabranch.simulation.replica import StepTime
from anabranch.utils.formatting import digits, seconds_text

Row = dict[str, Any]
HEADINGS = (
    "ranks",
    "time/\nstep",
    "speed\n-up",
    "weights/\nrank",
    "MB sent/\nstep",
    "com-\nputing",
    "wait-\ning",
    "commun-\nicating",
)


def rank_row(found: StepTime, first: StepTime) -> Row:
    """The figures of one number of ranks that share a network, beside the first."""
    return {
        "ranks": found.sharing.ranks,
        "cut": found.sharing.cut,
        "microbatches": found.sharing.microbatches,
        "recompute": found.sharing.recompute,
        "seconds": found.seconds,
        "speed_up": first.seconds / found.seconds,
        "parameters": found.parameters,
        "sent": found.sent,
        **found.spent,
    }


def way_row(cost: Cost) -> Row:
    """The figures of one way to employ all processes."""
    sharing = cost.way.sharing
    return {
        "way": str(cost.way),
        "replicas": cost.way.replicas,
        "ranks": sharing.ranks,
        "cut": sharing.cut,
        "microbatches": sharing.microbatches,
        "seconds": cost.seconds,
        "step": cost.step,
        "exchange": cost.exchange,
        "parameters": cost.parameters,
    }


def table(rows: Sequence[Row]) -> Table:
    """The rows of `rank_row`."""
    result = Table(box=SIMPLE_HEAD, show_edge=False)
    for heading in HEADINGS:
        result.add_column(heading, justify="right", no_wrap=True)
    for row in rows:
        result.add_row(
            str(row["ranks"]),
            seconds_text(row["seconds"]),
            digits(row["speed_up"]),
            weights_text(row["parameters"]),
            digits(row["sent"] / 1e6),
            *(f"{100 * row[kind]:.0f} %" for kind in KINDS),
        )
    return result


def weights_text(count: int) -> str:
    """In millions, where there are any: 70.4 M."""
    return f"{digits(count / 1e6)} M" if count >= 1e6 else f"{count:,}"
