"""What `--split auto` comes to in `anabranch train` and `simulate`: decided, and said, before ranks are counted."""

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
    """Whether `--split` is auto."""
    return config.parallel.split == "auto"


def shared_out(config: Config, cluster: str | None) -> Config:
    """`config` for `anabranch train`: for the processes that were started, or as many as `--workers` says.

    Args:
        config: of the run.
        cluster: whose prices count; None: those of an example, with this machine's cores.
    """
    started = torch_ranks() or started_ranks()
    processes = started if config.parallel.workers == 1 and started else config.parallel.workers
    where = load_cluster(cluster) if cluster else this_machine(cores())
    found = choice(config, processes, where, None, machine_memory())
    prices = where.name if cluster else f"the example {EXAMPLE} (--cluster names another)"
    logger.info(f"{counted(processes, 'rank')} to employ, by the prices of {prices}")
    for line in wrapped(describe_choice(found), COLUMNS):
        logger.info(line)
    return decided(config, found)


def for_ranks(arguments: Sequence[str], config: Config) -> list[str]:
    """`arguments` for the ranks of a run that was undecided: they hear what was decided, and ask no cluster."""
    first = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    first.add_argument("--cluster")
    _, rest = first.parse_known_args(list(arguments))
    return [*rest, *as_options(config)]


def simulated(
    config: Config, counts: Sequence[int], cluster: Cluster, per_node: int | None
) -> tuple[Config, list[int]]:
    """`config` for `anabranch simulate`, and the number of its workers.

    Args:
        config: of all runs.
        counts: of processes.
        cluster: on which.
        per_node: processes on each node.
    """
    if len(counts) != 1:
        raise UsageError(
            f"{flag('split')} auto is for one number of processes, and these are {len(counts)}: give one, as in "
            f"{flag('workers')} 8."
        )
    asked = config.changed(workers=counts[0])
    found = choice(asked, counts[0], cluster, per_node, None)
    for line in wrapped(describe_choice(found), COLUMNS):
        logger.info(line)
    done = decided(asked, found)
    return done, [done.parallel.workers]


def this_machine(own: int) -> Cluster:
    """The example cluster with so many cores."""
    example = load_cluster(EXAMPLE)
    known = [each for each in zip(example.nodes.processes, example.nodes.slowdown, strict=True) if each[0] <= own]
    processes, slower = zip(*known, strict=True)
    return replace(example, nodes=replace(example.nodes, cores=own, processes=processes, slowdown=slower))


def machine_memory(groups: Path = CGROUPS) -> int:
    """Return the bytes of memory that this process may use: the machine's, or the limit of its container or job.

    Args:
        groups: where control groups are mounted.
    """
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(physical, read_memory_limit(groups) or physical)
