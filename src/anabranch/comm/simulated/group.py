"""The state shared by the ranks of a simulated communicator, and the simulation of their collective operations."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import torch

from anabranch.comm.costs import CollectiveCost, Ledger, Links
from anabranch.comm.layout import Shape, get_shape
from anabranch.comm.reduce import HALF
from anabranch.comm.simulated.scheduler import RankCoroutine, Scheduler, format_ranks
from anabranch.errors import CommunicationError, PeerLost


class Group:
    """The state that all ranks of one simulated communicator share. `members` are their global ranks, in order."""

    def __init__(self, scheduler: Scheduler, links: Links, ledger: Ledger, members: Sequence[int]) -> None:
        self.scheduler = scheduler
        self.links = links
        self.ledger = ledger
        self.members = tuple(members)
        self.size = len(self.members)
        self.ranks = {world_rank: rank for rank, world_rank in enumerate(self.members)}
        self.revoked = False
        self.collectives: dict[tuple[str, int], Collective] = {}
        self._failed: frozenset[int] = frozenset()
        self._num_failures_seen = 0

    @cached_property
    def shape(self) -> Shape:
        """The layout of the ranks on nodes."""
        nodes = group_by_node(self.members, self.links.same_node)
        node_of = {rank: node for node, ranks in enumerate(nodes) for rank in ranks}
        return get_shape([node_of[rank] for rank in range(self.size)])

    def get_coroutine(self, rank: int) -> RankCoroutine:
        """Return the coroutine that simulates rank `rank` of this group."""
        return self.scheduler.coroutines[self.members[rank]]

    def record_sent(self, world_rank: int, size: float) -> None:
        """Add `size` bytes to the total that the global rank `world_rank` has sent."""
        self.ledger.sent(world_rank, size)

    def failed_ranks(self) -> frozenset[int]:
        """Return the group's ranks whose failure has been detected."""
        if self._num_failures_seen != self.scheduler.dead:
            self._num_failures_seen = self.scheduler.dead
            self._failed = frozenset(rank for rank in range(self.size) if self.get_coroutine(rank).dead)
        return self._failed


class PeerWait(ABC):
    """An operation that blocks a simulated rank until other ranks of its group act."""

    def __init__(self, group: Group) -> None:
        self.group = group

    @abstractmethod
    def describe(self) -> str:
        """Describe the operation for deadlock messages, such as `recv from rank 0 (tag 0)`."""

    @abstractmethod
    def needs(self, rank: int) -> bool:
        """Return whether this operation is still waiting for `rank`, and must be aborted if that rank fails."""


class Call(NamedTuple):
    """The description of a collective call, used to check that all ranks call the same collective."""

    name: str
    detail: str = ""
    shape: tuple[int, ...] = ()
    dtype: torch.dtype | None = None

    def describe(self) -> str:
        """Describe the call for error messages, such as `allreduce (sum) of float32 [4]`."""
        detail = f" ({self.detail})" if self.detail else ""
        tensor = f" of {str(self.dtype).removeprefix('torch.')} {list(self.shape)}" if self.dtype else ""
        return f"{self.name}{detail}{tensor}"


class Collective(PeerWait):
    """A simulated collective in progress, which holds the ranks' inputs and, once all have joined, the result."""

    def __init__(self, group: Group, call: Call, number: int) -> None:
        super().__init__(group)
        self.call = call
        self.number = number
        self.payloads: dict[int, Any] = {}
        self.latest = (0.0, 0)
        self.size = 0
        self.result: Any = None
        self.cost = CollectiveCost(0.0)
        self.finished = False

    def describe(self) -> str:
        """Describe the collective with its sequence number, such as `allreduce #3 (1 of 2 arrived)`."""
        return f"{self.call.name} #{self.number} ({len(self.payloads)} of {self.group.size} arrived)"

    def needs(self, rank: int) -> bool:  # noqa: ARG002
        """Return True until this collective has finished, because it depends on every rank."""
        return not self.finished


class SurvivorCollective(Collective):
    """A collective operation among the surviving ranks of a group."""

    def needs(self, rank: int) -> bool:  # noqa: ARG002
        """Return False, because a collective among the surviving ranks continues when `rank` fails."""
        return False

    def have_all_arrived(self) -> bool:
        """Return whether every surviving rank has joined the collective."""
        return len(self.payloads) >= self.group.size - len(self.group.failed_ranks() - self.payloads.keys())


def run_collective[P, R](
    group: Group, rank: int, call: Call, number: int, payload: P, combine: Callable[[list[P]], R], size: int = 0
) -> R:
    """Join a simulated collective with this rank's `payload`, wait for all ranks, and return the result.

    `number` is the collective's sequence number in the group.

    `combine` is called once, with all payloads in rank order. All ranks share its result and must not modify it. `size`
    is this rank's data size in bytes, and the largest size determines the cost. Raise CommunicationError if the ranks'
    calls differ, and PeerLost if a rank fails before all have arrived.
    """
    if lost := group.failed_ranks():
        raise PeerLost(lost)
    collective = _join(
        group.collectives.get(("all", number)) or Collective(group, call, number), "all", rank, call, payload
    )
    collective.size = max(collective.size, size)
    if len(collective.payloads) == group.size:
        _finish(collective, "all", combine)
    _wait(collective, group.get_coroutine(rank))
    result: R = collective.result
    return result


def run_survivor_collective[R](
    group: Group, rank: int, call: Call, number: int, combine: Callable[[list[int]], R]
) -> R:
    """Run a simulated collective among the surviving ranks, and return `combine(surviving_ranks)`.

    A rank that fails in the meantime is no longer waited for.
    """
    existing = group.collectives.get(("alive", number))
    collective = existing if isinstance(existing, SurvivorCollective) else SurvivorCollective(group, call, number)
    _join(collective, "alive", rank, call, rank)
    coroutine = group.get_coroutine(rank)
    while not collective.finished:
        if collective.have_all_arrived():
            # The last event may have been a failure rather than an arrival.
            collective.latest = max(collective.latest, (coroutine.clock, coroutine.turn))
            _finish(collective, "alive", combine)
        _wait(collective, coroutine)
    result: R = collective.result
    return result


def revoke(group: Group, at: float) -> None:
    """Revoke the communicator `group`: from virtual time `at`, its pending and new operations raise `PeerLost`."""
    group.revoked = True
    lost = group.failed_ranks()
    for rank in range(group.size):
        coroutine = group.get_coroutine(rank)
        wait = coroutine.wait
        if isinstance(wait, PeerWait) and wait.group is group and any(map(wait.needs, range(group.size))):
            group.scheduler.interrupt(coroutine, at, PeerLost(lost))


def leave_collective(stopped: RankCoroutine) -> None:
    """Remove the failed rank `stopped` from the collective that it was waiting in, and discard its input."""
    collective = stopped.wait
    if isinstance(collective, Collective) and not collective.finished:
        del collective.payloads[collective.group.ranks[stopped.rank]]


def notify_failure(scheduler: Scheduler, failed: RankCoroutine) -> None:
    """Notify the blocked ranks that the rank `failed` has died.

    Ranks that depend on it get `PeerLost`. Ranks in a collective among the survivors are woken.
    """
    for coroutine in scheduler.coroutines:
        wait = coroutine.wait
        if not isinstance(wait, PeerWait) or failed.rank not in wait.group.ranks:
            continue
        if wait.needs(wait.group.ranks[failed.rank]):
            scheduler.interrupt(coroutine, failed.clock, PeerLost(wait.group.failed_ranks()))
        elif isinstance(wait, SurvivorCollective):
            scheduler.wake(coroutine, failed.clock)


def _join(collective: Collective, kind: str, rank: int, call: Call, payload: object) -> Collective:
    group = collective.group
    if collective.call != call:
        raise CommunicationError(
            f"The ranks called different collectives: call #{collective.number} is {collective.call.describe()} "
            f"on {format_ranks(collective.payloads)}, but {call.describe()} on rank {rank}. "
            "All ranks must call the same collectives in the same order."
        )
    group.collectives[kind, collective.number] = collective
    collective.payloads[rank] = payload
    coroutine = group.get_coroutine(rank)
    collective.latest = max(collective.latest, (coroutine.clock, coroutine.turn))
    return collective


def _wait(collective: Collective, coroutine: RankCoroutine) -> None:
    """Block a simulated rank until `collective` finishes or the wait is interrupted, and record the time spent."""
    arrival, ledger, name = coroutine.clock, collective.group.ledger, collective.call.name
    try:
        collective.group.scheduler.wait(coroutine, collective)
    finally:
        begin = max(arrival, collective.latest[0]) if collective.finished else coroutine.clock
        ledger.span(coroutine.rank, "waiting", name, arrival, begin)
        if collective.finished:
            ledger.span(coroutine.rank, "communicating", name, begin, coroutine.clock)
            collective.group.record_sent(coroutine.rank, collective.cost.sent)


def _finish[R](collective: Collective, kind: str, combine: Callable[[list[Any]], R]) -> None:
    group = collective.group
    del group.collectives[kind, collective.number]
    arrived = sorted(collective.payloads)
    collective.result = combine([collective.payloads[rank] for rank in arrived])
    collective.finished = True
    members = group.members if len(arrived) == group.size else [group.members[rank] for rank in arrived]
    clock, turn = collective.latest
    price = group.links.collective
    if collective.call.dtype in HALF:
        price = getattr(group.links, "half_precision_collective", price)
    collective.cost = price(collective.call.name, collective.size, members, clock)
    seconds = collective.cost.seconds
    for world_rank in members:
        # All ranks get the same time and turn, so that they resume in rank order whichever arrived last.
        group.scheduler.schedule(group.scheduler.coroutines[world_rank], clock + seconds, 0 if seconds else turn + 1)


def group_by_color(colors_and_keys: Sequence[tuple[int | None, int]]) -> list[list[int]]:
    """Return the ranks of each subgroup of `Communicator.split`, given every rank's (subgroup ID, sort key) pair.

    Ranks with the same color form one subgroup, sorted by (key, rank).
    """
    groups: dict[int, list[int]] = {}
    for rank in sorted(range(len(colors_and_keys)), key=lambda rank: (colors_and_keys[rank][1], rank)):
        color = colors_and_keys[rank][0]
        if color is not None:
            groups.setdefault(color, []).append(rank)
    return list(groups.values())


def group_by_node(members: Sequence[int], same_node: Callable[[int, int], bool]) -> list[list[int]]:
    """Group a communicator's ranks by node, in rank order. `members` maps them to global ranks."""
    nodes: list[list[int]] = []
    for rank, member in enumerate(members):
        node = next((node for node in reversed(nodes) if same_node(members[node[0]], member)), None)
        if node is None:
            nodes.append([rank])
        else:
            node.append(rank)
    return nodes
