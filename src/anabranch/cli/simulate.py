"""`anabranch simulate`: one training on several numbers of simulated workers, in the virtual time of a cluster."""

import argparse
import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import tomli_w
from rich.console import Console

from anabranch.cli.options import SimulateArguments, as_config, check_unread, parse
from anabranch.cli.pages import write_page
from anabranch.cli.sharing import is_open, simulated
from anabranch.cli.study import SweepResult, learn, time_alone
from anabranch.comm.ledger import Ledger
from anabranch.data import Dataset
from anabranch.errors import CheckpointError, Interrupted, UsageError, flag
from anabranch.experiments.report.wanted import wanted
from anabranch.experiments.runner import Pace
from anabranch.simulation.cluster import Cluster, load_cluster, to_toml
from anabranch.simulation.cluster.toml import is_kept
from anabranch.simulation.pictures import draw_sweep, draw_timeline
from anabranch.simulation.stage import Stage, make_stage, undisturbing, unpriced
from anabranch.simulation.sweep import (
    Row,
    answer,
    learning_table,
    parse_counts,
    place,
    relative,
    timing_table,
    traced_count,
    unused_network,
)
from anabranch.simulation.timing import check_timing_only
from anabranch.simulation.trace import write_trace
from anabranch.training.config.checks import check_before_launch
from anabranch.training.config.schema import TERMS, Config
from anabranch.training.config.tables import tables
from anabranch.training.data import load_data
from anabranch.training.progress import make_display
from anabranch.training.resolve import resolve
from anabranch.training.resume import load_run_config
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, default_run_path
from anabranch.utils.cores import cores
from anabranch.utils.environment import environment
from anabranch.utils.files import make_folder, write_json, write_text
from anabranch.utils.formatting import counted
from anabranch.utils.launch_info import started_ranks
from anabranch.utils.output import say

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
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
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
    results = ("--cluster", options.cluster, "cluster.toml"), ("--config", options.config, "options.toml")
    check_unread(folder, "simulation.json", *results)
    config = _as_begun(checked, folder)
    traced = traced_count(counts, options.trace)
    notes = (RunDirectory(path.parent).noted_data() for path in sorted(folder.glob("workers-*/data.json")))
    dataset = load_data(config, make_display(), next(notes, None))
    if options.target_error is not None and not dataset.classes:
        raise UsageError(f"--target-error wants labels, but {dataset.name} has none: leave it out.")
    stages = _stages(config, counts, dataset, cluster, options)
    make_folder(folder)
    _keep(folder, options, config, cluster)
    if options.timing_only:
        _forget_time_line(folder)
    _keep_for_the_report(folder, config)
    _announce(*max(stages, key=lambda each: each[0].workers), options)
    _conclude(_sweep(stages, options, folder, traced), options, cluster, folder)
    return 0


def _sweep(
    stages: Sequence[tuple[ResolvedRun, Stage]], options: SimulateArguments, folder: Path, traced: int
) -> list[Row]:
    """One run after another; where they are stopped, the finished ones are shown."""
    rows: list[Row] = []
    console = Console()
    begun = {run.workers for run, _ in stages if (folder / f"workers-{run.workers}").exists()}
    done = {workers for workers in begun if (folder / f"workers-{workers}/simulation.json").exists()}
    pace = Pace(len(stages) - len(done), make_display().say)
    try:
        for run, stage in stages:
            outcome = _run(run, stage, options, folder, traced=run.workers == traced)
            rows.append(outcome.row)
            write_json(folder / "sweep.json", relative(rows))
            if run.workers not in done:
                pace.ended(whole=run.workers not in begun)
            if outcome.ledger:
                _draw_time_line(outcome.ledger, stage, folder)
    except (Interrupted, KeyboardInterrupt):
        if rows:
            title = f"So far: {len(rows)} of {counted(len(stages), 'run')}"
            console.print(timing_table(relative(rows), title, options.target_error))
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


def _stages(
    config: Config, counts: Sequence[int], dataset: Dataset, cluster: Cluster, options: SimulateArguments
) -> list[tuple[ResolvedRun, Stage]]:
    """Everything resolved and checked: the last count must not be refused hours after the first."""
    stages = []
    for workers in counts:
        run = resolve(config.changed(workers=workers, world="simulated", out=""), dataset, cores(), make_display())
        config = config.changed(dtype=run.numerics.precision)  # decided once: the runs must not differ in it
        stage = make_stage(run, cluster, options.tasks_per_node)
        if options.timing_only:
            check_timing_only(run)
        stages.append((run, stage))
    return stages


def _run(run: ResolvedRun, stage: Stage, options: SimulateArguments, folder: Path, *, traced: bool) -> SweepResult:
    if options.timing_only:
        return time_alone(run, stage, traced=traced)
    return learn(run, stage, folder / f"workers-{run.workers}", traced=traced, target=options.target_error)


def _announce(run: ResolvedRun, stage: Stage, options: SimulateArguments) -> None:
    """Say before the runs what has no part in them, not even with the most workers: network, pictures, disturbances."""
    alone = run.workers == 1 or stage.cluster.nodes.count == 1 or bool(run.one_node)
    if options.tasks_per_node is None and stage.placement.nodes_used == 1 and not alone:
        for line in unused_network(run.workers, stage.cluster.name):
            make_display().say(line)
    if missing := unpriced(run, stage.cluster):
        make_display().say(missing)
    if idle := undisturbing(stage):
        make_display().say(idle)


def _keep(folder: Path, options: SimulateArguments, config: Config, cluster: Cluster) -> None:
    """Note what the virtual time depends on; a sweep that goes on must have the same.

    Raises:
        UsageError: it has another cluster, or other options, or is of another kind.
        CheckpointError: what was noted is damaged.
    """
    learning = any(folder.glob("workers-*/config.toml"))
    if learning and options.timing_only:
        raise UsageError(f"{folder} holds runs with the mathematics: give --timing-only another --out.")
    asked = {"tasks_per_node": options.tasks_per_node, "target_error": options.target_error}
    augmented, ranks = config.data.augment is not None, _ranks(config)
    description, terms = folder / "cluster.toml", folder / "simulation.json"
    checks = (description, partial(is_kept, cluster, augmented=augmented)), (terms, partial(_is_kept, asked))
    for path, same in checks:
        if learning and not (path.exists() and same(path)):
            raise UsageError(
                f"the sweep in {folder} has another cluster, --tasks-per-node or --target-error (see {path}): "
                "give the same, or another --out."
            )
    for name, value in ranks.items():
        if learning and not _is_kept({name: value}, terms):
            raise UsageError(
                f"the runs in {folder} had another {flag(name)}, by which they took another time: give the same, or "
                "another --out."
            )
    write_text(description, to_toml(cluster))
    write_text(terms, json.dumps(asked | ranks))


def _ranks(config: Config) -> dict[str, Any]:
    """Options that change the time of a run, but not what it learns; None for the usual value, which old files lack."""
    names, usual = [name for name, terms in TERMS.items() if terms.timing], Config()
    return {name: None if config[name] == usual[name] else config[name] for name in names}


def _is_kept(asked: dict[str, Any], path: Path) -> bool:
    """Whether the options of a sweep that an earlier start has kept at `path` are those; newer ones were not given."""
    try:
        kept = dict(json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError) as error:
        raise CheckpointError(
            f"{path} cannot be read: begin anew in another folder, or delete {path.parent}."
        ) from error
    return all(kept.get(name) == value for name, value in asked.items())


def _keep_for_the_report(folder: Path, config: Config) -> None:
    """What a sweep without the mathematics would else not tell: it has no runs with their own files."""
    write_text(folder / "options.toml", tomli_w.dumps(tables(config)))
    if not (folder / "environment.json").exists():
        write_json(folder / "environment.json", environment())


def _draw_time_line(ledger: Ledger, stage: Stage, folder: Path) -> None:
    placement, cluster = stage.placement, stage.cluster.name
    title = f"{counted(stage.workers, 'worker')} on {counted(placement.nodes_used, 'node')} of {cluster}"
    write_trace(folder / "trace.json", ledger.spans, stage.ranks, placement.node, cluster, ledger.cut)
    draw_timeline(ledger.spans, stage.ranks, title, folder / "timeline", ledger.cut)


def _forget_time_line(folder: Path) -> None:
    """That of an earlier sweep, which may have had other options: a sweep of time alone begins anew."""
    for name in ("trace.json", "timeline.png", "timeline.svg"):
        (folder / name).unlink(missing_ok=True)


def _conclude(rows: Sequence[Row], options: SimulateArguments, cluster: Cluster, folder: Path) -> None:
    strategy = options.parallel.strategy
    title = f"{strategy} on {place(rows, cluster.name)}"
    if wanted():
        draw_sweep(rows, title, folder / "sweep")
    console = Console()
    console.print(timing_table(rows, title, options.target_error))
    learnt = [row for row in rows if "weights_sha256" in row]
    if learnt:
        console.print(learning_table(learnt))
    for row in learnt:
        if remark := row.get("remark"):
            say(console, f"{counted(row['workers'], 'worker')}: {remark}")
    say(console, f"results in {folder}:")
    say(console, f"  sweep.json, {'sweep.png, ' * wanted()}cluster.toml")
    if (folder / "trace.json").exists():
        say(console, "  timeline.png, trace.json (open it in ui.perfetto.dev)")
    if not options.timing_only:
        say(console, "  and a run's folder for each number of workers")
    write_page(folder, partial(say, console))
    for line in answer(rows, options.target_error):
        say(console, line)


def _as_begun(config: Config, folder: Path) -> Config:
    """`config` with what was decided when the sweep in `folder` began, if one did: its rules, and a dtype left open."""
    runs = [RunDirectory(path.parent) for path in sorted(folder.glob("workers-*/config.toml"))]
    if not runs:
        return config
    begun = load_run_config(runs[0])
    if begun.training.steps == "plain":  # as were those of releases that knew no others
        config = config.changed(steps="plain")
    config = config.changed(rules=begun.run.rules)
    return config.changed(dtype=begun.training.dtype) if config.training.dtype == "auto" else config


def take_counts(arguments: Sequence[str]) -> tuple[list[int], list[str]]:
    """The numbers of workers that `arguments` ask for, and the rest of them.

    Raises:
        UsageError: what stands there is no list of counts.
    """
    first = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    first.add_argument("--workers", default=COUNTS)
    try:
        known, rest = first.parse_known_args(list(arguments))
    except argparse.ArgumentError as error:
        raise UsageError(f"--workers wants a list of worker counts, such as {COUNTS}.") from error
    return parse_counts(known.workers), rest
