"""The `Communicator` protocol, its optional features, and basic request handles for non-blocking operations.

Every operation works on a contiguous CPU tensor, without a copy where the transport allows. All ranks must call
collective operations in the same order. Every backend reduces in rank order, `((x0 + x1) + x2) + …`, so a synchronous
strategy gives bitwise identical results in simulation and on MPI (docs/reference/decisions.md).

A communicator may also have the optional members below. If a member is missing or None, the default applies.

    member          meaning                                              default
    time_spent      function that returns this rank's `TimeSpent`        unknown
    untimed         the same ranks, for traffic outside the algorithm    the communicator itself
    virtual_time    the `VirtualTime` that work is charged to            time is real
    reads_gpus      whether messages and collectives accept GPU tensors  False
    over_parts      function that sums over a replica's model shards     every rank holds a full model
    exchanges_on    device type whose tensors `start_exchange` sends     they use `isend` and `irecv`
    row_shard       (index, count) of the rows that it holds under FSDP  the shards are not rows
    locate_shards   function that places a user's shards in the model    the user has not sharded the model
    split_by_node   function that groups the ranks that share memory     all ranks, or only this rank
    native          whether sums use the library's own allreduce         False
    start_allreduce function that starts a non-blocking allreduce        `allreduce`, which blocks
    background_sums whether it sums in rank order, in another thread     False
    has_long_link   whether a round trip is slow (see `long_link.py`)    False
    link_usage      the `LinkUsage` of that link so far                  None

Access them through the functions in this module, which apply the defaults. A wrapper should forward these members.
`anabranch.comm.slices` describes the optional methods `reduce_scatter` and `allgather_slices`.
"""

import enum
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Literal, NamedTuple, NoReturn, Protocol, cast, runtime_checkable

from torch import Tensor

from anabranch.comm.costs import Account, RankDied
from anabranch.utils.platforms import SIGKILL, signal_self

Op = Literal["sum", "mean", "max", "min"]
Json = None | bool | int | float | str | list["Json"] | dict[str, "Json"]


class SizedTag(int):
    """A tag that both sides pass to `isend` and `irecv`, with equal sizes. That saves a round trip on a long link."""


class Feature(enum.Enum):
    """An optional capability of a communicator, listed in `Communicator.provides`."""

    WINDOW = "one-sided windows that progress while their owner computes"
    ANY_SOURCE = "recv from whoever sends first"
    FAILURES = "failed() and shrink() after the death of a rank"
    SHARED = "memory that all ranks share"


class Request(Protocol):
    """A handle for a non-blocking operation. Do not touch the operation's tensors until it has completed."""

    def done(self) -> bool:
        """Return whether the operation has completed, without blocking. Raise its error if it failed.

        With MPI, polling also drives the operation's progress.
        """
        ...

    def wait(self) -> None:
        """Block until the operation has completed."""
        ...


@runtime_checkable
class Window(Protocol):
    """A buffer on each rank that all ranks can access with one-sided operations (MPI remote memory access).

    Operations are atomic per element. Except for the `start_*` methods, they have completed when the call returns.
    """

    @property
    def local(self) -> Tensor:
        """The 1-D buffer of this rank. Access it directly only while no other rank can be writing to it."""
        ...

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:
        """Copy the slice `[start : start + len(out)]` of rank `owner`'s buffer into `out`."""
        ...

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Overwrite the slice `[start : start + len(x)]` of rank `owner`'s buffer with `x`."""
        ...

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Add `x` to rank `owner`'s buffer at offset `start`. Concurrent additions are never lost."""
        ...

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        """Add `x` to rank `owner`'s buffer at offset `start`, and atomically fetch the previous values into `out`."""
        ...

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        """Start a non-blocking copy from rank `owner`'s buffer at offset `start` into `out`."""
        ...

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        """Start a non-blocking addition of `x` to rank `owner`'s buffer at offset `start`."""
        ...

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        """Atomically add `by` to one element of an int64 window, and return the previous value."""
        ...


@runtime_checkable
class Communicator(Protocol):
    """The interface through which a rank communicates: collective, point-to-point and one-sided operations.

    See `anabranch.comm.base` for the optional members.

    Attributes:
        rank: Index of this rank in the group.
        size: Number of ranks in the group.
        provides: Optional capabilities that this communicator supports.
    """

    rank: int
    size: int
    provides: frozenset[Feature]

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks in rank order, in place. bfloat16 and float16 are added in float32."""
        ...

    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Concatenate every rank's `x`, in rank order, into `out`, which has `size` times as many elements."""
        ...

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` on every rank with the value on rank `root`."""
        ...

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Send `x` to rank `to`, and return once `x` can be reused. This may block until the message is received."""
        ...

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive a message into `out` and return the sender's rank. `source=None` accepts any sender.

        `timeout` is in seconds, as measured by `clock`.

        Raises:
            ReceiveTimeout: If no message arrives in time.
            CommunicationError: If the message and `out` differ in element count or dtype.
        """
        ...

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Start a non-blocking send of `x` to rank `to`. The request completes once `x` can be reused."""
        ...

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start a non-blocking receive from `source` into `out`.

        Messages with the same source and tag are matched to receives in the order in which the receives were started.
        """
        ...

    def shared(self, local: Tensor) -> AbstractContextManager[Tensor]:
        """Open a 1-D tensor in memory that all ranks share.

        All ranks read and write it directly, with no ordering or atomicity guarantees.

        It is initialized from rank 0's `local` [n]. On the other ranks, `local` only gives the size and dtype. Opening
        and closing are collective.
        """
        ...

    def window(self, local: Tensor) -> AbstractContextManager[Window]:
        """Open an MPI-style window: a copy of each rank's 1-D tensor `local` that other ranks can read and write.

        Opening and closing are collective. The window has its own buffer, `Window.local`, because MPI libraries make
        passive progress only on memory that they allocated.
        """
        ...

    def barrier(self) -> None:
        """Block until all ranks have called `barrier`."""
        ...

    def split(self, color: int | None, key: int = 0) -> "Communicator | None":
        """Return a communicator of the ranks that pass the same `color`, ordered by (`key`, rank). Collective.

        A rank that passes None joins no group and gets None.
        """
        ...

    def alone(self) -> "Communicator":
        """Return a communicator that contains only this rank, like `MPI_COMM_SELF`. Not collective."""
        ...

    def failed(self) -> frozenset[int]:
        """Return the ranks that are known to have failed. After a failure, any operation may raise `PeerLost`."""
        ...

    def shrink(self) -> "Communicator":
        """Return a communicator of the surviving ranks, in their previous order. Collective among the survivors.

        Raises:
            Unsupported: If the backend cannot continue after a rank has failed.
        """
        ...

    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Collect one JSON-serializable object from each rank on rank `root`.

        Return the objects in rank order on `root`, and None on the other ranks.
        """
        ...

    def clock(self) -> float:
        """Return the seconds since the backend started: wall-clock time, or virtual time in a simulation."""
        ...


class TimeSpent(NamedTuple):
    """The seconds that one rank has spent working and waiting since the backend started.

    They are virtual seconds in a simulation, and wall-clock seconds otherwise.
    """

    working: float
    waiting: float | None
    """Seconds spent waiting for other ranks and for transfers, or None if the backend cannot measure them."""


class LinkUsage(NamedTuple):
    """The bytes that one rank has sent over a long link, and the seconds in which its transfers were in flight.

    A transfer counts until this rank notices its end, so the seconds include waits for a slower site.
    """

    sent: int
    seconds: float


class VirtualTime(Protocol):
    """The interface through which a simulated rank reads and advances its virtual clock."""

    @property
    def world_rank(self) -> int:
        """The global index of this rank among all simulated ranks."""
        ...

    @property
    def members(self) -> tuple[int, ...]:
        """The global indices of the communicator's ranks."""
        ...

    def clock(self) -> float:
        """Return the virtual seconds since the simulation started."""
        ...

    @property
    def free_messages(self) -> bool:
        """Whether communication takes no virtual time."""
        ...

    def elapse(self, seconds: float, name: str = "computing") -> None:
        """Advance this rank's virtual clock by `seconds` of work, labeled `name` in the timeline."""
        ...

    def accounts(self) -> list[Account]:
        """Return each simulated rank's computing, waiting and communication time, in rank order."""
        ...


def get_time_spent_fn(comm: Communicator) -> Callable[[], TimeSpent] | None:
    """Return a function that reports this rank's working and waiting time, or None if `comm` does not measure it.

    The totals include all communicators that are related to `comm`, for example through `split`.
    """
    member = getattr(comm, "time_spent", None)
    return cast(Callable[[], TimeSpent] | None, member)


def get_untimed(comm: Communicator) -> Communicator:
    """Return a communicator of the same ranks whose messages take no virtual time.

    Use it for traffic that is not part of the algorithm, such as checkpoints, metrics and reports.
    """
    member = getattr(comm, "untimed", None)
    return cast(Communicator | None, member) or comm


def get_virtual_time(comm: Communicator) -> VirtualTime | None:
    """Return this rank's virtual clock, or None if `comm` runs in real time."""
    return cast(VirtualTime | None, getattr(comm, "virtual_time", None))


def kill_this_rank(comm: Communicator) -> NoReturn:
    """Kill this rank, with SIGKILL or its simulated equivalent. The other ranks get `PeerLost`."""
    if get_virtual_time(comm) is None:
        signal_self(SIGKILL)
    raise RankDied


def check_can_continue(comm: Communicator, error: Exception) -> None:
    """Raise `error`, the loss of a rank, unless `comm` works on without that rank. Gloo would report it forever."""
    if Feature.FAILURES not in comm.provides:
        raise error


def sum_over_shards(comm: Communicator, sums: Tensor) -> Tensor:
    """Add up the partial results `sums` across the ranks that share this model under model parallelism.

    Without model parallelism, `sums` is returned unchanged.
    """
    add = cast(Callable[[Tensor], Tensor] | None, getattr(comm, "over_parts", None))
    return sums if add is None else add(sums)


def supports_gpu_tensors(comm: Communicator) -> bool:
    """Return whether `comm` accepts GPU tensors in messages and collectives, as a CUDA-aware MPI does."""
    return bool(getattr(comm, "reads_gpus", False))


def is_native(comm: Communicator) -> bool:
    """Return whether `comm.allreduce` sums with the collective of MPI, Gloo or NCCL, rather than in rank order.

    Uncompressed sums should then go through `allreduce` or `start_allreduce`, not through messages or shared memory.
    """
    return bool(getattr(comm, "native", False))


def start_allreduce(comm: Communicator, x: Tensor, op: Op = "sum") -> Request:
    """Start reducing `x` over all ranks in place. Collective. This blocks if `comm` has no non-blocking allreduce."""
    if (start := getattr(comm, "start_allreduce", None)) is not None:
        return cast(Request, start(x, op))
    comm.allreduce(x, op)
    return CompletedRequest()


def sums_in_background(comm: Communicator) -> bool:
    """Return whether `start_allreduce` sums float32 and float64 in rank order while this rank computes."""
    return bool(getattr(comm, "background_sums", False))


def has_long_link(comm: Communicator) -> bool:
    """Return whether round trips are slow, so that receives should start long before their messages are sent."""
    return bool(getattr(comm, "has_long_link", False))


def list_servers(link: Any) -> list[int]:
    """Return the ranks that each reduce a chunk of a tensor: the center of `link` if it has one, and otherwise all."""
    center = getattr(link, "center", None)
    return list(range(link.size)) if center is None else [center]


def get_link_usage(comm: Communicator) -> LinkUsage | None:
    """Return this rank's usage of the long link of `comm` so far, or None if it has no such link."""
    return cast(LinkUsage | None, getattr(comm, "link_usage", None))


def post_flags(comm: Communicator, flags: Tensor, op: Op) -> Request:
    """Start reducing the few CPU numbers `flags` over all ranks in place. Collective.

    On a long link this does not wait, so the flags travel with the data that follow. A rank that does not need the
    result may drop the request.
    """
    if has_long_link(comm):
        return start_allreduce(comm, flags, op)
    comm.allreduce(flags, op)
    return CompletedRequest()


def split_by_node(comm: Communicator) -> Communicator:
    """Return a communicator of the ranks that can share memory with this rank, in rank order. Collective."""
    member = getattr(comm, "split_by_node", None)
    if member is not None:
        return cast(Callable[[], Communicator], member)()
    return comm if Feature.SHARED in comm.provides else comm.alone()


class CompletedRequest:
    """A request for an operation that completed immediately."""

    def done(self) -> bool:
        """Return True."""
        return True

    def wait(self) -> None:
        """Return immediately."""


class RequestGroup:
    """A request that completes when all of the given requests have completed."""

    def __init__(self, requests: Iterable[Request]) -> None:
        self._pending = list(requests)

    def done(self) -> bool:
        """Return whether all requests have completed, without blocking."""
        self._pending = [request for request in self._pending if not request.done()]
        return not self._pending

    def wait(self) -> None:
        """Block until all requests have completed."""
        while self._pending:
            self._pending[0].wait()
            del self._pending[0]


class ChainedRequest:
    """A request that calls `then` once, when it finds that `request` has completed."""

    def __init__(self, request: Request, then: Callable[[], object]) -> None:
        self._pending: tuple[Request, Callable[[], object]] | None = request, then

    def done(self) -> bool:
        """Return whether the operation has completed, without blocking."""
        if self._pending and self._pending[0].done():
            self.wait()
        return self._pending is None

    def wait(self) -> None:
        """Block until the operation has completed."""
        if self._pending:
            request, then = self._pending
            request.wait()
            self._pending = None
            then()


def exchanges_directly(comm: Communicator, x: Tensor) -> bool:
    """Return whether `start_exchange` sends tensors on the device of `x` from GPU to GPU."""
    return x.device.type == getattr(comm, "exchanges_on", None)


def start_exchange(
    comm: Communicator, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], tag: int = 0
) -> Request:
    """Start to send and to receive at most one tensor for each peer.

    Every rank must have a peer, and all ranks must start their exchanges and collectives in the same order.
    """
    if any(exchanges_directly(comm, x) for x in (*sends.values(), *receives.values())):
        request: Request = comm.start_exchange(sends, receives)  # type: ignore[attr-defined]
        return request
    receiving = [comm.irecv(out, source, tag) for source, out in receives.items()]
    return RequestGroup(receiving + [comm.isend(x, to, tag) for to, x in sends.items()])
