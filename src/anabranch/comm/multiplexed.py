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
from anabranch.comm.base import Communicator, CompletedRequest, Feature, Json, Op, Request, TimeSpent
from anabranch.comm.reduce import HALF, Workspace, divide, reduce_in_order
from anabranch.comm.simulated.group import group_by_color
from anabranch.comm.simulated.scheduler import Scheduler
from anabranch.comm.tensors import all_gather_object
from anabranch.errors import Interrupted, ReceiveTimeout, Unsupported, flag
from anabranch.seeding import derive_seed
from anabranch.utils.torch_compat import get_backward_pass_id

_HEADER, _CONTENT, _SUM = range(3)  # Message tags between processes.
_CHUNK = 1 << 16  # Elements per chunk of a pipelined sum: one chunk is forwarded while the next is added.


def get_process_ranks(process: int, processes: int, ranks: int) -> range:
    """Return the logical ranks that run in the process with index `process`.

    The `ranks` logical ranks are divided evenly over `processes` processes. The numbers of ranks per process differ by
    at most one.
    """
    return range(ranks * process // processes, ranks * (process + 1) // processes)


class Address(NamedTuple):
    """The key of a message queue: the receiver's global rank, the communicator's ID and the tag."""

    rank: int
    context: int
    tag: int


@dataclass(eq=False)
class Envelope:
    """A container for one message and its sender's rank.

    A posted receive has no `content` yet, and its `source` is None if it accepts any sender.
    """

    source: int | None
    content: Tensor | None = None


class Multiplexer:
    """The scheduler and message router for the logical ranks that take turns running in this process.

    `size` is the number of logical ranks in all processes together.

    It needs exclusive use of the communicator `processes`. Sends copy their data and return immediately, so only
    receivers block. When all local ranks are blocked, the process waits for a message from another process.
    """

    def __init__(self, processes: Communicator, size: int) -> None:
        self.processes, self.size = processes, size
        self.ranks = get_process_ranks(processes.rank, processes.size, size)
        self.process_of = [
            process for process in range(processes.size) for _ in get_process_ranks(process, processes.size, size)
        ]
        self.scheduler = Scheduler(len(self.ranks))
        if processes.size > 1:
            self.scheduler.on_idle = self._receive_remote
        self._arrived: dict[Address, list[Envelope]] = {}
        self._posted: dict[Address, list[Envelope]] = {}
        self._pending_sends: deque[Request] = deque()
        self._terms: dict[int, Tensor] = {}
        self._total = Workspace()

    def post(self, x: Tensor, source: int, to: Address) -> None:
        """Send a copy of `x` from rank `source` to the address `to`, without blocking."""
        content, process = torch.empty(x.nbytes, dtype=torch.uint8), self.process_of[to.rank]
        content.view(x.dtype).copy_(x.view(-1))
        if process == self.processes.rank:
            self._deliver(Envelope(source, content), to)
            return
        while self._pending_sends and self._pending_sends[0].done():
            self._pending_sends.popleft()
        self._pending_sends.append(self.processes.isend(torch.tensor([source, len(content), *to]), process, _HEADER))
        self._pending_sends.append(self.processes.isend(content, process, _CONTENT))

    def post_receive(self, source: int | None, address: Address) -> Envelope:
        """Start a receive from rank `source`, and return the container that holds the message once it arrives."""
        arrived = self._arrived.get(address, [])
        if envelope := next((message for message in arrived if source in (None, message.source)), None):
            arrived.remove(envelope)
            return envelope
        self._posted.setdefault(address, []).append(envelope := Envelope(source))
        return envelope

    def cancel_receive(self, receive: Envelope, address: Address) -> None:
        """Cancel a posted receive that has not been matched to a message."""
        self._posted[address].remove(receive)

    def wait_until(self, rank: int, ready: Callable[[], bool]) -> None:
        """Suspend `rank` and run the other local ranks until `ready()` returns True."""
        while not ready():
            self.scheduler.wait(self.scheduler.coroutines[rank - self.ranks.start], None)

    def poll(self, rank: int) -> None:
        """Deliver the messages that have arrived from other processes, and yield to the other local ranks."""
        with suppress(ReceiveTimeout):
            while self.processes.size > 1:
                self._receive_remote(0.0)
        if get_backward_pass_id() < 0:  # A backward pass must end before another rank begins one.
            self.scheduler.elapse(self.scheduler.coroutines[rank - self.ranks.start], 0.0)

    def flush(self) -> None:
        """Block until all pending sends have completed."""
        while self._pending_sends:
            self._pending_sends.popleft().wait()

    def allreduce(self, rank: int, x: Tensor, op: Op) -> None:
        """Reduce the flat tensor `x` over all logical ranks.

        The last rank of this process to call it does the work for the whole process.
        """
        if self.size == self.processes.size:
            self.processes.allreduce(x, op)
            return
        self._terms[rank] = x
        if len(self._terms) == len(self.ranks):
            total = self._reduce_along_processes([self._terms[member] for member in self.ranks], op)
            for member in self.ranks:
                self._terms.pop(member).copy_(total)
                if member != rank:
                    self._wake(member)
        self.wait_until(rank, lambda: rank not in self._terms)

    def _reduce_along_processes(self, rows: list[Tensor], op: Op) -> Tensor:
        """Reduce the tensors of all logical ranks in rank order, by passing a running total from process to process.

        `rows` holds one tensor for each logical rank of this process. Adding per-process partial sums instead would
        round differently from a reduction in rank order.
        """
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

    def _receive_remote(self, timeout: float | None = None) -> None:
        header = torch.empty(5, dtype=torch.int64)
        process = self.processes.recv(header, None, _HEADER, timeout)
        source, size, *to = header.tolist()
        self.processes.recv(content := torch.empty(size, dtype=torch.uint8), process, _CONTENT)
        self._deliver(Envelope(source, content), Address(*to))

    def _deliver(self, envelope: Envelope, to: Address) -> None:
        receives = self._posted.get(to, [])
        if receive := next((posted for posted in receives if posted.source in (None, envelope.source)), None):
            receives.remove(receive)
            receive.source, receive.content = envelope.source, envelope.content
            self._wake(to.rank)
        else:
            self._arrived.setdefault(to, []).append(envelope)

    def _wake(self, rank: int) -> None:
        coroutine = self.scheduler.coroutines[rank - self.ranks.start]
        if coroutine.greenlet is not getcurrent() and not coroutine.finished:
            self.scheduler.wake(coroutine, 0.0)


T = TypeVar("T")
_COLLECTIVE = -1  # A tag reserved for collectives. Point-to-point tags are non-negative.


@dataclass(frozen=True)
class MultiplexedWorld:
    """A group of `size` logical ranks that share real processes, with one or more ranks taking turns in each.

    Each of the `processes` runs at least one rank.
    """

    processes: Communicator
    size: int

    def run(self, program: Callable[[Communicator], T]) -> list[T]:
        """Run `program` on this process's logical ranks, and return their results in rank order. Collective.

        If a rank raises an exception, the first one is re-raised.
        """
        multiplexer, results, interruptions = (
            Multiplexer(self.processes, self.size),
            dict[int, T](),
            list[Interrupted](),
        )

        def run_rank(rank: int) -> None:
            try:
                results[rank] = program(MultiplexedCommunicator(multiplexer, range(self.size), rank, 0))
            except Interrupted as error:  # All ranks stop, but some may still have to forward messages.
                interruptions.append(error)

        multiplexer.scheduler.run([partial(run_rank, rank) for rank in multiplexer.ranks])
        multiplexer.flush()
        if interruptions:
            raise interruptions[0]
        return [results[rank] for rank in multiplexer.ranks]


class MultiplexedCommunicator:
    """The `Communicator` of one logical rank, when several logical ranks take turns in each process.

    `members` are the global indices of its logical ranks.
    """

    provides = frozenset({Feature.ANY_SOURCE})

    def __init__(self, multiplexer: Multiplexer, members: Sequence[int], rank: int, context: int) -> None:
        self.rank, self.size = rank, len(members)
        self._multiplexer, self._members, self._context = multiplexer, members, context
        self._has_all_ranks, self._global_rank = list(members) == list(range(multiplexer.size)), members[rank]
        self._splits = 0

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks in rank order, in place."""
        checks.check_reduction(x, op)
        if self._has_all_ranks:
            self._multiplexer.allreduce(self._global_rank, x.view(-1), op)
            return
        if rows := self._gather_bytes(x, 0):
            reduce_in_order([row.view(x.dtype) for row in rows], op, x.view(-1))
        self.broadcast(x, 0)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Concatenate every rank's `x`, in rank order, into `out`, which has `size` times as many elements."""
        checks.check_allgather(x, out, self.size)
        if rows := self._gather_bytes(x, 0):
            out.view(-1).copy_(torch.cat(rows).view(x.dtype))
        self.broadcast(out, 0)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` on every rank with the value on `root`. One rank per process receives it and relays it."""
        checks.check_tensor(x, "broadcast")
        checks.check_rank(root, self.size, "broadcast's root")
        processes = [self._multiplexer.process_of[member] for member in self._members]
        relays = {process: rank for rank, process in enumerate(processes)} | {processes[root]: root}
        sources = [root if relays[process] == rank else relays[process] for rank, process in enumerate(processes)]
        if self.rank != root:
            self._start_receive(x, sources[self.rank], _COLLECTIVE).wait()
        for rank, source in enumerate(sources):
            if source == self.rank != rank:
                self._multiplexer.post(x, self.rank, self._address(rank, _COLLECTIVE))

    def barrier(self) -> None:
        """Block until all ranks have called `barrier`."""
        self.allreduce(torch.zeros(1))

    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Collect the JSON-serializable object `record` from each rank on rank `root`.

        Return the objects in rank order on `root`, and None on the other ranks.
        """
        checks.check_rank(root, self.size, "gather's root")
        rows = self._gather_bytes(torch.frombuffer(bytearray(records.encode_record(record)), dtype=torch.uint8), root)
        return [records.decode_record(row.numpy().tobytes()) for row in rows] or None

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Send a copy of `x` to rank `to`, without blocking."""
        checks.check_send(x, self.rank, self.size, to, tag)
        self._multiplexer.post(x, self.rank, self._address(to, tag))

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        self.send(x, to, tag)
        return CompletedRequest()

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive a message from `source` (None: any rank) into `out`, and return the sender's rank."""
        checks.check_recv(out, self.rank, self.size, source, tag, timeout)
        start = self.clock()
        if source is None:
            self._multiplexer.poll(
                self._global_rank
            )  # Otherwise a server would only receive from ranks in its own process.
        request = self._start_receive(out, source, tag)
        while timeout is not None and not request.done():
            if self.clock() - start >= timeout:
                self._multiplexer.cancel_receive(request.envelope, self._address(self.rank, tag))
                raise checks.make_timeout_error(source, tag, timeout)
        request.wait()
        return request.envelope.source or 0

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start a non-blocking receive from `source` into `out`."""
        checks.check_recv(out, self.rank, self.size, source, tag, None)
        return self._start_receive(out, source, tag)

    def split(self, color: int | None, key: int = 0) -> "MultiplexedCommunicator | None":
        """Return a communicator of the ranks that pass the same `color`, or None if `color` is None.

        The new ranks are ordered by (`key`, rank).
        """
        checks.check_color(color)
        self._splits += 1
        for subgroup in group_by_color(all_gather_object(self, [color, key])):
            if self.rank in subgroup:
                members, context = (
                    [self._members[rank] for rank in subgroup],
                    derive_seed(self._context, self._splits) >> 1,
                )
                return MultiplexedCommunicator(self._multiplexer, members, subgroup.index(self.rank), context)
        return None

    def alone(self) -> Communicator:
        """Return a communicator that contains only this rank."""
        return self._multiplexer.processes.alone()

    def clock(self) -> float:
        """Return the wall-clock seconds since the backend started."""
        return self._multiplexer.processes.clock()

    def time_spent(self) -> TimeSpent:
        """Return the wall-clock seconds that this rank has spent running. Waiting time is not measured."""
        scheduler = self._multiplexer.scheduler
        return TimeSpent(
            scheduler.turn_seconds(scheduler.coroutines[self._global_rank - self._multiplexer.ranks.start]), None
        )

    def failed(self) -> frozenset[int]:
        """Return an empty set: multiplexed ranks never see failed ranks, because one failure ends the whole group.

        The surviving processes may start a new group.
        """
        return frozenset()

    def shrink(self) -> NoReturn:
        """Raise Unsupported, because ranks that share a process cannot continue after a failure."""
        raise _make_unsupported_error("Continuing after a worker failure")

    def shared(self, local: Tensor) -> NoReturn:  # noqa: ARG002
        """Raise Unsupported, because shared memory requires one process per rank."""
        raise _make_unsupported_error("Shared memory")

    def window(self, local: Tensor) -> NoReturn:  # noqa: ARG002
        """Raise Unsupported, because one-sided communication requires one process per rank."""
        raise _make_unsupported_error("A one-sided window")

    def _address(self, rank: int, tag: int) -> Address:
        return Address(self._members[rank], self._context, tag)

    def _start_receive(self, out: Tensor | None, source: int | None, tag: int) -> "_Receiving":
        return _Receiving(
            self._multiplexer,
            self._global_rank,
            self._multiplexer.post_receive(source, self._address(self.rank, tag)),
            out,
        )

    def _gather_bytes(self, x: Tensor, root: int) -> list[Tensor]:
        """Return the bytes of every rank's `x` on `root`, and an empty list on the other ranks."""
        self._multiplexer.post(x, self.rank, self._address(root, _COLLECTIVE))
        return [
            self._start_receive(None, rank, _COLLECTIVE).content() for rank in range(self.size) if self.rank == root
        ]


@dataclass
class _Receiving:
    """The request handle of a logical rank's non-blocking receive.

    `rank` is the receiver's global rank. `out` is set to None once the message is copied into it.
    """

    multiplexer: Multiplexer
    rank: int
    envelope: Envelope
    out: Tensor | None

    def done(self) -> bool:
        if self.envelope.content is None:
            self.multiplexer.poll(self.rank)
        if self.envelope.content is not None:
            self.wait()
        return self.out is None

    def wait(self) -> None:
        content = self.content()
        if self.out is not None:
            if len(content) != self.out.nbytes:
                raise checks.make_mismatch_error(self.envelope.source or 0, f"{len(content)} bytes", self.out)
            self.out.view(-1).copy_(content.view(self.out.dtype))
            self.out = None

    def content(self) -> Tensor:
        self.multiplexer.wait_until(self.rank, lambda: self.envelope.content is not None)
        assert self.envelope.content is not None
        return self.envelope.content


def _make_unsupported_error(feature: str) -> Unsupported:
    return Unsupported(
        f"{feature} requires one process per worker. "
        f"Start as many processes as workers, or use {flag('backend')} simulated."
    )
