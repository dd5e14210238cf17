"""A process's connection to a torch store as its coordinator: the log of events, and the heartbeats of all processes.

A call of torch's store can block for as long as a link is down. So only background threads call it, each with a client
of its own, and they are replaced when they are stuck.
"""

import json
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar, cast

from torch.distributed import PrefixStore, Store, TCPStore

from anabranch.errors import CommunicationError, UsageError
from anabranch.sites.log.events import PROTOCOL, Event, Hello, encode, identify_site_event
from anabranch.sites.log.heartbeats import BEAT_SECONDS, Heartbeat, SiteStatus
from anabranch.sites.log.job import Job, get_site
from anabranch.sites.monitoring.monitor import Status
from anabranch.sites.system import System
from anabranch.sites.transport.client import IDLE_SECONDS, JobClient
from anabranch.sites.transport.direct.handshake import NeedsTls, check_port, reserve_store
from anabranch.utils.formatting import describe_socket_error
from anabranch.utils.torch_compat import hide_native_warnings

T = TypeVar("T")


_PREFIX = "anabranch sites 1"
_LOG = f"log {PROTOCOL}"
_STATUS = "status"
_NO_VALUE = b"?"
_FIRST_POLL_SECONDS = 0.001
_LAST_POLL_SECONDS = 0.02
_MAX_LINES = 8  # A longer log is replaced by its result.
_MAX_COUNTS = 16
_POLLS_PER_CLEANUP = 50
_KEPT_TIMEOUTS = 3  # for which the heartbeat of a departed process stays in the store, since others may still read it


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
        if not (host and "/" not in host and port.isdecimal() and 0 < int(port) < 2**16):
            raise UsageError(
                f"The coordinator must be given as https://HOST:PORT, HOST:PORT or a torch.distributed store, but got "
                f"{store!r}. `anabranch coordinator` prints its address."
            )
        return cls(host.strip("[]"), int(port))

    def __str__(self) -> str:
        return f"{self.host}:{self.port}" if self.host else type(self.store).__name__

    def connect(self, timeout: float) -> Store:
        """Return a new client of the store. Raise `OSError` or `RuntimeError` if it cannot be reached."""
        if self.host:
            check_port(self.host, self.port, timeout)
            hide_native_warnings()  # torch would print a stack trace for each lost connection.
        if self.store is None or isinstance(self.store, TCPStore):
            return PrefixStore(_PREFIX, TCPStore(self.host, self.port, timeout=timedelta(seconds=timeout)))
        return PrefixStore(_PREFIX, cast(Any, self.store).clone())

    def ask(self, question: Callable[["Coordinator", Store], T], seconds: float) -> T:
        """Return what `question` finds out with a new client. Raise a `CommunicationError` after `seconds`."""
        system = System()
        future = system.start(lambda: question(self, self.connect(seconds / 2)))
        system.wait([future], seconds)
        error = future.exception() if future.done() else TimeoutError()
        if not isinstance(error, OSError | RuntimeError):
            return future.result()
        cause = describe_socket_error(error) if isinstance(error, OSError) else "another program answers there"
        raise CommunicationError(
            f"Cannot reach the coordinator at {self}: {cause}. Check that it runs, and use the address that it prints. "
            "That begins with https:// if it has keys."
        )

    def reserve(self) -> None:
        """Keep sites with another version of the protocol out of the store that this process hosts."""
        reserve_store(PrefixStore(_PREFIX, cast(Store, self.store)))

    def publish_status(self, status: Status) -> None:
        """Put the job's `status` into the store that this process hosts, for `read_status`."""
        PrefixStore(_PREFIX, cast(Store, self.store)).set(_STATUS, json.dumps(status))

    def read_status(self, store: Store) -> Status | None:
        """Return the status in `store`, or None if no `anabranch coordinator` hosts it."""
        return dict(json.loads(store.get(_STATUS))) if store.check([_STATUS]) else None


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


class StoreClient(JobClient):
    """A `JobClient` whose threads poll the key-value store at `coordinator`."""

    coordinator: Coordinator

    def __init__(
        self,
        coordinator: Coordinator,
        process: str = "",
        shared_settings: tuple[str, str] | None = None,
        system: System | None = None,
    ) -> None:
        super().__init__(coordinator, process, shared_settings, system)
        self._wake = self.system.make_event()
        self._has_mail = self.system.make_event()
        self._outbox = deque[bytes | _Count]()
        self._counts = dict[str, _Count]()
        self._departed = dict[str, float]()
        self._echoed_at = self.system.now()
        self._generation = 0
        self._connection = 0
        self._workers.start(self._supervise)

    def post_together(self, event: Event, size: int) -> None:
        """Post `event` once all `size` processes of this site have passed it to this method. Repeat it like `post`.

        They count themselves in the store, and the last one posts. So the log gets one event for the site.
        """
        if size == 1:
            self.post(event)
        elif self.job and (hello := self.job.roster.get(self._site)):
            key = f"count {hello} {identify_site_event(event).decode().strip()}"
            if (count := self._counts.get(key)) is None:
                count = _Count(key, event, size)
                self._counts = dict(list(self._counts.items())[-_MAX_COUNTS:]) | {key: count}
                self._outbox.append(count)
                self._has_mail.set()
            elif count.value == size:
                self.post(event)
            elif count.value is None and count.connection not in (None, self._connection):
                # The addition may or may not have arrived. After another hello, all count again under a new key.
                self.post(Hello(site=self._site, replaces=hello))

    def refresh(self) -> None:
        """Make the background thread poll the key-value store for new events now, instead of after its usual pause."""
        self._wake.set()

    def _queue(self, event: Event) -> None:
        with self._lock:
            self._outbox.append(encode(event.to_json()))
        self._has_mail.set()

    def _interrupt(self) -> None:
        self._wake.set()
        self._has_mail.set()

    def _supervise(self) -> None:
        """Start the threads that call the store, and replace them whenever one of their connections is stuck."""
        loops = [self._read_log, self._read_heartbeats]
        if self.process:
            loops.append(self._write)
        # The others wait for a whole timeout, so a new connection is in time for them.
        usual_patience = max(self.timeout / 2, 3 * IDLE_SECONDS)
        patience = usual_patience
        while not self._workers.closed.is_set():
            self._generation += 1
            for loop in loops:
                self._workers.start(partial(self._keep_connected, loop, self._generation))
            stuck = 0.0
            while stuck < patience and not self._workers.closed.is_set():
                before = self.system.now()
                self._workers.closed.wait(IDLE_SECONDS)
                self.longest_pause = max(self.longest_pause, self.system.now() - before - IDLE_SECONDS)
                silence = self.system.now() - min(self._answered_at, self._echoed_at) - self.slack
                stuck = min(stuck + IDLE_SECONDS, silence)
                if stuck < IDLE_SECONDS:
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
            except (OSError, RuntimeError) as error:
                if isinstance(error, NeedsTls) and self.job is None:
                    raise UsageError(
                        f"The coordinator at {self.coordinator} has keys. Join it at https://{self.coordinator}, with "
                        "a token from `anabranch invite`. For the direct path, start it with --no-keys."
                    ) from None
                self.problem = describe_socket_error(error) if isinstance(error, OSError) else "the connection was lost"
                self._workers.closed.wait(2 * BEAT_SECONDS)

    def _write(self, store: Store, is_current: Callable[[], bool]) -> None:
        """Write this process's heartbeats and queued events to `store` for as long as `is_current()` is true.

        A `TCPStore` does not acknowledge writes, so they never wait for a reply.
        """
        self._connection += 1
        connection = self._connection
        for digest, text in self._list_definitions():
            if text:
                store.set(f"definition {digest}", text)
        self._forget_posts()
        beat_at = -BEAT_SECONDS
        while is_current():
            self._has_mail.clear()
            if (now := self.system.now()) - beat_at >= self.least_beat_seconds - BEAT_SECONDS / 2:
                beat_at = now
                store.set(f"heartbeat {self.process}", json.dumps(replace(self.status, time=now).to_json()))
            if self._rank == 0 and self.job is not None and self._site not in self.job.roster:
                self.post(Hello(site=self._site))
            with self._lock:
                item = self._outbox.popleft() if self._outbox else None
            if item is None:
                self._has_mail.wait(BEAT_SECONDS)
            elif isinstance(item, bytes):
                cast(Any, store).append(_LOG, item.decode())
                self._wake.set()
            else:
                item.connection = connection
                item.value = store.add(item.key, 1)
                if item.value == item.size:
                    cast(Any, store).append(_LOG, encode(self._add_id(item.event).to_json()).decode())
                    self._wake.set()
                    store.delete_key(item.key)

    def _read_log(self, store: Store, is_current: Callable[[], bool]) -> None:
        if self.process and self.job is None:
            self._check_protocol(reserve_store(store))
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
            self._note_answer(began)
            self.problem = ""
            if job is None or answer != log:
                job = Job.from_log(answer[len(log) :], job) if answer.startswith(log) else Job.from_log(answer)
                log = answer
                pause = _FIRST_POLL_SECONDS
                self._set_job(job)
                if self._site not in job.roster:
                    self._has_mail.set()
            crowding = self.least_beat_seconds / BEAT_SECONDS
            is_woken = self._wake.wait(pause * crowding if self.is_busy else IDLE_SECONDS + self.slack)
            pause = _FIRST_POLL_SECONDS if is_woken else min(1.5 * pause, _LAST_POLL_SECONDS)

    def _read_heartbeats(self, store: Store, is_current: Callable[[], bool]) -> None:
        present = list[str]()
        polls = 0
        while not self._workers.closed.wait(self.least_beat_seconds) and is_current():
            if (job := self.job) is None:
                continue
            self._read_definition(store, job.definition)
            listed = self._list_watched([*job.roster])
            present = _find_present(store, listed, set(present))
            values = store.multi_get([f"heartbeat {each}" for each in present]) if present else []
            if not is_current():
                return
            self._update_heartbeats(job, dict(zip(present, values, strict=True)))
            polls += 1
            if polls % _POLLS_PER_CLEANUP == 2:
                self._clean_up(store)

    def _read_definition(self, store: Store, digest: str) -> None:
        if digest and self.get_definition(digest) is None and store.check([f"definition {digest}"]):
            self._job_definition = {digest: store.get(f"definition {digest}").decode(errors="replace")}

    def _update_heartbeats(self, job: Job, values: dict[str, bytes]) -> None:
        statuses = {}
        for process, value in values.items():
            with suppress(ValueError, TypeError, RecursionError):
                statuses[process] = SiteStatus.from_json(dict(json.loads(value)))
        earlier = self.heartbeats
        own_status = earlier.get(self.process, Heartbeat()).status
        has_echo = statuses.get(self.process, own_status) != own_status
        if has_echo or not self.process or (self._rank and self._site not in job.roster):
            self._echoed_at = self.system.now()
        self._observe(job, statuses)
        self._departed |= {process: self.clock for process in earlier if process not in self.heartbeats}

    def _clean_up(self, store: Store) -> None:
        """Delete the heartbeat of one process that left long ago."""
        self._departed = {process: at for process, at in self._departed.items() if process not in self.heartbeats}
        for process, at in list(self._departed.items())[:1]:
            if self.clock - at > _KEPT_TIMEOUTS * self.timeout:
                del self._departed[process]
                if self.job and get_site(process) not in self.job.roster:
                    store.delete_key(f"heartbeat {process}")


def _find_present(store: Store, processes: Sequence[str], known: Collection[str]) -> list[str]:
    """Return those `processes` that have a heartbeat in `store`. Reading a missing key would block."""
    new = [process for process in processes if process not in known]
    if not new or store.check([f"heartbeat {process}" for process in new]):
        return list(processes)
    return [each for each in processes if each in known or (len(new) > 1 and store.check([f"heartbeat {each}"]))]
