"""A process's copy of its job's state and of the heartbeats, however it reaches the coordinator."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Concatenate

from anabranch.errors import UsageError
from anabranch.sites.log.debug import enable_if_requested, trace, trace_job
from anabranch.sites.log.events import PROTOCOL, Event, identify_event
from anabranch.sites.log.heartbeats import (
    MAX_PROMPT_BEAT_SECONDS,
    Heartbeat,
    SiteStatus,
    choose_beat_seconds,
    compute_slack,
    find_partners,
    get_rank,
    list_watched,
)
from anabranch.sites.log.job import Job, get_site, get_size
from anabranch.sites.system import System, Workers
from anabranch.utils.launch_info import read_heartbeat_seconds

IDLE_SECONDS = 0.5
"""The longest time for which a client does not ask the coordinator."""

_REPOST_SECONDS = 2.0  # An event can be lost with a connection.
_BEATS_PER_TIMEOUT = 25


def _takes_arguments_of[**P](
    _: Callable[P, object],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Return a decorator by which the type checker checks a method's keyword arguments against another signature."""
    return lambda method: method


class JobClient(ABC):
    """A client that keeps a local copy of a training job's members and progress, and exchanges heartbeats.

    Background threads update the copy from the `coordinator`, and all other code reads what they have last seen.
    `process` is the ID under which the client sends heartbeats. It reads those that `list_watched` names.
    If `process` is empty, the client only observes, and reads all heartbeats.
    `shared_settings` has the ID and the text of the site's `JobDefinition`.

    Attributes:
        job: The job as last read, or None before the first answer. Treat it as immutable.
        heartbeats: The heartbeats by process.
        status: What this process's heartbeat tells the others.
        clock: Seconds for which this process has been able to observe the others. It stands still while the coordinator
            is unreachable, and for a while afterwards, since the others need time to connect again.
        round_trip: Shortest time in which the coordinator has answered, in seconds.
        is_busy: Whether a thread waits for the job to change, so that it is read often.
        timeout: Seconds after which a silent process counts as failed.
        on_poll: Function that is called after each reading of the heartbeats, with the advance of `clock`.
        longest_pause: The longest time, in seconds, for which this process's threads did not run.
        problem: A phrase for why the last try to connect has failed, or "" if that is not known.
        slowdown: The factor by which an overloaded coordinator has asked for rarer heartbeats.
        least_beat_seconds: The shortest time between two heartbeats that the size of the job allows.
    """

    def __init__(
        self, coordinator: object, process: str, shared_settings: tuple[str, str] | None, system: System | None
    ) -> None:
        enable_if_requested()
        self.coordinator = coordinator
        self.system = system or System()
        self.process = process
        self.timeout = read_heartbeat_seconds()
        self.job: Job | None = None
        self.heartbeats: dict[str, Heartbeat] = {}
        self.status = SiteStatus(timeout=self.timeout)
        self.clock = 0.0
        self.round_trip = float("inf")
        self.is_busy = False
        self.on_poll: Callable[[float], None] | None = None
        self.longest_pause = 0.0
        self.problem = ""
        self._site = get_site(process)
        self._rank = get_rank(process)
        self.slowdown = 1.0
        self.least_beat_seconds = choose_beat_seconds([get_size(self._site)])
        self._also_watched = frozenset[str]()
        self._own_definition = dict([shared_settings] if shared_settings else [])
        self._job_definition = dict[str, str]()
        self._lock = threading.Lock()
        self._changed = self.system.make_event()
        self._posted = dict[bytes, float]()
        self._answered_at = self.system.now()
        self._observed_at = self.system.now()
        self._trusted_at = 0.0
        self._workers = Workers(self.system)

    def close(self) -> None:
        """Stop sending heartbeats and reading the job. The other sites then continue without this one."""
        self.stop()
        self._workers.close(2)  # A thread that leaves torch while the interpreter exits would abort it.
        self.on_poll = None

    def stop(self) -> None:
        """Ask the background threads to end, without waiting for them. One of them may call this."""
        self._workers.closed.set()
        self._interrupt()

    @property
    def unreachable_seconds(self) -> float:
        """The seconds since the coordinator last answered, without the `slack`."""
        return max(0.0, self.system.now() - self._answered_at - self.slack)

    @property
    def slack(self) -> float:
        """The seconds by which all news may be late, because the heartbeats are rare."""
        return compute_slack(self.least_beat_seconds)

    @property
    def is_unreachable(self) -> bool:
        """Whether the coordinator has never answered, or has stopped answering."""
        return self.job is None or self.unreachable_seconds > 1 + IDLE_SECONDS + 3 * min(self.round_trip, 1)

    @property
    def beat_seconds(self) -> float:
        """The time between two heartbeats. It is longer while the same sites train on, since each costs a processor."""
        job = self.job
        is_steady = job and job.attempt != job.group and set(job.members) == {self._site, *job.roster}
        if not is_steady or self.status.awaits or any(each.status.has_deadline for each in self.heartbeats.values()):
            return self.least_beat_seconds
        return max(self.least_beat_seconds, min(self.timeout / _BEATS_PER_TIMEOUT, MAX_PROMPT_BEAT_SECONDS))

    @_takes_arguments_of(SiteStatus)
    def update_status(self, **fields: Any) -> None:
        """Set `fields` of this process's heartbeat, which the other sites and the coordinator read."""
        with self._lock:  # Several threads write, and a reader must see all fields of one call or none.
            if any(getattr(self.status, name) != value for name, value in fields.items()):
                self.status = replace(self.status, **fields)

    def get_heartbeat(self, site: str) -> Heartbeat:
        """Return the heartbeat that stands for the site with the ID `site`: that of this process's first partner."""
        return self.heartbeats.get(f"{site}#{find_partners(self.process, site)[0]}") or Heartbeat()

    def list_heartbeats(self, site: str) -> list[Heartbeat]:
        """Return all heartbeats that this process reads for the site with the ID `site`."""
        return [self.heartbeats.get(process) or Heartbeat() for process in list_watched(self.process, [site])]

    def watch(self, processes: Iterable[str]) -> None:
        """Read the heartbeats of these `processes` too, for as long as their sites are there."""
        roster = self.job.roster if self.job else {}
        with self._lock:
            self._also_watched = frozenset([*processes, *(x for x in self._also_watched if get_site(x) in roster)])

    def is_silent(self, site: str) -> bool:
        """Return whether `site` has sent no heartbeat for longer than both its own timeout and this process's."""
        heartbeats = self.list_heartbeats(site)
        return any(each.silence > max(self.timeout, each.status.timeout or 0) for each in heartbeats)

    def post(self, event: Event) -> None:
        """Queue `event` to be applied to the job, unless it was queued in the last two seconds.

        An event is lost if the connection breaks, so callers repeat the call until the job's state shows its effect.
        """
        if self._is_due(event):
            self._queue(self._add_id(event))

    @abstractmethod
    def post_together(self, event: Event, size: int) -> None:
        """Post `event` once all `size` processes of this site have passed it to this method. Repeat it like `post`."""

    def wait(self, known: Job | None, seconds: float = 0.05) -> Job | None:
        """Wait until the job's state is no longer `known`, the state that the caller last saw, and return the latest.

        The wait also ends after `seconds`, or when `wake` is called. Only one thread may wait at a time.
        """
        self._workers.check()
        if self.job is known:
            self._changed.wait(seconds)
        self._changed.clear()
        return self.job

    def wake(self) -> None:
        """Wake the thread that is blocked in `JobClient.wait`."""
        self._changed.set()

    def refresh(self) -> None:  # noqa: B027
        """Ask the coordinator for new events now, unless it sends them by itself."""

    def get_definition(self, digest: str) -> str | None:
        """Return the text of the `JobDefinition` with the ID `digest`, or None if it has not been read yet."""
        return self._job_definition.get(digest) or self._own_definition.get(digest)

    def _list_watched(self, sites: list[str]) -> list[str]:
        others = sorted(process for process in self._also_watched if get_site(process) in sites)
        return list(dict.fromkeys([*list_watched(self.process, sites), *others]))

    def _list_definitions(self) -> list[tuple[str, str]]:
        """Return the IDs and texts that a new connection brings, since a restarted coordinator has lost them."""
        texts = self._job_definition | self._own_definition
        return [(digest, "" if self._rank else text) for digest, text in texts.items()]  # One copy serves a site.

    def _check_protocol(self, version: object) -> None:
        """Raise a `UsageError` unless the coordinator's `version` of the protocol is this process's."""
        if str(version) != str(PROTOCOL):
            raise UsageError(
                f"The coordinator at {self.coordinator} serves version {version} of the protocol, but this site speaks "
                f"version {PROTOCOL}. Use the same release of Anabranch everywhere, and restart the coordinator."
            )

    @abstractmethod
    def _queue(self, event: Event) -> None:
        """Have the background threads send `event`."""

    @abstractmethod
    def _interrupt(self) -> None:
        """Wake the background threads, so that they see that the client is closed."""

    def _add_id(self, event: Event) -> Event:
        """Return the copy of `event` that is sent."""
        trace(self.process, "posts %r", event)
        return replace(event, id=self.system.make_token())

    def _set_job(self, job: Job) -> None:
        """Record the `job` that has just been read, and wake the thread that waits for it."""
        if job != self.job:
            trace_job(self.process, job)
        self.job = job
        self._changed.set()

    def _set_pace(self, job: Job) -> None:
        sizes = [get_size(site) for site in {self._site, *job.roster, *job.members}]
        # The others learn of a faster pace only with their next heartbeat.
        self.least_beat_seconds = max(choose_beat_seconds(sizes, self.slowdown), self.least_beat_seconds / 2)

    def _is_due(self, event: Event) -> bool:
        """Return whether `event` should be sent now, and if so, note that it is."""
        now = self.system.now()
        key = identify_event(event)
        pause = _REPOST_SECONDS + self.slack
        with self._lock:
            if now - self._posted.get(key, -pause) < pause:
                return False
            self._posted = {line: at for line, at in self._posted.items() if now - at < pause} | {key: now}
        return True

    def _forget_posts(self) -> None:
        """Allow all events to be posted again, since they may have been lost with the previous connection."""
        with self._lock:
            self._posted = {}

    def _note_answer(self, asked_at: float) -> None:
        """Record that the coordinator has just answered a message that was sent at the time `asked_at`."""
        now = self.system.now()
        if self.job is not None and self.is_unreachable:
            trace(self.process, "the coordinator answers again after %.1f s", self.unreachable_seconds)
            self._trusted_at = now + min(self.unreachable_seconds, self.timeout)
        self._answered_at = now
        self.round_trip = min(self.round_trip, now - asked_at)

    def _observe(self, job: Job, statuses: Mapping[str, SiteStatus]) -> None:
        """Update the heartbeats of the sites of `job` from the `statuses` that have just been read, by process."""
        now = self.system.now()
        self._set_pace(job)
        # A pause of this process or of the coordinator says nothing about the others.
        is_trusted = now >= self._trusted_at and not self.is_unreachable
        elapsed = min(now - self._observed_at, 0.5 + 3 * self.round_trip + self.slack) if is_trusted else 0.0
        self._observed_at = now
        processes = self._list_watched([*job.roster, *job.members])
        heartbeats = {process: self.heartbeats.get(process) or Heartbeat(silence=-self.slack) for process in processes}
        for process, heartbeat in heartbeats.items():
            if (status := statuses.get(process, heartbeat.status)) == heartbeat.status:
                heartbeat.silence += elapsed
            else:
                heartbeat.renew(status, self.slack)
        self.clock += elapsed
        self.heartbeats = heartbeats
        if on_poll := self.on_poll:
            on_poll(elapsed)
