"""A communicator with more ranks than processes: each process runs several ranks in turn."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, NoReturn, TypeVar

import torch
from greenlet import getcurrent
from torch import Tensor

from anabranch.comm import checks
from anabranch.comm import checks as records
from anabranch.comm.base import Communicator, Done, Feature, Json, Op, Request, Spent
from anabranch.comm.reduce import HALF, Workspace, divide, reduce_in_order
from anabranch.comm.simulated.group import by_color
from anabranch.comm.simulated.scheduler import Scheduler
from anabranch.comm.tensors import gather_all
from anabranch.errors import Interrupted, ReceiveTimeout, Unsupported, flag
from anabranch.seeding import derive_seed

_ENVELOPE, _CONTENT, _SUM = range(3)  # tags between processes
_CHUNK = 1 << 16  # numbers of a sum that go on to the next process while this one adds more


def carried_by(process: int, processes: int, ranks: int) -> range:
    """The ranks of a process: neighbours, and as many as the others have, or one fewer."""
    return range(ranks * process // processes, ranks * (process + 1) // processes)


class Address(NamedTuple):
    """Where messages wait: at a rank of the world, for one of its communicators, under a tag."""

    rank: int
    context: int
    tag: int


@dataclass(eq=False)
class Letter:
    """The bytes from a `source`; or a wish for them, which has no content yet, and no source if any will do."""

    source: int | None
    content: Tensor | None = None


class Carrier:
    """Carries its part of `size` ranks. Nobody else may use `processes` meanwhile.

    A message is copied and leaves at once, so only receivers wait. When all ranks do, the process waits for mail.
    """

    def __init__(self, processes: Communicator, size: int) -> None:
        self.processes, self.size = processes, size
        self.ranks = carried_by(processes.rank, processes.size, size)
        self.home = [one for one in range(processes.size) for _ in carried_by(one, processes.size, size)]
        self.scheduler = Scheduler(len(self.ranks))
        if processes.size > 1:
            self.scheduler.on_idle = self._take_in
        self._arrived: dict[Address, list[Letter]] = {}
        self._wanted: dict[Address, list[Letter]] = {}
        self._leaving: deque[Request] = deque()
        self._terms: dict[int, Tensor] = {}
        self._total = Workspace()

    def post(self, x: Tensor, source: int, to: Address) -> None:
        """Send a copy of `x`."""
        content, home = torch.empty(x.nbytes, dtype=torch.uint8), self.home[to.rank]
        content.view(x.dtype).copy_(x.view(-1))
        if home == self.processes.rank:
            self._deliver(Letter(source, content), to)
            return
        while self._leaving and self._leaving[0].done():
            self._leaving.popleft()
        self._leaving.append(self.processes.isend(torch.tensor([source, len(content), *to]), home, _ENVELOPE))
        self._leaving.append(self.processes.isend(content, home, _CONTENT))

    def expect(self, source: int | None, at: Address) -> Letter:
        """The next letter of `source` that nobody has asked for before; it gets its content when that comes."""
        arrived = self._arrived.get(at, [])
        if letter := next((one for one in arrived if source in (None, one.source)), None):
            arrived.remove(letter)
            return letter
        self._wanted.setdefault(at, []).append(letter := Letter(source))
        return letter

    def withdraw(self, wish: Letter, at: Address) -> None:
        """No longer expect what has not come."""
        self._wanted[at].remove(wish)

    def until(self, rank: int, ready: Callable[[], bool]) -> None:
        """Let the other ranks run until this one is `ready`."""
        while not ready():
            self.scheduler.wait(self.scheduler.strands[rank - self.ranks.start], None)

    def poll(self, rank: int) -> None:
        """Take in what has come, and give the other ranks a turn."""
        with suppress(ReceiveTimeout):
            while self.processes.size > 1:
                self._take_in(0.0)
        if torch._C._current_graph_task_id() < 0:  # a backward pass must end before another rank begins one
            self.scheduler.elapse(self.scheduler.strands[rank - self.ranks.start], 0.0)

    def flush(self) -> None:
        """Wait until all mail has left."""
        while self._leaving:
            self._leaving.popleft().wait()

    def allreduce(self, rank: int, x: Tensor, op: Op) -> None:
        """Reduce `x` [n] over all ranks of the world. The last one here to come does it for the others."""
        if self.size == self.processes.size:
            self.processes.allreduce(x, op)
            return
        self._terms[rank] = x
        if len(self._terms) == len(self.ranks):
            total = self._chained([self._terms[one] for one in self.ranks], op)
            for one in self.ranks:
                self._terms.pop(one).copy_(total)
                if one != rank:
                    self._wake(one)
        self.until(rank, lambda: rank not in self._terms)

    def _chained(self, rows: list[Tensor], op: Op) -> Tensor:
        """Each process adds its rows to the sum of those before it. Sums of their own would round otherwise."""
        comm, x, last = self.processes, rows[0], self.processes.size - 1
        total = self._total.take(len(x), torch.empty(0) if x.dtype in HALF else x)
        for part, *terms in zip(*(torch.split(row, _CHUNK) for row in (total, *rows)), strict=True):
            if comm.rank:
                comm.recv(part, comm.rank - 1, _SUM)
                terms.insert(0, part)
            reduce_in_order([term.to(part.dtype) for term in terms], "sum" if op == "mean" else op, part)
            if comm.rank < last:
                comm.send(part, comm.rank + 1, _SUM)
            elif op == "mean":
                divide(part, self.size)
        comm.broadcast(total, last)
        return total

    def _take_in(self, timeout: float | None = None) -> None:
        envelope = torch.empty(5, dtype=torch.int64)
        process = self.processes.recv(envelope, None, _ENVELOPE, timeout)
        source, size, *to = envelope.tolist()
        self.processes.recv(content := torch.empty(size, dtype=torch.uint8), process, _CONTENT)
        self._deliver(Letter(source, content), Address(*to))

    def _deliver(self, letter: Letter, to: Address) -> None:
        wanted = self._wanted.get(to, [])
        if wish := next((one for one in wanted if one.source in (None, letter.source)), None):
            wanted.remove(wish)
            wish.source, wish.content = letter.source, letter.content
            self._wake(to.rank)
        else:
            self._arrived.setdefault(to, []).append(letter)

    def _wake(self, rank: int) -> None:
        strand = self.scheduler.strands[rank - self.ranks.start]
        if strand.greenlet is not getcurrent() and not strand.finished:
            self.scheduler.wake(strand, 0.0)


T = TypeVar("T")
_COLLECTIVE = -1  # a tag that no message may have


@dataclass(frozen=True)
class CarriedWorld:
    """`size` ranks on the ranks of `processes`, of which there are at most as many."""

    processes: Communicator
    size: int

    def run(self, program: Callable[[Communicator], T]) -> list[T]:
        """What `program` returns on the ranks of this process, in their order. Collective.

        Raises:
            BaseException: what the first of them raised.
        """
        carrier, results, stopped = Carrier(self.processes, self.size), dict[int, T](), list[Interrupted]()

        def run_rank(rank: int) -> None:
            try:
                results[rank] = program(CarriedCommunicator(carrier, range(self.size), rank, 0))
            except Interrupted as error:  # all have agreed on it, but some may still have messages to pass on
                stopped.append(error)

        carrier.scheduler.run([partial(run_rank, rank) for rank in carrier.ranks])
        carrier.flush()
        if stopped:
            raise stopped[0]
        return [results[rank] for rank in carrier.ranks]


class CarriedCommunicator:
    """The `members` of a carried world, as one of them sees them: see `anabranch.comm.base.Communicator`."""

    provides = frozenset({Feature.ANY_SOURCE})

    def __init__(self, carrier: Carrier, members: Sequence[int], rank: int, context: int) -> None:
        self.rank, self.size = rank, len(members)
        self._carrier, self._members, self._context = carrier, members, context
        self._whole, self._own = list(members) == list(range(carrier.size)), members[rank]
        self._splits = 0

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks in rank order, in place."""
        checks.check_reduction(x, op)
        if self._whole:
            self._carrier.allreduce(self._own, x.view(-1), op)
            return
        if rows := self._collected(x, 0):
            reduce_in_order([row.view(x.dtype) for row in rows], op, x.view(-1))
        self.broadcast(x, 0)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Concatenate every rank's `x` [n] in rank order into `out` [size * n]."""
        checks.check_allgather(x, out, self.size)
        if rows := self._collected(x, 0):
            out.view(-1).copy_(torch.cat(rows).view(x.dtype))
        self.broadcast(out, 0)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` on every rank with `root`'s. Each process gets it once, by a rank that passes it on."""
        checks.check_tensor(x, "broadcast")
        checks.check_rank(root, self.size, "broadcast's root")
        homes = [self._carrier.home[member] for member in self._members]
        relays = {home: rank for rank, home in enumerate(homes)} | {homes[root]: root}
        sources = [root if relays[home] == rank else relays[home] for rank, home in enumerate(homes)]
        if self.rank != root:
            self._receiving(x, sources[self.rank], _COLLECTIVE).wait()
        for rank, source in enumerate(sources):
            if source == self.rank != rank:
                self._carrier.post(x, self.rank, self._address(rank, _COLLECTIVE))

    def barrier(self) -> None:
        """Wait until all ranks have come here."""
        self.allreduce(torch.zeros(1))

    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Every rank's `record`, in rank order, at `root`; None elsewhere."""
        checks.check_rank(root, self.size, "gather's root")
        rows = self._collected(torch.frombuffer(bytearray(records.encode(record)), dtype=torch.uint8), root)
        return [records.decode(row.numpy().tobytes()) for row in rows] or None

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Send a copy of `x`, without waiting."""
        checks.check_send(x, self.rank, self.size, to, tag)
        self._carrier.post(x, self.rank, self._address(to, tag))

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        self.send(x, to, tag)
        return Done()

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive into `out` from `source` (None: whoever comes first) and return the source."""
        checks.check_recv(out, self.rank, self.size, source, tag, timeout)
        began = self.clock()
        if source is None:
            self._carrier.poll(self._own)  # or a server would hear only those of its own process
        coming = self._receiving(out, source, tag)
        while timeout is not None and not coming.done():
            if self.clock() - began >= timeout:
                self._carrier.withdraw(coming.letter, self._address(self.rank, tag))
                raise checks.timed_out(source, tag, timeout)
        coming.wait()
        return coming.letter.source or 0

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """As `recv` from `source`, which goes on while this rank computes."""
        checks.check_recv(out, self.rank, self.size, source, tag, None)
        return self._receiving(out, source, tag)

    def split(self, color: int | None, key: int = 0) -> "CarriedCommunicator | None":
        """Part the ranks by `color`, ordered by (`key`, rank). A rank that gives None gets None."""
        checks.check_color(color)
        self._splits += 1
        for part in by_color(gather_all(self, [color, key])):
            if self.rank in part:
                members, context = [self._members[rank] for rank in part], derive_seed(self._context, self._splits) >> 1
                return CarriedCommunicator(self._carrier, members, part.index(self.rank), context)
        return None

    def alone(self) -> Communicator:
        """A communicator of this rank only."""
        return self._carrier.processes.alone()

    def clock(self) -> float:
        """Wall-clock seconds."""
        return self._carrier.processes.clock()

    def spent(self) -> Spent:
        """The seconds of this rank's turns."""
        scheduler = self._carrier.scheduler
        return Spent(scheduler.turn_seconds(scheduler.strands[self._own - self._carrier.ranks.start]), None)

    def failed(self) -> frozenset[int]:
        """None: the death of a process ends this world, and the survivors may begin another."""
        return frozenset()

    def shrink(self) -> NoReturn:
        """Raise Unsupported."""
        raise _needs_a_process("going on without a dead worker")

    def shared(self, local: Tensor) -> NoReturn:  # noqa: ARG002
        """Raise Unsupported."""
        raise _needs_a_process("shared memory")

    def window(self, local: Tensor) -> NoReturn:  # noqa: ARG002
        """Raise Unsupported."""
        raise _needs_a_process("a window")

    def _address(self, rank: int, tag: int) -> Address:
        return Address(self._members[rank], self._context, tag)

    def _receiving(self, out: Tensor | None, source: int | None, tag: int) -> "_Receiving":
        return _Receiving(self._carrier, self._own, self._carrier.expect(source, self._address(self.rank, tag)), out)

    def _collected(self, x: Tensor, root: int) -> list[Tensor]:
        """The bytes of every rank's `x` at `root`; nothing elsewhere."""
        self._carrier.post(x, self.rank, self._address(root, _COLLECTIVE))
        return [self._receiving(None, rank, _COLLECTIVE).content() for rank in range(self.size) if self.rank == root]


@dataclass
class _Receiving:
    """A request, of a rank of the world; `out` is None once it is filled."""

    carrier: Carrier
    rank: int
    letter: Letter
    out: Tensor | None

    def done(self) -> bool:
        if self.letter.content is None:
            self.carrier.poll(self.rank)
        if self.letter.content is not None:
            self.wait()
        return self.out is None

    def wait(self) -> None:
        content = self.content()
        if self.out is not None:
            if len(content) != self.out.nbytes:
                raise checks.misfit(self.letter.source or 0, f"{len(content)} bytes", self.out)
            self.out.view(-1).copy_(content.view(self.out.dtype))
            self.out = None

    def content(self) -> Tensor:
        self.carrier.until(self.rank, lambda: self.letter.content is not None)
        assert self.letter.content is not None
        return self.letter.content


def _needs_a_process(what: str) -> Unsupported:
    return Unsupported(f"{what} needs a process for each worker: start as many, or use {flag('world')} simulated.")
