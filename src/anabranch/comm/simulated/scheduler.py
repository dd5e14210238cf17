"""The scheduler of the simulated backend, which runs each rank as a greenlet in order of virtual time.

It always resumes the rank with the earliest clock. Ties go to the rank that has had fewer turns at that instant, and
then to the lower rank. Without counting turns, a rank that polls without computing would starve the other ranks
forever.

A blocking rank switches directly to the next rank instead of through the scheduler's greenlet, which halves the number
of switches.
"""

import heapq
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import copy_context
from types import MappingProxyType
from typing import Protocol

from greenlet import GreenletExit, getcurrent, greenlet

from anabranch.comm.costs import RankDied, ScheduledFailure
from anabranch.comm.simulated import modes
from anabranch.errors import DeadlockError

NO_FAILURES: Mapping[int, ScheduledFailure] = MappingProxyType({})

MAX_STATES = 8
MAX_SPANS = 6


class Wait(Protocol):
    """An operation on which a simulated rank is blocked."""

    def describe(self) -> str:
        """Describe the operation for deadlock messages, such as `recv from rank 0 (tag 0)`."""
        ...


class RankCoroutine:
    """The greenlet and scheduling state of one simulated rank.

    Attributes:
        clock: Virtual time in seconds.
        stops: Virtual time of the rank's scheduled failure.
        noticed: Virtual time at which the other ranks detect that failure.
        turn: Number of turns that the rank has had at the current virtual time.
        seconds: Real seconds that the rank has run in its completed turns.
        due: Virtual time at which the rank is scheduled to resume.
        ticket: Version of the rank's valid queue entry.
        wait: Operation on which the rank is blocked.
        error: Exception to raise in the rank when it resumes.
        stopped: Whether the scheduled failure has happened, detected or not.
        dead: Whether the other ranks can detect that this rank has failed.
    """

    __slots__ = (
        *("clock", "dead", "due", "error", "finished", "greenlet"),
        *("noticed", "rank", "seconds", "stopped", "stops", "ticket", "turn", "wait"),
    )

    def __init__(self, rank: int, failure: ScheduledFailure, clock: float) -> None:
        self.rank = rank
        self.greenlet: greenlet | None = None
        self.clock = clock
        self.stops, self.noticed = failure.stops, failure.noticed
        self.turn = 0
        self.seconds = 0.0
        self.due = math.inf
        self.ticket = 0
        self.wait: Wait | None = None
        self.error: Exception | None = None
        self.finished = False
        self.stopped = False
        self.dead = False


Entry = tuple[float, int, int, int]
"""A queue entry (time, turn, rank, ticket). It is stale once the rank's ticket has changed."""


class Scheduler:
    """A scheduler that runs one program per rank in virtual time until all have finished.

    Args:
        size: Number of ranks.
        failures: Scheduled failures by rank.
        clocks: Start time of each rank in seconds. Default: 0.

    Attributes:
        dead: Number of detected rank failures.
        on_stop: Callback for a rank that reaches its scheduled failure, before the other ranks can detect it.
        on_death: Callback for a rank whose failure has become detectable.
        on_idle: Callback that runs while all ranks are blocked, and may wake some. Without it, that is a deadlock.
    """

    def __init__(
        self, size: int, failures: Mapping[int, ScheduledFailure] = NO_FAILURES, clocks: Sequence[float] = ()
    ) -> None:
        starts = clocks or [0.0] * size
        self.coroutines = [
            RankCoroutine(rank, failures.get(rank, ScheduledFailure()), starts[rank]) for rank in range(size)
        ]
        self.dead = 0
        self.switches = 0
        self.on_stop: Callable[[RankCoroutine], None] = lambda _: None
        self.on_death: Callable[[RankCoroutine], None] = lambda _: None
        self.on_idle: Callable[[], None] | None = None
        self._queue: list[Entry] = []
        self._unfinished = size
        self._failure: BaseException | None = None
        self._closing = False
        self._hub = getcurrent()
        self._resumed_at = 0.0  # The real time at which the running rank was resumed.

    def run(self, programs: Sequence[Callable[[], None]]) -> None:
        """Run one program per rank to completion.

        Raise DeadlockError if all unfinished ranks are blocked. If a program raises an exception, re-raise the first
        one with a note that names the rank.
        """
        initial_modes = modes.get_modes()
        try:
            for coroutine, program in zip(self.coroutines, programs, strict=True):
                coroutine.greenlet = greenlet(self._make_body(coroutine, program, initial_modes), parent=self._hub)
                coroutine.greenlet.gr_context = copy_context()
                # Start every greenlet from here. One started from another greenlet would inherit its stack depth.
                coroutine.greenlet.switch()
                self.schedule(coroutine, coroutine.clock, 0)
            while self._unfinished:
                self._step()
        finally:
            self._close()
            modes.restore(initial_modes)

    def turn_seconds(self, coroutine: RankCoroutine) -> float:
        """Return the total wall-clock seconds spent so far on executing the currently running rank, `coroutine`."""
        return coroutine.seconds + time.perf_counter() - self._resumed_at

    def elapse(self, coroutine: RankCoroutine, seconds: float) -> None:
        """Advance the virtual clock of `coroutine` by `seconds`, letting ranks with earlier clocks run first."""
        self.wait(coroutine, None, coroutine.clock + seconds)

    def wait(self, coroutine: RankCoroutine, wait: Wait | None, until: float = math.inf) -> None:
        """Suspend the running `coroutine` until it is woken, or at the latest until virtual time `until`.

        Raise the error passed to `interrupt`, if any, or RankDied when the rank's scheduled failure is reached.
        """
        if self._closing:
            raise GreenletExit
        coroutine.wait = wait
        self.wake(coroutine, min(until, coroutine.stops))
        self._yield_turn(coroutine)
        if coroutine.clock >= coroutine.stops:
            self._stop(coroutine)
        coroutine.wait = None
        if coroutine.error is not None:
            error, coroutine.error = coroutine.error, None
            raise error

    def wake(self, coroutine: RankCoroutine, at: float) -> None:
        """Schedule a suspended `coroutine` to resume no later than virtual time `at`.

        If `at` is in the past, the coroutine resumes immediately.
        """
        at = max(at, coroutine.clock)
        if at < coroutine.due:
            self.schedule(coroutine, at, coroutine.turn + 1 if at == coroutine.clock else 0)

    def interrupt(self, coroutine: RankCoroutine, at: float, error: Exception) -> None:
        """Raise `error` in a suspended `coroutine` at virtual time `at`, or immediately if `at` is in the past."""
        if coroutine.stopped:
            return
        coroutine.error = error
        coroutine.due = math.inf
        self.wake(coroutine, at)

    def schedule(self, coroutine: RankCoroutine, at: float, turn: int) -> None:
        """Queue a suspended `coroutine` to resume at virtual time `at`.

        `turn` orders coroutines with equal times. If the rank is scheduled to fail earlier, it resumes at that time.
        """
        if coroutine.stopped:
            return
        if at > coroutine.stops:
            at, turn = coroutine.stops, 0
        coroutine.ticket += 1
        coroutine.due = at
        heapq.heappush(self._queue, (at, turn, coroutine.rank, coroutine.ticket))

    def _pop(self) -> RankCoroutine | None:
        """Remove the next runnable coroutine from the queue, advance its virtual clock and return it.

        Return None if no coroutine is runnable.
        """
        while self._queue:
            at, turn, rank, ticket = heapq.heappop(self._queue)
            coroutine = self.coroutines[rank]
            if ticket == coroutine.ticket:
                coroutine.clock, coroutine.turn, coroutine.due = at, turn, math.inf
                return coroutine
        return None

    def _yield_turn(self, coroutine: RankCoroutine) -> None:
        """Suspend `coroutine` and run the other simulated ranks until its turn comes again."""
        if (next_coroutine := self._pop()) is not coroutine:
            coroutine.seconds += time.perf_counter() - self._resumed_at
            self._switch(next_coroutine)
            self._resumed_at = time.perf_counter()

    def _stop(self, coroutine: RankCoroutine) -> None:
        """Simulate the scheduled failure of a rank by suspending its `coroutine` and then raising RankDied.

        RankDied is raised once the other ranks can detect the failure.
        """
        self.on_stop(coroutine)
        coroutine.stops = math.inf
        if coroutine.noticed < math.inf:
            self.schedule(coroutine, max(coroutine.noticed, coroutine.clock), 0)
        coroutine.stopped = True
        self._yield_turn(coroutine)
        coroutine.wait = None
        raise RankDied

    def _switch(self, next_coroutine: RankCoroutine | None) -> None:
        """Switch to `next_coroutine`, or to the scheduler's greenlet if None, and restore the grad modes on return."""
        saved_modes = modes.get_modes()
        self.switches += 1
        target = next_coroutine.greenlet if next_coroutine is not None else self._hub
        try:
            if target is not None:
                target.switch()
        finally:
            modes.restore(saved_modes)

    def _step(self) -> None:
        """Switch from the scheduler to the next runnable rank, or raise DeadlockError if none can run.

        The scheduler's greenlet gets control only when a rank ends or all are blocked. With an `on_idle` callback, it
        calls that instead of raising.
        """
        while (next_coroutine := self._pop()) is None:
            if self.on_idle is None:
                raise DeadlockError(format_deadlock(self._describe_states()))
            self.on_idle()
        self._switch(next_coroutine)
        if self._failure is not None:
            raise self._failure

    def _describe_states(self) -> dict[int, str]:
        states = {s.rank: f"waits for {s.wait.describe()}" for s in self.coroutines if s.wait}
        states |= {coroutine.rank: "has finished" for coroutine in self.coroutines if coroutine.finished}
        states |= {coroutine.rank: "has stopped" for coroutine in self.coroutines if coroutine.stopped}
        states |= {coroutine.rank: "has failed" for coroutine in self.coroutines if coroutine.dead}
        return states

    def _make_body(
        self, coroutine: RankCoroutine, program: Callable[[], None], initial_modes: modes.Modes
    ) -> Callable[[], None]:
        def body() -> None:
            try:
                self._hub.switch()
                modes.restore(initial_modes)
                self._resumed_at = time.perf_counter()
                program()
            except RankDied:
                self._mark_failed(coroutine)
            except BaseException as error:
                if not self._closing:
                    error.add_note(f"Raised by rank {coroutine.rank} of {len(self.coroutines)}.")
                    self._failure = error
            coroutine.finished = True
            self._unfinished -= 1

        return body

    def _mark_failed(self, coroutine: RankCoroutine) -> None:
        coroutine.dead = True
        coroutine.finished = True
        self.dead += 1
        if not self._closing:
            self.on_death(coroutine)

    def _close(self) -> None:
        """Terminate all suspended coroutines, running their `finally` blocks."""
        self._closing = True
        for coroutine in self.coroutines:
            if coroutine.greenlet is not None and not coroutine.greenlet.dead:
                coroutine.greenlet.throw(GreenletExit)
            coroutine.greenlet = None


def format_deadlock(states: Mapping[int, str]) -> str:
    """Format a deadlock message from each rank's state, such as `waits for barrier #2 (1 of 2 arrived)`.

    Ranks in the same state are listed together, and at most `MAX_STATES` states are shown.
    """
    groups: dict[str, list[int]] = {}
    for rank in sorted(states):
        groups.setdefault(states[rank], []).append(rank)
    # List the blocked ranks first. Finished and failed ranks follow as the explanation.
    order = sorted(groups, key=lambda state: (not state.startswith("waits"), groups[state][0]))
    clauses = [f"{format_ranks(groups[state])} {_conjugate(state, len(groups[state]))}" for state in order[:MAX_STATES]]
    omitted = sum(len(groups[state]) for state in order[MAX_STATES:])
    if omitted:
        clauses.append(f"and {omitted} more {'rank' if omitted == 1 else 'ranks'}")
    return f"Deadlock: {'; '.join(clauses)}."


def format_ranks(ranks: Iterable[int]) -> str:
    """Format ranks compactly: `rank 3`, `ranks 0-4 and 7`, or `ranks 0, 2, 4, 6, 8, 10 and 34 more`."""
    numbers = sorted(ranks)
    spans = _find_ranges(numbers)
    names = [str(first) if first == last else f"{first}-{last}" for first, last in spans[:MAX_SPANS]]
    omitted = sum(last - first + 1 for first, last in spans[MAX_SPANS:])
    if omitted:
        names.append(f"{omitted} more")
    listed = names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
    return f"{'rank' if len(numbers) == 1 else 'ranks'} {listed}"


def _find_ranges(numbers: list[int]) -> list[tuple[int, int]]:
    spans: list[tuple[int, int]] = []
    for number in numbers:
        if spans and number == spans[-1][1] + 1:
            spans[-1] = (spans[-1][0], number)
        else:
            spans.append((number, number))
    return spans


def _conjugate(state: str, count: int) -> str:
    if count == 1:
        return state
    verb, _, rest = state.partition(" ")
    plural = {"waits": "wait", "has": "have", "is": "are"}[verb]
    return f"{plural} {rest}"
