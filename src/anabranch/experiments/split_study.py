"""The study behind `anabranch split`: step times of a network that is partitioned over several numbers of ranks."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import tyro

from anabranch.api.report.output import are_reports_enabled
from anabranch.comm.costs import KINDS
from anabranch.errors import UsageError, flag
from anabranch.experiments.report.model_parallel import PLANS_FILE
from anabranch.models.parallel.plan import Parallelism, build_split_plan
from anabranch.objectives import Precision
from anabranch.simulation.cluster import Placement, load_cluster, to_toml
from anabranch.simulation.plots import draw_partition, draw_timeline
from anabranch.simulation.replica import ReplicaLayout, StepTime, build_meta_network, parse_memory, simulate_step_time
from anabranch.simulation.split_search import ParallelPlan, PlanChoice, PlanCost, PlanningProblem, describe_choice
from anabranch.simulation.trace import write_trace
from anabranch.training.config.checks import check_recomputing
from anabranch.training.config.schema import ModelOptions
from anabranch.utils.files import make_folder, write_json, write_text
from anabranch.utils.formatting import format_count, format_duration, format_three_digits
from anabranch.utils.status import logger
from anabranch.utils.tables import format_table

Row = dict[str, Any]
HEADINGS = ("ranks", "step time", "speed-up", "weights per rank", "MB sent per step", "compute", "wait", "comm.")


def make_rank_row(timing: StepTime, baseline: StepTime) -> Row:
    """Convert the simulated step time for one number of ranks to a table row, with its speed-up over `baseline`."""
    return {
        "ranks": timing.layout.ranks,
        "parallelism": timing.layout.parallelism,
        "microbatches": timing.layout.microbatches,
        "recompute": timing.layout.recompute,
        "seconds": timing.seconds,
        "speed_up": baseline.seconds / timing.seconds,
        "parameters": timing.parameters,
        "sent": timing.sent,
        **timing.spent,
    }


def make_plan_row(cost: PlanCost) -> Row:
    """Return the result row for one parallel plan, a combination of data and model parallelism."""
    sharing = cost.plan.layout
    return {
        "way": str(cost.plan),
        "replicas": cost.plan.replicas,
        "ranks": sharing.ranks,
        "parallelism": sharing.parallelism,
        "microbatches": sharing.microbatches,
        "seconds": cost.seconds,
        "step": cost.step,
        "exchange": cost.exchange,
        "parameters": cost.parameters,
    }


def format_step_time_table(rows: Sequence[Row]) -> list[str]:
    """Return the lines of the table of step times, with one row per rank count."""
    cells = [
        (
            str(row["ranks"]),
            format_duration(row["seconds"]),
            format_three_digits(row["speed_up"]),
            format_parameter_count(row["parameters"]),
            format_three_digits(row["sent"] / 1e6),
            *(f"{100 * row[kind]:.0f}%" for kind in KINDS),
        )
        for row in rows
    ]
    return format_table(HEADINGS, cells, left=())


def format_parameter_count(count: int) -> str:
    """Format a parameter count, such as '70.4 M' or '12,500'."""
    return f"{format_three_digits(count / 1e6)} M" if count >= 1e6 else f"{count:,}"


@dataclass(frozen=True)
class SplitArguments:
    """All options of `anabranch split`."""

    model: str
    """Model with all layer sizes, such as mlp:784-500-10 (also for the classifier of a DBN),
    cnn:28x28-conv32@5-max2-512-10 or lenet5:28x28-10."""
    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Simulated cluster: a built-in name or a TOML file."""
    ranks: Annotated[str, tyro.conf.arg(metavar="LIST")] = "1,2,4,8"
    """Comma-separated numbers of ranks over which the model is partitioned."""
    parallelism: Parallelism = "tensor"
    """Kind of model parallelism. See `anabranch train --help model-parallel`."""
    microbatches: int = 1
    """Number of microbatches into which each minibatch is divided."""
    recompute: bool = False
    """Recompute activations in the backward pass to save memory."""
    batch_size: int = 100
    """Number of examples per step, summed over all ranks."""
    tasks_per_node: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of ranks per node. Default: as few as the cluster allows."""
    dtype: Precision = "float32"
    """Floating-point precision."""
    memory: Annotated[str | None, tyro.conf.arg(metavar="SIZE")] = None
    """Memory per process, such as 8GB. Plans that need more are not recommended."""
    out: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """Output directory for the results, partition and timeline plots, and HTML report."""


def make_job(options: SplitArguments, ranks: int) -> PlanningProblem:
    """Validate the options of `anabranch split`, and return the parallelism planner's input for `ranks` ranks."""
    if options.batch_size < 1:
        raise UsageError(f"{flag('batch_size')} must be at least 1, got {options.batch_size}.")
    if options.microbatches < 1:
        raise UsageError(f"--microbatches must be at least 1, got {options.microbatches}.")
    check_recomputing(options.parallelism, options.microbatches, recompute=options.recompute)
    memory = math.inf if options.memory is None else parse_memory(options.memory)
    cluster, (network, width) = (
        load_cluster(options.cluster),
        build_meta_network(ModelOptions(options.model), options.dtype),
    )
    cores, per_node = cluster.nodes.cores, options.tasks_per_node
    if ranks > (total_cores := cluster.nodes.count * cores):
        raise UsageError(
            f"Cannot place {ranks} ranks on the {total_cores} cores of {cluster.name}. "
            f"Use --ranks {total_cores} or less."
        )
    if per_node is None:
        per_node = -(-ranks // cluster.nodes.count)
    elif per_node > cores:
        raise UsageError(
            f"Cannot place {per_node} ranks on a node with {cores} cores. Use {flag('tasks_per_node')} {cores} or less."
        )
    return PlanningProblem(network, width, options.batch_size, ranks, cluster, per_node, options.dtype, memory)


def check_partitionable(options: SplitArguments, job: PlanningProblem, ranks: int) -> None:
    """Reject a network that cannot be partitioned, before anything is simulated."""
    try:
        build_split_plan(job.network, (job.width,), ranks, options.parallelism)
    except UsageError as error:
        raise UsageError(error.marked.replace(flag("model_parallel"), flag("ranks"))) from error


def time_step(options: SplitArguments, job: PlanningProblem, ranks: int) -> StepTime:
    """Simulate the time of one training step of a model that is partitioned over `ranks` ranks."""
    sharing = ReplicaLayout(ranks, options.parallelism, options.microbatches, options.recompute)
    timing = simulate_step_time(job.network, job.width, job.batch, sharing, job.cluster, job.per_node, job.precision)
    logger.info(f"{format_count(ranks, 'rank')}: {format_duration(timing.seconds)} per step")
    return timing


def write_results(
    folder: Path, options: SplitArguments, job: PlanningProblem, timings: Sequence[StepTime], choice: PlanChoice
) -> None:
    """Write the results to `folder` and plot the best parallel plan.

    If the best plan uses no model parallelism, the largest rank count is plotted instead.
    """
    make_folder(folder)
    best_plan, plotted = choice.best.plan, timings[-1]
    if best_plan.layout.ranks > 1:
        examples = job.get_replica_batch_size(best_plan.replicas)
        plotted = simulate_step_time(
            job.network, job.width, examples, best_plan.layout, job.cluster, job.per_node, job.precision
        )
    content = {
        "model": options.model,
        "batch": job.batch,
        "processes": job.processes,
        "best": make_plan_row(choice.best),
        "why": describe_choice(choice),
        "ways": [make_plan_row(cost) for cost in choice.costs],
        "ranks": [make_rank_row(timing, timings[0]) for timing in timings],
        "drawn": str(ParallelPlan(1, plotted.layout)),
    }
    write_json(folder / PLANS_FILE, content)
    write_text(folder / "cluster.toml", to_toml(job.cluster))
    ranks, ledger, name = plotted.layout.ranks, plotted.ledger, job.cluster.name
    placement = Placement(job.cluster.nodes, ranks, job.per_node)
    write_trace(folder / "trace.json", ledger.spans, ranks, placement.node, name, ledger.cut)
    if are_reports_enabled():
        title = f"{options.model}: {ParallelPlan(1, plotted.layout)}"
        partition = build_split_plan(job.network, (job.width,), ranks, plotted.layout.parallelism)
        draw_partition(partition, title, folder / "parts")
        draw_timeline(ledger.spans, ranks, f"{title}, three steps on {name}", folder / "timeline", ledger.cut)
