"""A process's connection to the store of a job: the log of events, and the heartbeats of all processes.

A call of torch's store can block for as long as a link is down. So only background threads call it, each with a client
of its own, and they are replaced when they are stuck. All other code reads what those threads have last seen.
"""

import json
import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, cast

from torch.distributed import PrefixStore, Store, TCPStore

from anabranch.comm.membership.job import Event, Job, encode, get_site
from anabranch.comm.membership.system import System, Workers
from anabranch.errors import UsageError
from anabranch.utils.torch_compat import hide_native_warnings

HEARTBEAT_SECONDS = "ANABRANCH_HEARTBEAT_SECONDS"
"""Name of the environment variable that sets after how many seconds a silent site counts as failed."""

OLDER_SITES = "Sites of an earlier release of Anabranch use this coordinator. They cannot train with newer sites."
"""The warning for a store in which `StoreClient.has_older_sites`."""

_DEFAULT_HEARTBEAT_SECONDS = 10.0
_PREFIX = "anabranch sites 1"
_LOG = "log 2"  # The number is the version of the protocol.
_OLDER_LOG = "log"
_NO_VALUE = b"?"
_BEAT_SECONDS = 0.1
_IDLE_SECONDS = 0.5
_FIRST_POLL_SECONDS = 0.001
_LAST_POLL_SECONDS = 0.02
_REPOST_SECONDS = 2.0  # An event can be lost with a connection.
_INCIDENTAL = ("id", "round_trip", "seconds")  # Events that differ only in these are the same.
_MAX_LINES = 8  # A longer log is replaced by its result.
_MAX_COUNTS = 16
_POLLS_PER_CLEANUP = 50
_KEPT_TIMEOUTS = 3  # for which the heartbeat of a departed process stays in the store, since others may still read it


def read_heartbeat_seconds() -> float:
    """Return the seconds without a heartbeat after which a site counts as failed, from the environment."""
    text = os.environ.get(HEARTBEAT_SECONDS, "").strip()
    with suppress(ValueError):
        if 1 <= (seconds := float(text or _DEFAULT_HEARTBEAT_SECONDS)) < float("inf"):
            return seconds
    raise UsageError(f"The environment variable {HEARTBEAT_SECONDS} must be at least 1 second, but is {text!r}.")


@dataclass(frozen=True)
class Coordinator:
    """The location of the key-value store through which the processes of a training job find each other.

    It is either the `host` and `port` of a `TCPStore`, or an existing torch.distributed `store`.
    """

    host: str = ""
    port: int = 0
    store: Store | None = None

    @classmethod
    def find(cls, store: object) -> "Coordinator":
        """Return a `Coordinator` for `store`, which is a torch.distributed store or a "HOST:PORT" string."""
        if isinstance(store, Store):
            inner = store
            while isinstance(inner, PrefixStore):
                inner = inner.underlying_store
            return cls(inner.host, inner.port, store) if isinstance(inner, TCPStore) else cls(store=store)
        host, _, port = store.rpartition(":") if isinstance(store, str) else ("", "", "")
        if not (host and port.isdecimal() and 0 < int(port) < 2**16):
            raise UsageError(
                f"The coordinator must be given as HOST:PORT or as a torch.distributed store, but got {store!r}. "
                "`anabranch coordinator` prints its address."
            )
        return cls(host.strip("[]"), int(port))

    def __str__(self) -> str:
        return f"{self.host}:{self.port}" if self.host else type(self.store).__name__

    def connect(self, timeout: float) -> Store:
        """Return a new client of the store. Raise `OSError` or `RuntimeError` if it cannot be reached."""
        if self.host:  # torch would print a long warning for each failed try.
            socket.create_connection((self.host, self.port), timeout).close()
            hide_native_warnings()  # It would also print a stack trace for each lost connection.
        if self.store is None or isinstance(self.store, TCPStore):
            return PrefixStore(_PREFIX, TCPStore(self.host, self.port, timeout=timedelta(seconds=timeout)))
        return PrefixStore(_PREFIX, cast(Any, self.store).clone())


@dataclass
class Heartbeat:
    """Another process's heartbeat, as this process has seen it.

    Attributes:
        status: The content of the last heartbeat.
        beats: Number of different heartbeats seen.
        silence: Seconds since the last new heartbeat, not counting time in which the store did not answer.
    """

    status: dict[str, Any] = field(default_factory=dict)
    beats: int = 0
    silence: float = 0.0

    @property
    def is_live(self) -> bool:
        """Whether the heartbeat has changed lately. A heartbeat that was seen only once may be a dead process's."""
        return self.beats > 1 and self.silence < 1


@dataclass
class _Count:
    """One process's part in an `event` that is posted once all `size` processes have added 1 to the counter `key`.

    `connection` is the number of the connection over which it has added, and `value` the counter's answer.
    """

    key: str
    event: Event
    size: int
    connection: int | None = None
    value: int | None = None


class StoreClient:
    """A client that keeps a local copy of a training job's members and progress, and exchanges heartbeats.

    Background threads update the copy from the key-value store at `coordinator`. `process` is the ID under which the
    client sends heartbeats. It reads one heartbeat per site, that of the process with its own rank in the site. If
    `process` is empty, the client only observes, and reads all heartbeats. `shared_settings` has the hash and the JSON
    text of the settings that must be equal on all sites.

    Attributes:
        job: The job as last read, or None before the first answer. Treat it as immutable.
        heartbeats: The heartbeats by process.
        status: What this process's heartbeat tells the others.
        clock: Seconds for which this process has been able to observe the others. It stands still while the store is
            unreachable, and for a while afterwards, since the others need time to connect again.
        round_trip: Shortest time in which the store has answered, in seconds.
        is_busy: Whether a thread waits for the job to change, so that the log is read often.
        timeout: Seconds after which a silent process counts as failed.
        on_poll: Function that is called after each reading of the heartbeats, with the advance of `clock`.
        longest_pause: The longest time, in seconds, for which this process's threads did not run.
        has_older_sites: Whether sites with an earlier version of the protocol have used the store.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        process: str = "",
        shared_settings: tuple[str, str] | None = None,
        system: System | None = None,
    ) -> None:
        self.coordinator = coordinator
        self.system = system or System()
        self.process = process
        self.timeout = read_heartbeat_seconds()
        self.job: Job | None = None
        self.heartbeats: dict[str, Heartbeat] = {}
        self.status: dict[str, Any] = {"timeout": self.timeout}
        self.clock = 0.0
        self.round_trip = float("inf")
        self.is_busy = False
        self.on_poll: Callable[[float], None] | None = None
        self.longest_pause = 0.0
        self.has_older_sites = False
        self._site = get_site(process)
        self._rank = int(process.rpartition("#")[2] or 0)
        self._own_settings = shared_settings
        self._job_settings = dict[str, str]()
        self._lock = threading.Lock()
        self._changed = self.system.make_event()
        self._wake = self.system.make_event()
        self._has_mail = self.system.make_event()
        self._outbox = deque[bytes | _Count]()
        self._posted = dict[bytes, float]()
        self._counts = dict[str, _Count]()
        self._departed = dict[str, float]()
        self._answered_at = self.system.now()
        self._echoed_at = self.system.now()
        self._trusted_at = 0.0
        self._generation = 0
        self._connection = 0
        self._workers = Workers(self.system)
        self._workers.start(self._supervise)

    def close(self) -> None:
        """Stop sending heartbeats and reading the store. The other sites then continue without this one."""
        self._workers.closed.set()
        self._wake.set()
        self._has_mail.set()
        self._workers.close(2)  # A thread that leaves torch while the interpreter exits would abort it.
        self.on_poll = None

    @property
    def unreachable_seconds(self) -> float:
        """The seconds since the store last answered."""
        return self.system.now() - self._answered_at

    @property
    def is_unreachable(self) -> bool:
        """Whether the store has never answered, or has stopped answering."""
        return self.job is None or self.unreachable_seconds > 1 + _IDLE_SECONDS + 3 * min(self.round_trip, 1)

    def update_status(self, **entries: object) -> None:
        """Add `entries` to this process's heartbeat, which the other sites and the coordinator read."""
        with self._lock:
            self.status = self.status | entries

    def get_heartbeat(self, site: str) -> Heartbeat:
        """Return the heartbeat that this process reads for the site with the ID `site`."""
        return self.heartbeats.get(f"{site}#{self._rank}") or self.heartbeats.get(f"{site}#0") or Heartbeat()

    def is_silent(self, site: str) -> bool:
        """Return whether `site` has sent no heartbeat for longer than both its own timeout and this process's."""
        heartbeat = self.get_heartbeat(site)
        return bool(heartbeat.silence > max(self.timeout, heartbeat.status.get("timeout", 0)))

    def post(self, event: Event) -> None:
        """Queue `event` to be appended to the job's shared event log, unless it was queued in the last two seconds.

        An event is lost if the connection breaks, so callers repeat the call until the job's state shows its effect.
        """
        now = self.system.now()
        key = _identify(event)
        with self._lock:
            if now - self._posted.get(key, -_REPOST_SECONDS) < _REPOST_SECONDS:
                return
            self._posted = {line: at for line, at in self._posted.items() if now - at < _REPOST_SECONDS} | {key: now}
            self._outbox.append(encode(event | {"id": self.system.make_token()}))
        self._has_mail.set()

    def post_together(self, event: Event, size: int) -> None:
        """Post `event` once all `size` processes of this site have passed it to this method. Repeat it like `post`.

        They count themselves in the store, and the last one posts. So the log gets one event for the site.
        """
        if size == 1:
            self.post(event)
        elif self.job and (hello := self.job.roster.get(self._site)):
            key = f"count {hello} {_identify(event | {'connections': 0}).decode().strip()}"
            if (count := self._counts.get(key)) is None:
                count = _Count(key, event, size)
                self._counts = dict(list(self._counts.items())[-_MAX_COUNTS:]) | {key: count}
                self._outbox.append(count)
                self._has_mail.set()
            elif count.value == size:
                self.post(event)
            elif count.value is None and count.connection not in (None, self._connection):
                # The addition may or may not have arrived. After another hello, all count again under a new key.
                self.post({"kind": "hello", "site": self._site, "replaces": hello})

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
        """Wake the thread that is blocked in `StoreClient.wait`."""
        self._changed.set()

    def refresh(self) -> None:
        """Make the background thread poll the key-value store for new events now, instead of after its usual pause."""
        self._wake.set()

    def get_shared_settings(self, digest: str) -> str | None:
        """Return the JSON text of the shared settings with the hash `digest`, or None if it has not been read yet."""
        return self._job_settings.get(digest)

    def _supervise(self) -> None:
        """Start the threads that call the store, and replace them whenever one of their connections is stuck."""
        loops = [self._read_log, self._read_heartbeats]
        if self.process:
            loops.append(self._write)
        # The others wait for a whole timeout, so a new connection is in time for them.
        usual_patience = max(self.timeout / 2, 3 * _IDLE_SECONDS)
        patience = usual_patience
        while not self._workers.closed.is_set():
            self._generation += 1
            for loop in loops:
                self._workers.start(partial(self._keep_connected, loop, self._generation))
            stuck = 0.0
            while stuck < patience and not self._workers.closed.is_set():
                before = self.system.now()
                self._workers.closed.wait(_IDLE_SECONDS)
                self.longest_pause = max(self.longest_pause, self.system.now() - before - _IDLE_SECONDS)
                stuck = min(stuck + _IDLE_SECONDS, self.system.now() - min(self._answered_at, self._echoed_at))
                if stuck < _IDLE_SECONDS:
                    patience = usual_patience
            patience *= 2  # A stuck thread cannot be ended, so a frozen store must not cost ever more of them.

    def _keep_connected(self, loop: Callable[[Store, Callable[[], bool]], None], generation: int) -> None:
        def is_current() -> bool:
            return generation == self._generation and not self._workers.closed.is_set()

        while is_current():
            try:
                store = self.coordinator.connect(min(self.timeout / 2 + 0.5, 5.0))
                if is_current():
                    loop(store, is_current)
            except (OSError, RuntimeError):
                self._workers.closed.wait(2 * _BEAT_SECONDS)

    def _write(self, store: Store, is_current: Callable[[], bool]) -> None:
        """Write this process's heartbeats and queued events to `store` for as long as `is_current()` is true.

        A `TCPStore` does not acknowledge writes, so they never wait for a reply.
        """
        self._connection += 1
        connection = self._connection
        if self._own_settings and self._rank == 0:
            store.set(f"settings {self._own_settings[0]}", self._own_settings[1])
        with self._lock:
            self._posted = {}  # Those events may have been lost with the previous connection.
        beat_at = -_BEAT_SECONDS
        while is_current():
            self._has_mail.clear()
            if (now := self.system.now()) - beat_at >= _BEAT_SECONDS / 2:
                beat_at = now
                store.set(f"heartbeat {self.process}", json.dumps(self.status | {"time": now}))
            if self._rank == 0 and self.job is not None and self._site not in self.job.roster:
                self.post({"kind": "hello", "site": self._site})
            with self._lock:
                item = self._outbox.popleft() if self._outbox else None
            if item is None:
                self._has_mail.wait(_BEAT_SECONDS)
            elif isinstance(item, bytes):
                cast(Any, store).append(_LOG, item.decode())
                self._wake.set()
            else:
                item.connection = connection
                item.value = store.add(item.key, 1)
                if item.value == item.size:
                    cast(Any, store).append(_LOG, encode(item.event | {"id": self.system.make_token()}).decode())
                    self._wake.set()
                    store.delete_key(item.key)

    def _read_log(self, store: Store, is_current: Callable[[], bool]) -> None:
        log = _NO_VALUE
        job = None
        pause = _FIRST_POLL_SECONDS
        while True:
            self._wake.clear()
            began = self.system.now()
            # `compare_set` returns the value in one round trip, where `get` takes two and blocks if there is none.
            if job and self._rank == 0 and log.count(b"\n") > _MAX_LINES:
                answer = store.compare_set(_LOG, cast(str, log), cast(str, job.to_log()))
            else:
                answer = store.compare_set(_LOG, cast(str, _NO_VALUE), cast(str, _NO_VALUE))
            if not is_current():
                return
            now = self.system.now()
            if self.job is not None and self.is_unreachable:
                self._trusted_at = now + min(self.unreachable_seconds, self.timeout)
            self._answered_at = now
            self.round_trip = min(self.round_trip, now - began)
            if job is None or answer != log:
                job = Job.from_log(answer[len(log) :], job) if answer.startswith(log) else Job.from_log(answer)
                log = answer
                pause = _FIRST_POLL_SECONDS
                self.job = job
                self._changed.set()
                if self._site not in job.roster:
                    self._has_mail.set()
            is_woken = self._wake.wait(pause if self.is_busy else _IDLE_SECONDS)
            pause = _FIRST_POLL_SECONDS if is_woken else min(1.5 * pause, _LAST_POLL_SECONDS)

    def _read_heartbeats(self, store: Store, is_current: Callable[[], bool]) -> None:
        present = list[str]()
        read_at = self.system.now()
        polls = 0
        while not self._workers.closed.wait(_BEAT_SECONDS) and is_current():
            if (job := self.job) is None:
                continue
            self._read_settings(store, job.settings_hash)
            listed = self._list_processes(job, [*job.roster])
            present = _find_present(store, listed, present)
            values = store.multi_get([f"heartbeat {each}" for each in present]) if present else []
            if not is_current():
                return
            now = self.system.now()
            # A pause of this process or of the store says nothing about the others.
            is_trusted = now >= self._trusted_at and not self.is_unreachable
            elapsed = min(now - read_at, 0.5 + 3 * self.round_trip) if is_trusted else 0.0
            read_at = now
            self._update_heartbeats(job, dict(zip(present, values, strict=True)), elapsed)
            if self.on_poll:
                self.on_poll(elapsed)
            polls += 1
            if polls % _POLLS_PER_CLEANUP == 2:
                self._clean_up(store)

    def _list_processes(self, job: Job, sites: Sequence[str]) -> list[str]:
        """Return the IDs of those processes of `sites` whose heartbeats this client reads."""
        if not self.process:
            return [process for site in sites for process in job.list_processes(site)]
        rank = 0 if job.members and self._rank >= job.site_size else self._rank
        return [self.process if site == self._site else f"{site}#{rank}" for site in sites]

    def _read_settings(self, store: Store, digest: str) -> None:
        is_own = self._own_settings is not None and digest == self._own_settings[0]
        if digest and not is_own and digest not in self._job_settings and store.check([f"settings {digest}"]):
            self._job_settings = {digest: store.get(f"settings {digest}").decode(errors="replace")}

    def _update_heartbeats(self, job: Job, values: dict[str, bytes], elapsed: float) -> None:
        heartbeats = {}
        for process in self._list_processes(job, [*job.roster, *job.members]):
            heartbeats[process] = self.heartbeats.get(process) or Heartbeat()
        for process, heartbeat in heartbeats.items():
            status = heartbeat.status
            with suppress(KeyError, ValueError, TypeError, RecursionError):
                status = dict(json.loads(values[process]))
            if status == heartbeat.status:
                heartbeat.silence += elapsed
                continue
            heartbeat.status = status
            heartbeat.beats += 1
            heartbeat.silence = 0.0
            if process == self.process:
                self._echoed_at = self.system.now()
        if not self.process or (self._rank and self._site not in job.roster):
            self._echoed_at = self.system.now()
        self.clock += elapsed
        self._departed |= {process: self.clock for process in self.heartbeats if process not in heartbeats}
        self.heartbeats = heartbeats

    def _clean_up(self, store: Store) -> None:
        """Delete the heartbeat of one process that left long ago, and look for sites of an earlier release."""
        self.has_older_sites = self.has_older_sites or store.check([_OLDER_LOG])
        self._departed = {process: at for process, at in self._departed.items() if process not in self.heartbeats}
        for process, at in list(self._departed.items())[:1]:
            if self.clock - at > _KEPT_TIMEOUTS * self.timeout:
                del self._departed[process]
                if self.job and get_site(process) not in self.job.roster:
                    store.delete_key(f"heartbeat {process}")


def _identify(event: Event) -> bytes:
    return encode({name: value for name, value in event.items() if name not in _INCIDENTAL})


def _find_present(store: Store, processes: Sequence[str], known: Sequence[str]) -> list[str]:
    """Return those `processes` that have a heartbeat in `store`. Reading a missing key would block."""
    new = [process for process in processes if process not in known]
    if not new or store.check([f"heartbeat {process}" for process in new]):
        return list(processes)
    return [each for each in processes if each in known or (len(new) > 1 and store.check([f"heartbeat {each}"]))]


Board = StoreClient  # deprecated
Pulse = Heartbeat  # deprecated
