"""The needs of a job across sites beside its steps: the coordinator's time, disk space, and the time to rejoin."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from anabranch.planning.figures import PlanRow
from anabranch.planning.topology import Topology
from anabranch.planning.workers import Share
from anabranch.sites import choose_beat_seconds
from anabranch.strategies import Strategy
from anabranch.strategies.sync.choice import predict_serving
from anabranch.training.checkpoint.format import CHECKPOINTS_KEPT
from anabranch.utils.formatting import format_bytes, format_count, format_long_duration

MILESTONES = 5
"""The checkpoints that a planned command keeps for good."""

_MAX_SITE_PROCESSES = 1024
_MAX_BEAT_SECONDS = 20.0  # A lost site would go unnoticed for too long.
_OPTIMIZER_STATES = 2
_LONG_REJOIN_SECONDS = 1800
_LARGE_DISK = 1e12


def find_overload(shares: Sequence[Share]) -> str | None:
    """Return why one coordinator cannot serve the sites `shares`, or None if it can."""
    sizes = [share.topology.size for share in shares]
    if max(sizes) > _MAX_SITE_PROCESSES:
        return f"a site's connections allow {_MAX_SITE_PROCESSES:,} processes, and it has {max(sizes):,}"
    if choose_beat_seconds(sizes) > _MAX_BEAT_SECONDS:
        return f"one coordinator cannot follow the heartbeats of {sum(sizes):,} processes"
    return None


def add_operations(
    row: PlanRow, strategy: Strategy, share: Share, buffers: float, sites: Topology | None, *, is_exact: bool = False
) -> PlanRow:
    """Return `row` with the size of the checkpoint of a worker like `share`, and the time to rejoin any `sites`."""
    value_bytes = max(4, share.step.layout.value_bytes)
    trained = share.profile.trainable_parameters * value_bytes
    stored = share.profile.parameters * value_bytes + _OPTIMIZER_STATES * trained + buffers
    copies = 1 + (_OPTIMIZER_STATES if is_exact else bool(getattr(strategy, "outer_momentum", 0)))
    seconds = copies * trained / sites.share_link().bandwidth if sites else None
    return replace(row, checkpoint_bytes=stored, rejoin_seconds=seconds)


def describe_operations(row: PlanRow, sites: Sequence[Share]) -> Iterator[tuple[str, bool]]:
    """Yield each note on running `row` with any separately started `sites`, and whether it is a warning."""
    if row.checkpoint_bytes:
        disk = (CHECKPOINTS_KEPT + 1 + MILESTONES) * row.checkpoint_bytes
        sizes = f"{format_bytes(disk)} of disk, for checkpoints of {format_bytes(row.checkpoint_bytes)}"
        yield f"Each {'site' if sites else 'worker'} needs up to {sizes}.", disk > _LARGE_DISK
    if row.commands:
        yield "An evaluation uses the layout and the microbatch of training, so it needs no more memory.", False
    if row.rejoin_seconds:
        time = format_long_duration(row.rejoin_seconds)
        yield f"A site that was lost needs at least {time} to rejoin.", row.rejoin_seconds > _LONG_REJOIN_SECONDS
    if sizes_of_sites := [share.topology.size for share in sites]:
        processes = sum(sizes_of_sites)
        text = (
            f"The coordinator gets heartbeats from {processes:,} processes at {format_count(len(sites), 'site')} every "
            f"{choose_beat_seconds(sizes_of_sites):.2g} s, and works for {predict_serving(len(sites), processes):.2g} "
            "s in each round, which the times include."
        )
        yield text, False
