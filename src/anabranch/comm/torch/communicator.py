"""Communicator over torch.distributed, using Gloo on CPUs."""

import hashlib
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import wraps
from typing import TYPE_CHECKING, Concatenate
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import PrefixStore, Store, Work

from anabranch.comm import checks
from anabranch.comm import checks as records
from anabranch.comm.base import CompletedRequest, Feature, Json, LinkUsage, Op, Request, SizedTag, TimeSpent, Window
from anabranch.comm.checks import check_fetch_add, check_get_accumulate, check_rank, check_slice
from anabranch.comm.layout import are_slices_as_cheap
from anabranch.comm.long_link import SMALL_BYTES, LinkMeter, choose_connections, read_connections, time_exchange
from anabranch.comm.mapped import get_machine_id, open_shared
from anabranch.comm.nodes import NodeReducers, get_node_id
from anabranch.comm.reduce import reduce_in_order
from anabranch.comm.slices import get_slice
from anabranch.comm.torch.group import (
    GlooChannel,
    GlooReducer,
    GlooTransfer,
    Rendezvous,
    as_bytes,
    disconnect,
    has_backend,
    make_group,
    run_rendezvous,
)
from anabranch.comm.torch.messages import GlooSendRequest, Group, MessageRouter
from anabranch.errors import RankFailed, ReceiveTimeout, Unsupported, flag
from anabranch.utils.torch_compat import start_allgather

if TYPE_CHECKING:
    from anabranch.comm.torch.link import GlooLink


class LocalWindow:
    """Single-rank implementation of `anabranch.comm.base.Window`, backed by a local tensor."""

    def __init__(self, local: Tensor) -> None:
        self.local = local.clone()

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:
        """Copy the slice `[start : start + len(out)]` of the window's buffer into `out`."""
        out.view(-1).copy_(self._get_slice("get", owner, out, start))

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Write `x` to the window's buffer at offset `start`."""
        self._get_slice("put", owner, x, start).copy_(x.view(-1))

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Add `x` to the window's buffer at offset `start`."""
        self._get_slice("accumulate", owner, x, start).add_(x.view(-1))

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        """Add `x` to the window's buffer at offset `start`, and copy the old values to `out`."""
        check_get_accumulate(x, out)
        part = self._get_slice("get_accumulate", owner, x, start)
        out.view(-1).copy_(part)
        part.add_(x.view(-1))

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        """Copy a slice of the buffer into `out` immediately, and return an already completed request."""
        self.get(owner, out, start)
        return CompletedRequest()

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        """Add `x` to the buffer at offset `start` immediately, and return an already completed request."""
        self.accumulate(owner, x, start)
        return CompletedRequest()

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        """Add `by` to one element of an int64 window and return its previous value."""
        check_rank(owner, 1, "the window's owner")
        check_fetch_add(self.local, owner, index, len(self.local))
        before = int(self.local[index])
        self.local[index] = before + by
        return before

    def _get_slice(self, operation: str, owner: int, x: Tensor, start: int) -> Tensor:
        check_rank(owner, 1, "the window's owner")
        check_slice(x, start, self.local, owner, len(self.local), operation)
        return self.local[start : start + x.numel()]


SINGLE_RANK_FEATURES = frozenset({Feature.ANY_SOURCE, Feature.WINDOW, Feature.SHARED})
MULTI_NODE_FEATURES = frozenset({Feature.ANY_SOURCE})


@dataclass
class _ProcessState:
    """State shared by all communicators of this process.

    Attributes:
        rendezvous: Result of the rendezvous, or None for a standalone process.
        router: Router for point-to-point messages, or None if there is only one rank.
        machines: Machine ID of each global rank.
        nodes: Node ID of each global rank. Unlike machines, nodes tell network namespaces apart.
        connections: Number of connections between nodes that the user has set, or None to measure the round trip.
        start_time: Monotonic time at creation.
        blocked_seconds: Seconds spent blocked in communication.
        meter: Record of the traffic on long links.
        communicators: Communicators that hold a Gloo group.
    """

    rendezvous: Rendezvous | None
    router: MessageRouter | None
    machines: tuple[int, ...] = (0,)
    nodes: tuple[int, ...] = (0,)
    connections: int | None = 0
    start_time: float = field(default_factory=time.monotonic)
    blocked_seconds: float = 0.0
    meter: LinkMeter = field(default_factory=LinkMeter)
    communicators: WeakSet["TorchCommunicator"] = field(default_factory=WeakSet)


def _translate_errors[**P, R](
    method: Callable[Concatenate["TorchCommunicator", P], R],
) -> Callable[Concatenate["TorchCommunicator", P], R]:
    """Wrap `method` so that Gloo exceptions become Anabranch errors and its duration counts as waiting time."""

    @wraps(method)
    def wrapper(self: "TorchCommunicator", /, *args: P.args, **kwargs: P.kwargs) -> R:
        start_time, blocked_before = (
            time.monotonic(),
            self._process.blocked_seconds,
        )  # Nested operations must not count twice.
        try:
            return method(self, *args, **kwargs)
        except RuntimeError as error:
            if self._process.router is None:
                raise
            raise self._process.router.translate(error, self._membership) from error
        finally:
            self._process.blocked_seconds = blocked_before + time.monotonic() - start_time

    return wrapper


class TorchCommunicator:
    """Implementation of `anabranch.comm.base.Communicator` over torch.distributed with Gloo.

    One-sided windows are unavailable with more than one rank, so a parameter server needs dedicated ranks. If one rank
    fails, all ranks stop.

    Attributes:
        user_group: The user's process group of the same ranks, which native sums go through, or None.
    """

    user_group: dist.ProcessGroup | None = None

    def __init__(self, process: _ProcessState, name: str, members: tuple[int, ...], rank: int) -> None:
        self.rank, self.size = rank, len(members)
        on_one_machine = len({process.machines[member] for member in members}) == 1
        self.provides = (
            SINGLE_RANK_FEATURES
            if self.size == 1
            else SINGLE_RANK_FEATURES - {Feature.WINDOW}
            if on_one_machine
            else MULTI_NODE_FEATURES
        )
        self._process, self._name = process, name
        self._splits = 0
        self._membership = Group(_hash_name(name), members)
        self._link: GlooLink | None = None
        if self.size > 1:
            assert process.rendezvous is not None
            self._group = make_group(process.rendezvous, name, rank, self.size)
            process.communicators.add(self)
            self._reducer = GlooReducer(self._group)
            self._link = self._open_link()
            self._nodes = NodeReducers(self, self._link or GlooChannel(self._group), slow_messages=True)
            # If a rank failed while another was still connecting, that one would blame the network. A rank can
            # still fail before this one has left the barrier, and then the next operation raises its error.
            with suppress(RankFailed):
                self.barrier()

    @_translate_errors
    def _open_link(self) -> "GlooLink | None":
        """Return the transport for a long link between these ranks, or None if they have none. Collective."""
        process = self._process
        if len(set(self.nodes)) == 1 or process.connections == 0:
            return None
        self._reducer.allreduce(longest := torch.tensor([self.measure_round_trip()], device="cpu"), "max")
        if not (connections := process.connections or choose_connections(float(longest), self.size)):
            return None
        from anabranch.comm.torch.link import GlooLink

        assert process.rendezvous is not None
        group = make_group(process.rendezvous, f"{self._name} link", self.rank, self.size, connections)
        return GlooLink(group, connections, float(longest), process.meter)

    @property
    def nodes(self) -> list[int]:
        """The ID of each rank's node."""
        return [self._process.nodes[member] for member in self._membership.members]

    @_translate_errors
    def measure_round_trip(self) -> float:
        """Return the seconds of a round trip to this rank's most distant peer. Collective over two or more ranks."""
        return time_exchange(GlooChannel(self._group))  # Gloo asks for a message, and then gets it.

    @property
    def has_long_link(self) -> bool:
        """Whether round trips between the ranks are slow."""
        return self._link is not None

    @property
    def link_usage(self) -> LinkUsage | None:
        """The traffic of this rank on long links so far, or None if there is no such link."""
        return self._link.meter.read() if self._link else None

    @classmethod
    def world(cls, user_group: dist.ProcessGroup | None = None, timeout: float | None = None) -> "TorchCommunicator":
        """Return a communicator of all ranks. Collective.

        The ranks come from `user_group`, or from torch's default process group if it is initialized, or else from the
        launcher (torchrun or `--backend torch`). An operation that waits for more than `timeout` seconds raises a
        `CommunicationError`.

        Raises:
            UsageError: The ranks cannot connect to each other.
        """
        read_connections()  # A wrong setting is reported before any wait.
        world = cls.connect(run_rendezvous(user_group, timeout))
        world.user_group = user_group if world.size > 1 else None
        return world

    @classmethod
    def connect(cls, rendezvous: Rendezvous) -> "TorchCommunicator":
        """Return a communicator of the ranks that have met in `rendezvous`. Collective."""
        connections, name = read_connections(), "world"
        rank, size, timeout = rendezvous.rank, rendezvous.size, rendezvous.timeout
        if size == 1:
            return cls(_ProcessState(rendezvous, None), name, (0,), 0)
        # The router always has a receive pending, which must not time out while no messages are sent.
        group = make_group(replace(rendezvous, timeout=None), f"{name} messages", rank, size)
        table = torch.empty(size, 3, dtype=torch.int64)
        row = [_hash_name(get_machine_id()), get_node_id(), -1 if connections is None else connections]
        start_allgather(group, table.view(-1), torch.tensor(row)).wait()
        machines, nodes, settings = map(tuple, table.T.tolist())
        connections = None if max(settings) < 0 else max(settings)  # The ranks must agree.
        process = _ProcessState(rendezvous, MessageRouter(group, timeout), machines, nodes, connections)
        world = cls(process, name, tuple(range(size)), rank)
        if not world.has_long_link:  # Then no part of it needs to measure.
            process.connections = 0
        return world

    @classmethod
    def single(cls) -> "TorchCommunicator":
        """Return a standalone communicator that contains only this process."""
        return cls(_ProcessState(None, None), "world", (0,), 0)

    def close(self) -> None:
        """Close this communicator, and all others that share its connections, after a successful run. Collective."""
        self.barrier()
        if self._process.router:
            self._process.router.close()
        self._destroy_groups()

    def fail(self, reason: str) -> str:
        """Notify the other ranks of a failure, disconnect, and return the failure message.

        The message is `reason`, or another rank's message if `reason` is empty.
        """
        first_reason = self._process.router.fail(reason) if self._process.router else reason
        self._abort_groups()
        return first_reason

    def close_at_exit(self) -> None:
        """Close like `close`, but wait only briefly for the other ranks, which may still work or have failed."""
        if self._process.router:
            self._process.router.close()
        self._abort_groups()

    def _abort_groups(self) -> None:
        for comm in self._process.communicators:
            disconnect(comm._group)
            if comm._link:
                disconnect(comm._link.group, comm._link.connections)
        self._destroy_groups()

    def _destroy_groups(self) -> None:
        """Destroy the Gloo groups of all communicators in this process, which waits for their worker threads.

        A worker thread frees a collective's tensors after it has reported completion, and needs the GIL to do so. If
        the interpreter has begun to exit by then, the process aborts.
        """
        while self._process.communicators:
            comm = self._process.communicators.pop()
            del comm._group, comm._reducer, comm._nodes
            comm._link = None

    def clock(self) -> float:
        """Return the wall-clock seconds since this process created its initial communicator."""
        return time.monotonic() - self._process.start_time

    def time_spent(self) -> TimeSpent:
        """Return the wall-clock seconds spent computing and waiting.

        All time inside communication operations counts as waiting, including transfers and reductions.
        """
        return TimeSpent(self.clock() - self._process.blocked_seconds, self._process.blocked_seconds)

    @_translate_errors
    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` in place over all ranks, in rank order."""
        checks.check_reduction(x, op)
        checks.check_memory(x)
        if self.size == 1:
            reduce_in_order([x], op, x)
        elif x.numel():
            (self._nodes.find(x) or self._link or self._reducer).allreduce(x.view(-1), op)

    @_translate_errors
    def reduce_scatter(self, x: Tensor, counts: Sequence[int], op: Op = "sum") -> None:
        """Reduce this rank's slice of `x` over all ranks in rank order, in place. See `anabranch.comm.slices`."""
        checks.check_reduction(x, op)
        checks.check_memory(x)
        if self.size == 1 or not x.numel():
            self.allreduce(x, op)
        elif reducer := self._nodes.find(x):
            reducer.reduce_scatter(x, counts, op)
        else:
            self._reducer.reduce_scatter(x, counts, x[get_slice(counts, self.rank)], op)

    @_translate_errors
    def allgather_slices(self, x: Tensor, counts: Sequence[int]) -> None:
        """Fill `x` with each rank's slice of its own `x`. See `anabranch.comm.slices`."""
        checks.check_memory(x)
        if self.size > 1 and x.numel():
            (self._nodes.find(x) or self._reducer).allgather_slices(x, counts)

    def prefers_slices(self) -> bool:
        """Return whether `reduce_scatter` and `allgather_slices` send no more than `allreduce`. Collective."""
        return self.size == 1 or (not self._link and are_slices_as_cheap(self._nodes.shape))

    def add_waiting(self, seconds: float) -> None:
        """Count `seconds` that this rank has waited for others outside the communicator as waiting time."""
        self._process.blocked_seconds += seconds

    @_translate_errors
    def native_sum(self, x: Tensor) -> None:
        """Sum the CPU tensor `x` over two or more ranks in place, with the process group's own allreduce."""
        self._start_native_sum(x).wait()

    @_translate_errors
    def start_native_sum(self, x: Tensor) -> Request:
        """Start the sum of `native_sum` without blocking."""
        return _TranslatedRequest(self, GlooTransfer(self._start_native_sum(x)))

    @property
    def background_sums(self) -> bool:
        """Whether `start_allreduce` leaves sums to Gloo's threads. With two ranks, their order cannot matter."""
        return self.size == 2 and not self._link

    @_translate_errors
    def start_allreduce(self, x: Tensor, op: Op = "sum") -> Request:
        """Start reducing `x` over all ranks in place.

        This blocks unless Gloo's own sum gives the same bits, or `x` is small and the link is long.
        """
        if self._link and 0 < x.nbytes <= SMALL_BYTES:
            checks.check_reduction(x, op)
            checks.check_memory(x)
            return _TranslatedRequest(self, self._link.start_small_allreduce(x.view(-1), op))
        if self.background_sums and op == "sum" and x.dtype in (torch.float32, torch.float64) and x.numel():
            checks.check_reduction(x, op)
            checks.check_memory(x)
            return self.start_native_sum(x)
        self.allreduce(x, op)
        return CompletedRequest()

    def _start_native_sum(self, x: Tensor) -> Work:
        if self.user_group is not None and has_backend(self.user_group, x.device):
            return self.user_group.allreduce([x])
        return self._group.allreduce([x])

    @property
    def store(self) -> Store:
        """A key-value store that the ranks of this communicator share, for connecting another library."""
        assert self._process.rendezvous is not None
        return PrefixStore(f"{self._name} library", self._process.rendezvous.store)

    @_translate_errors
    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Concatenate every rank's `x`, in rank order, into `out`, which has `size` times as many elements."""
        checks.check_allgather(x, out, self.size)
        checks.check_memory(x)
        self._allgather(x, out)

    def _allgather(self, x: Tensor, out: Tensor) -> None:
        if self.size == 1:
            out.view(-1).copy_(x.view(-1))
        elif self._link and x.numel():
            self._link.allgather(x.view(-1), out.view(self.size, -1))
        else:
            start_allgather(self._group, as_bytes(out), as_bytes(x)).wait()

    @_translate_errors
    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` on every rank with the value from rank `root`."""
        checks.check_tensor(x, "broadcast")
        checks.check_rank(root, self.size, "broadcast's root")
        checks.check_memory(x)
        if self._link and x.numel():
            self._link.broadcast(as_bytes(x), root)
        elif self.size > 1:
            self._group.broadcast(as_bytes(x), root).wait()

    @_translate_errors
    def barrier(self) -> None:
        """Block until all ranks have entered the barrier."""
        if self.size > 1:
            self._group.barrier().wait()

    @_translate_errors
    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Collect the JSON-serializable object `record` from each rank on rank `root`.

        Return the objects in rank order on `root`, and None on the other ranks.
        """
        checks.check_rank(root, self.size, "gather's root")
        data = records.encode_record(record)
        if self.size == 1:
            return [records.decode_record(data)]
        sizes = torch.empty(self.size, dtype=torch.int64)
        start_allgather(self._group, sizes, torch.tensor([len(data)])).wait()
        recv_sizes = sizes.tolist() if self.rank == root else [0] * self.size
        send_sizes = [len(data) if rank == root else 0 for rank in range(self.size)]
        gathered = torch.empty(sum(recv_sizes), dtype=torch.uint8)
        payload = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        self._group.alltoall_base(gathered, payload, recv_sizes, send_sizes).wait()
        if self.rank != root:
            return None
        return [records.decode_record(part.numpy().tobytes()) for part in torch.split(gathered, recv_sizes)]

    @_translate_errors
    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Send `x` to rank `to` and block until it has been received."""
        if self._process.router and self._process.router.timeout:
            self.isend(x, to, tag).wait()  # Gloo's own timeout would close the connection that reports the failure.
            return
        for work in self._send(x, to, tag):
            work.wait()

    @_translate_errors
    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive a message into `out` and return the sender's rank. `source=None` accepts any sender."""
        checks.check_recv(out, self.rank, self.size, source, tag, timeout)
        checks.check_memory(out)
        if self._process.router is None:
            time.sleep(timeout or 0.0)  # There is no other rank, so no message can arrive.
            raise checks.make_timeout_error(source, tag, timeout)
        members = self._membership.members
        sources = members if source is None else (members[source],)
        request = self._process.router.post_receive(out, sources, self._membership, tag)
        try:
            request.wait(timeout)
        except ReceiveTimeout:
            raise checks.make_timeout_error(source, tag, timeout) from None
        assert request.header is not None
        return members.index(request.header.source)

    @_translate_errors
    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Start a non-blocking send of `x` to rank `to`. Do not modify `x` until the request completes."""
        if self._link and isinstance(tag, SizedTag):
            checks.check_send(x, self.rank, self.size, to, tag)
            checks.check_memory(x)
            return _TranslatedRequest(self, self._link.isend(x, to, tag))
        works = self._send(x, to, tag)
        assert self._process.router is not None
        return GlooSendRequest(self._process.router, works, self._membership)

    @_translate_errors
    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start a non-blocking receive from rank `source` into `out`."""
        checks.check_recv(out, self.rank, self.size, source, tag, None)
        checks.check_memory(out)
        if self._link and isinstance(tag, SizedTag):
            return _TranslatedRequest(self, self._link.irecv(out, source, tag))
        assert self._process.router is not None
        return self._process.router.post_receive(out, (self._membership.members[source],), self._membership, tag)

    @contextmanager
    def shared(self, local: Tensor) -> Iterator[Tensor]:
        """Open a 1-D tensor in memory that all ranks share. Opening and closing are collective.

        Raises:
            Unsupported: The ranks are on more than one machine.
            CommunicationError: `local` differs in size or dtype between ranks, or there is too little shared memory.
        """
        checks.check_shared(local)
        if Feature.SHARED not in self.provides:
            raise checks.make_multi_node_error(self.size)
        checks.check_memory(local)
        with open_shared(self, local) as memory:
            yield memory

    @contextmanager
    def window(self, local: Tensor) -> Iterator[Window]:
        """Open a one-sided window initialized with the 1-D tensor `local`. Only a single rank is supported.

        Raises:
            Unsupported: The communicator has more than one rank.
        """
        checks.check_window(local)
        if self.size > 1:
            raise Unsupported(
                "torch.distributed does not support MPI-style one-sided windows. "
                f"Use a dedicated server with {flag('server')} ranks:1, or use {flag('backend')} mpi."
            )
        yield LocalWindow(local)

    @_translate_errors
    def split(self, color: int | None, key: int = 0) -> "TorchCommunicator | None":
        """Split the ranks into one communicator per `color`, ordered by (`key`, rank). Return None for color None."""
        checks.check_color(color)
        self._splits += 1
        colors_and_keys = torch.empty(self.size, 2, dtype=torch.int64)
        self._allgather(torch.tensor([-1 if color is None else color, key]), colors_and_keys.view(-1))
        if color is None:
            return None
        ordered = sorted((key, rank) for rank, (other, key) in enumerate(colors_and_keys.tolist()) if other == color)
        ranks = [rank for _, rank in ordered]
        members = tuple(self._membership.members[rank] for rank in ranks)
        name = f"{self._name}/{self._splits}.{color}"
        return TorchCommunicator(self._process, name, members, ranks.index(self.rank))

    def split_by_node(self) -> "TorchCommunicator":
        """Return a communicator of the ranks on this machine. Collective."""
        machines = [self._process.machines[member] for member in self._membership.members]
        node_comm = self.split(machines.index(machines[self.rank]))
        assert node_comm is not None
        return node_comm

    def alone(self) -> "TorchCommunicator":
        """Return a communicator that contains only this rank. Not collective."""
        return TorchCommunicator(self._process, f"{self._name}/alone", (self._membership.members[self.rank],), 0)

    def failed(self) -> frozenset[int]:
        """Return a set that holds only the first rank that failed, or an empty set.

        Later failures are a consequence of the first.
        """
        post = self._process.router
        return frozenset() if post is None else self._membership.make_peer_lost_error(post.get_first_failed()).ranks

    def shrink(self) -> "TorchCommunicator":
        """Raise an error, because torch.distributed cannot continue after a rank failure.

        Raises:
            Unsupported: Always.
        """
        raise Unsupported(
            "torch.distributed cannot continue after a rank failure. Use MPI and launch with `mpirun --with-ft ulfm`."
        )

    def _send(self, x: Tensor, to: int, tag: int) -> list[Work]:
        checks.check_send(x, self.rank, self.size, to, tag)
        checks.check_memory(x)
        assert self._process.router is not None
        return self._process.router.start_sending(x, self._membership.members[to], self._membership, tag)


class _TranslatedRequest:
    """A transfer of `comm` without the router, whose errors and waits count as those of its other operations."""

    def __init__(self, comm: TorchCommunicator, request: Request) -> None:
        self._comm, self._request = comm, request

    def done(self) -> bool:
        return _translate_errors(lambda _: self._request.done())(self._comm)

    def wait(self) -> None:
        _translate_errors(lambda _: self._request.wait())(self._comm)


def _hash_name(name: str) -> int:
    """Hash the name of a communicator or machine to a signed 64-bit ID."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big", signed=True)
