"""Messages between two ranks as torch's callers see them."""

import threading
from collections import defaultdict, deque
from collections.abc import Callable
from datetime import timedelta
from typing import Protocol

from torch import Tensor
from torch.distributed import Work
from torch.futures import Future

from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.buffers import PROGRESS
from anabranch.distributed.work import begin, leave_alone, wait_until
from anabranch.errors import CommunicationError, ReceiveTimeout, Unsupported


class _Request(Protocol):
    def done(self) -> bool:
        """Whether it has ended; raises what went wrong."""
        ...


@leave_alone
class MessageWork(Work):
    """A message under way."""

    def __init__(self, request: _Request, seconds: float, operation: str) -> None:
        super().__init__()
        self._request, self._seconds, self._operation = request, seconds, operation
        self._end_profile: Callable[[], None] | None = begin(operation)

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Return when it has ended."""
        own = timeout.total_seconds()
        wait_until(self.is_completed, own if own > 0 else self._seconds, self._operation)
        return True

    def is_completed(self) -> bool:
        """Whether it has ended."""
        ended = self._request.done()
        if ended and self._end_profile is not None:
            self._end_profile()
            self._end_profile = None
        return ended

    def is_success(self) -> bool:
        """Whether it has ended."""
        return self.is_completed()

    def _source_rank(self) -> int:
        if not isinstance(self._request, FromAnybody) or self._request.source is None:
            raise Unsupported("a message's source is known of a recv from any rank, once it has been waited for.")
        return self._request.source

    def source_rank(self) -> int:
        """The sender of a message that was received from any rank."""
        return self._source_rank()

    def get_future(self) -> Future[list[Tensor]]:
        """Not for messages, as in other back ends."""
        raise Unsupported("send and recv have no future: call wait() on what isend and irecv return.")


class FromAnybody:
    """A message that is expected into the memory of `out` from whoever sends first."""

    def __init__(self, anybody: "Anybody", out: Tensor, tag: int) -> None:
        self.source: int | None = None
        self._anybody, self._out, self._tag = anybody, out, tag
        self._error: CommunicationError | None = None

    def advance(self) -> bool:
        """Let the group's receives get on, and whether this one has ended, well or not."""
        self._anybody.match(self._tag)
        return self.source is not None or self._error is not None

    def done(self) -> bool:
        """Whether it has ended; raises what went wrong."""
        ended = self.advance()
        if self._error is not None:
            raise self._error
        return ended

    def take(self, comm: MpiCommunicator) -> bool:
        """Take the next message if one is there, and whether this receive waits for none any more."""
        try:
            self.source = comm.recv(self._out, tag=self._tag, timeout=0)
        except ReceiveTimeout:
            return False
        except CommunicationError as error:
            self._error = error
        PROGRESS.forget(self)
        return True


class Anybody:
    """The receives of one group that wait for whoever sends first, in the order in which they were started."""

    def __init__(self, comm: MpiCommunicator) -> None:
        self._comm = comm
        self._turn = threading.Lock()
        self._queues: dict[int, deque[FromAnybody]] = defaultdict(deque)

    def start(self, out: Tensor, tag: int) -> FromAnybody:
        """Receive into `out`."""
        receive = FromAnybody(self, out, tag)
        PROGRESS.watch(receive)  # first, for once it is in the queue it may end, and be forgotten
        with self._turn:
            self._queues[tag].append(receive)
        return receive

    def match(self, tag: int) -> None:
        """Give the messages that have come to the receives that wait for them."""
        with self._turn:
            queue = self._queues[tag]
            while queue and queue[0].take(self._comm):
                queue.popleft()
