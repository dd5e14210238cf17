"""`anabranch simulate`: one training on several numbers of simulated workers, in the virtual time of a cluster."""

import argparse
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from rich.text import Text

from anabranch.errors import Interrupted, UsageError
from anabranch.experiments.output import write_page
from anabranch.experiments.report.wanted import wanted
from anabranch.experiments.runner import Pace
from anabranch.simulation.auto_split import is_open, simulated
from anabranch.simulation.cluster import Cluster, load_cluster
from anabranch.simulation.pictures import draw_sweep
from anabranch.simulation.runner import Sweep
from anabranch.simulation.stage import Stage, undisturbing, unpriced
from anabranch.simulation.sweep import (
    Row,
    answer,
    captions,
    held_out,
    parse_counts,
    place,
    relative,
    traced_count,
    unused_network,
)
from anabranch.training.config.arguments import SimulateArguments, as_config, check_unread, parse
from anabranch.training.config.checks import check_before_launch
from anabranch.training.config.schema import Config
from anabranch.training.listing import format_result
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, SweepDirectory, default_run_path
from anabranch.utils.formatting import counted, digits, seconds_text, visible
from anabranch.utils.launch_info import started_ranks
from anabranch.utils.output import say
from anabranch.utils.status import logger

COUNTS = "1,2,4,8"
DESCRIPTION = f"""\
Train on several numbers of simulated workers, one after another, in the virtual time of a cluster: what an epoch takes,
what the workers spend it on, and the error against the workers. --workers is a list here ({COUNTS} unless given); all
other options are those of `anabranch train`, and the cluster's.
Started again with the same --out, it leaves out the finished runs and resumes the broken one.

  anabranch simulate --workers 1,2,4,8
  anabranch simulate --cluster ethernet-1g --tasks-per-node 1 --strategy allreduce --target-error 0.1
  anabranch simulate --cluster infiniband-hdr --workers 64,256,1024,4096 --data mnist --timing-only
  anabranch simulate --cluster my-cluster.toml --workers 1,2,4 --data mnist --preset degrazia --epochs 5
"""


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    if started_ranks():
        raise UsageError("anabranch simulate is one process: start it without mpirun or srun.")
    counts, rest = take_counts(arguments)
    options = parse(rest, "anabranch simulate", DESCRIPTION, SimulateArguments)
    checked, cluster = _checked(options), load_cluster(options.cluster)
    if is_open(checked):
        checked, counts = simulated(checked, counts, cluster, options.tasks_per_node)
    check_before_launch(checked)
    folder = Path(checked.run.out or default_run_path(checked))
    RunDirectory(folder).check_no_run()
    files = SweepDirectory(folder)
    results = ("--cluster", options.cluster, files.cluster.name), ("--config", options.config, files.options.name)
    check_unread(folder, files.conditions.name, *results)
    traced = traced_count(counts, options.trace)
    sweep = Sweep(folder, cluster, options.tasks_per_node, options.target_error, options.timing_only)
    stages = sweep.prepare(checked, counts)
    _announce(*max(stages, key=lambda each: each[0].workers), options)
    _conclude(_run_with_progress(sweep, stages, traced), options, cluster, folder)
    return 0


def _run_with_progress(sweep: Sweep, stages: Sequence[tuple[ResolvedRun, Stage]], traced: int) -> list[Row]:
    """Run the sweep and print the time that is left. If it is interrupted, print the finished runs."""
    rows: list[Row] = []
    started = {run.workers for run, _ in stages if sweep.directory.get_run(run.workers).path.exists()}
    finished = {workers for workers in started if sweep.directory.get_run(workers).simulation.exists()}
    pace = Pace(len(stages) - len(finished), logger.info)
    try:
        for row, (run, _) in zip(sweep.run(stages, traced), stages, strict=True):
            rows.append(row)
            if run.workers not in finished:
                pace.ended(whole=run.workers not in started)
    except (Interrupted, KeyboardInterrupt):
        if rows:
            title = f"So far: {len(rows)} of {counted(len(stages), 'run')}"
            Console().print(timing_table(relative(rows), title, sweep.target_error))
        raise
    return relative(rows)


def _checked(options: SimulateArguments) -> Config:
    if options.resume is not None:
        raise UsageError("anabranch simulate resumes by itself: start it again with the same --out.")
    config, target = as_config(options), options.target_error
    if config.parallel.world not in ("auto", "simulated"):
        raise UsageError(f"anabranch simulate has no --world {config.parallel.world}: leave --world out.")
    if target is not None and not 0 < target < 1:
        raise UsageError(f"--target-error is a fraction between 0 and 1, not {target}: write 0.05 for 5 %.")
    if target is not None and options.timing_only:
        raise UsageError("timing alone knows no errors: leave out --target-error, or --timing-only.")
    return config


def _announce(run: ResolvedRun, stage: Stage, options: SimulateArguments) -> None:
    """Point out what even the largest run leaves unused or unpriced: the network, augmentation, disturbances."""
    alone = run.workers == 1 or stage.cluster.nodes.count == 1 or bool(run.one_node)
    if options.tasks_per_node is None and stage.placement.nodes_used == 1 and not alone:
        for line in unused_network(run.workers, stage.cluster.name):
            logger.info(line)
    if missing := unpriced(run, stage.cluster):
        logger.info(missing)
    if idle := undisturbing(stage):
        logger.info(idle)


def _conclude(rows: Sequence[Row], options: SimulateArguments, cluster: Cluster, folder: Path) -> None:
    strategy = options.parallel.strategy
    title = f"{strategy} on {place(rows, cluster.name)}"
    if wanted():
        draw_sweep(rows, title, folder / "sweep")
    console = Console()
    console.print(timing_table(rows, title, options.target_error))
    trained = [row for row in rows if "weights_sha256" in row]
    if trained:
        console.print(learning_table(trained))
    for row in trained:
        if remark := row.get("remark"):
            say(console, f"{counted(row['workers'], 'worker')}: {remark}")
    say(console, f"results in {folder}:")
    say(console, f"  sweep.json, {'sweep.png, ' * wanted()}cluster.toml")
    if SweepDirectory(folder).trace.exists():
        say(console, "  timeline.png, trace.json (open it in ui.perfetto.dev)")
    if not options.timing_only:
        say(console, "  and a run's folder for each number of workers")
    write_page(folder)
    for line in answer(rows, options.target_error):
        say(console, line)


def take_counts(arguments: Sequence[str]) -> tuple[list[int], list[str]]:
    """Split `arguments` into the requested worker counts and the remaining arguments."""
    first = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    first.add_argument("--workers", default=COUNTS)
    try:
        known, rest = first.parse_known_args(list(arguments))
    except argparse.ArgumentError as error:
        raise UsageError(f"--workers wants a list of worker counts, such as {COUNTS}.") from error
    return parse_counts(known.workers), rest


def learning_table(rows: Sequence[Row]) -> Table:
    """Return a table of the errors and losses of the runs."""
    result = Table(title="error against workers")
    error = f"{held_out(rows)} {'result' if any(row['test_error'] is None for row in rows) else 'error'}"
    for name in ("workers", error, "loss of each layer", "epochs", "seconds of this machine"):
        result.add_column(name, justify="right")
    for r in rows:
        layers = "  ".join(f"{value:.3f}" for value in r["layer_errors"])
        epochs = " ".join(str(value) for value in r["epochs"])
        result.add_row(str(r["workers"]), format_result(r), layers, epochs, f"{r['seconds']:.1f}")
    return result


def timing_table(rows: Sequence[Row], title: str, target: float | None = None) -> Table:
    """The rows as `relative` makes them, for a terminal. "-" is what is not known.

    Args:
        rows: one for each number of workers.
        title: above the table.
        target: the test error (a fraction) that "seconds_to_target" is about; None shows no such column.
    """
    # Eleven columns fit into 80 only without blanks at the edges.
    result = Table(title=Text(visible(title)), box=SIMPLE_HEAD, show_edge=False, padding=0)
    result.caption = Text("\n".join(captions(rows, target)))
    result.title_justify = result.caption_justify = "left"
    columns = _columns(rows, target)
    for header, _ in columns:
        result.add_column(header, justify="right", no_wrap=True)
    for row in rows:
        result.add_row(*(cell(row) for _, cell in columns))
    return result


def _columns(rows: Sequence[Row], target: float | None) -> list[tuple[str, Callable[[Row], str]]]:
    columns: list[tuple[str, Callable[[Row], str]]] = [
        ("work-\ners", lambda row: f"{row['workers']}{'*' if row['oversubscribed'] else ''}"),
        ("nodes", lambda row: str(row["nodes"])),
        ("time/\nepoch", lambda row: _format_optional(row["seconds_per_epoch"], seconds_text)),
        ("speed\n-up", lambda row: _format_optional(row["speed_up"], digits)),
        ("effi-\nciency", lambda row: _format_optional(row["efficiency"], lambda x: f"{100 * x:.1f} %")),
        ("MB/\nworker", lambda row: _format_optional(row["bytes_per_worker"], lambda x: digits(x / 1e6))),
        ("com-\nputing", lambda row: _format_optional(row["computing"], _format_share)),
        ("wait-\ning", lambda row: _format_optional(row["waiting"], _format_share)),
        ("commun-\nicating", lambda row: _format_optional(row["communicating"], _format_share)),
    ]
    if any(row.get("test_error") is not None for row in rows):
        part = "test" if held_out(rows) == "test" else "valid."
        columns.append(
            (f"{part}\nerror", lambda row: _format_optional(row.get("test_error"), lambda x: f"{100 * x:.2f} %"))
        )
    if target is not None:
        columns.append(("time to\ntarget", lambda row: _format_optional(row.get("seconds_to_target"), seconds_text)))
    return columns


def _format_share(fraction: float) -> str:
    return f"{100 * fraction:.1f} %"


def _format_optional(value: Any, text: Callable[[Any], str]) -> str:
    return "-" if value is None else text(value)
