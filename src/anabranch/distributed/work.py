"""Asynchronous operations: their `Work` handles, their order, waiting and profiling."""

import atexit
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from datetime import timedelta
from queue import SimpleQueue
from types import FunctionType
from typing import Any, Protocol, TypeVar

from torch import Tensor
from torch._C._autograd import _profiler_enabled
from torch._C._dynamo.eval_frame import _FrameAction, _FrameExecStrategy, set_code_exec_strategy
from torch.autograd.profiler import record_function
from torch.distributed import Work
from torch.futures import Future

from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.buffers import PROGRESS
from anabranch.comm.mpi.library import MPI
from anabranch.errors import CommunicationError, ReceiveTimeout, Unsupported


def begin(operation: str) -> Callable[[], None]:
    """Show that `operation` begins, if this thread is profiled. What it returns ends that, on any thread, once."""
    if not _profiler_enabled():
        return _nothing
    ended: Future[None] = Future()
    span = record_function(f"anabranch:{operation}")
    span.__enter__()  # type: ignore[no-untyped-call]
    span._call_end_callbacks_on_future(ended)
    return lambda: ended.set_result(None)


def _nothing() -> None:
    pass


T = TypeVar("T")


def leave_alone(cls: type[T]) -> type[T]:
    """Have torch.compile run the methods of `cls`, and what they call, as they are.

    So would torch.compiler.disable; but that imports the whole compiler, which takes seconds.
    """
    for member in vars(cls).values():
        if isinstance(member, FunctionType):
            set_code_exec_strategy(member.__code__, _FrameExecStrategy(_FrameAction.SKIP, _FrameAction.SKIP))
    return cls


_NO_LIMIT = timedelta(0)


@leave_alone
class CollectiveWork(Work):
    """A collective that `run` carries out, at once or later, on this thread or another."""

    def __init__(self, name: str, operation: Callable[[], None], outputs: Any) -> None:
        super().__init__()
        self._name = name
        self._end_profile = begin(name)
        self._operation = operation
        self._outputs = outputs
        self._ended = threading.Event()
        self._error: Exception | None = None
        self._future: Future[Any] = Future()

    def run(self) -> None:
        """Carry it out."""
        try:
            self._operation()
        except Exception as error:
            self._error = error
        self._end()

    def fail(self, error: Exception) -> None:
        """End it without a beginning."""
        self._error = error
        self._end()

    def tell(self) -> None:
        """Call those who wait for its future, on this thread."""
        self._future.set_result(self._outputs)

    def wait(self, timeout: timedelta = _NO_LIMIT) -> bool:
        """Return when it has ended. Raises what it raised."""
        seconds = timeout.total_seconds()
        if not self._ended.wait(seconds if seconds > 0 else None):
            raise CommunicationError(
                f"{self._name} has not ended within {seconds:g} seconds: see that all ranks call it."
            )
        if self._error is not None:
            raise self._error
        return True

    def is_completed(self) -> bool:
        """Whether it has ended, well or not."""
        return self._ended.is_set()

    def is_success(self) -> bool:
        """Whether it has ended well."""
        return self._ended.is_set() and self._error is None

    def exception(self) -> Exception | None:
        """What it raised."""
        return self._error

    def result(self) -> Any:
        """The tensors that it writes."""
        return self._outputs

    def get_future(self) -> Future[Any]:
        """A future of the tensors, which fails if the collective does."""
        future = self._future
        if self._ended.is_set():  # DDP's join reads its value right after `wait`, perhaps before `tell`
            future = Future()
            future.set_result(self._outputs)
        return future.then(self._outcome)

    def _end(self) -> None:
        self._end_profile()
        self._ended.set()

    def _outcome(self, _future: Future[Any]) -> Any:
        if self._error is not None:
            raise self._error
        return self._outputs


_SPINS = 1000  # polls without a sleep, about 1 ms
_BURST = 100  # polls between naps, about 0.1 ms: a large message needs hundreds of them
_NAP = 0.0002  # seconds

ENDING = threading.Event()
"""Set when the interpreter ends: nobody may call MPI from then on."""


def wait_until(done: Callable[[], bool], seconds: float, operation: str) -> None:
    """Return when `done`, which lets MPI get on with `operation`.

    Raises:
        CommunicationError: it has taken more than `seconds`, or the program ends.
    """
    end = time.monotonic() + seconds
    polls = 0
    while not done():
        polls += 1
        if polls < _SPINS or polls % _BURST:
            continue
        if time.monotonic() > end:
            raise CommunicationError(
                f"{operation} has waited {seconds:g} seconds for other ranks: see that all of them call it, or give "
                "init_process_group a longer timeout."
            )
        if ENDING.is_set():
            raise CommunicationError(f"the program ended before {operation} did: wait for what async_op=True returns.")
        time.sleep(_NAP)


# The collectives of one group, one after the other in the order of the calls, on a thread of their own.


class Ordered:
    """Runs what it is given. Where MPI allows no calls from another thread, at once on the caller's."""

    def __init__(self) -> None:
        self._threaded = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self._queue: SimpleQueue[CollectiveWork | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="anabranch-collectives", daemon=True)
        self._turn = threading.Lock()  # a collective may be several calls of MPI, which must not mix with another's
        self._counter = threading.Lock()
        self._waiting = 0
        self._failure: Exception | None = None
        _ALL.append(self)

    def start(self, work: CollectiveWork, waited_for: bool) -> None:
        """Run `work` after all that was started before; now, if the caller is going to wait for it anyway.

        What a callback of a future starts runs now, too: the thread that calls it is the one that would have to.
        """
        if not self._threaded or threading.current_thread() is self._thread or (waited_for and self._waiting == 0):
            self._run(work)
            return
        with self._counter:
            self._waiting += 1
            self._queue.put(work)
            if self._thread.ident is None:
                self._thread.start()

    def close(self) -> None:
        """End the thread when it has run what it was given."""
        self._threaded = False
        self._queue.put(None)

    def end(self) -> None:
        """Return when the thread has ended, and nobody can run anything any more.

        A thread that tells a future of its outcome when the interpreter is gone would abort the process.
        """
        self.close()
        if self._thread.ident is not None:
            self._thread.join()
        self._turn.acquire()

    def _work(self) -> None:
        while (work := self._queue.get()) is not None:
            self._run(work)
            with self._counter:
                self._waiting -= 1

    def _run(self, work: CollectiveWork) -> None:
        with self._turn:
            if self._failure is None:
                self._failure = CommunicationError("a collective of this group was broken off: make a new group.")
                work.run()  # which a Ctrl-C may leave
                self._failure = work.exception()
            else:  # the ranks are no longer at the same place: what comes next here would meet another collective
                work.fail(self._failure)
        work.tell()


_ALL: list[Ordered] = []


def _end() -> None:
    """Let no thread call MPI any more, which is about to be finalized."""
    ENDING.set()  # who waits for other ranks gives up
    for ordered in _ALL:
        ordered.end()


atexit.register(_end)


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
