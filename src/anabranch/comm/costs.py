"""Communication cost models, scheduled rank failures and per-rank time accounting for simulations."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol, get_args


class CollectiveCost(NamedTuple):
    """The simulated duration of one collective operation, and the bytes that it sends.

    Attributes:
        seconds: Duration, counted from the arrival of the last rank.
        sent: Bytes sent per rank.
        algorithm: Name of the collective algorithm that was modeled.
    """

    seconds: float
    sent: float = 0.0
    algorithm: str = ""


class Transfer(NamedTuple):
    """The virtual start and end time of a data transfer, in seconds, excluding time spent in a queue."""

    begin: float
    end: float


class Links(Protocol):
    """The interface of a simulated network, which computes how long transfers and collectives take.

    Each running simulation has its own instance, which may track how long each link is busy. The optional method
    `half_precision_collective` replaces `collective` for 16-bit floats, whose partial sums are twice as large. The
    optional `is_long(one, other)` tells whether two ranks use the transport for long links.
    """

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> CollectiveCost:
        """Return the simulated duration and bytes sent of a collective operation on `size` bytes per rank.

        `operation` is the name of the communicator's method, `ranks` are the global ranks that take part, and `now` is
        the time in seconds at which the last of them arrived.
        """
        ...

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        """Schedule a transfer of `size` bytes that is requested at time `now`, and return when it begins and ends.

        `operation` is "send" or the name of a window method. `source` and `to` are global ranks: the sender and the
        receiver of a message, or the caller and the owner of a window. Calls are made in chronological order.
        """
        ...

    def same_node(self, one: int, other: int) -> bool:
        """Return whether two global ranks are on the same node, and so can access each other's memory directly."""
        ...


class Costs(Protocol):
    """The communication cost model of a simulation."""

    def links(self) -> Links:
        """Create the network model for a new simulation, with no transfers in progress."""
        ...


class ZeroCosts:
    """A cost model in which communication takes no time."""

    def links(self) -> Links:
        """Return `self` as the simulated network, because a zero-cost network needs no state."""
        return self

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> CollectiveCost:  # noqa: ARG002
        """Return a cost of zero seconds."""
        return CollectiveCost(0.0)

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:  # noqa: ARG002
        """Return a transfer that begins and ends at `now`."""
        return Transfer(now, now)

    def same_node(self, one: int, other: int) -> bool:  # noqa: ARG002
        """Return True, because this model places all ranks on one node."""
        return True


class RankDied(BaseException):
    """An exception that kills only the simulated rank that raises it. The other ranks get `PeerLost`.

    It models SIGKILL, so it does not derive from `Exception`: a strategy's `except Exception` must not catch it.
    """


@dataclass(frozen=True)
class ScheduledFailure:
    """A crash or hang of a simulated rank at a fixed virtual time.

    Attributes:
        stops: Time in seconds at which the rank stops permanently. Default: never.
        noticed: Time in seconds at which the other ranks detect the failure and get `PeerLost`. Until then, they keep
            waiting for the rank. Default: never.
    """

    stops: float = math.inf
    noticed: float = math.inf


Kind = Literal["computing", "waiting", "communicating"]
KINDS: tuple[Kind, ...] = get_args(Kind)


class Span(NamedTuple):
    """One interval in a simulated rank's timeline, with its operation name and its virtual start and end time.

    Consecutive operations with the same `name` are merged into one interval, and `times` counts them.
    """

    rank: int
    kind: Kind
    name: str
    begin: float
    end: float
    times: int = 1


class Account(NamedTuple):
    """The time and traffic statistics of one simulated rank.

    These are its virtual clock, the seconds spent computing, waiting and communicating, and the bytes sent.
    """

    clock: float = 0.0
    computing: float = 0.0
    waiting: float = 0.0
    communicating: float = 0.0
    sent: float = 0.0


class Ledger:
    """A log of how each simulated rank spends its virtual time, with totals and an optional timeline.

    Args:
        size: Number of ranks.
        spans: Maximum number of spans to record. With 0, only totals are recorded. Adjacent spans of the same
            operation are merged.
        start: Each rank's totals from an interrupted simulation that is being resumed.

    Attributes:
        spans: Recorded spans, in the order in which they ended.
        cut: Time at which the span limit was reached. Spans that begin from then on are dropped. Infinite if the
            timeline is complete.
    """

    def __init__(self, size: int, spans: int = 0, start: Sequence[Account] = ()) -> None:
        self.spans: list[Span] = []
        self.cut = math.inf
        self._most = spans
        self._open: list[Span | None] = [None] * size
        self._ends = [math.inf] * size
        self._sums = {kind: [float(getattr(account, kind)) for account in start] or [0.0] * size for kind in KINDS}
        self._sent = [account.sent for account in start] or [0.0] * size
        self._clocks = [account.clock for account in start] or [0.0] * size

    def span(self, rank: int, kind: Kind, name: str, begin: float, end: float) -> None:
        """Record that `rank` spent the time from `begin` to `end` on operation `name`. Empty intervals are ignored."""
        end = min(end, self._ends[rank])
        if end <= begin:
            return
        self._sums[kind][rank] += end - begin
        self._clocks[rank] = end
        if self._most and begin < self.cut:
            self._record_span(Span(rank, kind, name, begin, end))

    def sent(self, rank: int, size: float) -> None:
        """Add `size` bytes to the total that `rank` has sent."""
        self._sent[rank] += size

    def stop(self, rank: int, at: float) -> None:
        """Mark `rank` as stopped at time `at`, so that none of its later time is recorded."""
        self._ends[rank] = at

    def accounts(self) -> list[Account]:
        """Return each rank's computing, waiting and communication time, in rank order."""
        sums = [self._sums[kind] for kind in KINDS]
        return [Account(*row) for row in zip(self._clocks, *sums, self._sent, strict=True)]

    def account(self, rank: int) -> Account:
        """Return the computing, waiting and communication time of `rank`."""
        computing, waiting, communicating = (self._sums[kind][rank] for kind in KINDS)
        return Account(self._clocks[rank], computing, waiting, communicating, self._sent[rank])

    def close(self) -> None:
        """Finish the timeline by recording each rank's last time interval in `spans`.

        No intervals may be recorded afterwards.
        """
        remaining = sorted((span for span in self._open if span), key=lambda span: (span.end, span.rank))
        self.spans += remaining
        self._open = [None] * len(self._open)

    def _record_span(self, span: Span) -> None:
        previous = self._open[span.rank]
        if previous and previous.kind == span.kind and previous.name == span.name and previous.end == span.begin:
            self._open[span.rank] = previous._replace(end=span.end, times=previous.times + 1)
            return
        if previous:
            self.spans.append(previous)
        self._open[span.rank] = span
        if len(self.spans) >= self._most and self.cut == math.inf:
            self.cut = span.begin
