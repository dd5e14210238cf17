"""A process's connection to the store of a job: the log of events, and the heartbeats of all processes.

A call of torch's store can block for as long as a link is down. So only background threads call it, each with a client
of its own, and they are replaced when they are stuck. All other code reads what those threads have last seen.
"""

import json
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import Any, cast

from torch.distributed import PrefixStore, Store, TCPStore

from anabranch.comm.membership.job import Event, Job, encode, get_site
from anabranch.errors import UsageError

HEARTBEAT_SECONDS = "ANABRANCH_HEARTBEAT_SECONDS"
"""Name of the environment variable that sets after how many seconds a silent site counts as failed."""

_DEFAULT_HEARTBEAT_SECONDS = 10.0
_PREFIX = "anabranch sites 1"  # The number is the version of the protocol.
_LOG = "log"
_NO_VALUE = b"?"
_BEAT_SECONDS = 0.1
_IDLE_SECONDS = 0.5
_FIRST_POLL_SECONDS = 0.001
_LAST_POLL_SECONDS = 0.02
_PROBE_SECONDS = 0.5  # between two tries of a port
_REFUSED_SECONDS = 1.0  # of silence, after which a port counts that has always refused, as behind a firewall
_REPOST_SECONDS = 2.0  # An event can be lost with a connection.
_INCIDENTAL = ("id", "round_trip", "seconds")  # Events that differ only in these are the same.
_MAX_LINES = 8  # A longer log is replaced by its result.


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
        has_exited: Whether the process has exited, as shown by the closing of the TCP port that it listens on.
        is_watched: Whether a thread watches that port.
    """

    status: dict[str, Any] = field(default_factory=dict)
    beats: int = 0
    silence: float = 0.0
    has_exited: bool = False
    is_watched: bool = False


class StoreClient:
    """A client that keeps a local copy of a training job's members and progress, and exchanges heartbeats.

    Background threads update the copy from the key-value store at `coordinator`. `process` is the ID under which the
    client sends heartbeats. If it is empty, the client only observes the job. `shared_settings` has the hash and the
    JSON text of the settings that must be equal on all sites.

    Attributes:
        job: The job as last read, or None before the first answer. Treat it as immutable.
        heartbeats: The heartbeats by process.
        status: What this process's heartbeat tells the others.
        round_trip: Shortest time in which the store has answered, in seconds.
        is_busy: Whether a thread waits for the job to change, so that the log is read often.
        timeout: Seconds after which a silent process counts as failed.
    """

    def __init__(
        self, coordinator: Coordinator, process: str = "", shared_settings: tuple[str, str] | None = None
    ) -> None:
        self.coordinator = coordinator
        self.timeout = read_heartbeat_seconds()
        self.job: Job | None = None
        self.heartbeats: dict[str, Heartbeat] = {}
        self.status: dict[str, Any] = {}
        self.round_trip = float("inf")
        self.is_busy = False
        self._process = process
        self._own_settings = shared_settings
        self._job_settings = dict[str, str]()
        self._changed = threading.Condition()
        self._wake = threading.Event()
        self._outbox = SimpleQueue[bytes]()
        self._posted = dict[bytes, float]()
        self._listener: socket.socket | None = None
        self._answered_at = time.monotonic()
        self._generation = 0
        self._closed = threading.Event()
        self._threads: list[threading.Thread] = []
        self._start(self._supervise)

    def listen(self, address: str) -> None:
        """Open a TCP port at `address` that carries no data, so that other sites can detect this process's exit.

        They keep a connection to the port, which the operating system closes when the process ends.
        """
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._listener = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
        self.status = self.status | {"address": self._listener.getsockname()[:2]}

    def close(self) -> None:
        """Stop sending heartbeats and reading the store. The other sites then continue without this one."""
        self._closed.set()
        self._wake.set()
        if self._listener:
            self._listener.close()
        deadline = time.monotonic() + 2  # A thread that leaves torch while the interpreter exits would abort it.
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    @property
    def unreachable_seconds(self) -> float:
        """The seconds since the store last answered."""
        return time.monotonic() - self._answered_at

    def post(self, event: Event) -> None:
        """Queue `event` to be appended to the job's shared event log, unless it was queued in the last two seconds.

        An event is lost if the connection breaks, so callers repeat the call until the job's state shows its effect.
        """
        now = time.monotonic()
        key = encode({name: x for name, x in event.items() if name not in _INCIDENTAL})
        with self._changed:
            self._posted = {line: at for line, at in self._posted.items() if now - at < _REPOST_SECONDS}
            if key not in self._posted:
                self._posted[key] = now
                self._outbox.put(encode(event))

    def wait(self, known: Job | None, seconds: float = 0.05) -> Job | None:
        """Wait until the job's state is no longer `known`, the state that the caller last saw, and return the latest.

        The wait also ends after `seconds`, or when `wake_waiters` is called.
        """
        with self._changed:
            if self.job is known:
                self._changed.wait(seconds)
            return self.job

    def wake_waiters(self) -> None:
        """Wake all threads that are blocked in `StoreClient.wait`."""
        with self._changed:
            self._changed.notify_all()

    def refresh(self) -> None:
        """Make the background thread poll the key-value store for new events now, instead of after its usual pause."""
        self._wake.set()

    def get_shared_settings(self, digest: str) -> str | None:
        """Return the JSON text of the shared settings with the hash `digest`, or None if it has not been read yet."""
        return self._job_settings.get(digest)

    def explain_failure(self, process: str) -> str:
        """Return the reason why `process` counts as failed, or an empty string if it is alive."""
        heartbeat = self.heartbeats.get(process, Heartbeat())
        return (
            "its process exited"
            if heartbeat.has_exited
            else "it fell silent"
            if heartbeat.silence > self.timeout
            else ""
        )

    def _start(self, target: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=target, args=arguments, daemon=True, name="anabranch store")
        self._threads = [*(each for each in self._threads if each.is_alive()), thread]
        thread.start()

    def _supervise(self) -> None:
        while not self._closed.is_set():
            self._generation += 1
            loops = [self._read_log, self._read_heartbeats]
            if self._process:
                loops.append(self._write)
            for loop in loops:
                self._start(self._keep_connected, loop, self._generation)
            began = time.monotonic()
            while not self._closed.wait(_IDLE_SECONDS):
                if min(self.unreachable_seconds, time.monotonic() - began) > self.timeout:
                    break

    def _keep_connected(self, loop: Callable[[Store, Callable[[], bool]], None], generation: int) -> None:
        def is_current() -> bool:
            return generation == self._generation and not self._closed.is_set()

        while is_current():
            try:
                loop(self.coordinator.connect(min(self.timeout, 5.0)), is_current)
            except (OSError, RuntimeError):
                self._closed.wait(2 * _BEAT_SECONDS)

    def _write(self, store: Store, is_current: Callable[[], bool]) -> None:
        """Write this process's heartbeats and queued events to `store` for as long as `is_current()` is true.

        A `TCPStore` does not acknowledge writes, so they never wait for a reply.
        """
        if self._own_settings:
            store.set(f"terms {self._own_settings[0]}", self._own_settings[1])
        beat_at = 0.0
        status = None
        while is_current():
            if (now := time.monotonic()) - beat_at >= _BEAT_SECONDS or status is not self.status:
                beat_at = now
                status = self.status
                store.set(f"pulse {self._process}", json.dumps(status | {"time": now}))
            if self.job is not None and self._process not in self.job.roster:
                self.post({"kind": "hello", "process": self._process})
            with suppress(Empty):
                cast(Any, store).append(_LOG, self._outbox.get(timeout=_BEAT_SECONDS / 2).decode())
                self._wake.set()

    def _read_log(self, store: Store, is_current: Callable[[], bool]) -> None:
        log = None
        job = Job()
        pause = _FIRST_POLL_SECONDS
        while True:
            self._wake.clear()
            # `compare_set` returns the value in one round trip, where `get` takes two and blocks if there is none.
            is_long = log is not None and log.count(b"\n") > _MAX_LINES
            began = time.monotonic()
            expected = log if log and is_long else _NO_VALUE
            answer = store.compare_set(_LOG, cast(str, expected), cast(str, job.to_log() if is_long else _NO_VALUE))
            if not is_current():
                return
            self._answered_at = time.monotonic()
            self.round_trip = min(self.round_trip, self._answered_at - began)
            if answer != log:
                log = answer
                job = Job.from_log(answer)
                pause = _FIRST_POLL_SECONDS
                with self._changed:
                    self.job = job
                    self._changed.notify_all()
            is_woken = self._wake.wait(pause if self.is_busy else _IDLE_SECONDS)
            pause = _FIRST_POLL_SECONDS if is_woken else min(1.5 * pause, _LAST_POLL_SECONDS)

    def _read_heartbeats(self, store: Store, is_current: Callable[[], bool]) -> None:
        present = set[str]()
        read_at = time.monotonic()
        while is_current() and not self._closed.wait(_BEAT_SECONDS):
            if (job := self.job) is None:
                continue
            if (
                job.settings_hash
                and job.settings_hash not in self._job_settings
                and store.check([f"terms {job.settings_hash}"])
            ):
                self._job_settings = {
                    job.settings_hash: store.get(f"terms {job.settings_hash}").decode(errors="replace")
                }
            watched = {*job.roster, *(process for member in job.members for process in job.list_processes(member))}
            present = {each for each in watched if each in present or store.check([f"pulse {each}"])}
            names = sorted(present)
            values = (
                dict(zip(names, store.multi_get([f"pulse {each}" for each in names]), strict=True)) if names else {}
            )
            # A pause of this process or of the store says nothing about the others.
            elapsed = min(time.monotonic() - read_at, 0.5 + 3 * self.round_trip)
            read_at = time.monotonic()
            self.heartbeats = {each: self._update_heartbeat(each, values.get(each), elapsed) for each in watched}
            self._watch_ports()
            for process in job.roster if self._process else ():
                if self.explain_failure(process) and get_site(process) not in job.members:
                    self.post({"kind": "forget", "process": process})

    def _update_heartbeat(self, process: str, value: bytes | None, elapsed: float) -> Heartbeat:
        heartbeat = self.heartbeats.get(process, Heartbeat())
        status = heartbeat.status
        with suppress(ValueError, TypeError, RecursionError):
            status = status if value is None else dict(json.loads(value))
        if status == heartbeat.status:
            heartbeat.silence += elapsed
        else:
            heartbeat.status = status
            heartbeat.beats = heartbeat.beats + 1
            heartbeat.silence = 0.0
        return heartbeat

    def _watch_ports(self) -> None:
        site_rank = self._process.rpartition("#")[2]
        for process, heartbeat in self.heartbeats.items():
            if (
                process != self._process
                and process.endswith(f"#{site_rank}")
                and heartbeat.status
                and not heartbeat.is_watched
            ):
                heartbeat.is_watched = True
                threading.Thread(target=self._watch_port, args=(process, heartbeat), daemon=True).start()

    def _watch_port(self, process: str, heartbeat: Heartbeat) -> None:
        """Hold a TCP connection to another `process`, and set `heartbeat.has_exited` as soon as its port closes.

        A process that is frozen or unreachable does not close its port, so only its missing heartbeats reveal the
        failure.
        """
        has_answered = False
        while not self._closed.is_set() and self.heartbeats.get(process) is heartbeat:
            try:
                host, port = heartbeat.status["address"]
                with socket.create_connection((str(host), int(port)), 1.0) as connection:
                    has_answered = True
                    connection.settimeout(_BEAT_SECONDS)
                    while not self._closed.is_set() and process in self.heartbeats:
                        with suppress(TimeoutError):
                            if not connection.recv(1):
                                break
            except ConnectionResetError:
                continue
            except ConnectionRefusedError:
                heartbeat.has_exited = has_answered or heartbeat.silence > _REFUSED_SECONDS
                self.wake_waiters()
                if has_answered:
                    return
            except (OSError, KeyError, TypeError, ValueError, OverflowError):
                pass
            self._closed.wait(_PROBE_SECONDS)


Board = StoreClient  # deprecated
Pulse = Heartbeat  # deprecated
