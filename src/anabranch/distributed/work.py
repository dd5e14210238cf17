"""Collectives as torch's callers see them: something to wait for, or whose future they take."""

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from torch.distributed import Work
from torch.futures import Future

from anabranch.distributed.profiling import begin, leave_alone
from anabranch.errors import CommunicationError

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
