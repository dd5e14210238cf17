"""A process's control connection to a relay, and what it learns there of the other sites."""

import asyncio
import json
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, TypeVar

from aiohttp import ClientWebSocketResponse, WSMsgType

from anabranch.errors import CommunicationError, UsageError
from anabranch.sites.log.debug import trace
from anabranch.sites.log.events import PROTOCOL, Event
from anabranch.sites.log.heartbeats import MAX_PROMPT_BEAT_SECONDS, SiteStatus
from anabranch.sites.log.job import get_name, parse_job
from anabranch.sites.system import System
from anabranch.sites.transport.base import BasePeers
from anabranch.sites.transport.client import IDLE_SECONDS, JobClient
from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.dialer import Dial, DialError, UnusableProxy, open_websocket
from anabranch.sites.transport.relay.tokens import Relay

T = TypeVar("T")

_RETRY_SECONDS = 0.2
_CLOSE_SECONDS = 1.0
_RECONNECT_SECONDS = 1.0
_RECONNECT_ROUND_TRIPS = 5  # for TCP, a proxy, TLS, the WebSocket and a heartbeat
_MAX_DIAL_SECONDS = 20.0  # TCP repeats itself ever more rarely, so a longer try would notice a repaired link late.
_MAX_QUEUED = 64
_POLICY_VIOLATION = 1008


class RelayClient(JobClient):
    """A `JobClient` to which the `coordinator` pushes the job, over a WebSocket. One thread runs all its connections.

    Attributes:
        absent: The IDs of the sites whose control connections are closed.
        endings: Why sites are certain not to return, by ID.
        suspect: The ID of the site whose lanes have last failed, or "".
    """

    coordinator: Relay

    def __init__(
        self,
        coordinator: Relay,
        process: str,
        shared_settings: tuple[str, str] | None = None,
        system: System | None = None,
    ) -> None:
        super().__init__(coordinator, process, shared_settings, system)
        self.absent = list[str]()
        self.endings = dict[str, str]()
        self.suspect = ""
        self._outbox = deque[dict[str, Any]](maxlen=_MAX_QUEUED)
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._loop = self._runner.get_loop()
        self._calls = deque[Callable[[], object]]()
        self._is_woken = False
        self._has_mail = asyncio.Event()
        self._is_closing = asyncio.Event()
        self._conversation: asyncio.Task[Any] | None = None  # the one whose connection is in use
        self._tasks = set[asyncio.Task[Any]]()
        self._last_dial_seconds = 0.0
        self._awaits_answer = False
        self._workers.start(self._run)

    @asynccontextmanager
    async def connect(self, dial: Dial[T], path: str, query: Mapping[str, str]) -> AsyncIterator[T]:
        """Yield what `dial` opens to `path` at the relay, or raise a `DialError`. Only the client's thread may call it.

        A slow name server or proxy delays every try, and does not show in the round trip. So each try may take twice
        as long as the previous one took.
        """
        least_seconds = self.timeout / 2 + 0.5 + _RECONNECT_ROUND_TRIPS * min(self.round_trip, 1)
        limit = min(max(least_seconds, 2 * self._last_dial_seconds), _MAX_DIAL_SECONDS)
        began = self.system.now()
        try:
            async with dial(self.coordinator, path, query, limit) as connection:
                self._last_dial_seconds = self.system.now() - began
                yield connection
        except DialError:
            self._last_dial_seconds = self.system.now() - began
            raise

    def post_together(self, event: Event, size: int) -> None:
        """Post `event` once all `size` processes of this site have passed it to this method. The relay counts them."""
        if self._is_due(event):
            self._queue(self._add_id(event), size)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Have the client's thread call `function`, unless the client has been closed."""
        self._calls.append(function)
        if not self._is_woken:  # Waking it costs a system call, and the other threads their turn.
            self._is_woken = True
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._make_calls)

    def _make_calls(self) -> None:
        self._is_woken = False
        while self._calls:
            self._calls.popleft()()

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` until it ends or the client is closed. Only the client's thread may call this."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _queue(self, event: Event, size: int = 1) -> None:
        self._outbox.append({"type": "event", "event": event.to_json(), "size": size})
        self.call_soon(self._has_mail.set)

    def _interrupt(self) -> None:
        self.call_soon(self._is_closing.set)
        self.call_soon(self._has_mail.set)

    def _run(self) -> None:
        try:
            with self._runner:  # Its end cancels the remaining tasks, which abort their connections.
                self._runner.run(self._supervise())
        finally:
            self.wake()

    async def _supervise(self) -> None:
        """Keep a control connection open, and replace it if it ends or is stuck.

        A stuck one stays open until the next works, because its end would make the others give this site up sooner.
        """
        closing = self.spawn(self._is_closing.wait())
        patience = max(self.timeout / 2, 3 * IDLE_SECONDS)
        newest = None
        stuck = 0.0
        while not closing.done():
            is_dialing = newest is not None and not newest.done() and newest is not self._conversation
            if not is_dialing and (self._conversation is None or stuck > patience):
                newest = self.spawn(self._converse(_RETRY_SECONDS if self.problem else 0.0))
                stuck = 0.0
            before = self.system.now()
            waited = {task for task in (closing, newest, self._conversation) if task and not task.done()}
            done, _ = await asyncio.wait(waited, timeout=IDLE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                if not task.cancelled():
                    task.result()
            elapsed = self.system.now() - before
            self.longest_pause = max(self.longest_pause, elapsed - IDLE_SECONDS)
            stuck = min(stuck + min(elapsed, IDLE_SECONDS), self.unreachable_seconds)
        if self._conversation and not self.is_unreachable:
            await asyncio.wait([self._conversation], timeout=_CLOSE_SECONDS)

    async def _converse(self, pause: float) -> None:
        """Connect after a `pause`, and exchange messages until the connection ends."""
        await asyncio.sleep(pause)
        try:
            async with self.connect(open_websocket, messages.CONTROL_PATH, {"process": self.process}) as connection:
                if self._conversation:
                    self._conversation.cancel()
                self._conversation = asyncio.current_task()
                self._forget_posts()
                writing = self.spawn(self._write(connection))
                try:
                    await self._read(connection)
                finally:
                    writing.cancel()
        except DialError as error:
            self._note_failure(error)
        finally:
            if self._conversation is asyncio.current_task():
                self._conversation = None

    def _note_failure(self, error: DialError) -> None:
        """Record why the coordinator cannot be reached, or raise an error if another try cannot help."""
        trace(self.process, "cannot connect to the coordinator: %s", error)
        # Once the job runs, another certificate may be a network's login page, or a restart with the wrong keys.
        is_final = error.cause == "token" or isinstance(error, UnusableProxy)
        if is_final or (error.cause == "certificate" and self.job is None):
            kind = UsageError if self.job is None else CommunicationError
            raise kind(
                f"The site {get_name(self.process)} cannot use {self.coordinator}: {error}. {error.remedy}"
            ) from None
        self.problem = str(error)

    async def _write(self, connection: ClientWebSocketResponse) -> None:
        async def send(message: dict[str, Any]) -> None:
            await connection.send_str(json.dumps(message, separators=(",", ":")))

        beat_at = -math.inf
        with suppress(ConnectionError):
            for digest, text in self._list_definitions():
                await send({"type": "settings", "protocol": PROTOCOL, "digest": digest, "text": text})
            while not self._is_closing.is_set():
                self._has_mail.clear()
                if (now := self.system.now()) - beat_at >= 0.9 * self._choose_pause():
                    beat_at = now
                    self._awaits_answer = True
                    await send({"type": "beat", "status": replace(self.status, time=now).to_json()})
                while self._outbox:
                    await send(self._outbox.popleft())
                with suppress(TimeoutError):
                    async with asyncio.timeout(beat_at + self._choose_pause() - self.system.now()):
                        await self._has_mail.wait()
            await send({"type": "bye"})

    def _choose_pause(self) -> float:
        """Return the time from one heartbeat to the next.

        It waits for the answer, so that no queue grows. But a full link toward this process must not silence it.
        """
        return 2 * max(self.beat_seconds, MAX_PROMPT_BEAT_SECONDS) if self._awaits_answer else self.beat_seconds

    async def _read(self, connection: ClientWebSocketResponse) -> None:
        has_answer = False
        while (message := await connection.receive()).type == WSMsgType.TEXT:
            answer = json.loads(message.data)
            if "echo" in answer:
                self._note_answer(answer["echo"])
                self.problem = ""
                self.slowdown = answer.get("slowdown", 1)
                self._awaits_answer = False
                self._has_mail.set()
                has_answer = True
            if "settings" in answer:
                self._job_definition = dict([answer["settings"]])
            if "job" in answer:
                self._check_protocol(answer.get("protocol", 2))
                pause = self._choose_pause()
                self._set_job(parse_job(answer["job"]))
                if self._choose_pause() < pause:
                    self._has_mail.set()
            if "beats" in answer and self.job:
                self.absent = answer["absent"]
                self.endings = answer["endings"]
                self.suspect = answer["suspect"]
                statuses = {process: SiteStatus.from_json(status) for process, status in answer["beats"].items()}
                self._observe(self.job, statuses)
        if message.type == WSMsgType.CLOSE and message.data == _POLICY_VIOLATION:
            raise CommunicationError(
                f"The coordinator at {self.coordinator} has rejected {message.extra} from this site. Use the same "
                "release of Anabranch on both."
            )
        if not has_answer:
            self.problem = "the connection was lost"


class RelayPeers(BasePeers):
    """The other sites of a job, as the relay of `client` sees them."""

    remedy = "Check this site's link to the coordinator with `anabranch doctor --join`"
    client: RelayClient

    def explain_failure(self, site: str) -> str:
        """Return the reason why the site with the ID `site` counts as failed, or an empty string if it is alive."""
        client = self.client
        if ending := client.endings.get(site):
            return ending
        # A closed connection does not prove an exit, so the site has time to open another.
        patience = _RECONNECT_SECONDS + _RECONNECT_ROUND_TRIPS * (client.job.round_trip if client.job else 0)
        if site in client.absent and any(each.silence > patience for each in client.list_heartbeats(site)):
            return "its process exited or lost its connection"
        return super().explain_failure(site)

    def choose_suspect(self, members: Sequence[str]) -> str:
        """Return the one of the `members` whose lanes have last failed, or the newest if the relay knows of none."""
        return self.client.suspect if self.client.suspect in members else super().choose_suspect(members)

    def describe_link(self, one: str, other: str) -> str:
        """Return a phrase that says that the two sites cannot exchange data, and why, if one has reported that."""
        for site in (one, other):
            if problem := self.client.get_heartbeat(site).status.lane_problem:
                return f"{get_name(site)} cannot open more connections to the coordinator: {problem}"
        return f"no data passed between {get_name(one)} and {get_name(other)} through the coordinator"
