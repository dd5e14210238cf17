"""One process's part of a carried world: its ranks' turns, their mail, and their share of a sum."""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import torch
from greenlet import getcurrent
from torch import Tensor

from anabranch.comm.base import Communicator, Op, Request
from anabranch.comm.reduce import HALF, Workspace, divide, reduce_in_order
from anabranch.comm.simulated.scheduler import Scheduler
from anabranch.errors import ReceiveTimeout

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
