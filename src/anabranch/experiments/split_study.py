"""The study behind `anabranch split`: step times of a network that is partitioned over several numbers of ranks."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import tyro
from rich.box import SIMPLE_HEAD
from rich.table import Table

from anabranch.comm.costs import KINDS
from anabranch.errors import UsageError, flag
from anabranch.experiments.report.sharing import SHARES
from anabranch.experiments.report.wanted import wanted
from anabranch.models.parallel.plan import plan
from anabranch.objectives import Precision
from anabranch.simulation.cluster import Placement, load_cluster, to_toml
from anabranch.simulation.pictures import draw_parts, draw_timeline
from anabranch.simulation.planner import Choice, Cost, Job, Way, describe_choice
from anabranch.simulation.replica import Sharing, StepTime, outline, parse_memory, step_time
from anabranch.simulation.trace import write_trace
from anabranch.training.config.checks import check_recomputing
from anabranch.training.config.parallel import CutArgument
from anabranch.training.config.schema import ModelOptions
from anabranch.utils.files import make_folder, write_json, write_text
from anabranch.utils.formatting import counted, digits, seconds_text
from anabranch.utils.status import logger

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


@dataclass(frozen=True)
class SplitArguments:
    """All options of `anabranch split`."""

    model: str
    """With all sizes: mlp:784-500-10 (a dbn's classifier, too), cnn:28x28-conv32@5-max2-512-10, lenet5:28x28-10."""
    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Where: as in `anabranch simulate`."""
    ranks: Annotated[str, tyro.conf.arg(metavar="LIST")] = "1,2,4,8"
    """Numbers of ranks that share the network."""
    cut: CutArgument = "units"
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


def make_job(options: SplitArguments, ranks: int) -> Job:
    """Validate the options, and describe the work that `ranks` ranks are to share."""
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


def check_cut(options: SplitArguments, job: Job, ranks: int) -> None:
    """Reject a network that cannot be partitioned, before anything is simulated."""
    try:
        plan(job.network, (job.width,), ranks, options.cut)
    except UsageError as error:
        raise UsageError(error.marked.replace(flag("split"), flag("ranks"))) from error


def time_step(options: SplitArguments, job: Job, ranks: int) -> StepTime:
    """Simulate a step of one replica on `ranks` ranks."""
    sharing = Sharing(ranks, options.cut, options.microbatches, options.recompute)
    found = step_time(job.network, job.width, job.batch, sharing, job.cluster, job.per_node, job.precision)
    logger.info(f"{counted(ranks, 'rank')}: {seconds_text(found.seconds)} a step")
    return found


def write_results(folder: Path, options: SplitArguments, job: Job, found: Sequence[StepTime], choice: Choice) -> None:
    """Write the results, and draw the best plan, or the one with the most ranks if the best does not split."""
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
