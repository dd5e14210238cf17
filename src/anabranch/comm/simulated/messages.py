"""Messages between simulated ranks. A send waits until its message has come where a receive was started, as MPI_Ssend.

So a program that runs here does not deadlock on MPI for want of buffers; and a message needs no copy of its own while
its sender stands still, or has promised not to touch it.
"""

import math
from bisect import insort
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import attrgetter

from torch import Tensor

from anabranch.comm.costs import Ledger, Transfer
from anabranch.comm.simulated.group import Group, PeerWait
from anabranch.comm.simulated.scheduler import Strand
from anabranch.errors import CommunicationError, PeerLost, ReceiveTimeout


class Message(PeerWait):
    """A tensor under way, and what its sender waits for. `source` and `to` are ranks in the group."""

    def __init__(self, group: Group, source: int, to: int, tag: int, x: Tensor) -> None:
        super().__init__(group)
        self.source = source
        self.to = to
        self.tag = tag
        self.x = x
        self.transfer = Transfer(math.inf, math.inf)
        self.arrival = (math.inf, 0)
        self.taken = False
        self.receive: Expectation | None = None  # the one of `irecv` that it is for

    def describe(self) -> str:
        """For example `send to rank 1 (tag 0)`."""
        return f"send to rank {self.group.members[self.to]} (tag {self.tag})"

    def needs(self, rank: int) -> bool:
        """The receiver, until the message has come."""
        return rank == self.to and not self.taken


class Expectation(PeerWait):
    """What a receiver waits for, or is going to."""

    def __init__(self, mailbox: "Mailbox", group: Group, to: int, source: int | None, tag: int) -> None:
        super().__init__(group)
        self.mailbox = mailbox
        self.to = to
        self.source = source
        self.tag = tag
        self.message: Message | None = None  # which no other receive may take

    def describe(self) -> str:
        """For example `recv from any rank (tag 0)`."""
        source = "any rank" if self.source is None else f"rank {self.group.members[self.source]}"
        return f"recv from {source} (tag {self.tag})"

    def accepts(self, message: Message) -> bool:
        """Whether `message`, of the right group, receiver and tag, comes from the right source."""
        return self.source is None or self.source == message.source

    def needs(self, rank: int) -> bool:
        """Its source; without a source it must hear of every death. Nobody once a message is under way."""
        return self.source in (None, rank) and self.mailbox.first(self) is None


class Mailbox:
    """The messages of one communicator that are under way."""

    def __init__(self) -> None:
        self._queues: dict[tuple[int, int], list[Message]] = {}
        self._expected: dict[tuple[int, int], list[Expectation]] = {}  # in the order in which they were started
        self._sent = 0
        self._ends: dict[tuple[int, int, int], float] = {}

    def send(self, message: Message) -> None:
        """Post `message`, and return when its receiver has taken it.

        Raises:
            PeerLost: the receiver died before.
        """
        self.post(message)
        self.stand(message)

    def post(self, message: Message) -> None:
        """Get `message` under way.

        Raises:
            PeerLost: the receiver is dead.
        """
        group = message.group
        if message.to in (lost := group.lost()) or group.revoked:
            raise PeerLost(lost)
        receiver = group.strand(message.to)
        self._dispatch(message, group.strand(message.source).clock)
        wait = receiver.wait
        expected = self._expected.get((message.to, message.tag), [])
        if first := next((wanted for wanted in expected if wanted.accepts(message)), None):
            expected.remove(first)
            self._assign(message, first)
            if wait is first:
                group.scheduler.wake(receiver, message.arrival[0])
        elif (
            isinstance(wait, Expectation) and wait.mailbox is self and wait.tag == message.tag and wait.accepts(message)
        ):
            group.scheduler.wake(receiver, message.arrival[0])

    def expect(self, wanted: Expectation) -> None:
        """Keep the next message that `wanted` accepts for it, whoever else receives meanwhile."""
        message = self.first(wanted)
        if message is None:
            self._expected.setdefault((wanted.to, wanted.tag), []).append(wanted)
            return
        self._assign(message, wanted)
        sender = wanted.group.strand(message.source)
        if sender.wait is message:
            wanted.group.scheduler.wake(sender, max(message.arrival[0], wanted.group.strand(wanted.to).clock))

    def has_left(self, message: Message) -> bool:
        """Whether the sender of `message` may write its tensor again: it was taken, or came where it is expected."""
        if not message.taken and _comes(message) <= message.group.strand(message.source).clock:
            message.taken = True
            message.x = message.x.clone()  # for the receiver, who has not asked yet
        return message.taken

    def stand(self, message: Message) -> None:
        """Let the sender of `message` stand still until it has left.

        Raises:
            PeerLost: the receiver died before.
        """
        group = message.group
        sender = group.strand(message.source)
        stood = sender.clock
        try:
            while not self.has_left(message):
                group.scheduler.wait(sender, message, _comes(message))
        except BaseException:
            self.withdraw(message)
            raise
        finally:
            _enter("send", group.ledger, sender, stood, message)

    def withdraw(self, message: Message) -> None:
        """Take `message` off its way, if it still is on it."""
        queue = self._queue(message.to, message.tag)
        if message.receive is not None:
            message.receive.message = None
        elif message in queue:
            queue.remove(message)

    def is_there(self, wanted: Expectation) -> bool:
        """Whether what `wanted` waits for has come, or never will."""
        message = self.first(wanted)
        if message is None:
            return wanted.source in wanted.group.lost() or wanted.group.revoked
        return message.arrival[0] <= wanted.group.strand(wanted.to).clock

    def take(self, wanted: Expectation, timeout: float | None, known: frozenset[int]) -> Message:
        """Wait for the first message to arrive that `wanted` accepts, and take it.

        The caller reads it before it does anything else, for from then on the sender may go on. `timeout` is in
        seconds; `known` are the dead that the receiver has heard of already.

        Raises:
            ReceiveTimeout: nothing came in time.
            PeerLost: the source is dead; or, without a source, a rank that is not `known` is.
        """
        group, strand = wanted.group, wanted.group.strand(wanted.to)
        if group.revoked:
            raise PeerLost(group.lost())
        asked, message = strand.clock, None
        try:
            message = self._await(wanted, timeout, known)
        finally:
            _enter("recv", group.ledger, strand, asked, message)
        if message.receive is None:
            self._queue(wanted.to, wanted.tag).remove(message)
        message.taken = True
        sender = group.strand(message.source)
        if sender.wait is message:
            group.scheduler.wake(sender, strand.clock)
        return message

    def _await(self, wanted: Expectation, timeout: float | None, known: frozenset[int]) -> Message:
        """The message that `take` takes, once it is there."""
        group, strand = wanted.group, wanted.group.strand(wanted.to)
        deadline = math.inf if timeout is None else strand.clock + timeout
        waited = False
        while (message := self.first(wanted)) is None or message.arrival[0] > strand.clock:
            if message is None:
                self._check_lost(wanted, known)
            if waited and strand.clock >= deadline:
                raise ReceiveTimeout(
                    f"rank {wanted.to} got no message within {timeout} s: {wanted.describe()} is still open."
                )
            # Even a timeout of 0 waits for its turn, or a rank that polls would never let the others send.
            group.scheduler.wait(strand, wanted, min(deadline, message.arrival[0] if message else math.inf))
            waited = True
        return message

    def first(self, wanted: Expectation) -> Message | None:
        """The message that is kept for `wanted`, or arrives first of those under way that it accepts."""
        return wanted.message or next(filter(wanted.accepts, self._queue(wanted.to, wanted.tag)), None)

    def _assign(self, message: Message, wanted: Expectation) -> None:
        self._queue(message.to, message.tag).remove(message)
        message.receive, wanted.message = wanted, message

    def _queue(self, to: int, tag: int) -> list[Message]:
        """The messages for `to` with `tag`, by time of arrival, then in the order of sending."""
        return self._queues.setdefault((to, tag), [])

    def _dispatch(self, message: Message, now: float) -> None:
        group = message.group
        source, to = group.members[message.source], group.members[message.to]
        self._sent += 1
        begin, end = group.links.transfer("send", message.x.nbytes, source, to, now)
        way = message.source, message.to, message.tag
        end = self._ends[way] = max(end, self._ends.get(way, end))  # none overtakes another, as in MPI
        message.transfer = Transfer(begin, end)
        message.arrival = (end, self._sent)
        group.sent(source, message.x.nbytes)
        insort(self._queue(message.to, message.tag), message, key=attrgetter("arrival"))

    def _check_lost(self, wanted: Expectation, known: frozenset[int]) -> None:
        lost = wanted.group.lost()
        news = lost - known if wanted.source is None else lost & {wanted.source}
        if news:
            raise PeerLost(lost)


def _comes(message: Message) -> float:
    """When `message` arrives, if somebody has started to receive it and lives."""
    expected = message.receive is not None and not message.group.strand(message.to).stopped
    return message.arrival[0] if expected else math.inf


def _enter(name: str, ledger: Ledger, strand: Strand, since: float, message: Message | None) -> None:
    """Put what `strand` did until now on the books: it waited, while `message` was under way it communicated."""
    begin, end = message.transfer if message else (math.inf, math.inf)
    begin, end = (min(max(at, since), strand.clock) for at in (begin, end))
    ledger.span(strand.rank, "waiting", name, since, begin)
    ledger.span(strand.rank, "communicating", name, begin, end)
    ledger.span(strand.rank, "waiting", name, end, strand.clock)


Read = Callable[[Message], None]
"""Copies a message to where its receiver wants it, or raises."""


Hear = Callable[[frozenset[int]], None]
"""Notes that this rank has heard of the death of these."""


class Sending:
    """A message under way: done when it has come where a receive was started."""

    def __init__(self, mailbox: Mailbox, message: Message, hear: Hear) -> None:
        self._mailbox, self._message, self._hear = mailbox, message, hear

    def done(self) -> bool:
        """Whether its tensor may be written again.

        Raises:
            PeerLost: the receiver has died before.
        """
        if not self._message.taken and self._message.to in (lost := self._message.group.lost()):
            self._mailbox.withdraw(self._message)
            self._hear(lost)
            raise PeerLost(lost)
        return self._mailbox.has_left(self._message)

    def wait(self) -> None:
        """Stand still until then."""
        if not self.done():
            with _hearing(self._hear):
                self._mailbox.stand(self._message)


class Receiving:
    """A message that is expected: done when it has come and was copied. When it has failed, each call says so."""

    def __init__(self, mailbox: Mailbox, wanted: Expectation, read: Read, hear: Hear) -> None:
        self._mailbox, self._wanted, self._read, self._hear, self._over = mailbox, wanted, read, hear, False
        self._error: CommunicationError | None = None
        mailbox.expect(wanted)

    def done(self) -> bool:
        """Whether it is here; then it was copied.

        Raises:
            PeerLost: its sender has died, and nothing is under way.
            CommunicationError: it does not fit.
        """
        if self._over or self._mailbox.is_there(self._wanted):
            self.wait()
        return self._over

    def wait(self) -> None:
        """Stand still until it is here. Raises as `done`."""
        if not self._over:
            self._over = True
            try:
                with _hearing(self._hear):
                    self._read(self._mailbox.take(self._wanted, None, frozenset()))
            except CommunicationError as error:
                self._error = error
        if self._error is not None:
            raise self._error


@contextmanager
def _hearing(hear: Hear) -> Iterator[None]:
    try:
        yield
    except PeerLost as lost:
        hear(lost.ranks)
        raise
