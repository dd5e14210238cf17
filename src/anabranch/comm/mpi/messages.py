"""Point-to-point messages on MPI: non-blocking requests, and blocking receives with timeouts and fair ordering."""

import threading
import time
from collections import deque
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor

from anabranch.comm.checks import make_mismatch_error
from anabranch.comm.mpi.buffers import PROGRESS, as_mpi_buffer, as_mpi_message
from anabranch.comm.mpi.failures import FailureTracker
from anabranch.comm.mpi.library import MPI
from anabranch.errors import CommunicationError, ReceiveTimeout

_SPINS = 300  # Polls before the first sleep.
_BURST = 100  # Polls between sleeps, about 0.1 ms. A large message may need hundreds of polls on the sender too.
_SLEEP_SECONDS = (
    0.0002  # Seconds to sleep between bursts. MPI's blocking wait would occupy a core that other ranks need.
)


@dataclass
class BlockedTime:
    """A counter of the seconds that a rank has spent blocked in communication.

    A communicator shares its counter with the communicators that are derived from it.
    """

    seconds: float = 0.0


class _Transfer(Protocol):
    """The interface of an MPI send or receive in progress, which an `MpiRequest` polls."""

    def test(self) -> bool:
        """Return whether the transfer has completed, without blocking. Raise its error if it failed."""
        ...

    def is_moving(self) -> bool:
        """Return whether the data transfer is known to be in flight, because the peer rank has also started it.

        Such a transfer will finish soon.
        """
        ...


class MpiRequest:
    """Handle of a non-blocking MPI send or receive. Implements `anabranch.comm.base.Request`.

    After a failure, every call raises the same error.
    """

    def __init__(
        self, transfer: _Transfer, lock: threading.Lock, failures: FailureTracker, blocked_time: BlockedTime
    ) -> None:
        self._transfer, self._blocked_time = transfer, blocked_time
        self._lock = lock  # MPI forbids two threads to test one request at the same time.
        self._failures = failures
        self._finished = False
        self._error: MPI.Exception | CommunicationError | None = None
        if not self.advance():
            PROGRESS.register(self)

    def advance(self) -> bool:
        """Poll the transfer and return whether it has finished, successfully or not."""
        with self._lock:
            if not self._finished and self._test():
                self._finished = True
                PROGRESS.unregister(self)
            return self._finished

    def done(self) -> bool:
        """Return whether the transfer has completed.

        Raises PeerLost if the peer has failed, and CommunicationError for other errors such as a size mismatch.
        """
        if not self.advance():
            self._failures.check_alarm()
            return False
        if isinstance(self._error, MPI.Exception):
            self._error = self._failures.translate(self._error)
        if self._error is not None:
            raise self._error
        return True

    def wait(self) -> None:
        """Block until the transfer completes, and raise its error if it failed."""
        start_time = time.monotonic()
        try:
            self._wait()
        finally:
            self._blocked_time.seconds += time.monotonic() - start_time

    def _wait(self) -> None:
        polls = 0
        while not self.done():
            polls += 1
            if polls > _SPINS and polls % _BURST == 0 and not self._transfer.is_moving():
                time.sleep(_SLEEP_SECONDS)

    def _test(self) -> bool:
        try:
            return self._transfer.test()
        except (MPI.Exception, CommunicationError) as error:
            self._error = error
            return True


_ABANDONED_SENDS: list["_PendingSend"] = []  # MPI may still read their buffers.


class _PendingSend:
    """A non-blocking send that reads directly from the tensor `x`."""

    def __init__(self, comm: MPI.Comm, x: Tensor, to: int, tag: int, failures: FailureTracker) -> None:
        self._memory = as_mpi_message(x)  # The buffer must stay alive until MPI has read it.
        self._handle = comm.Isend(self._memory, to, tag)
        self._to, self._failures = to, failures

    def test(self) -> bool:
        # `Test` would free a send to a failed rank. Open MPI 5.0.11 aborts if it then reads an acknowledgement that
        # the rank sent before it died. `Get_status` leaves the request alone.
        if not self._failures.ulfm_enabled or self._handle.Get_status():
            return self._handle.Test()
        if self._failures.is_unreachable(self._to):
            _ABANDONED_SENDS.append(self)
            raise MPI.Exception(MPI.ERR_PROC_FAILED)
        return False

    def is_moving(self) -> bool:
        return False  # MPI does not report whether the receiver has started.


class _PendingSum:
    """A non-blocking allreduce that sums the tensor `x` in place."""

    def __init__(self, comm: MPI.Comm, x: Tensor) -> None:
        self._memory = as_mpi_buffer(x)
        self._handle = comm.Iallreduce(MPI.IN_PLACE, self._memory, MPI.SUM)

    def test(self) -> bool:
        return self._handle.Test()

    def is_moving(self) -> bool:
        return True  # Each round of the algorithm starts only in a poll, so sleeping would delay all ranks.


class _PendingReceive:
    """A non-blocking receive that writes directly into the tensor `out`."""

    def __init__(self, expected: "ReceiveQueues", comm: MPI.Comm, out: Tensor, source: int, tag: int) -> None:
        self._expected = expected
        self._comm = comm
        self._out = out
        self._source = source
        self._tag = tag
        self._handle: MPI.Request | None = None
        self._error: MPI.Exception | CommunicationError | None = None

    def test(self) -> bool:
        if self._handle is None and self._error is None:
            self._expected.match(self._source, self._tag)
        if self._handle is not None and not self._handle.Test():
            return False
        if self._error is not None:
            raise self._error
        return self._handle is not None

    def is_moving(self) -> bool:
        return self._handle is not None

    def take(self) -> bool:
        """Start receiving the next message if one has arrived.

        Return True if a message was found or an error occurred.
        """
        try:
            return self._take()
        except MPI.Exception as error:
            self._error = error
            return True

    def _take(self) -> bool:
        status = MPI.Status()
        message = self._comm.Improbe(self._source, self._tag, status)
        if message is None:
            return False
        self._memory, self._error = get_receive_buffer(status, self._source, self._out)
        if self._memory is not None:
            self._handle = message.Irecv(self._memory)
        return True


class ReceiveQueues:
    """FIFO queues of a communicator's non-blocking receives that have not yet been matched with a message.

    Receives are not posted to MPI in advance, because Open MPI 5.0 overruns a buffer that is shorter than the message.
    Instead, each message is probed for its size and then assigned to the oldest waiting receive.
    """

    def __init__(self, comm: MPI.Comm, failures: FailureTracker, blocked_time: BlockedTime) -> None:
        self._comm = comm
        self._failures, self._blocked_time = failures, blocked_time
        self._queues: dict[tuple[int, int], deque[_PendingReceive]] = {}
        self._lock = threading.Lock()  # All receives share the lock, because polling one also advances earlier ones.

    def start(self, out: Tensor, source: int, tag: int) -> MpiRequest:
        """Start a non-blocking receive from rank `source` into `out`."""
        as_mpi_buffer(out)  # Raise now if MPI cannot access the tensor's memory.
        receiving = _PendingReceive(self, self._comm, out, source, tag)
        with self._lock:
            self._queues.setdefault((source, tag), deque()).append(receiving)
        return MpiRequest(receiving, self._lock, self._failures, self._blocked_time)

    def has_waiting_receive(self, source: int, tag: int) -> bool:
        """Return whether an earlier non-blocking receive is waiting for the next message from `source` with `tag`."""
        with self._lock:
            self.match(source, tag)
            return (source, tag) in self._queues

    def match(self, source: int, tag: int) -> None:
        """Assign arrived messages to the waiting receives, oldest first. The caller must hold the lock."""
        queue = self._queues.get((source, tag))
        while queue and queue[0].take():
            queue.popleft()
        if not queue:
            self._queues.pop((source, tag), None)


def start_summing(comm: MPI.Comm, x: Tensor, failures: FailureTracker, blocked_time: BlockedTime) -> MpiRequest:
    """Start summing `x` over all ranks in place, in an order that MPI chooses."""
    return MpiRequest(_PendingSum(comm, x), threading.Lock(), failures, blocked_time)


def start_sending(
    comm: MPI.Comm, x: Tensor, to: int, tag: int, failures: FailureTracker, blocked_time: BlockedTime
) -> MpiRequest:
    """Start a non-blocking send of `x` to rank `to`."""
    return MpiRequest(_PendingSend(comm, x, to, tag, failures), threading.Lock(), failures, blocked_time)


def get_receive_buffer(status: MPI.Status, source: int, out: Tensor) -> tuple[Any, CommunicationError | None]:
    """Return the buffer in which to receive an MPI message meant for `out`, and a size-mismatch error or None.

    The error is None unless the size of the message differs from that of `out`. A mismatched message is received into a
    scratch buffer, because its sender would otherwise block forever. The buffer is None if MPI cannot determine the
    size.
    """
    size = status.Get_elements(MPI.BYTE)  # Get_count is undefined for 2 GiB or more.
    if size == out.nbytes:
        return as_mpi_message(out), None
    if size == MPI.UNDEFINED:
        return None, make_mismatch_error(source, "more than MPI can count", out)
    scratch = torch.empty(-(-size // 8), dtype=torch.int64)  # Wide elements stay below MPI 3's limit of 2^31 elements.
    return as_mpi_buffer(scratch), make_mismatch_error(source, f"{size} bytes", out)


_RECEIVE_SPINS = 1000  # Polls before the first sleep, about 1 ms, so that a busy server responds quickly.


class Receiver:
    """Blocking receives on one MPI communicator, with timeouts and round-robin choice among senders."""

    def __init__(self, comm: MPI.Comm, failures: FailureTracker, expected: ReceiveQueues) -> None:
        self._comm = comm
        self._failures = failures
        self._expected = expected
        self._size = comm.Get_size()
        self._next_source = 0

    def recv(self, out: Tensor, source: int | None, tag: int, timeout: float | None) -> int:
        """Receive a message into `out` and return the sender's rank.

        Raises ReceiveTimeout after `timeout` seconds, and CommunicationError if the message and `out` differ in size.
        """
        status = MPI.Status()
        self._failures.check_alarm()
        if (
            source is not None
            and timeout is None
            and not (self._failures.alarm or self._expected.has_waiting_receive(source, tag))
        ):
            message = self._comm.Mprobe(source, tag, status)
        else:
            message = self._wait_for_message(source, tag, timeout, status)
        sender = status.Get_source()
        memory, error = get_receive_buffer(status, sender, out)
        if memory is not None:
            message.Recv(memory)
        if error is not None:
            raise error
        return sender

    def _wait_for_message(self, source: int | None, tag: int, timeout: float | None, status: MPI.Status) -> MPI.Message:
        start_time = time.monotonic()
        polls = 0
        while (message := self._poll(source, tag, status)) is None:
            waited = time.monotonic() - start_time
            if timeout is not None and waited >= timeout:
                peer = "any rank" if source is None else f"rank {source}"
                raise ReceiveTimeout(f"No message arrived from {peer} (tag {tag}) within {timeout} s.")
            polls += 1
            if polls > _RECEIVE_SPINS:
                self._failures.check_alarm()
                if source is None:
                    self._failures.check_new_failures()
                # A receive that polls only to check the alarm replaces the blocking Mprobe, so it does not sleep.
                if source is None or timeout is not None or not self._failures.alarm:
                    time.sleep(_SLEEP_SECONDS)
        return message

    def _poll(self, source: int | None, tag: int, status: MPI.Status) -> MPI.Message | None:
        if source is not None:
            if self._expected.has_waiting_receive(source, tag):
                return None
            return self._comm.Improbe(source, tag, status)
        try:
            if not self._comm.Iprobe(MPI.ANY_SOURCE, tag):
                return None
        except MPI.Exception:
            if not self._failures.ulfm_enabled:
                raise
            self._failures.check_new_failures()
        return self._probe_round_robin(tag, status)

    def _probe_round_robin(self, tag: int, status: MPI.Status) -> MPI.Message | None:
        """Return the next incoming message with `tag`, checking the senders in round-robin order.

        MPI's own choice of sender can starve some ranks.
        """
        for step in range(self._size):
            source = (self._next_source + step) % self._size
            if source in self._failures.reported or self._expected.has_waiting_receive(source, tag):
                continue
            message = self._comm.Improbe(source, tag, status)
            if message is not None:
                self._next_source = (source + 1) % self._size
                return message
        return None
