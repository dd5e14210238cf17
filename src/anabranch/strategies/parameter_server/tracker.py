"""What servers know of workers, and what the first one of them tells and hears of the task."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from anabranch.strategies.parameter_server.transport import Numbers, TaskStatus


@dataclass
class Worker(Numbers):
    """What a server knows of a worker.

    Attributes:
        number: its, counted from 0.
        taken: examples that it has begun.
        applied: examples of the pushes that were applied.
        waiting: seconds in which it has stood still.
    """

    number: int
    taken: int = 0
    applied: int = 0
    waiting: float = 0.0


class TaskTracker:
    """What the first server tells to those who ask, and hears. Other servers track nothing: they use this one."""

    def status(self) -> TaskStatus:
        """How the task stands."""
        return TaskStatus()

    def applied(self, examples: int, loss: float) -> None:
        """A push was applied with so many examples and so great a sum of losses."""

    def stopped(self, why: int) -> None:
        """A worker had a signal to stop."""

    def died(self, worker: Worker) -> None:
        """A worker has died."""

    def finished(self, worker: Worker, epoch: int) -> None:
        """A worker has finished its pass of `epoch`, and waits until that ends."""

    def settle(self) -> None:
        """While a worker waits, after each request and each death: end the epoch if a quorum has finished."""

    def account(self) -> dict[str, Any]:
        """All that a server must know that takes the count over."""
        return {}

    def succeed(self, account: dict[str, Any]) -> None:
        """Know what the account of the server that counts tells."""

    def lead(self) -> None:
        """Count from now on, in the place of a server that has died."""


class Waiting:
    """Those of the `workers`, by rank, that the first server must tell of the end of an epoch.

    Args:
        workers: all.
        tracker: ends the epochs.
        clock: in seconds.
    """

    def __init__(self, workers: Mapping[int, Worker], tracker: TaskTracker, clock: Callable[[], float]) -> None:
        self._workers, self._tracker, self._clock = workers, tracker, clock
        self._since: dict[int, tuple[int, float]] = {}  # by rank: for the end of which epoch, and since when

    def __len__(self) -> int:
        """How many wait."""
        return len(self._since)

    def join(self, rank: int, epoch: int) -> None:
        """It has finished its pass of `epoch`."""
        self._since[rank] = epoch, self._clock()
        self._tracker.finished(self._workers[rank], epoch)

    def leave(self, rank: int) -> bool:
        """It waits no longer; whether it did."""
        return self._since.pop(rank, None) is not None

    def settle(self) -> list[int]:
        """End the epoch if it is time; the ranks that need not wait any more."""
        if not self._since:
            return []
        now = self._clock()
        for rank, (epoch, since) in self._since.items():
            self._workers[rank].waiting += now - since
            self._since[rank] = epoch, now
        self._tracker.settle()
        status = self._tracker.status()
        return [rank for rank, (epoch, _) in self._since.items() if status.stop or status.epoch > epoch]
