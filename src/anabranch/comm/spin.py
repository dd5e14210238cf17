"""A barrier through shared memory, for the processes of one machine."""

import platform
import threading
import time
from collections.abc import Callable

import torch

from anabranch.comm.base import Communicator
from anabranch.comm.mapped import allocate_shared
from anabranch.comm.tensors import all_gather_object
from anabranch.utils.packages import is_installed
from anabranch.utils.platforms import get_affinity, yield_core

_SPIN_SECONDS = 1e-3  # After this, a waiting rank offers its core to other processes; at once if ranks share cores.
_PATIENCE_SECONDS = 5e-3  # After this, it waits in the communicator's barrier, whose latency no longer matters.
_DECISION_SECONDS = 60.0  # A decision takes microseconds, so a rank that needs this long has died.
_STRIDE = 16  # Counters per rank, so that ranks do not write to the same pair of cache lines.
_PASSED, _DECIDING, _BLOCKED = range(3)
_LOCK = threading.Lock()


def _fence_with_lock() -> None:
    with _LOCK:  # On x86, the atomic instruction of a lock is a full memory barrier.
        pass


def _get_fence(comm: Communicator) -> Callable[[], None] | None:
    """Return a memory barrier, or None on all ranks if it needs Numba and any rank lacks that. Collective."""
    if platform.machine().lower() in ("x86_64", "amd64"):
        return _fence_with_lock
    if not all(all_gather_object(comm, is_installed("numba"))):
        return None
    from anabranch.kernels.machine import memory_fence  # Imported lazily, because it loads Numba.

    fence: Callable[[], None] = memory_fence
    return fence


def _count_cores(comm: Communicator) -> int:
    """Return the number of cores on which any rank may run. Collective."""
    return len({core for cores in all_gather_object(comm, get_affinity()) for core in cores})


class SpinBarrier:
    """A barrier that polls counters in shared memory, and makes each rank's earlier writes visible to the others.

    If a rank has waited for a few milliseconds, all ranks finish that round in `comm.barrier()`. A failed or stopped
    rank therefore gives the communicator's usual errors, and pending messages progress.

    The ranks must agree on whether that happens. An impatient rank announces that it is deciding, and then looks at the
    counters once more. Either it sees that all ranks have arrived, or the late ones see its announcement.

    Processors other than x86 need Numba for their memory barrier. Without it, every round uses `comm.barrier()`.

    Args:
        comm: Communicator of processes on one machine. Construction is collective.

    Raises:
        SharedMemoryUnavailable: The counters cannot be allocated. All ranks raise it.
    """

    def __init__(self, comm: Communicator) -> None:
        fence = _get_fence(comm)
        self._comm, self._fence, self._round = comm, fence or _fence_with_lock, 0
        self._may_spin = fence is not None
        length = comm.size * _STRIDE
        counters = allocate_shared(comm, torch.zeros(length, dtype=torch.int64, device="cpu")).numpy().data
        self._rank = comm.rank
        self._spin_seconds = _SPIN_SECONDS if _count_cores(comm) >= comm.size else 0.0
        self._arrivals = counters[::_STRIDE]  # the last round that each rank has entered
        self._decisions = counters[1::_STRIDE]  # 3 · round + decision, for the last round in which it was impatient

    def wait(self) -> float:
        """Block until all ranks have called `wait`, and return the seconds spent in the communicator's barrier."""
        self._round += 1
        self._fence()
        self._arrivals[self._rank] = self._round
        self._fence()
        if self._may_spin and (self._await_arrivals() or self._decide()) and not self._is_any_blocked():
            return 0.0
        start = time.monotonic()
        self._comm.barrier()
        self._fence()
        return time.monotonic() - start

    def _await_arrivals(self) -> bool:
        arrivals, current, start = self._arrivals, self._round, time.monotonic()
        while min(arrivals) < current:
            if (waited := time.monotonic() - start) > _PATIENCE_SECONDS:
                return False
            if waited >= self._spin_seconds:
                yield_core()
        return True

    def _decide(self) -> bool:
        """Return whether all ranks have arrived after all, and publish the answer."""
        has_passed = False
        try:
            self._decisions[self._rank] = 3 * self._round + _DECIDING
            self._fence()
            has_passed = min(self._arrivals) >= self._round
        finally:  # A signal handler may raise.
            self._decisions[self._rank] = 3 * self._round + (_PASSED if has_passed else _BLOCKED)
        return has_passed

    def _is_any_blocked(self) -> bool:
        """Return whether another rank waits in the communicator's barrier in this round."""
        self._fence()
        deadline = time.monotonic() + _DECISION_SECONDS
        while 3 * self._round + _DECIDING in (decisions := self._decisions.tolist()):
            if time.monotonic() > deadline:
                return True
            yield_core()
        return 3 * self._round + _BLOCKED in decisions
