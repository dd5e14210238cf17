"""A world of processes that torch.distributed connects, with Gloo on CPUs."""

import hashlib
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import wraps
from typing import Concatenate, ParamSpec, TypeVar
from weakref import WeakSet

import torch
from torch import Tensor
from torch._C._distributed_c10d import Work

from anabranch.comm import checks
from anabranch.comm import checks as records
from anabranch.comm.base import Done, Feature, Json, Op, Request, Spent, Window
from anabranch.comm.checks import check_counter, check_exchange, check_rank, check_slice
from anabranch.comm.mapped import machine, open_shared
from anabranch.comm.reduce import SharedReducer, reduce_in_order
from anabranch.comm.torch.group import GlooReducer, ProcessGroup, Rendezvous, as_bytes, disconnect, make_group, meet
from anabranch.comm.torch.messages import Group, Post, Sending
from anabranch.errors import ReceiveTimeout, Unsupported, flag


class OwnWindow:
    """See `anabranch.comm.base.Window`."""

    def __init__(self, local: Tensor) -> None:
        self.local = local.clone()

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:
        """Copy elements `[start : start + len(out)]` into `out`."""
        out.view(-1).copy_(self._part("get", owner, out, start))

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Overwrite the elements from `start` on with `x`."""
        self._part("put", owner, x, start).copy_(x.view(-1))

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Add `x` to the elements from `start` on."""
        self._part("accumulate", owner, x, start).add_(x.view(-1))

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        """As `accumulate`, with the elements as they were before in `out`."""
        check_exchange(x, out)
        part = self._part("get_accumulate", owner, x, start)
        out.view(-1).copy_(part)
        part.add_(x.view(-1))

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        """As `get`, and done when this returns."""
        self.get(owner, out, start)
        return Done()

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        """As `accumulate`, and done when this returns."""
        self.accumulate(owner, x, start)
        return Done()

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        """Add `by` to one element of an int64 window and return the value before."""
        check_rank(owner, 1, "the window's owner")
        check_counter(self.local, owner, index, len(self.local))
        before = int(self.local[index])
        self.local[index] = before + by
        return before

    def _part(self, operation: str, owner: int, x: Tensor, start: int) -> Tensor:
        check_rank(owner, 1, "the window's owner")
        check_slice(x, start, self.local, owner, len(self.local), operation)
        return self.local[start : start + x.numel()]


P = ParamSpec("P")
R = TypeVar("R")

ALONE = frozenset({Feature.ANY_SOURCE, Feature.WINDOW, Feature.SHARED})
NOT_ALONE = frozenset({Feature.ANY_SOURCE})


@dataclass
class _Process:
    """What all communicators of this process share. `met` and `post` are None where it is alone.

    `machines` has a number for the machine of every rank of the world.
    """

    met: Rendezvous | None
    post: Post | None
    machines: tuple[int, ...] = (0,)
    began: float = field(default_factory=time.monotonic)
    stood: float = 0.0  # seconds
    groups: WeakSet[ProcessGroup] = field(default_factory=WeakSet)


def _translated(
    method: Callable[Concatenate["TorchCommunicator", P], R],
) -> Callable[Concatenate["TorchCommunicator", P], R]:
    """`method`, with Gloo's exceptions turned into Anabranch's, and its time counted."""

    @wraps(method)
    def translated(self: "TorchCommunicator", /, *args: P.args, **kwargs: P.kwargs) -> R:
        began, before = time.monotonic(), self._process.stood  # one operation may call another
        try:
            return method(self, *args, **kwargs)
        except RuntimeError as error:
            if self._process.post is None:
                raise
            raise self._process.post.translate(error, self._place) from error
        finally:
            self._process.stood = before + time.monotonic() - began

    return translated


class TorchCommunicator:
    """A group of processes, as one of them sees it: see `anabranch.comm.base.Communicator`.

    It has no windows: a parameter server is served by ranks here. After a death all end.
    """

    def __init__(self, process: _Process, name: str, members: tuple[int, ...], rank: int) -> None:
        self.rank, self.size = rank, len(members)
        together = len({process.machines[member] for member in members}) == 1
        self.provides = ALONE if self.size == 1 else ALONE - {Feature.WINDOW} if together else NOT_ALONE
        self._process, self._name = process, name
        self._splits = 0
        self._place = Group(_number(name), members)
        if self.size > 1:
            assert process.met is not None
            self._group = make_group(process.met, name, rank, self.size)
            process.groups.add(self._group)
            self._reducer, self._shared = GlooReducer(self._group), SharedReducer(self)

    @classmethod
    def world(cls) -> "TorchCommunicator":
        """All processes of the program's own group; or that torchrun, or `--world torch`, has started. Collective.

        Raises:
            UsageError: they do not find each other.
        """
        met, name = meet(), "world"
        rank, size = met.rank, met.size
        if size == 1:
            return cls(_Process(met, None), name, (0,), 0)
        group = make_group(met, f"{name} messages", rank, size)
        machines = torch.empty(size, dtype=torch.int64)
        group._allgather_base(machines, torch.tensor([_number(machine())])).wait()
        process = _Process(met, Post(group), tuple(machines.tolist()))
        return cls(process, name, tuple(range(size)), rank)

    @classmethod
    def single(cls) -> "TorchCommunicator":
        """A world of this process only."""
        return cls(_Process(None, None), "world", (0,), 0)

    def close(self) -> None:
        """End well, with all relatives. Collective."""
        self.barrier()
        if self._process.post:
            self._process.post.close()

    def fail(self, reason: str) -> str:
        """End with all relatives, as `anabranch.comm.processes.Session` does."""
        found = self._process.post.fail(reason) if self._process.post else reason
        for group in self._process.groups:
            disconnect(group)
        return found

    def clock(self) -> float:
        """Wall-clock seconds since the first communicator of this family was made."""
        return time.monotonic() - self._process.began

    def spent(self) -> Spent:
        """Wall-clock seconds. Waiting is the time within operations, transfers and additions included."""
        return Spent(self.clock() - self._process.stood, self._process.stood)

    @_translated
    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks, in rank order, in place."""
        checks.check_reduction(x, op)
        checks.check_memory(x)
        if self.size == 1:
            reduce_in_order([x], op, x)
        elif x.numel():
            (self._shared if self._shared.takes(x) else self._reducer).allreduce(x.view(-1), op)

    @_translated
    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Concatenate every rank's `x` [n] in rank order into `out` [size * n]."""
        checks.check_allgather(x, out, self.size)
        checks.check_memory(x)
        self._allgather(x, out)

    def _allgather(self, x: Tensor, out: Tensor) -> None:
        if self.size == 1:
            out.view(-1).copy_(x.view(-1))
        else:
            self._group._allgather_base(as_bytes(out), as_bytes(x)).wait()

    @_translated
    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` on every rank with `root`'s."""
        checks.check_tensor(x, "broadcast")
        checks.check_rank(root, self.size, "broadcast's root")
        checks.check_memory(x)
        if self.size > 1:
            self._group.broadcast(as_bytes(x), root).wait()

    @_translated
    def barrier(self) -> None:
        """Wait until all ranks have come here."""
        if self.size > 1:
            self._group.barrier().wait()

    @_translated
    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Every rank's `record`, in rank order, at `root`; None elsewhere. It travels as JSON, not as a pickle."""
        checks.check_rank(root, self.size, "gather's root")
        data = records.encode(record)
        if self.size == 1:
            return [records.decode(data)]
        sizes = torch.empty(self.size, dtype=torch.int64)
        self._group._allgather_base(sizes, torch.tensor([len(data)])).wait()
        coming = sizes.tolist() if self.rank == root else [0] * self.size
        going = [len(data) if rank == root else 0 for rank in range(self.size)]
        everything = torch.empty(sum(coming), dtype=torch.uint8)
        mine = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        self._group.alltoall_base(everything, mine, coming, going).wait()
        if self.rank != root:
            return None
        return [records.decode(part.numpy().tobytes()) for part in torch.split(everything, coming)]

    @_translated
    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Send `x`. Returns when the receiver has taken it."""
        for work in self._send(x, to, tag):
            work.wait()

    @_translated
    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive into `out` from `source` (None: whoever comes first) and return the source."""
        checks.check_recv(out, self.rank, self.size, source, tag, timeout)
        checks.check_memory(out)
        if self._process.post is None:
            time.sleep(timeout or 0.0)  # for a message that nobody can send
            raise checks.timed_out(source, tag, timeout)
        members = self._place.members
        sources = members if source is None else (members[source],)
        receipt = self._process.post.expect(out, sources, self._place, tag)
        try:
            receipt.wait(timeout)
        except ReceiveTimeout:
            raise checks.timed_out(source, tag, timeout) from None
        assert receipt.header is not None
        return members.index(receipt.header.source)

    @_translated
    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """As `send`, which goes on while this rank computes. Write `x` again only when it is done."""
        works = self._send(x, to, tag)
        assert self._process.post is not None
        return Sending(self._process.post, works, self._place)

    @_translated
    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """As `recv` from `source`, which goes on while this rank computes."""
        checks.check_recv(out, self.rank, self.size, source, tag, None)
        checks.check_memory(out)
        assert self._process.post is not None
        return self._process.post.expect(out, (self._place.members[source],), self._place, tag)

    @contextmanager
    def shared(self, local: Tensor) -> Iterator[Tensor]:
        """Memory [n] that all ranks read and write as their own. Collective to open and to close.

        Raises:
            Unsupported: the ranks lie on several machines.
            CommunicationError: the ranks' `local` differ in size or dtype, or there is no room.
        """
        checks.check_shared(local)
        if Feature.SHARED not in self.provides:
            raise checks.not_on_one_node(self.size)
        checks.check_memory(local)
        with open_shared(self, local) as memory:
            yield memory

    @contextmanager
    def window(self, local: Tensor) -> Iterator[Window]:
        """Open a window that starts with the contents of `local` [n], on this rank alone.

        Raises:
            Unsupported: there are several ranks.
        """
        checks.check_window(local)
        if self.size > 1:
            raise Unsupported(
                f"torch.distributed has no windows: use a strategy that sends messages, with {flag('server')} ranks:1, "
                f"or the world that has them: {flag('world')} mpi."
            )
        yield OwnWindow(local)

    @_translated
    def split(self, color: int | None, key: int = 0) -> "TorchCommunicator | None":
        """Part the ranks by `color`, ordered by (`key`, rank). A rank that gives None gets None."""
        checks.check_color(color)
        self._splits += 1
        everyone = torch.empty(self.size, 2, dtype=torch.int64)
        self._allgather(torch.tensor([-1 if color is None else color, key]), everyone.view(-1))
        if color is None:
            return None
        part = sorted((key, rank) for rank, (other, key) in enumerate(everyone.tolist()) if other == color)
        ranks = [rank for _, rank in part]
        members = tuple(self._place.members[rank] for rank in ranks)
        name = f"{self._name}/{self._splits}.{color}"
        return TorchCommunicator(self._process, name, members, ranks.index(self.rank))

    def of_node(self) -> "TorchCommunicator":
        """The ranks of this machine: see `anabranch.comm.base`."""
        machines = [self._process.machines[member] for member in self._place.members]
        part = self.split(machines.index(machines[self.rank]))
        assert part is not None
        return part

    def alone(self) -> "TorchCommunicator":
        """A communicator of this rank only. Not collective."""
        return TorchCommunicator(self._process, f"{self._name}/alone", (self._place.members[self.rank],), 0)

    def failed(self) -> frozenset[int]:
        """The first that died, for its death ends all."""
        post = self._process.post
        return frozenset() if post is None else self._place.lost(post.first_dead()).ranks

    def shrink(self) -> "TorchCommunicator":
        """Refused.

        Raises:
            Unsupported: always.
        """
        raise Unsupported("torch.distributed does not survive a death: launch on MPI with  mpirun --with-ft ulfm")

    def _send(self, x: Tensor, to: int, tag: int) -> list[Work]:
        checks.check_send(x, self.rank, self.size, to, tag)
        checks.check_memory(x)
        assert self._process.post is not None
        return self._process.post.start_sending(x, self._place.members[to], self._place, tag)


def _number(name: str) -> int:
    """For a communicator, or a machine, that has this name."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big", signed=True)
