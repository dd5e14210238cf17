"""Resolution of `--model-parallel auto` into a concrete parallelism plan, for `anabranch train` and `simulate`."""

import argparse
from collections.abc import Sequence
from dataclasses import replace

from anabranch.errors import UsageError, flag
from anabranch.simulation.cluster import Cluster, load_cluster
from anabranch.simulation.split_search import apply_plan, choose_plan_for_config, describe_choice, format_plan_arguments
from anabranch.training.config.schema import Config
from anabranch.utils.cores import count_usable_cores, get_machine_memory
from anabranch.utils.formatting import format_count
from anabranch.utils.launch_info import count_mpi_ranks, count_torchrun_ranks
from anabranch.utils.status import log_wrapped, logger

DEFAULT_CLUSTER_NAME = "laptop"


def is_auto_parallel(config: Config) -> bool:
    """Return whether `--model-parallel` is "auto", so that a parallelism plan still has to be chosen."""
    return config.parallel.model_parallel == "auto"


def resolve_auto_for_training(config: Config, cluster: str | None) -> Config:
    """Choose and log the parallelism plan for `anabranch train`, and return `config` with the plan applied.

    The plan uses `--workers` processes, or all processes that a launcher started if `--workers` is 1.

    Args:
        config: Configuration of the run.
        cluster: Name or path of the cluster whose cost model is used. None uses the built-in "laptop" with this
            machine's number of cores.
    """
    started = count_torchrun_ranks() or count_mpi_ranks()
    processes = started if config.parallel.workers == 1 and started else config.parallel.workers
    description = load_cluster(cluster) if cluster else make_local_cluster(count_usable_cores())
    chosen = choose_plan_for_config(config, processes, description, None, get_machine_memory())
    source = description.name if cluster else f"{DEFAULT_CLUSTER_NAME} (change with --cluster)"
    logger.info(f"Planning for {format_count(processes, 'rank')} with the cost model of {source}")
    log_wrapped(describe_choice(chosen))
    return apply_plan(config, chosen)


def make_planned_arguments(arguments: Sequence[str], config: Config) -> list[str]:
    """Return the command-line arguments with which to launch ranks that use the chosen parallelism plan.

    The plan's options are appended to `arguments`, and `--cluster` is removed.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--cluster")
    _, rest = parser.parse_known_args(list(arguments))
    return [*rest, *format_plan_arguments(config)]


def resolve_auto_for_simulation(
    config: Config, counts: Sequence[int], cluster: Cluster, per_node: int | None
) -> tuple[Config, list[int]]:
    """Choose and log the parallelism plan for `anabranch simulate`, and return the updated config and worker count.

    Args:
        config: Configuration of the sweep.
        counts: Requested process counts, of which there must be exactly one.
        cluster: The simulated cluster.
        per_node: Number of processes on each node.
    """
    if len(counts) != 1:
        raise UsageError(
            f"{flag('model_parallel')} auto needs a single process count, but {flag('workers')} lists {len(counts)}. "
            f"Pass only one count, as in {flag('workers')} 8."
        )
    requested = config.with_options(workers=counts[0])
    chosen = choose_plan_for_config(requested, counts[0], cluster, per_node, None)
    log_wrapped(describe_choice(chosen))
    resolved = apply_plan(requested, chosen)
    return resolved, [resolved.parallel.workers]


def make_local_cluster(core_count: int) -> Cluster:
    """Return the description of a local machine with `core_count` cores, based on the built-in "laptop" cluster."""
    example = load_cluster(DEFAULT_CLUSTER_NAME)
    known = [
        point for point in zip(example.nodes.processes, example.nodes.slowdown, strict=True) if point[0] <= core_count
    ]
    processes, slowdowns = zip(*known, strict=True)
    return replace(example, nodes=replace(example.nodes, cores=core_count, processes=processes, slowdown=slowdowns))
