"""The page of one run."""

from anabranch.experiments.report.asynchrony import asynchrony_section
from anabranch.experiments.report.charts import shown
from anabranch.experiments.report.layers import layers_section
from anabranch.experiments.report.learning import learning_section
from anabranch.experiments.report.mistakes import mistakes_section
from anabranch.experiments.report.page import Page, Section, Tile
from anabranch.experiments.report.records import Json, Run
from anabranch.experiments.report.setup import setup_section
from anabranch.experiments.report.spending import time_section
from anabranch.utils.formatting import counted, likelihood_lines, regression_text, seconds_text


def run_page(run: Run) -> Page:
    """The page of a run, however far it got."""
    found: list[Section | None] = [
        learning_section([run]),
        time_section(run),
        asynchrony_section(run),
        mistakes_section(run),
        layers_section(run),
        setup_section(run.config, run.environment, (run.summary or {}).get("not_used", ())),
    ]
    sections = tuple(section for section in found if section)
    headline = verdict(run)
    return Page("Run", f"{headline} · {run.name}", headline, lede(run), tiles(run), sections)


def verdict(run: Run) -> str:
    """What came out, in a few words."""
    summary = run.summary
    if summary is None:
        return f"Not finished: {counted(len(run.epochs), 'epoch')} so far"
    if summary["test_error"] is not None:
        return f"{100 * summary['test_error']:.2f} % {run.held_out} error"
    if "regression" in summary:
        return regression_text(summary["regression"])
    if "likelihood" in summary:
        line = likelihood_lines(summary["likelihood"])[-1]
        return line[0].upper() + line[1:]
    last = summary["tasks"][-1]
    return f"{last['quantity'].capitalize()} {shown(last['error'])}"


def lede(run: Run) -> str:
    """What was done, in a sentence."""
    options, summary = run.config["parallel"], run.summary
    servers = summary["servers"] if summary else 0
    with_servers = f" and {counted(servers, 'server')}" if servers else ""
    every = f", every {options['every']} steps" if options.get("every") else ""
    compressed = f", compressed ({options['compress']})," if options.get("compress") else ""
    workers = counted(summary["workers"] if summary else options["workers"], "worker")
    took = f" in {seconds_text(summary['seconds'])}" if summary else ""
    model, data = run.config["model"]["model"], run.config["data"]["data"]
    read = f" What was read: {summary['read']}." if summary and summary.get("read") else ""
    return (
        f"{model} learnt {data}{took}, with {options['strategy']}{every}{compressed} on {workers}{with_servers} "
        f"({WORLDS.get(options['world'], options['world'])}).{read}"
    )


WORLDS = {
    "single": "one process",
    "simulated": "simulated in one process",
    "mpi": "processes of MPI",
    "torch": "processes of torch.distributed",
}


def tiles(run: Run) -> tuple[Tile, ...]:
    """The key figures."""
    summary, options = run.summary, run.config["parallel"]
    workers = Tile("Workers", str(summary["workers"] if summary else options["workers"]), run.strategy)
    if summary is None:
        return (workers, Tile("Epochs so far", str(len(run.epochs))))
    error = [] if summary["test_error"] is None else [_error_tile(run, summary)]
    rate = Tile("Speed", f"{summary['samples_per_second'] or 0:,.0f}", "examples a second")
    threads = counted(summary["threads"], "thread")
    time = Tile("Training time", seconds_text(summary["seconds"]), f"{threads} a process, {summary['dtype']}")
    epochs = " + ".join(str(task["epochs"]) for task in summary["tasks"])
    total = sum(task["epochs"] for task in summary["tasks"])
    return (
        *error,
        time,
        rate,
        workers,
        Tile("Epochs", str(total), f"{epochs} of {len(summary['tasks'])} tasks" if summary["tasks"][1:] else ""),
    )


def _error_tile(run: Run, summary: Json) -> Tile:
    found = run.evaluation
    note = f"{found['wrong']:,} of {found['examples']:,} wrong" if found and "wrong" in found else ""
    return Tile(f"{run.held_out.capitalize()} error", f"{100 * summary['test_error']:.2f} %", note)
