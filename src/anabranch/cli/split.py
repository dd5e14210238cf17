"""`anabranch split`: estimate the speed-up of a network from model parallelism on a cluster."""

from collections.abc import Sequence
from pathlib import Path

from anabranch.api.report.output import are_reports_enabled
from anabranch.experiments.output import write_html_report
from anabranch.experiments.report.model_parallel import PLANS_FILE
from anabranch.experiments.split_study import (
    SplitArguments,
    check_partitionable,
    format_step_time_table,
    make_job,
    make_rank_row,
    time_step,
    write_results,
)
from anabranch.simulation.split_search import choose_plan, describe_choice
from anabranch.simulation.sweep import parse_counts
from anabranch.training.config.arguments import check_inputs_not_overwritten
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.command_line import parse_options
from anabranch.utils.formatting import COLUMNS, format_count, wrap_lines
from anabranch.utils.notices import reporting_replaced
from anabranch.utils.output import print_line, print_lines

DESCRIPTION = """\
Nothing is computed and no weights are allocated, so the network can have billions of parameters. The last lines
recommend a plan for the largest number of ranks: the number of replicas, the ranks per replica and the type of
parallelism.
"""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch split` with the command-line `arguments` and return the exit code."""
    options = parse_options(SplitArguments, arguments, "anabranch split", DESCRIPTION)
    if options.out is not None:
        check_inputs_not_overwritten(Path(options.out), PLANS_FILE, ("--cluster", options.cluster, "cluster.toml"))
    counts = parse_counts(options.ranks)
    job = make_job(options, max(counts))
    for ranks in counts:
        check_partitionable(options, job, ranks)
    if options.out is not None:
        RunDirectory(Path(options.out)).check_no_run()
    timings = [time_step(options, job, ranks) for ranks in counts]
    choice = choose_plan(job)
    print_lines(format_step_time_table([make_rank_row(timing, timings[0]) for timing in timings]))
    heading = f"best plan for {format_count(job.processes, 'rank')} and a global batch size of {job.batch:,}"
    print_lines(wrap_lines(f"{heading}: {describe_choice(choice)}", COLUMNS))
    if options.out is not None:
        with reporting_replaced(Path(options.out) / PLANS_FILE):
            write_results(Path(options.out), options, job, timings, choice)
        print_line(f"results in {options.out}:")
        print_line(f"  {PLANS_FILE}, {'parts.png, timeline.png, ' if are_reports_enabled() else ''}trace.json")
        write_html_report(Path(options.out))
    return 0
