"""`anabranch simulate`: run the same training with several worker counts on a simulated cluster."""

import argparse
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from anabranch.api.report.output import are_reports_enabled
from anabranch.errors import Interrupted, UsageError
from anabranch.experiments.output import write_html_report
from anabranch.experiments.runner import DurationEstimator
from anabranch.simulation.auto_split import is_auto_parallel, resolve_auto_for_simulation
from anabranch.simulation.cluster import Cluster, customize_cluster
from anabranch.simulation.cluster.toml import with_saved_prices
from anabranch.simulation.plots import draw_sweep
from anabranch.simulation.runner import Sweep
from anabranch.simulation.stage import (
    SimulationContext,
    describe_unmodeled_costs,
    describe_unused_faults,
    leaves_network_unused,
)
from anabranch.simulation.sweep import (
    Row,
    add_speed_ups,
    choose_traced_count,
    describe_nodes,
    describe_unused_network,
    parse_counts,
    summarize_sweep,
)
from anabranch.simulation.sweep_tables import format_sweep_tables
from anabranch.training.build import call_without_weights
from anabranch.training.config.arguments import SimulateArguments, as_config, check_inputs_not_overwritten, parse
from anabranch.training.config.checks import check_adds_batches, check_before_launch
from anabranch.training.config.schema import Config
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, SweepDirectory, default_run_path
from anabranch.utils.formatting import format_count
from anabranch.utils.launch_info import count_mpi_ranks
from anabranch.utils.output import print_line, print_lines, print_wrapped
from anabranch.utils.status import logger

COUNTS = "1,2,4,8"
DESCRIPTION = """\
The results show the time per epoch, how the workers spend it, and the test error. The options of `anabranch train` also
apply. To resume, run the same command with the same --out; finished runs are skipped.
"""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch simulate` with the command-line `arguments` and return the exit code."""
    if count_mpi_ranks():
        raise UsageError("`anabranch simulate` runs in one process. Run it without mpirun or srun.")
    counts, rest = extract_worker_counts(arguments)
    options = parse(rest, "anabranch simulate", DESCRIPTION, SimulateArguments)
    config, cluster = _make_checked_config(options), customize_cluster(options.cluster, **options.cluster_changes)
    if is_auto_parallel(config):
        config, counts = resolve_auto_for_simulation(config, counts, cluster, options.tasks_per_node)
    check_before_launch(config)
    folder = Path(config.run.out or default_run_path(config))
    RunDirectory(folder).check_no_run()
    files = SweepDirectory(folder)
    results = ("--cluster", options.cluster, files.cluster.name), ("--config", options.config, files.options.name)
    check_inputs_not_overwritten(folder, files.conditions.name, *results)
    traced = choose_traced_count(counts, options.trace)
    if not options.timing_only:  # That always starts from scratch.
        cluster = with_saved_prices(cluster, files.cluster)
    sweep = Sweep(folder, cluster, options.tasks_per_node, options.target_error, options.timing_only)
    prepare = partial(sweep.prepare, config, counts)
    stages = call_without_weights(prepare) if options.timing_only else prepare()
    _print_notes(*max(stages, key=lambda each: each[0].workers))
    if (config.parallel.threads or 1) > 1 and cluster.nodes.threads == 1 and cluster.nodes.accelerator is None:
        logger.info("--threads does not change simulated times. For that, use --threads-per-worker.")
    strategy = stages[0][0].config.parallel.strategy
    _print_results(_run_with_progress(sweep, stages, traced), strategy, options, cluster, folder)
    return 0


def _run_with_progress(sweep: Sweep, stages: Sequence[tuple[ResolvedRun, SimulationContext]], traced: int) -> list[Row]:
    """Simulate training with each worker count, log the estimated remaining time, and return the result rows.

    If the sweep is interrupted, print the finished runs.
    """
    rows: list[Row] = []
    started = {run.workers for run, _ in stages if sweep.directory.get_run(run.workers).path.exists()}
    finished = {workers for workers in started if sweep.directory.get_run(workers).simulation.exists()}
    pace = DurationEstimator(len(stages) - len(finished), logger.info)
    try:
        for row, (run, _) in zip(sweep.run(stages, traced), stages, strict=True):
            rows.append(row)
            if run.workers not in finished:
                pace.record_run(timed=run.workers not in started)
    except (Interrupted, KeyboardInterrupt):
        if rows:
            title = f"So far: {len(rows)} of {format_count(len(stages), 'run')}"
            print_lines(format_sweep_tables(add_speed_ups(rows), title, sweep.target_error))
        raise
    return add_speed_ups(rows)


def _make_checked_config(options: SimulateArguments) -> Config:
    if options.resume is not None:
        raise UsageError("`anabranch simulate` does not take --resume. To resume, run it again with the same --out.")
    config, target = as_config(options), options.target_error
    if config.parallel.backend not in ("auto", "simulated"):
        raise UsageError(f"`anabranch simulate` cannot use --backend {config.parallel.backend}. Remove --backend.")
    check_adds_batches(config, "simulate")
    if target is not None and not 0 < target < 1:
        raise UsageError(f"--target-error must be a fraction between 0 and 1, not {target}. Write 0.05 for 5%.")
    if target is not None and options.timing_only:
        raise UsageError(
            "--target-error cannot be combined with --timing-only, which measures no test error. Remove one of them."
        )
    return config


def _print_notes(run: ResolvedRun, stage: SimulationContext) -> None:
    """Print notes about limitations of the simulation that could make its results misleading.

    A note is printed if even the largest run uses no network, has unmodeled costs or is unaffected by the simulated
    disturbances.
    """
    if leaves_network_unused(run, stage):
        for line in describe_unused_network(run.workers, stage.cluster.name):
            logger.info(line)
    if missing := describe_unmodeled_costs(run, stage.cluster):
        logger.info(missing)
    if idle := describe_unused_faults(stage):
        logger.info(idle)


def _print_results(
    rows: Sequence[Row], strategy: str, options: SimulateArguments, cluster: Cluster, folder: Path
) -> None:
    title = f"{strategy} on {describe_nodes(rows, cluster.name)}"
    if are_reports_enabled():
        draw_sweep(rows, title, folder / "sweep")
    print_lines(format_sweep_tables(rows, title, options.target_error))
    for row in rows:
        if remark := row.get("remark"):
            print_wrapped(f"{format_count(row['workers'], 'worker')}: {remark}")
    print_line(f"results in {folder}:")
    print_line(f"  sweep.json, {'sweep.png, ' if are_reports_enabled() else ''}cluster.toml")
    if SweepDirectory(folder).trace.exists():
        print_line("  timeline.png, trace.json (open it in ui.perfetto.dev)")
    if not options.timing_only:
        print_line("  and one run directory per worker count")
    write_html_report(folder)
    for line in summarize_sweep(rows, options.target_error):
        print_wrapped(line)


def extract_worker_counts(arguments: Sequence[str]) -> tuple[list[int], list[str]]:
    """Split `arguments` into the requested worker counts and the remaining arguments."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--workers", default=COUNTS)
    try:
        known, rest = parser.parse_known_args(list(arguments))
    except argparse.ArgumentError as error:
        raise UsageError(f"--workers needs a comma-separated list of worker counts, such as {COUNTS}.") from error
    return parse_counts(known.workers), rest
