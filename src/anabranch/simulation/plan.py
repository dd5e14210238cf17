"""What is simulated on each number of workers: the stage that a run asks for."""

from collections.abc import Callable
from functools import partial

import torch

from anabranch.data.augmentation.rows import picture_shape
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.simulation.cluster import Cluster, augmentation_seconds
from anabranch.simulation.loads import loads
from anabranch.simulation.stage import Stage
from anabranch.training.build import outlined
from anabranch.training.run import ResolvedRun
from anabranch.utils.formatting import counted


def make_stage(run: ResolvedRun, cluster: Cluster, per_node: int | None) -> Stage:
    """The stage for `run`.

    Raises:
        UsageError: the cluster has no room for the workers, no speed for their work, or no memory that they share.
    """
    model = outlined(run.parts.build, run.config.model, run.dataset, run.seed, run.numerics)
    network = None
    if isinstance(model, DBN) and run.finetuning is not None:
        with torch.device("meta"):
            network = run.classifier(model)
    work = loads(run, model, network)
    stage = Stage(
        cluster,
        run.workers,
        per_node,
        work,
        run.numerics.precision,
        run.servers,
        run.seed,
        run.span,
        run.data_servers,
        _augmenting(run, cluster),
        0.0 if run.hosting else run.config.run.checkpoint_seconds,
    )
    if run.one_node and (used := stage.placement.nodes_used) > 1:
        raise UsageError(
            f"the workers of {flag('strategy')} {run.one_node} share one memory, but lie on {used} nodes of "
            f"{cluster.name}: take fewer, or more on a node ({flag('tasks_per_node')}), or another strategy."
        )
    for name in work:
        stage.seconds(name)(1, True)
    _ = stage.world()  # refuses what a network cannot be, before hours of the first counts
    return stage


def unpriced(run: ResolvedRun, cluster: Cluster) -> str | None:
    """What to say where augmentation, or what data servers do, takes no virtual time; None where all has its price."""
    if run.config.data.augment is None:
        said = "reading takes no virtual time: without augmentation data servers gain nothing"
        return said if run.data_servers else None
    if cluster.augmentation is not None:
        return None
    gain = ", and data servers gain nothing" if run.data_servers else ""
    return f"{cluster.name} has no price for augmentation: it takes no virtual time{gain}"


def undisturbing(stage: Stage) -> str | None:
    """What to say where the cluster has a straggler or a failure for ranks that are not there; None without one."""
    cluster, place = stage.cluster, stage.placement
    idle = [
        f"its law '{law.law}'"
        for law in cluster.stragglers
        if not any(law.concerns(rank, place.node(rank)) for rank in range(stage.ranks))
    ]
    idle += [
        f"its failure '{failure.kind}' of rank {failure.rank}"
        for failure in cluster.failures
        if failure.rank is not None and failure.rank >= stage.ranks
    ]
    where = f"{counted(stage.ranks, 'rank')} on {counted(place.nodes_used, 'node')}"
    return f"{cluster.name}: no run meets {' or '.join(dict.fromkeys(idle))}, with at most {where}" if idle else None


def _augmenting(run: ResolvedRun, cluster: Cluster) -> Callable[[int], float] | None:
    """Seconds of a core for changing so many pictures of `run`; None where none is changed, or it has no price."""
    ranges = run.config.data.augmentation
    if ranges is None or cluster.augmentation is None:
        return None
    _, height, width = picture_shape(run.dataset, ranges)
    return partial(augmentation_seconds, cluster.augmentation, height * width, elastic=ranges.elastic > 0)
