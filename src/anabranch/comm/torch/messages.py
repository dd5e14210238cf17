"""Messages between two ranks, as MPI has them: of any source, with tags, time limits, and sizes that are checked.

Gloo tells neither what comes nor whether it has come. So a message has two parts:

    header   group, tag, dtype, count, number     a thread of the receiver waits for each peer's next one
    content  the tensor's bytes, under `number`   leaves when a `recv` has taken the header, straight into its tensor

The sender's tensor is in use until then: nothing piles up where messages come faster than they are taken.
"""

import atexit
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

import torch
from torch import Tensor
from torch._C._distributed_c10d import Work

from anabranch.comm.checks import misfit
from anabranch.comm.torch.group import ProcessGroup, as_bytes, disconnect
from anabranch.errors import CommunicationError, PeerLost, RankFailed, ReceiveTimeout

DTYPES = (
    *(torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.bool, torch.complex64, torch.complex128),
    *(torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
)
HEADER = 0  # Gloo's tag for all headers; contents have those from 1 on
NUMBERS = 2**31 - 1  # of Gloo's tags
FAREWELL = -1  # in the place of a tag: the sender has ended well
FAILED = -2  # likewise: it has raised an exception, of which the content tells
ENDING_SECONDS = 10.0  # for the others to say so, too
NOTICE_SECONDS = 5.0  # until a connection that broke is known to have


@dataclass(frozen=True)
class Header:
    """What is known of a message before its content comes. `source` is a rank of the world."""

    source: int
    group: int
    tag: int
    dtype: int
    count: int
    number: int


@dataclass(frozen=True)
class Group:
    """A communicator, as messages know it: its number in headers, and its ranks among those of the world."""

    number: int
    members: tuple[int, ...]

    def lost(self, ranks: Iterable[int]) -> PeerLost:
        """The error for these ranks of the world."""
        return PeerLost(self.members.index(rank) for rank in ranks if rank in self.members)


class Receipt:
    """A message that is expected into `out`, from one of `sources`, ranks of the world."""

    def __init__(self, post: "Post", out: Tensor, sources: Sequence[int], group: Group, tag: int) -> None:
        self._post, self._out, self._tag = post, out, tag
        self.sources, self.group = sources, group
        self.header: Header | None = None
        self._content: Work | None = None
        self._error: CommunicationError | None = None

    def accepts(self, header: Header) -> bool:
        """Whether this is such a message."""
        return (header.group, header.tag) == (self.group.number, self._tag) and header.source in self.sources

    def take(self, header: Header) -> None:
        """Have the content sent. One that does not fit must come all the same, or its sender would stand for ever."""
        dtype, memory = DTYPES[header.dtype], self._out
        if (dtype, header.count) != (memory.dtype, memory.numel()):
            found = f"{str(dtype).removeprefix('torch.')} [{header.count}]"
            self._error = misfit(self.group.members.index(header.source), found, memory)
            memory = torch.empty(header.count, dtype=dtype)
        self._content = self._post.fetch(memory, header)
        self.header = header

    def done(self) -> bool:
        """Whether it has come. Once it is on its way this waits for the rest of it.

        Raises:
            PeerLost: its sender is dead, or has ended.
            CommunicationError: it does not fit.
        """
        if self.header is None:
            self._post.check_sources(self)
            return False
        if self._content is not None:
            self._content.wait()
            self._content = None
        if self._error is not None:
            raise self._error
        return True

    def wait(self, timeout: float | None = None) -> None:
        """Return when it has come. Raises as `done`, and ReceiveTimeout after `timeout` seconds."""
        self._post.await_header(self, timeout)
        self.done()


class Sending:
    """A message on its way out of the memory of `x`."""

    def __init__(self, post: "Post", works: Sequence[Work], group: Group) -> None:
        self._post, self._works, self._group = post, works, group
        self._error: RuntimeError | None = None
        self._over = threading.Event()
        threading.Thread(target=self._stand, daemon=True).start()  # for Gloo does not tell whether it has ended

    def done(self) -> bool:
        """Whether `x` may be written again.

        Raises:
            PeerLost: the receiver is dead, or has ended.
        """
        if not self._over.is_set():
            return False
        if self._error is not None:
            raise self._post.translate(self._error, self._group)
        return True

    def wait(self) -> None:
        """Return when `x` may be written again. Raises as `done`."""
        self._over.wait()
        self.done()

    def _stand(self) -> None:
        try:
            for work in self._works:
                work.wait()
        except RuntimeError as error:
            self._error = error
        self._over.set()


class Post:
    """All messages of this process, whatever communicator they belong to."""

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._numbers = count()
        self._news = threading.Condition()
        self._arrived: list[Header] = []
        self._expected: list[Receipt] = []
        self._dead: list[int] = []
        self._ended: set[int] = set()
        self._failure = ""
        self._farewells: dict[int, list[Work]] = {}  # kept, for Gloo sends nothing of what is gone
        self._peers = [rank for rank in range(group.size()) if rank != group.rank()]
        self._readers = [threading.Thread(target=self._read, args=(rank,), daemon=True) for rank in self._peers]
        for reader in self._readers:
            reader.start()
        atexit.register(self.close)

    def start_sending(self, x: Tensor, to: int, group: Group, tag: int) -> list[Work]:
        """Get `x` under way; its memory is in use until all that is returned has been waited for."""
        number = 1 + next(self._numbers) % NUMBERS
        works = [self._send_header(to, group.number, tag, DTYPES.index(x.dtype), x.numel(), number)]
        return [*works, self._group.send([as_bytes(x)], to, number)] if x.numel() else works

    def expect(self, out: Tensor, sources: Sequence[int], group: Group, tag: int) -> Receipt:
        """Receive the next message of this kind that no other receipt is for."""
        receipt = Receipt(self, out, sources, group, tag)
        with self._news:
            found = next((header for header in self._arrived if receipt.accepts(header)), None)
            if found is None:
                self._expected.append(receipt)
            else:
                self._arrived.remove(found)
                receipt.take(found)
        return receipt

    def fetch(self, memory: Tensor, header: Header) -> Work | None:
        """Receive the content of a message."""
        return self._group.recv([as_bytes(memory)], header.source, header.number) if header.count else None

    def await_header(self, receipt: Receipt, timeout: float | None) -> None:
        """Return when `receipt` has a message.

        Raises:
            PeerLost: nobody is left to send it.
            ReceiveTimeout: none has come in time; the receipt is void.
        """
        with self._news:
            if self._news.wait_for(lambda: receipt.header or self._failure or self._lost(receipt), timeout) is None:
                self._expected.remove(receipt)
                raise ReceiveTimeout(f"no message within {timeout} s.")
        if receipt.header is None:
            self.check_sources(receipt)

    def check_sources(self, receipt: Receipt) -> None:
        """Raise PeerLost where nobody can send what `receipt` waits for; RankFailed where nobody will."""
        if self._failure:
            raise RankFailed("another rank has failed.")
        if receipt.header is None and (lost := self._lost(receipt)):
            raise receipt.group.lost(lost)

    def first_dead(self) -> list[int]:
        """The rank of the world whose death was noticed first, if any was."""
        with self._news:
            return self._dead[:1]

    def translate(self, error: RuntimeError, group: Group) -> Exception:
        """Gloo's `error` as ours, if a rank's end is behind it."""
        with self._news:
            self._news.wait_for(lambda: self._dead or self._ended, NOTICE_SECONDS)
            lost = self._dead[:1] or sorted(self._ended)
        return RankFailed("another rank has failed.") if self._failure else group.lost(lost) if lost else error

    def close(self, reason: str = "") -> None:
        """Leave with the others, for a `reason` or well: a connection that closes before would look like a death."""
        atexit.unregister(self.close)
        for rank in self._peers:
            self._take_leave(rank, reason)
        self._await_readers()

    def fail(self, reason: str) -> str:
        """Tell the others the `reason`, or hear that of the first to fail, and disconnect; that reason, if any."""
        with self._news:
            self._news.wait_for(lambda: reason or self._failure, NOTICE_SECONDS)
        self.close(reason := reason or self._failure)
        disconnect(self._group)
        self._await_readers()
        return reason

    def _lost(self, receipt: Receipt) -> list[int] | None:
        """Who is missing: any that died, for without it the others end, too; or all, where all have ended."""
        if dead := [rank for rank in self._dead if rank in receipt.sources]:
            return dead[:1]
        others = [rank for rank in receipt.sources if rank != self._group.rank()]
        return others if others and self._ended.issuperset(others) else None

    def _send_header(self, to: int, *words: int) -> Work:
        return self._group.send([torch.tensor(words)], to, HEADER)

    def _read(self, source: int) -> None:
        """Take `source`'s headers until it ends."""
        words = torch.zeros(5, dtype=torch.int64)
        try:
            while source not in self._ended:
                self._group.recv([words], source, HEADER).wait()
                with self._news:
                    self._deliver(Header(source, *words.tolist()))
                    self._news.notify_all()
        except RuntimeError:
            with self._news:
                self._dead.append(source)
                self._news.notify_all()

    def _deliver(self, header: Header) -> None:
        if header.tag == FAILED:
            text = torch.empty(header.count, dtype=torch.uint8)
            self._group.recv([text], header.source, header.number).wait()
            self._failure = self._failure or text.numpy().tobytes().decode()
            self._take_leave(header.source)  # so it knows that it was heard
        if header.tag in (FAREWELL, FAILED):
            self._ended.add(header.source)
            return
        receipt = next((receipt for receipt in self._expected if receipt.accepts(header)), None)
        if receipt is None:
            self._arrived.append(header)
        else:
            self._expected.remove(receipt)
            receipt.take(header)

    def _take_leave(self, rank: int, reason: str = "") -> None:
        with self._news, suppress(RuntimeError):  # it is dead
            if rank not in self._farewells:
                text = torch.tensor(list(reason.encode()), dtype=torch.uint8)
                self._farewells[rank] = self.start_sending(text, rank, Group(0, ()), FAILED if reason else FAREWELL)

    def _await_readers(self) -> None:
        until = time.monotonic() + ENDING_SECONDS
        for reader in self._readers:
            reader.join(max(0.0, until - time.monotonic()))
