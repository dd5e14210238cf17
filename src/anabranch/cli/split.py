"""`anabranch split`: what a network gains by being shared out to several ranks of a cluster."""

from collections.abc import Sequence
from pathlib import Path

import tyro
from rich.console import Console

from anabranch.experiments.output import write_page
from anabranch.experiments.report.sharing import SHARES
from anabranch.experiments.report.wanted import wanted
from anabranch.experiments.split_study import (
    SplitArguments,
    check_cut,
    make_job,
    rank_row,
    table,
    time_step,
    write_results,
)
from anabranch.simulation.planner import choose, describe_choice
from anabranch.simulation.sweep import parse_counts
from anabranch.training.config.arguments import check_unread
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.formatting import COLUMNS, counted, wrapped
from anabranch.utils.option_names import standardize_arguments
from anabranch.utils.output import say

DESCRIPTION = """\
What a step takes a network that is shared out to several ranks of a cluster, in virtual time: no data, no mathematics,
and no memory for the weights, so that it may have billions of them. In the end it says how the largest number of ranks
is employed best: how many replicas of the network, of how many ranks each, cut by what.

  anabranch split --model mlp:784-8000-8000-10
  anabranch split --model cnn:3x200x200-local8@18s2-local8@10-100 --cluster infiniband-hdr --ranks 1,4,16 --out shared
  anabranch split --model mlp:784-8000-8000-10 --cut layers --microbatches 8 --ranks 1,2,3
  anabranch split --model mlp:784-30000-30000-10 --ranks 8 --memory 8GB
"""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        UsageError: the network cannot be shared out so, or the cluster has no room for it.
    """
    arguments = standardize_arguments(arguments)
    options = tyro.cli(SplitArguments, args=arguments, prog="anabranch split", description=DESCRIPTION)
    if options.out is not None:
        check_unread(Path(options.out), SHARES, ("--cluster", options.cluster, "cluster.toml"))
    counts = parse_counts(options.ranks)
    job = make_job(options, max(counts))
    for ranks in counts:
        check_cut(options, job, ranks)
    if options.out is not None:
        RunDirectory(Path(options.out)).check_no_run()
    found = [time_step(options, job, ranks) for ranks in counts]
    choice, console = choose(job), Console()
    console.print(table([rank_row(each, found[0]) for each in found]))
    best = f"{counted(job.processes, 'rank')} and {job.batch:,} examples an update are best employed"
    for line in wrapped(f"{best} as {describe_choice(choice)}", COLUMNS):
        say(console, line)
    if options.out is not None:
        write_results(Path(options.out), options, job, found, choice)
        say(console, f"results in {options.out}:")
        say(console, f"  {SHARES}, {'parts.png, timeline.png, ' * wanted()}trace.json")
        write_page(Path(options.out))
    return 0
