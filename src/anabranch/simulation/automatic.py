"""A run whose `--split` is auto: the same run with numbers in place of that word."""

import json
from typing import Any

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.errors import UsageError, flag
from anabranch.simulation.cluster import Cluster, Placement
from anabranch.simulation.planner import Choice, Job, choose
from anabranch.simulation.replica import copies, outline
from anabranch.training.config.checks import check_ranges
from anabranch.training.config.schema import Config, ParallelOptions

_STRATEGY = "allreduce"  # whose exchange is priced


def choice(config: Config, processes: int, cluster: Cluster, per_node: int | None, memory: float | None) -> Choice:
    """The cheapest way for so many processes, each of which would have a minibatch of `--batch-size` examples alone.

    Args:
        config: of the run.
        processes: how many.
        cluster: whose prices count.
        per_node: processes on each node; None: as many as it has cores.
        memory: bytes of a node; None: enough.

    Raises:
        UsageError: what the run does has no price, its network no sizes, or nothing fits.
    """
    _check(config)
    options = config.training
    precision = "float32" if options.dtype == "auto" else options.dtype
    try:
        network, width = outline(config.model, precision)
    except UsageError as error:
        raise UsageError(f"{error.marked.rstrip('.')}; or give {flag('split')} a number.") from error
    shared = {} if memory is None else {"memory": memory / Placement(cluster.nodes, processes, per_node).most}
    kept = copies(options.optimizer, options.momentum)
    batch = processes * (options.batch_size or 0)
    return choose(Job(network, width, batch, processes, cluster, per_node, precision, copies=kept, **shared))


def decided(config: Config, found: Choice) -> Config:
    """`config` in the way that was found; an update has as many examples as before."""
    way = found.best.way
    sharing, batch = way.sharing, (config.training.batch_size or 0) * way.sharing.ranks
    return config.changed(
        workers=way.replicas, split=sharing.ranks, cut=sharing.cut, microbatches=sharing.microbatches, batch_size=batch
    )


def decisions(config: Config) -> dict[str, Any]:
    """What `decided` has set."""
    return {name: config[name] for name in ("workers", "split", "cut", "microbatches", "batch_size")}


def agreed(config: Config, comm: Communicator) -> Config:
    """`config` with what the first rank has decided, whose machine may have more memory. Collective."""
    return config.changed(**json.loads(share_text(comm, json.dumps(decisions(config)))))


def as_options(config: Config) -> list[str]:
    """What was decided, for a command line."""
    found = {f"--{name.replace('_', '-')}": value for name, value in decisions(config).items() if value is not None}
    return [str(word) for pair in found.items() for word in pair]


def _check(config: Config) -> None:
    """Refuse what the price would not be that of."""
    p, t, usual, auto = config.parallel, config.training, ParallelOptions(), f"{flag('split')} auto"
    number = f"or give {flag('split')} a number"
    check_ranges(config)
    if p.strategy != _STRATEGY:
        raise UsageError(
            f"{auto} counts with gradients that are averaged at every step, and {flag('strategy')} is {p.strategy}: "
            f"use {flag('strategy')} {_STRATEGY}, {number}."
        )
    if options := [flag(name) for name in p.of_strategy()]:
        raise UsageError(f"{auto} has no price for {', '.join(options)}: leave it out, {number}.")
    if (p.cut, p.microbatches) != (usual.cut, usual.microbatches):
        raise UsageError(f"{auto} decides {flag('cut')} and {flag('microbatches')}, too: leave them out, {number}.")
    if p.recompute:
        raise UsageError(
            f"{auto} does not count the memory that {flag('recompute')} spares, but its time: leave it out, {number}."
        )
    if t.device != "cpu":
        raise UsageError(f"{auto} has the prices of processor cores, and {flag('device')} is {t.device}: {number[3:]}.")
    if t.batch_size is None or t.batch_size < 1:
        raise UsageError(
            f"{auto} keeps the examples of an update as many as they are, and must know them: give "
            f"{flag('batch_size')}, those of one process, such as 100."
        )
