"""`Work` handles for the asynchronous operations of the MPI backend, with ordering, waiting and profiling."""

import atexit
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from datetime import timedelta
from queue import SimpleQueue
from types import FunctionType
from typing import Any, Protocol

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


def start_profiler_range(operation: str) -> Callable[[], None]:
    """Start a profiler range for `operation` if profiling is on, and return a function that ends the range.

    The returned function may be called from any thread, but only once.
    """
    if not _profiler_enabled():
        return _noop
    ended: Future[None] = Future()
    span = record_function(f"anabranch:{operation}")
    span.__enter__()  # type: ignore[no-untyped-call]
    span._call_end_callbacks_on_future(ended)
    return lambda: ended.set_result(None)


def _noop() -> None:
    pass


def skip_compile[T](cls: type[T]) -> type[T]:
    """Make torch.compile skip the methods of `cls` and everything that they call.

    `torch.compiler.disable` has the same effect, but it imports the whole compiler, which takes seconds.
    """
    for member in vars(cls).values():
        if isinstance(member, FunctionType):
            set_code_exec_strategy(member.__code__, _FrameExecStrategy(_FrameAction.SKIP, _FrameAction.SKIP))
    return cls


_NO_TIMEOUT = timedelta(0)


@skip_compile
class CollectiveWork(Work):
    """`Work` handle of a collective, which runs immediately or later on the group's background thread."""

    def __init__(self, name: str, operation: Callable[[], None], outputs: Any) -> None:
        super().__init__()
        self._name = name
        self._end_profile = start_profiler_range(name)
        self._operation = operation
        self._outputs = outputs
        self._ended = threading.Event()
        self._error: Exception | None = None
        self._future: Future[Any] = Future()

    def run(self) -> None:
        """Run the collective and record any exception."""
        try:
            self._operation()
        except Exception as error:
            self._error = error
        self._end()

    def fail(self, error: Exception) -> None:
        """Mark the collective as failed with `error`, without running it."""
        self._error = error
        self._end()

    def complete_future(self) -> None:
        """Mark this collective's future as done, which runs the future's callbacks on the calling thread."""
        self._future.set_result(self._outputs)

    def wait(self, timeout: timedelta = _NO_TIMEOUT) -> bool:
        """Block until the collective finishes, and raise its exception if it failed."""
        seconds = timeout.total_seconds()
        if not self._ended.wait(seconds if seconds > 0 else None):
            raise CommunicationError(
                f"{self._name} did not finish within {seconds:g} seconds. Check that all ranks call it."
            )
        if self._error is not None:
            raise self._error
        return True

    def is_completed(self) -> bool:
        """Return whether the collective has finished, successfully or not."""
        return self._ended.is_set()

    def is_success(self) -> bool:
        """Return whether the collective has finished successfully."""
        return self._ended.is_set() and self._error is None

    def exception(self) -> Exception | None:
        """Return the exception that the collective raised, if any."""
        return self._error

    def result(self) -> Any:
        """Return the output tensors of the collective."""
        return self._outputs

    def get_future(self) -> Future[Any]:
        """Return a future of the output tensors, which fails if the collective fails."""
        future = self._future
        if self._ended.is_set():  # DDP's join reads the value right after `wait`, possibly before `_future` is set.
            future = Future()
            future.set_result(self._outputs)
        return future.then(self._get_result_or_raise)

    def _end(self) -> None:
        self._end_profile()
        self._ended.set()

    def _get_result_or_raise(self, _future: Future[Any]) -> Any:
        if self._error is not None:
            raise self._error
        return self._outputs


_SPINS = 1000  # Polls before the first sleep, about 1 ms.
_BURST = 100  # Polls between sleeps, about 0.1 ms. A large message needs hundreds of polls.
_SLEEP_SECONDS = 0.0002

EXITING = threading.Event()
"""Event that is set at interpreter exit, after which MPI must not be called."""


def wait_until(done: Callable[[], bool], seconds: float, operation: str) -> None:
    """Poll `done` until it returns True. Each call of `done` lets MPI advance the operation.

    Raises CommunicationError after `seconds`, or if the program exits first.
    """
    deadline = time.monotonic() + seconds
    polls = 0
    while not done():
        polls += 1
        if polls < _SPINS or polls % _BURST:
            continue
        if time.monotonic() > deadline:
            raise CommunicationError(
                f"{operation} timed out after waiting {seconds:g} seconds for other ranks. Check that all ranks call "
                "it, or pass a longer timeout to init_process_group."
            )
        if EXITING.is_set():
            raise CommunicationError(
                f"The program exited before {operation} finished. Call wait() on the handle that async_op=True returns."
            )
        time.sleep(_SLEEP_SECONDS)


class CollectiveQueue:
    """Queue that runs the collectives of one group in call order on a background thread.

    If MPI does not allow calls from other threads, each collective runs immediately on the calling thread.
    """

    def __init__(self) -> None:
        self._threaded = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self._queue: SimpleQueue[CollectiveWork | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="anabranch-collectives", daemon=True)
        self._lock = threading.Lock()  # A collective may be several MPI calls, which must not interleave with others.
        self._counter_lock = threading.Lock()
        self._waiting = 0
        self._failure: Exception | None = None
        _QUEUES.append(self)

    def start(self, work: CollectiveWork, waited_for: bool) -> None:
        """Schedule the collective `work` to run after all earlier ones.

        It runs on the calling thread if the queue is empty and the caller will wait for it (`waited_for`).

        A collective started from a future's callback also runs inline, because that is already the background thread.
        """
        if not self._threaded or threading.current_thread() is self._thread or (waited_for and self._waiting == 0):
            self._run(work)
            return
        with self._counter_lock:
            self._waiting += 1
            self._queue.put(work)
            if self._thread.ident is None:
                self._thread.start()

    def close(self) -> None:
        """Let the background thread exit after it has run the queued collectives."""
        self._threaded = False
        self._queue.put(None)

    def end(self) -> None:
        """Join the background thread and prevent any further collective from running.

        A thread that completes a future after interpreter shutdown would abort the process.
        """
        self.close()
        if self._thread.ident is not None:
            self._thread.join()
        self._lock.acquire()

    def _work(self) -> None:
        while (work := self._queue.get()) is not None:
            self._run(work)
            with self._counter_lock:
                self._waiting -= 1

    def _run(self, work: CollectiveWork) -> None:
        with self._lock:
            if self._failure is None:
                self._failure = CommunicationError("A collective of this group was interrupted. Create a new group.")
                work.run()  # If Ctrl-C interrupts this, the error above stays set.
                self._failure = work.exception()
            else:  # The ranks are out of sync, so this collective could be matched with a different one.
                work.fail(self._failure)
        work.complete_future()


_QUEUES: list[CollectiveQueue] = []


def _end() -> None:
    """Stop all background threads from calling MPI before it is finalized."""
    EXITING.set()  # This aborts operations that are waiting for other ranks.
    for ordered in _QUEUES:
        ordered.end()


atexit.register(_end)


class _Request(Protocol):
    def done(self) -> bool:
        """Return whether the transfer has completed, and raise its error if it failed."""
        ...


@skip_compile
class MessageWork(Work):
    """`Work` handle of a non-blocking send or receive."""

    def __init__(self, request: _Request, seconds: float, operation: str) -> None:
        super().__init__()
        self._request, self._seconds, self._operation = request, seconds, operation
        self._end_profile: Callable[[], None] | None = start_profiler_range(operation)

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Block until the transfer completes."""
        seconds = timeout.total_seconds()
        wait_until(self.is_completed, seconds if seconds > 0 else self._seconds, self._operation)
        return True

    def is_completed(self) -> bool:
        """Return whether the transfer has completed."""
        ended = self._request.done()
        if ended and self._end_profile is not None:
            self._end_profile()
            self._end_profile = None
        return ended

    def is_success(self) -> bool:
        """Return whether the transfer has completed. A failed transfer raises its error."""
        return self.is_completed()

    def _source_rank(self) -> int:
        if not isinstance(self._request, AnySourceReceive) or self._request.source is None:
            raise Unsupported(
                "The sender's rank is available only for a completed irecv(src=None). "
                "Receive with src=None, and call wait() before source_rank()."
            )
        return self._request.source

    def source_rank(self) -> int:
        """Return the sender of a completed any-source receive."""
        return self._source_rank()

    def get_future(self) -> Future[list[Tensor]]:
        """Raise Unsupported, because sends and receives have no future, as in other backends."""
        raise Unsupported("send and recv do not support futures. Call wait() on the handle from isend or irecv.")


class AnySourceReceive:
    """A pending receive into `out` that accepts a message from any rank."""

    def __init__(self, queue: "AnySourceQueue", out: Tensor, tag: int) -> None:
        self.source: int | None = None
        self._receive_queue, self._out, self._tag = queue, out, tag
        self._error: CommunicationError | None = None

    def advance(self) -> bool:
        """Poll for incoming messages, and return whether this receive has finished, successfully or not."""
        self._receive_queue.match(self._tag)
        return self.source is not None or self._error is not None

    def done(self) -> bool:
        """Return whether the receive has completed, and raise its error if it failed."""
        ended = self.advance()
        if self._error is not None:
            raise self._error
        return ended

    def take(self, comm: MpiCommunicator) -> bool:
        """Receive the next message if one has arrived. Return True if this receive has completed or failed."""
        try:
            self.source = comm.recv(self._out, tag=self._tag, timeout=0)
        except ReceiveTimeout:
            return False
        except CommunicationError as error:
            self._error = error
        PROGRESS.unregister(self)
        return True


class AnySourceQueue:
    """FIFO queues of a process group's pending any-source receives, one queue per tag."""

    def __init__(self, comm: MpiCommunicator) -> None:
        self._comm = comm
        self._lock = threading.Lock()
        self._queues: dict[int, deque[AnySourceReceive]] = defaultdict(deque)

    def start(self, out: Tensor, tag: int) -> AnySourceReceive:
        """Start a non-blocking receive from any rank into `out`."""
        receive = AnySourceReceive(self, out, tag)
        PROGRESS.register(receive)  # Register first: once queued, the receive may finish and unregister at any time.
        with self._lock:
            self._queues[tag].append(receive)
        return receive

    def match(self, tag: int) -> None:
        """Assign arrived messages with `tag` to the waiting receives, oldest first."""
        with self._lock:
            queue = self._queues[tag]
            while queue and queue[0].take(self._comm):
                queue.popleft()
