"""What one run in virtual time comes to: a row of figures, for tables, pictures and `sweep.json`."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from anabranch.comm.costs import KINDS, Account
from anabranch.simulation.stage import Stage
from anabranch.simulation.sweep import FINISHED, Row
from anabranch.strategies.parameter_server.transport import mean
from anabranch.training.run_directory import read_record


def timing_row(stage: Stage, accounts: Sequence[Account], tasks: Sequence[dict[str, Any]], outcome: str) -> Row:
    """The figures of time and traffic.

    Args:
        stage: what the run played on.
        accounts: of all ranks.
        tasks: each one's name, epochs and virtual seconds.
        outcome: FINISHED, or what broke the run off.
    """
    first = stage.servers * stage.split
    working, serving = accounts[first : first + stage.workers * stage.split], accounts[:first]
    spent = {kind: sum(getattr(account, kind) for account in working) for kind in KINDS}
    whole = sum(spent.values())
    epochs, seconds = sum(t["epochs"] for t in tasks), sum(t["virtual_seconds"] for t in tasks)
    return {
        "workers": stage.workers,
        "nodes": stage.placement.nodes_used,
        "oversubscribed": stage.placement.oversubscribed,
        "outcome": outcome,
        "virtual_seconds": max(account.clock for account in accounts),
        "seconds_per_epoch": seconds / epochs if epochs and outcome == FINISHED else None,
        **{kind: spent[kind] / whole if whole else None for kind in KINDS},
        "bytes_per_worker": sum(account.sent for account in working) / stage.workers,
        **({"bytes_per_server": sum(account.sent for account in serving) / stage.servers} if serving else {}),
        "tasks": [{key: task[key] for key in ("task", "epochs", "virtual_seconds")} for task in tasks],
        **_staleness(tasks),
    }


def _staleness(tasks: Sequence[dict[str, Any]]) -> Row:
    """How many pushes were so many versions late, over all tasks; nothing where there were none."""
    ages: Counter[int] = Counter()
    for task in tasks:
        for age, times in task.get("traffic", {}).get("staleness", {}).items():
            ages[int(age)] += times
    if not ages:
        return {}
    return {"staleness": {str(age): ages[age] for age in sorted(ages)}, "mean_staleness": mean(ages)}


def learning_row(summary: dict[str, Any]) -> Row:
    """The figures of what a finished run has learnt."""
    layers = [task for task in summary["tasks"] if task["task"].startswith("layer")]
    remarks = [task["remark"] for task in summary["tasks"] if task.get("remark")]
    return {
        "test_error": summary["test_error"],
        "measured_on": summary["measured_on"],
        "layer_errors": [task["error"] for task in layers],
        "epochs": [task["epochs"] for task in summary["tasks"]],
        "seconds": summary["seconds"],
        "weights_sha256": summary["weights_sha256"],
        **{name: summary[name] for name in ("regression", "likelihood") if summary.get(name)},
        **({"remark": remarks[-1]} if remarks else {}),
    }


def seconds_to_target(record: Path, target: float) -> float | None:
    """Virtual seconds until the test error first was `target` (a fraction) or less; None: never."""
    for line in read_record(record):
        if line["kind"] == "epoch" and line.get("test_error", 1.0) <= target:
            return float(line["virtual_clock"])
    return None
