"""The cost of messages, windows and collectives on a simulated cluster.

Collective operations are priced as a whole, from when their last rank has come, and take no notice of other traffic.
But where each worker spans several ranks, groups with one rank of each average their parts at the same time, and share
the cards of their nodes. Messages and one-sided operations queue at each other's cards and memories.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Protocol

from anabranch.comm.costs import Price, Transfer
from anabranch.simulation.cluster.collectives import Shape, Shapes, link_between, price
from anabranch.simulation.cluster.description import Cluster, Link, Network

# Messages and one-sided operations, one by one, over cards and memories that may be busy.
#
# A message of n bytes keeps its sender's card busy for n / bandwidth, comes to its target's card `latency` later, and
# keeps that busy as long: the gap of LogGP (Alexandrov et al. 1995). Bytes flow through (cut-through), so that a
# message alone takes latency + n / bandwidth (Hockney 1994). Messages to one card queue there (incast). Inside a node
# there is no card and no queue. Requests and answers without data take latency alone.


class Queue:
    """Whoever comes first is served first, also if it made its booking later.

    A message books the target's card for a time that is still to come; a later call may come to that card before it,
    and then takes a gap that is long enough. What is booked stays booked.
    """

    def __init__(self) -> None:
        self._begins: list[float] = []
        self._ends: list[float] = []

    def take(self, at: float, seconds: float) -> float:
        """Book the first `seconds` that are free from `at` on, and return when they begin."""
        place = bisect_right(self._ends, at)
        begin = at
        while place < len(self._begins) and self._begins[place] < begin + seconds:
            begin = self._ends[place]
            place += 1
        if seconds > 0:
            self._book(place, begin, begin + seconds)
        return begin

    def forget(self, now: float) -> None:
        """Drop what is over: nobody will ask for a time before `now` again."""
        over = bisect_right(self._ends, now)
        del self._begins[:over], self._ends[:over]

    def _book(self, place: int, begin: float, end: float) -> None:
        """Bookings that touch become one, so that a long queue is a short list."""
        if place > 0 and self._ends[place - 1] == begin:
            place -= 1
            begin = self._begins[place]
            del self._begins[place], self._ends[place]
        if place < len(self._begins) and self._begins[place] == end:
            end = self._ends[place]
            del self._begins[place], self._ends[place]
        self._begins.insert(place, begin)
        self._ends.insert(place, end)


ANSWERED = frozenset({"get", "fetch_add"})
ADDING = frozenset({"accumulate", "get_accumulate", "fetch_add"})


class Leg:
    """One way of a message: when its first byte is sent and comes in, when its last one does, and what it queued."""

    __slots__ = ("came", "end", "queued", "sent")

    def __init__(self, ready: float, sent: float, latency: float, came: float, seconds: float) -> None:
        self.sent = sent
        self.came = came
        self.end = came + seconds
        self.queued = (sent - ready) + (came - (sent + latency))


class NetworkState:
    """The cards and memories of a cluster while a world runs."""

    def __init__(self, network: Network, node: Callable[[int], int]) -> None:
        self._network = network
        self._node = node
        self._out: defaultdict[int, Queue] = defaultdict(Queue)
        self._in: defaultdict[int, Queue] = defaultdict(Queue)
        self._memories: defaultdict[int, Queue] = defaultdict(Queue)

    def message(self, size: int, source: int, to: int, now: float, ready: float) -> Transfer:
        """From `source`, which asked at `now` and has the first byte at its card at `ready`, to the memory of `to`."""
        leg = self._carry(size, source, to, now, ready)
        return _transfer(now, leg.queued, leg.end)

    def one_sided(self, operation: str, size: int, caller: int, owner: int, now: float, ready: float) -> Transfer:
        """The owner's memory serves one operation at a time, each until its last byte is read, or written and added."""
        adding = size / self._network.add_bandwidth if operation in ADDING else 0.0
        if caller == owner:
            return self._own(operation, size, owner, now, ready, adding)
        link = self._link(caller, owner)
        serving = size / link.bandwidth + adding
        if operation == "get":
            asked = ready + link.latency
            read = self._serve(owner, now, asked, serving)
            leg = self._carry(size, owner, caller, now, read)
            return _transfer(now, (read - asked) + leg.queued, leg.end)
        leg = self._carry(size, caller, owner, now, ready)
        begin = self._serve(owner, now, leg.came, serving)
        if operation == "get_accumulate":  # what was there before comes back
            back = self._carry(size, owner, caller, now, begin + serving)
            return _transfer(now, leg.queued + (begin - leg.came) + back.queued, back.end)
        answer = link.latency if operation in ANSWERED else 0.0
        return _transfer(now, leg.queued + (begin - leg.came), begin + serving + answer)

    def _own(self, operation: str, size: int, owner: int, now: float, ready: float, adding: float) -> Transfer:
        serving = adding if operation in ADDING else size / self._network.inside.bandwidth
        begin = self._serve(owner, now, ready, serving)
        return _transfer(now, begin - ready, begin + serving)

    def _serve(self, owner: int, now: float, at: float, seconds: float) -> float:
        return _take(self._memories[owner], now, at, seconds)

    def _carry(self, size: int, source: int, to: int, now: float, ready: float) -> Leg:
        link = self._link(source, to)
        seconds = size / link.bandwidth
        if self._node(source) == self._node(to):
            return Leg(ready, ready, link.latency, ready + link.latency, seconds)
        sent = _take(self._out[self._card(source)], now, ready, seconds)
        came = _take(self._in[self._card(to)], now, sent + link.latency, seconds)
        return Leg(ready, sent, link.latency, came, seconds)

    def _link(self, source: int, to: int) -> Link:
        return self._network.inside if self._node(source) == self._node(to) else link_between(self._network)

    def _card(self, rank: int) -> int:
        return self._node(rank) if self._network.shared_card else rank


def _take(queue: Queue, now: float, at: float, seconds: float) -> float:
    queue.forget(now)
    return queue.take(at, seconds)


def _transfer(now: float, queued: float, end: float) -> Transfer:
    """What queued on the way, `queued` seconds in all, is said to have queued at first."""
    return Transfer(min(now + queued, end), end)  # rounding must not let it begin after its end


Losses = Mapping[int, Sequence[tuple[float, float]]]
"""Of a rank: times from which its next message is lost, and the seconds that this costs."""


class Pending:
    """The losses that have not happened yet. Each strikes once: the first communication at or after its time."""

    def __init__(self, losses: Losses) -> None:
        rows = ((at, rank, delay) for rank, each in losses.items() for at, delay in each)
        self._coming = sorted(rows, reverse=True)
        self._due: dict[int, float] = {}

    def strike(self, ranks: Iterable[int], now: float) -> float:
        """Seconds that are lost to a communication of `ranks` as of `now`.

        Losses of one rank follow each other; those of several are waited out at the same time.
        """
        while self._coming and self._coming[-1][0] <= now:
            _, rank, delay = self._coming.pop()
            self._due[rank] = self._due.get(rank, 0.0) + delay
        if not self._due:
            return 0.0
        return max([self._due.pop(rank) for rank in ranks if rank in self._due], default=0.0)


NO_LOSSES: Losses = MappingProxyType({})
_MANY = 4096  # prices that are remembered; records to gather may have any size


class Places(Protocol):
    """Where the ranks of a world are."""

    @property
    def nodes_used(self) -> int:
        """Nodes with at least one rank."""
        ...

    @property
    def most(self) -> int:
        """Ranks on the fullest node."""
        ...

    def node(self, rank: int) -> int:
        """The node of `rank`."""
        ...


class NetworkCosts:
    """See `anabranch.comm.costs.Costs`. All sizes are in bytes, all times in virtual seconds.

    Args:
        cluster: its network and its measurements.
        placement: of the ranks.
        losses: for each rank, times from which its next message, or collective operation, is lost, and what delay
            that costs.
        span: ranks of each worker.

    Raises:
        UsageError: the ranks lie on several nodes, between which the cluster has no link.
    """

    def __init__(self, cluster: Cluster, placement: Places, losses: Losses = NO_LOSSES, span: int = 1) -> None:
        if placement.nodes_used > 1:
            link_between(cluster.network)
        self.cluster = cluster
        self.placement = placement
        self.losses = losses
        self.span = span
        self._shared = sharing_cards(cluster, min(span, placement.most)) if span > 1 else cluster
        self._prices: dict[tuple[str, int, Shape, bool], Price] = {}

    def links(self) -> "NetworkLinks":
        """Idle links; they share what they remember of prices, and nothing else."""
        return NetworkLinks(self)

    def price(self, operation: str, size: int, shape: Shape, *, parts: bool = False) -> Price:
        """Of a collective operation without losses: see `anabranch.simulation.cluster.collectives.price`.

        `parts` says that the group has one rank of each worker, and that others like it are at work, too.
        """
        key = operation, size, shape, parts
        if (known := self._prices.get(key)) is None:
            if len(self._prices) >= _MANY:
                self._prices.clear()
            known = self._prices[key] = price(self._shared if parts else self.cluster, operation, size, shape)
        return known


class NetworkLinks:
    """See `anabranch.comm.costs.Links`."""

    def __init__(self, costs: NetworkCosts) -> None:
        self._costs = costs
        self._call = costs.cluster.network.interface_latency
        self._node = costs.placement.node
        self._shapes = Shapes(self._node)
        self._state = NetworkState(costs.cluster.network, self._node)
        self._losses = Pending(costs.losses)

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> Price:
        """The price of `operation` for the group `ranks`, with the losses of its members that are due."""
        parts = len(ranks) > 1 and ranks[1] - ranks[0] >= self._costs.span > 1
        known = self._costs.price(operation, size, self._shapes.find(ranks), parts=parts)
        lost = self._losses.strike(ranks, now) if len(ranks) > 1 else 0.0
        return known._replace(seconds=known.seconds + lost) if lost else known

    def same_node(self, one: int, other: int) -> bool:
        """As they were placed."""
        return self._node(one) == self._node(other)

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        """Carry `size` bytes. A lost message leaves its sender as late as it is sent again."""
        ready = now + self._call + (self._losses.strike((source,), now) if source != to else 0.0)
        if operation == "send":
            return self._state.message(size, source, to, now, ready)
        return self._state.one_sided(operation, size, source, to, now, ready)


def sharing_cards(cluster: Cluster, groups: int) -> Cluster:
    """`cluster` as one of several groups of ranks sees it, whose messages leave each node at the same time."""
    network = cluster.network
    if network.between is None or not network.shared_card:
        return cluster
    between = replace(network.between, bandwidth=network.between.bandwidth / groups)
    return replace(cluster, network=replace(network, between=between))
