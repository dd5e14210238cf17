"""Virtual time: the cost of communication, scheduled rank failures, and the ledger of each rank's time."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol, get_args


class Price(NamedTuple):
    """Of one collective operation: seconds from when the last rank has come, bytes that a rank sends, and how."""

    seconds: float
    sent: float = 0.0
    algorithm: str = ""


class Transfer(NamedTuple):
    """When a message, or a window's operation, is under way: from `begin` (queued before) to `end`, in seconds."""

    begin: float
    end: float


class Links(Protocol):
    """The links of one world while it runs. They may remember until when they are busy."""

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> Price:
        """The price of `operation`, a communicator's method, on `size` bytes a rank.

        `ranks` are all members, as world ranks; the last of them came at `now`, in seconds.
        """
        ...

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        """Carry `size` bytes for `operation`, "send" or a window's method, as of `now`. Calls come in order of time.

        `source` and `to` are world ranks: of a message, or the caller and the owner of a window's memory.
        """
        ...

    def same_node(self, one: int, other: int) -> bool:
        """Whether these world ranks reach each other's memory by themselves, without a network."""
        ...


class Costs(Protocol):
    """The price list of a simulated world."""

    def links(self) -> Links:
        """Idle links, for a world that begins."""
        ...


class ZeroCosts:
    """Communication takes no time."""

    def links(self) -> Links:
        """There is nothing to remember."""
        return self

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> Price:  # noqa: ARG002
        """0 seconds."""
        return Price(0.0)

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:  # noqa: ARG002
        """0 seconds."""
        return Transfer(now, now)

    def same_node(self, one: int, other: int) -> bool:  # noqa: ARG002
        """There is one node."""
        return True


class RankDied(BaseException):
    """Raised inside a simulated rank's program, this kills that rank alone: the others meet `PeerLost`.

    It stands for SIGKILL, so it is no `Exception`: a strategy's own `except Exception` must not survive it.
    """


@dataclass(frozen=True)
class Fate:
    """When a rank's process stops for ever, by dying or hanging, and when the others can know of it, in seconds.

    Until `noticed` they wait for it in vain; then they meet `PeerLost`. Infinity: never.
    """

    stops: float = math.inf
    noticed: float = math.inf


# What the ranks of a simulated world spend their virtual time on: sums, and on request every span of it.


Kind = Literal["computing", "waiting", "communicating"]
KINDS: tuple[Kind, ...] = get_args(Kind)


class Span(NamedTuple):
    """What a rank did from `begin` to `end`, in seconds: the operation `name`, so many `times` in a row."""

    rank: int
    kind: Kind
    name: str
    begin: float
    end: float
    times: int = 1


class Account(NamedTuple):
    """One rank's virtual time, in seconds, and the bytes that it has sent."""

    clock: float = 0.0
    computing: float = 0.0
    waiting: float = 0.0
    communicating: float = 0.0
    sent: float = 0.0


class Ledger:
    """The books of a world of `size` ranks.

    Args:
        size: number of ranks.
        spans: the most spans to keep; 0 keeps the sums alone. Neighbours that are alike become one span.
        start: where each rank stood when an earlier run of the same world was broken off.

    Attributes:
        spans: in the order in which they ended; complete unless `cut`.
        cut: the time before which all spans began that were kept, for there were too many; infinite where all were.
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
        """Rank `rank` has done this; no time at all is not worth a line."""
        end = min(end, self._ends[rank])
        if end <= begin:
            return
        self._sums[kind][rank] += end - begin
        self._clocks[rank] = end
        if self._most and begin < self.cut:
            self._keep(Span(rank, kind, name, begin, end))

    def sent(self, rank: int, size: float) -> None:
        """Rank `rank` has sent `size` bytes."""
        self._sent[rank] += size

    def stop(self, rank: int, at: float) -> None:
        """The process of `rank` does nothing more from `at` on."""
        self._ends[rank] = at

    def accounts(self) -> list[Account]:
        """Of every rank, in their order."""
        sums = [self._sums[kind] for kind in KINDS]
        return [Account(*row) for row in zip(self._clocks, *sums, self._sent, strict=True)]

    def account(self, rank: int) -> Account:
        """Of one rank."""
        computing, waiting, communicating = (self._sums[kind][rank] for kind in KINDS)
        return Account(self._clocks[rank], computing, waiting, communicating, self._sent[rank])

    def close(self) -> None:
        """Put the spans that might still have grown to the others. No more may follow."""
        left = sorted((span for span in self._open if span), key=lambda span: (span.end, span.rank))
        self.spans += left
        self._open = [None] * len(self._open)

    def _keep(self, span: Span) -> None:
        before = self._open[span.rank]
        if before and before.kind == span.kind and before.name == span.name and before.end == span.begin:
            self._open[span.rank] = before._replace(end=span.end, times=before.times + 1)
            return
        if before:
            self.spans.append(before)
        self._open[span.rank] = span
        if len(self.spans) >= self._most and self.cut == math.inf:
            self.cut = span.begin
