"""One-sided communication (RMA windows) for simulated ranks.

Each operation takes effect atomically, at the virtual time at which it completes. A non-blocking operation is queued,
and applied just before the first access by any rank after its end time. No rank can observe the delay.
"""

import heapq
from collections.abc import Callable, Sequence
from itertools import count

from torch import Tensor

from anabranch.comm.base import Request
from anabranch.comm.checks import check_fetch_add, check_get_accumulate, check_rank, check_slice
from anabranch.comm.simulated.group import Group
from anabranch.errors import PeerLost

Action = Callable[[], None]


class WindowMemory:
    """The buffers of all ranks of one window, and the queue of pending operations on them."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.tensors = tensors
        self._due: list[tuple[float, int, Action]] = []
        self._numbers = count()

    def schedule(self, at: float, action: Action) -> None:
        """Queue `action` to run at virtual time `at`, in seconds."""
        heapq.heappush(self._due, (at, next(self._numbers), action))

    def apply_due(self, now: float) -> None:
        """Run all queued actions that are due by `now`, in chronological order."""
        while self._due and self._due[0][0] <= now:
            heapq.heappop(self._due)[2]()


class SimulatedWindow:
    """One simulated rank's handle on a window. It implements `anabranch.comm.base.Window`."""

    def __init__(self, group: Group, rank: int, memory: WindowMemory) -> None:
        self._group = group
        self._coroutine = group.get_coroutine(rank)
        self._memory = memory
        self._local = memory.tensors[rank]

    @property
    def local(self) -> Tensor:
        """The 1-D window buffer of this rank, including the effects of all operations completed so far."""
        self._memory.apply_due(self._coroutine.clock)
        return self._local

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:
        """Copy the slice `[start : start + len(out)]` of rank `owner`'s buffer into `out`."""
        region = self._get_region("get", owner, out, start)
        self._wait_for_transfer("get", owner, out.nbytes)
        _copy(region, out)

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Write `x` to rank `owner`'s buffer at offset `start`."""
        region = self._get_region("put", owner, x, start)
        self._wait_for_transfer("put", owner, x.nbytes)
        _copy(x, region)

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:
        """Add `x` to rank `owner`'s buffer at offset `start`."""
        region = self._get_region("accumulate", owner, x, start)
        self._wait_for_transfer("accumulate", owner, x.nbytes)
        _add(x, region)

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        """Add `x` to rank `owner`'s buffer at offset `start`, and write the previous values to `out`."""
        check_get_accumulate(x, out)
        region = self._get_region("get_accumulate", owner, x, start)
        self._wait_for_transfer("get_accumulate", owner, x.nbytes)
        _copy(region, out)
        _add(x, region)

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        """Start copying from rank `owner`'s buffer into `out`, and return a request.

        Within a node the call blocks, because this rank does the copying itself.
        """
        region = self._get_region("get", owner, out, start)
        return self._start("get", owner, out.nbytes, lambda: _copy(region, out))

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        """Start adding `x` to rank `owner`'s buffer, and return a request.

        Within a node the call blocks, because this rank does the addition itself.
        """
        region = self._get_region("accumulate", owner, x, start)
        return self._start("accumulate", owner, x.nbytes, lambda: _add(x, region))

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        """Add `by` to one element of an int64 window, and return the previous value."""
        check_rank(owner, len(self._memory.tensors), "the window's owner")
        memory = self._memory.tensors[owner]
        check_fetch_add(memory, owner, index, memory.numel())
        self._wait_for_transfer("fetch_add", owner, memory.element_size())
        previous = int(memory[index])
        memory[index] = previous + by
        return previous

    def _get_region(self, operation: str, owner: int, x: Tensor, start: int) -> Tensor:
        """Validate the arguments of `operation`, and return the slice of `owner`'s buffer that it accesses."""
        check_rank(owner, len(self._memory.tensors), "the window's owner")
        memory = self._memory.tensors[owner]
        length, num_elements = memory.numel(), x.numel()
        check_slice(x, start, memory, owner, length, operation)
        return memory if num_elements == length else memory.narrow(0, start, num_elements)

    def _wait_for_transfer(self, operation: str, owner: int, size: int) -> None:
        """Block this rank for the simulated time that a transfer of `size` bytes to or from rank `owner` takes.

        Queued window operations that complete in the meantime are then applied.
        """
        requested_at = self._coroutine.clock
        begin, end = self._transfer(operation, owner, size)
        self._block(operation, requested_at, begin, end)
        self._memory.apply_due(self._coroutine.clock)
        self._check_alive(owner)

    def _start(self, operation: str, owner: int, size: int, action: Action) -> "_WindowRequest":
        group, requested_at = self._group, self._coroutine.clock
        begin, end = self._transfer(operation, owner, size)
        if end <= requested_at:  # Apply it immediately, while the tensor is in the cache.
            self._memory.apply_due(requested_at)
            action()
        else:
            self._memory.schedule(end, action)
            if group.links.same_node(self._coroutine.rank, group.members[owner]):
                self._block(operation, requested_at, begin, end)
        return _WindowRequest(self, operation, owner, begin, end)

    def _transfer(self, operation: str, owner: int, size: int) -> tuple[float, float]:
        group, rank = self._group, self._coroutine.rank
        begin, end = group.links.transfer(operation, size, rank, group.members[owner], self._coroutine.clock)
        target = group.members[owner]
        if operation != "get" and target != rank:
            group.ledger.sent(rank, size)
        if operation in ("get", "get_accumulate") and target != rank:
            group.ledger.sent(target, size)
        return begin, end

    def _block(self, operation: str, requested_at: float, begin: float, end: float) -> None:
        coroutine, ledger = self._coroutine, self._group.ledger
        try:
            self._group.scheduler.elapse(coroutine, end - requested_at)
        finally:
            at = min(max(begin, requested_at), coroutine.clock)
            ledger.span(coroutine.rank, "waiting", operation, requested_at, at)
            ledger.span(coroutine.rank, "communicating", operation, at, coroutine.clock)

    def _check_alive(self, owner: int) -> None:
        if owner in (lost := self._group.failed_ranks()):
            raise PeerLost(lost)


class _WindowRequest:
    """The handle of a simulated non-blocking window operation.

    Its end time is already known when it starts.
    """

    def __init__(self, window: SimulatedWindow, operation: str, owner: int, begin: float, end: float) -> None:
        self._window, self._operation, self._owner, self._begin, self._end = window, operation, owner, begin, end

    def done(self) -> bool:
        """Return whether the operation has completed in virtual time.

        Once it has, raise PeerLost if the rank that owns the buffer has failed.
        """
        window = self._window
        if window._coroutine.clock < self._end:
            return False
        window._memory.apply_due(window._coroutine.clock)
        window._check_alive(self._owner)
        return True

    def wait(self) -> None:
        """Block until the window operation completes in virtual time."""
        window = self._window
        if (now := window._coroutine.clock) < self._end:
            window._block(self._operation, now, self._begin, self._end)
        self.done()


def _copy(x: Tensor, to: Tensor) -> None:
    if not x.is_meta:
        _flat(to).copy_(_flat(x))


def _add(x: Tensor, to: Tensor) -> None:
    to.add_(_flat(x))


def _flat(x: Tensor) -> Tensor:
    """Return `x` flattened to 1-D, or `x` itself if it is already 1-D.

    Creating a view takes longer than copying a small shard, and every step needs two per worker.
    """
    return x if x.ndim == 1 else x.view(-1)
