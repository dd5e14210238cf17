"""`anabranch split`: what a network gains by being shared out to several ranks of a cluster."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

import tyro
from rich.console import Console

from anabranch.errors import UsageError, flag
from anabranch.experiments.output import write_page
from anabranch.experiments.report.sharing import SHARES
from anabranch.experiments.report.wanted import wanted
from anabranch.models.parallel.plan import Cut, plan
from anabranch.objectives import Precision
from anabranch.simulation.cluster import Placement, load_cluster, to_toml
from anabranch.simulation.pictures import draw_parts, draw_timeline
from anabranch.simulation.planner import Choice, Job, Way, choose, describe_choice
from anabranch.simulation.replica import Sharing, StepTime, outline, parse_memory, step_time
from anabranch.simulation.shares import rank_row, table, way_row
from anabranch.simulation.sweep import parse_counts
from anabranch.simulation.trace import write_trace
from anabranch.training.config.arguments import check_unread
from anabranch.training.config.checks import check_recomputing
from anabranch.training.config.schema import ModelOptions
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import make_folder, write_json, write_text
from anabranch.utils.formatting import COLUMNS, counted, seconds_text, wrapped
from anabranch.utils.output import say
from anabranch.utils.status import logger

DESCRIPTION = """\
What a step takes a network that is shared out to several ranks of a cluster, in virtual time: no data, no mathematics,
and no memory for the weights, so that it may have billions of them. In the end it says how the largest number of ranks
is employed best: how many replicas of the network, of how many ranks each, cut by what.

  anabranch split --model mlp:784-8000-8000-10
  anabranch split --model cnn:3x200x200-local8@18s2-local8@10-100 --cluster infiniband-hdr --ranks 1,4,16 --out shared
  anabranch split --model mlp:784-8000-8000-10 --cut layers --microbatches 8 --ranks 1,2,3
  anabranch split --model mlp:784-30000-30000-10 --ranks 8 --memory 8GB
"""


@dataclass(frozen=True)
class SplitArguments:
    """All options of `anabranch split`."""

    model: str
    """With all sizes: mlp:784-500-10 (a dbn's classifier, too), cnn:28x28-conv32@5-max2-512-10, lenet5:28x28-10."""
    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Where: as in `anabranch simulate`."""
    ranks: Annotated[str, tyro.conf.arg(metavar="LIST")] = "1,2,4,8"
    """Numbers of ranks that share the network."""
    cut: Cut = "units"
    """As in `anabranch train`."""
    microbatches: int = 1
    """In which a minibatch goes through the network."""
    recompute: bool = False
    """As in `anabranch train`."""
    batch_size: int = 100
    """Examples of a step, of all ranks together."""
    tasks_per_node: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Ranks on each node; as few as the cluster's nodes allow unless given."""
    dtype: Precision = "float32"
    """Of the arithmetic."""
    memory: Annotated[str | None, tyro.conf.arg(metavar="SIZE")] = None
    """Of each process, such as 8GB: ways that do not fit are left out of the last answer."""
    out: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """A folder for the figures, pictures of who holds what and who waits for whom, and a page about all."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        UsageError: the network cannot be shared out so, or the cluster has no room for it.
    """
    options = tyro.cli(SplitArguments, args=arguments, prog="anabranch split", description=DESCRIPTION)
    if options.out is not None:
        check_unread(Path(options.out), SHARES, ("--cluster", options.cluster, "cluster.toml"))
    counts = parse_counts(options.ranks)
    job = _job(options, max(counts))
    for ranks in counts:
        _check_cut(options, job, ranks)
    if options.out is not None:
        RunDirectory(Path(options.out)).check_no_run()
    found = [_step(options, job, ranks) for ranks in counts]
    choice, console = choose(job), Console()
    console.print(table([rank_row(each, found[0]) for each in found]))
    best = f"{counted(job.processes, 'rank')} and {job.batch:,} examples an update are best employed"
    for line in wrapped(f"{best} as {describe_choice(choice)}", COLUMNS):
        say(console, line)
    if options.out is not None:
        _write(Path(options.out), options, job, found, choice)
        say(console, f"results in {options.out}:")
        say(console, f"  {SHARES}, {'parts.png, timeline.png, ' * wanted()}trace.json")
        write_page(Path(options.out), partial(say, console))
    return 0


def _job(options: SplitArguments, ranks: int) -> Job:
    """What is to be shared out to so many ranks."""
    if options.batch_size < 1:
        raise UsageError(f"a step has at least one example, not {options.batch_size}: use {flag('batch_size')} 100.")
    if options.microbatches < 1:
        raise UsageError(f"a minibatch has at least one part, not {options.microbatches}: leave --microbatches out.")
    check_recomputing(options.cut, options.microbatches, recompute=options.recompute)
    memory = math.inf if options.memory is None else parse_memory(options.memory)
    cluster, (network, width) = load_cluster(options.cluster), outline(ModelOptions(options.model), options.dtype)
    cores, per_node = cluster.nodes.cores, options.tasks_per_node
    if ranks > (room := cluster.nodes.count * cores):
        raise UsageError(f"{ranks} ranks are more than the {room} cores of {cluster.name}: use --ranks {room} or less.")
    if per_node is None:
        per_node = -(-ranks // cluster.nodes.count)
    elif per_node > cores:
        raise UsageError(
            f"{per_node} ranks on a node are more than its {cores} cores: use {flag('tasks_per_node')} {cores} or less."
        )
    return Job(network, width, options.batch_size, ranks, cluster, per_node, options.dtype, memory)


def _check_cut(options: SplitArguments, job: Job, ranks: int) -> None:
    """Refuse what cannot be cut before anything is simulated, in this command's words."""
    try:
        plan(job.network, (job.width,), ranks, options.cut)
    except UsageError as error:
        raise UsageError(error.marked.replace(flag("split"), flag("ranks"))) from error


def _step(options: SplitArguments, job: Job, ranks: int) -> StepTime:
    """Of one replica alone, on so many ranks."""
    sharing = Sharing(ranks, options.cut, options.microbatches, options.recompute)
    found = step_time(job.network, job.width, job.batch, sharing, job.cluster, job.per_node, job.precision)
    logger.info(f"{counted(ranks, 'rank')}: {seconds_text(found.seconds)} a step")
    return found


def _write(folder: Path, options: SplitArguments, job: Job, found: Sequence[StepTime], choice: Choice) -> None:
    """The figures; and the pictures of the best way, or of the most ranks where that leaves the network whole."""
    make_folder(folder)
    way, shown = choice.best.way, found[-1]
    if way.sharing.ranks > 1:
        examples = job.examples(way.replicas)
        shown = step_time(job.network, job.width, examples, way.sharing, job.cluster, job.per_node, job.precision)
    content = {
        "model": options.model,
        "batch": job.batch,
        "processes": job.processes,
        "best": way_row(choice.best),
        "why": describe_choice(choice),
        "ways": [way_row(cost) for cost in choice.costs],
        "ranks": [rank_row(each, found[0]) for each in found],
        "drawn": str(Way(1, shown.sharing)),
    }
    write_json(folder / SHARES, content)
    write_text(folder / "cluster.toml", to_toml(job.cluster))
    ranks, ledger, name = shown.sharing.ranks, shown.ledger, job.cluster.name
    placement = Placement(job.cluster.nodes, ranks, job.per_node)
    write_trace(folder / "trace.json", ledger.spans, ranks, placement.node, name, ledger.cut)
    if wanted():
        title = f"{options.model}: {Way(1, shown.sharing)}"
        cut = plan(job.network, (job.width,), ranks, shown.sharing.cut)
        draw_parts(cut, title, folder / "parts")
        draw_timeline(ledger.spans, ranks, f"{title}, three steps on {name}", folder / "timeline", ledger.cut)
