"""The base class for communicator wrappers, and a wrapper that counts operations."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Self

from torch import Tensor

from anabranch.comm import base, checks, slices
from anabranch.comm.base import Communicator, Feature, Json, Op, Request, TimeSpent, VirtualTime, Window


class CommunicatorWrapper(ABC):
    """A base class for communicator wrappers. It forwards operations without tensor arguments, such as `barrier`."""

    rank: int
    size: int
    provides: frozenset[Feature]

    def __init__(self, comm: Communicator) -> None:
        self.rank, self.size, self.provides = comm.rank, comm.size, comm.provides
        self._comm = comm

    @abstractmethod
    def _wrap(self, comm: Communicator) -> Self:
        """Wrap another communicator `comm` in a wrapper with the same class and settings as this one."""

    def barrier(self) -> None:
        """Block until all ranks have called `barrier`."""
        self._comm.barrier()

    def split(self, color: int | None, key: int = 0) -> Self | None:
        """Split the ranks by `color`, and return this rank's new communicator, wrapped. See `Communicator.split`."""
        subgroup = self._comm.split(color, key)
        return None if subgroup is None else self._wrap(subgroup)

    def alone(self) -> Self:
        """Return a wrapped communicator that contains only this rank."""
        return self._wrap(self._comm.alone())

    def failed(self) -> frozenset[int]:
        """Return the ranks that are known to have failed."""
        return self._comm.failed()

    def shrink(self) -> Self:
        """Return a wrapped communicator of the surviving ranks."""
        return self._wrap(self._comm.shrink())

    def split_by_node(self) -> Self:
        """Return a wrapped communicator of the ranks that can share memory with this rank. Collective."""
        return self._wrap(base.split_by_node(self._comm))

    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Collect the JSON-serializable object `record` from each rank on rank `root`.

        Return the objects in rank order on `root`, and None on the other ranks.
        """
        return self._comm.gather(record, root)

    def clock(self) -> float:
        """Return the seconds since the backend started."""
        return self._comm.clock()

    @property
    def time_spent(self) -> Callable[[], TimeSpent] | None:
        """A function that reports this rank's working and waiting time, or None if the backend does not measure it."""
        return base.get_time_spent_fn(self._comm)

    @property
    def untimed(self) -> Self:
        """A wrapped communicator of the same ranks whose messages take no virtual time."""
        return self._wrap(base.get_untimed(self._comm))

    @property
    def virtual_time(self) -> VirtualTime | None:
        """The virtual clock of this rank, or None if the backend runs in real time."""
        return base.get_virtual_time(self._comm)

    @property
    def native(self) -> bool:
        """Whether sums use the allreduce of MPI, Gloo or NCCL, rather than adding in rank order."""
        return base.is_native(self._comm)

    @property
    def has_long_link(self) -> bool:
        """Whether round trips between the ranks are slow."""
        return base.has_long_link(self._comm)

    @property
    def link_usage(self) -> base.LinkUsage | None:
        """The traffic of this rank on long links so far, or None if there is no such link."""
        return base.get_link_usage(self._comm)

    @property
    def background_sums(self) -> bool:
        """Whether `start_allreduce` sums in rank order while this rank computes."""
        return hasattr(self, "start_allreduce") and base.sums_in_background(self._comm)


class Counting(CommunicatorWrapper):
    """A communicator wrapper that counts this rank's operations and their bytes.

    The counts describe the algorithm rather than the transport, so they are the same on every backend. A call is
    counted when it starts, even if it then fails. Communicators from `split`, `shrink`, `alone` and `untimed` share the
    counters, which therefore cover everything that a strategy does. Calls to `alone` and `failed` are not counted.

    Attributes:
        calls: Number of calls by operation name, such as "allreduce" or "get".
        nbytes: Bytes that this rank passed in, by operation name. For receives and gets, the bytes received.
    """

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self.calls: Counter[str] = Counter()
        self.nbytes: Counter[str] = Counter()

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Count the call, and reduce `x` over all ranks in place."""
        self._count("allreduce", x.nbytes)
        self._comm.allreduce(x, op)

    def start_allreduce(self, x: Tensor, op: Op = "sum") -> Request:
        """Count the call, and start reducing `x` over all ranks in place."""
        self._count("allreduce", x.nbytes)
        return base.start_allreduce(self._comm, x, op)

    def reduce_scatter(self, x: Tensor, counts: Sequence[int], op: Op = "sum") -> None:
        """Count the call, and reduce this rank's slice of `x` over all ranks in place."""
        self._count("reduce_scatter", x.nbytes)
        slices.reduce_scatter(self._comm, x, counts, op)

    def allgather_slices(self, x: Tensor, counts: Sequence[int]) -> None:
        """Count the call and the bytes of this rank's slice, and fill `x` with every rank's slice."""
        self._count("allgather_slices", counts[self.rank] * x.itemsize)
        slices.allgather_slices(self._comm, x, counts)

    def prefers_slices(self) -> bool:
        """Return whether `reduce_scatter` and `allgather_slices` send no more than `allreduce`."""
        return slices.prefers_slices(self._comm)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Count the call, and concatenate every rank's `x` into `out`."""
        self._count("allgather", x.nbytes)
        self._comm.allgather(x, out)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Count the call, and overwrite `x` on every rank with the value on `root`."""
        self._count("broadcast", x.nbytes)
        self._comm.broadcast(x, root)

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Count the call, and send `x` to rank `to`."""
        self._count("send", x.nbytes)
        self._comm.send(x, to, tag)

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive a message into `out`, count the call and its bytes, and return the sender's rank.

        A timeout counts as a call of 0 bytes.
        """
        self._count("recv", 0)
        sender = self._comm.recv(out, source, tag, timeout)
        self.nbytes["recv"] += out.nbytes
        return sender

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Count the call, and start a non-blocking send of `x` to rank `to`."""
        self._count("isend", x.nbytes)
        return self._comm.isend(x, to, tag)

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Count the call and the expected bytes, and start a non-blocking receive into `out`."""
        self._count("irecv", out.nbytes)
        return self._comm.irecv(out, source, tag)

    def shared(self, local: Tensor) -> AbstractContextManager[Tensor]:
        """Count the call, and open shared memory. Reads and writes of that memory are not counted."""
        self._count("shared", local.nbytes)
        return self._comm.shared(local)

    def window(self, local: Tensor) -> AbstractContextManager[Window]:
        """Count the call, and open a window whose operations are counted too."""
        self._count("window", local.nbytes)
        return self._window(local)

    def barrier(self) -> None:
        """Count the call, and block until all ranks have called `barrier`."""
        self._count("barrier", 0)
        super().barrier()

    def split(self, color: int | None, key: int = 0) -> Self | None:
        """Count the call, and split the ranks by `color`. The new communicator shares the counters."""
        self._count("split", 0)
        return super().split(color, key)

    def shrink(self) -> Self:
        """Count the call, and return a communicator of the surviving ranks that shares the counters."""
        self._count("shrink", 0)
        return super().shrink()

    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Collect the object `record` from each rank on rank `root`, and count the call and its size as JSON."""
        self._count("gather", len(checks.encode_record(record)))
        return super().gather(record, root)

    @property
    def reads_gpus(self) -> bool:
        """Whether the wrapped communicator accepts GPU tensors in messages and collectives."""
        return base.supports_gpu_tensors(self._comm)

    def _count(self, operation: str, size: int) -> None:
        self.calls[operation] += 1
        self.nbytes[operation] += size

    def _wrap(self, comm: Communicator) -> Self:
        wrapped = type(self)(comm)
        wrapped.calls, wrapped.nbytes = self.calls, self.nbytes
        return wrapped

    @contextmanager
    def _window(self, local: Tensor) -> Iterator[Window]:
        with self._comm.window(local) as window:
            yield _CountingWindow(window, self)


class _CountingWindow:
    """A window wrapper that adds its operations to the counters of a `Counting` communicator."""

    def __init__(self, window: Window, counting: Counting) -> None:
        self._window = window
        self._counting = counting

    @property
    def local(self) -> Tensor:
        return self._window.local

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:
        self._counting._count("get", out.nbytes)
        self._window.get(owner, out, start)

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:
        self._counting._count("put", x.nbytes)
        self._window.put(owner, x, start)

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:
        self._counting._count("accumulate", x.nbytes)
        self._window.accumulate(owner, x, start)

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        self._counting._count("get_accumulate", x.nbytes)
        self._window.get_accumulate(owner, x, out, start)

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        self._counting._count("start_get", out.nbytes)
        return self._window.start_get(owner, out, start)

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        self._counting._count("start_accumulate", x.nbytes)
        return self._window.start_accumulate(owner, x, start)

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        self._counting._count("fetch_add", self.local.element_size())
        return self._window.fetch_add(owner, index, by)
