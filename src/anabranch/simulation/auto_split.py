"""Resolution of `--model-parallel auto` into a concrete parallelism plan, for `anabranch train` and `simulate`."""

import argparse
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from anabranch.errors import UsageError, flag
from anabranch.simulation.cluster import Cluster, load_cluster
from anabranch.simulation.planner import as_options, choice, decided, describe_choice
from anabranch.training.config.schema import Config
from anabranch.utils.cores import CGROUPS, cores, read_memory_limit
from anabranch.utils.formatting import COLUMNS, counted, wrapped
from anabranch.utils.launch_info import started_ranks, torch_ranks
from anabranch.utils.status import logger

EXAMPLE = "laptop"


def is_open(config: Config) -> bool:
    """Return whether `--model-parallel` is "auto", so that a parallelism plan still has to be chosen."""
    return config.parallel.split == "auto"


def shared_out(config: Config, cluster: str | None) -> Config:
    """Choose and log the parallelism plan for `anabranch train`, and return `config` with the plan applied.

    The plan uses `--workers` processes, or all processes that a launcher started if `--workers` is 1.

    Args:
        config: Configuration of the run.
        cluster: Name or path of the cluster whose cost model is used. None uses the built-in "laptop" with this
            machine's number of cores.
    """
    started = torch_ranks() or started_ranks()
    processes = started if config.parallel.workers == 1 and started else config.parallel.workers
    description = load_cluster(cluster) if cluster else this_machine(cores())
    chosen = choice(config, processes, description, None, machine_memory())
    source = description.name if cluster else f"{EXAMPLE} (change with --cluster)"
    logger.info(f"Planning for {counted(processes, 'rank')} with the cost model of {source}")
    for line in wrapped(describe_choice(chosen), COLUMNS):
        logger.info(line)
    return decided(config, chosen)


def for_ranks(arguments: Sequence[str], config: Config) -> list[str]:
    """Return the command-line arguments for launched ranks, with the chosen plan added and `--cluster` removed."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--cluster")
    _, rest = parser.parse_known_args(list(arguments))
    return [*rest, *as_options(config)]


def simulated(
    config: Config, counts: Sequence[int], cluster: Cluster, per_node: int | None
) -> tuple[Config, list[int]]:
    """Choose and log the parallelism plan for `anabranch simulate`. Return the new config and its worker count.

    Args:
        config: Configuration of the sweep.
        counts: Requested process counts, of which there must be exactly one.
        cluster: The simulated cluster.
        per_node: Number of processes on each node.
    """
    if len(counts) != 1:
        raise UsageError(
            f"{flag('split')} auto needs a single process count, but {flag('workers')} lists {len(counts)}. Pass one, "
            f"as in {flag('workers')} 8."
        )
    requested = config.changed(workers=counts[0])
    chosen = choice(requested, counts[0], cluster, per_node, None)
    for line in wrapped(describe_choice(chosen), COLUMNS):
        logger.info(line)
    resolved = decided(requested, chosen)
    return resolved, [resolved.parallel.workers]


def this_machine(core_count: int) -> Cluster:
    """Return the built-in "laptop" cluster with its number of cores set to `core_count`."""
    example = load_cluster(EXAMPLE)
    known = [
        point for point in zip(example.nodes.processes, example.nodes.slowdown, strict=True) if point[0] <= core_count
    ]
    processes, slowdowns = zip(*known, strict=True)
    return replace(example, nodes=replace(example.nodes, cores=core_count, processes=processes, slowdown=slowdowns))


def machine_memory(groups: Path = CGROUPS) -> int:
    """Return the bytes of memory that this process may use: the machine's, or the limit of its container or job.

    Args:
        groups: Mount point of the cgroup file system.
    """
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(physical, read_memory_limit(groups) or physical)
