"""The relay's HTTP server: which token may use which route, and how many connections it may have."""

import asyncio
import base64
import errno
import logging
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

from aiohttp import WSMsgType, web

from anabranch.sites.log.job import Job, get_site
from anabranch.sites.monitoring.monitor import REVOKED, JobMonitor, Status
from anabranch.sites.transport.relay import messages, pages
from anabranch.sites.transport.relay.files import Reports, SharedFiles, serve_files
from anabranch.sites.transport.relay.finals import FindFinal, keeping_finals, serve_finals
from anabranch.sites.transport.relay.frames import FrameConnection
from anabranch.sites.transport.relay.hub import Hub, Session
from anabranch.sites.transport.relay.keys import Invitation, KeyFolder
from anabranch.sites.transport.relay.messages import Malformed
from anabranch.sites.transport.relay.port import Port, abort
from anabranch.sites.transport.relay.switch import End, Switch, list_sites
from anabranch.sites.transport.relay.tickets import Ticket, add_lasting_certificate
from anabranch.sites.transport.tunnel.messages import State

MAX_PER_TOKEN = 1024
"""The number of connections of one site in a job of single processes."""

MAX_CONNECTIONS = 4096
"""The number of connections of all sites in such a job."""

CONNECTIONS_PER_PROCESS = 8
"""The number by which each further process in the job raises the first limit. It raises the second twice as much."""

_TICK_SECONDS = 0.2
_LOAD_SECONDS = 3.0
_GREETING_SECONDS = 30.0
_HIGH_LOAD = 0.85  # of the one core that the relay can use
_LOW_LOAD = 0.4
_MAX_SLOWDOWN = 4
_MAX_HEADERS = 48
_HTTP_STATUS = {
    "unknown": 401,
    "revoked": 401,
    "read-only": 403,
    "name": 403,
    "malformed": 400,
    "full": 503,
    "keys": 500,
    "no-offer": 404,
    "stale": 409,
}
_PRIVATE = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
}


class _Refusal(Exception):
    """The refusal of a request. Its argument is a key of `messages.REFUSALS`."""


@dataclass(eq=False)
class _Guest:
    """A connection that has shown the token `invitation`, on behalf of `process` if that is not empty."""

    invitation: Invitation
    process: str
    request: web.BaseRequest

    def abort(self) -> None:
        """Close the connection without waiting for its client."""
        abort(self.request.transport)


class RelayServer:
    """A coordinator that serves the socket `listener` with the `keys`, in a thread of its own.

    It offers its sites whatever `read_shared` returns. No message can change that. It also serves a `local_listener`,
    without TLS, which only its own user may be able to reach.

    It keeps the results of trainings where `find_final` says, or else in a temporary folder. A tunnel connects to
    its `tunnel_listener`. A token of the `lasting` keys gets a ticket and the status, and nothing else.

    Attributes:
        status: The job's latest status, as `JobMonitor` describes it, with the relay's own figures under "relay".
        read_tunnel: Function that returns the state of its tunnel.
        reports: What it passes between the launchers of the sites.
    """

    def __init__(
        self,
        listener: socket.socket,
        keys: KeyFolder,
        read_shared: Callable[[], SharedFiles | None] = lambda: None,
        local_listener: socket.socket | None = None,
        find_final: FindFinal | None = None,
        tunnel_listener: socket.socket | None = None,
        lasting: KeyFolder | None = None,
    ) -> None:
        self.read_tunnel: Callable[[], State] = State
        self._sources = dict[str, str]()  # of each site's latest control connection
        self._tunnel_listener = tunnel_listener
        self._undo = ExitStack()
        self._find_final = find_final or self._undo.enter_context(keeping_finals())
        self._local_listener = local_listener
        self._read_shared = read_shared
        self._listener = listener
        self._keys = keys
        self._context = keys.make_context()
        self._lasting = lasting
        self._start = secrets.token_hex(8)
        if lasting:
            add_lasting_certificate(self._context, lasting)
        self._monitor = JobMonitor()
        self._hub = Hub(self._follow)
        self._switch = Switch(self._blame)
        self._guests = set[_Guest]()
        self._counts = Counter[Invitation]()
        self._load = 0.0
        self._measured_at = (time.monotonic(), 0.0)
        self._refusals = Counter[str]()
        self.reports = Reports()
        self._is_closing = False
        self._ended = Future[None]()
        self.status = self._make_status()
        threading.Thread(target=self._run, daemon=True, name="anabranch relay").start()

    def check(self) -> None:
        """Raise the error that has ended the server, if any."""
        if self._ended.done():
            self._ended.result()

    def close(self) -> None:
        """Close the port and all connections."""
        self._is_closing = True
        with suppress(TimeoutError):
            self._ended.result(5)

    def _run(self) -> None:
        try:
            with self._listener, self._undo:
                asyncio.run(self._serve())
            self._ended.set_result(None)
        except Exception as error:
            self._ended.set_exception(error)

    async def _serve(self) -> None:
        # aiohttp would log each invalid request with a traceback and its content, which may hold a token.
        quiet = logging.Logger("anabranch relay", logging.CRITICAL + 1)
        asyncio.get_running_loop().set_exception_handler(_report_unless_disconnected)
        limits: dict[str, Any] = {"max_headers": _MAX_HEADERS, "auto_decompress": False, "lingering_time": 0}
        server = web.Server(self._handle, handler_cancellation=True, access_log=None, logger=quiet, **limits)
        self._port = Port(self._context, server, self._refusals)
        accepting = [asyncio.create_task(self._port.serve(self._listener))]
        if self._tunnel_listener:
            accepting.append(asyncio.create_task(self._port.serve(self._tunnel_listener, is_tunnel=True)))
        local = None
        if self._local_listener:
            local = await asyncio.get_running_loop().create_unix_server(server, sock=self._local_listener)
        try:
            while not self._is_closing:
                for failed in (await asyncio.wait(accepting, timeout=_TICK_SECONDS))[0]:
                    failed.result()
                self._expel_revoked()
                self._measure_load()
                self.status = self._make_status()  # before the hub forgets the last heartbeats of sites that have left
                self._hub.excuse(len(self.reports.excused))
                self._hub.tick()
        finally:
            for task in accepting:
                task.cancel()
            if local:
                local.close()
            for guest in self._guests:
                guest.abort()
            await asyncio.sleep(0.01)  # The transports close in the next turns of the loop.

    def _make_status(self) -> Status:
        figures = {"connections": len(self._guests), "relayed_bytes": self._switch.relayed_bytes}
        relay: dict[str, Any] = figures | {
            "refusals": dict(self._refusals),
            "load": self._load,
            "slowdown": self._hub.slowdown,
        }
        tunnel = self.read_tunnel()
        if paths := {name: tunnel.paths[x] for name, x in self._sources.items() if x in tunnel.paths}:
            relay |= {"paths": paths, "url": tunnel.relay}
        if failures := self.reports.failures.copy():
            relay["failures"] = failures
        hub = self._hub
        return self._monitor.observe(hub.job, hub.heartbeats, hub.list_departed(), hub.find_definition()) | {
            "relay": relay
        }

    def _measure_load(self) -> None:
        """Ask for rarer heartbeats while this thread is busy nearly all the time."""
        began, used = self._measured_at
        if (seconds := time.monotonic() - began) < _LOAD_SECONDS:
            return
        self._measured_at = (time.monotonic(), time.thread_time())
        self._load = round((time.thread_time() - used) / seconds, 3)
        if self._load > _HIGH_LOAD:
            self._hub.slowdown = min(2 * self._hub.slowdown, _MAX_SLOWDOWN)
        elif self._load < _LOW_LOAD:
            self._hub.slowdown = max(1, self._hub.slowdown // 2)

    def _follow(self, job: Job) -> None:
        self._monitor.follow(job)
        self._switch.follow(job)

    def _blame(self, site: str) -> None:
        self._hub.suspect = site

    def _expel_revoked(self) -> None:
        revoked = set(filter(self._keys.is_withdrawn, +self._counts))
        for guest in [guest for guest in self._guests if guest.invitation in revoked] if revoked else ():
            guest.abort()
            if guest.process:
                self._hub.expel(get_site(guest.process), REVOKED)

    # Requests.

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        routes: dict[str, Callable[[_Guest], Awaitable[web.StreamResponse]]] = {
            messages.CONTROL_PATH: self._serve_control,
            messages.LANE_PATH: self._serve_lane,
            messages.ECHO_PATH: self._serve_echo,
            messages.FILES_PATH: self._serve_files,
            messages.FINALS_PATH: self._serve_finals,
        }
        try:
            route = routes.get(request.path)
            if request.path == messages.HEALTH_PATH:
                response = web.Response(text="ok\n", headers={"Server": "-"})
            elif request.path == messages.TICKET_PATH:
                response = await self._serve_ticket(request)
            elif route is None:
                # A browser repeats a password by itself, even for a script from another site. So it can only read.
                self._authenticate(request, [self._keys, *self._list_lasting()], allows_password=True)
                response = self._serve_status(request)
            else:
                guest = self._admit(request, self._authenticate(request, [self._keys], allows_password=False))
                try:
                    return await route(guest)
                finally:
                    self._guests.discard(guest)
                    self._counts[guest.invitation] -= 1
        except _Refusal as refusal:
            response = self._refuse(*refusal.args)
        self._port.note_answer(request.protocol)
        response.headers.update(_PRIVATE)
        response.force_close()
        return response

    def _list_lasting(self) -> list[KeyFolder]:
        return [self._lasting] if self._lasting and self._lasting.certificate.exists() else []

    def _authenticate(self, request: web.BaseRequest, folders: list[KeyFolder], *, allows_password: bool) -> Invitation:
        scheme, _, text = request.headers.get("Authorization", "").partition(" ")
        if scheme.lower() == "basic" and allows_password:
            try:
                user, _, password = base64.b64decode(text).decode().partition(":")
            except ValueError:
                raise _Refusal("unknown") from None
            text = password or user
        elif scheme.lower() != "bearer":
            raise _Refusal("unknown")
        secret = text.strip().rpartition(".")[2]  # Sites send only the secret, and other programs the whole token.
        try:
            for keys in folders:
                if invitation := keys.find(secret):
                    return invitation
            raise _Refusal("revoked" if any(keys.was_revoked(secret) for keys in folders) else "unknown")
        except OSError as error:  # A valid token must not be called wrong, which would end its site.
            raise _Refusal("full" if error.errno in (errno.EMFILE, errno.ENFILE) else "keys") from None

    def _admit(self, request: web.BaseRequest, invitation: Invitation) -> _Guest:
        """Return the guest for a `request` that opens a WebSocket or a lane, or refuse it."""
        if invitation.is_read_only:
            raise _Refusal("read-only")
        is_of_process = request.path in (messages.CONTROL_PATH, messages.LANE_PATH)
        process = request.query.get("process", "") if is_of_process else ""
        try:
            if is_of_process and messages.parse_process(process) != invitation.name:
                raise _Refusal("name")
        except Malformed:
            raise _Refusal("malformed") from None
        if request.path != messages.LANE_PATH and not web.WebSocketResponse().can_prepare(request):
            raise _Refusal("malformed")
        further = sum(size - 1 for size in self._hub.list_sizes())
        self._port.expected = 2 * further
        extra = CONNECTIONS_PER_PROCESS * further
        if self._counts[invitation] >= MAX_PER_TOKEN + extra or len(self._guests) >= MAX_CONNECTIONS + 2 * extra:
            raise _Refusal("full")
        guest = _Guest(invitation, process, request)
        self._guests.add(guest)
        self._counts[invitation] += 1
        return guest

    def _refuse(self, reason: str) -> web.Response:
        self._refusals[reason] += 1
        headers = {messages.REFUSAL: reason}
        text = f"Refused: {messages.REFUSALS[reason]}.\n"
        if _HTTP_STATUS[reason] == 401:
            headers["WWW-Authenticate"] = 'Basic realm="Anabranch: enter a token as the password"'
        return web.Response(status=_HTTP_STATUS[reason], text=text, headers=headers)

    async def _serve_ticket(self, request: web.BaseRequest) -> web.Response:
        invitation = self._authenticate(request, self._list_lasting(), allows_password=False)
        if (shared := await asyncio.to_thread(self._read_shared)) is None:
            raise _Refusal("stale")  # Any refusal of the token itself would end the site's wait.
        version = f"{self._start} {await asyncio.to_thread(lambda: shared.offer.digest)}"
        token = self._keys.admit(invitation)
        # `revoke` ends the lasting token first, so it either finds the job's token, or is noticed here.
        self._authenticate(request, self._list_lasting(), allows_password=False)
        return web.json_response(Ticket(token, version, self.reports.is_finished).to_json())

    def _serve_status(self, request: web.BaseRequest) -> web.Response:
        if request.method not in ("GET", "HEAD"):
            return web.Response(status=405, text="Use GET.\n", headers={"Allow": "GET, HEAD"})
        if request.path == "/":
            return web.Response(text=pages.render_page(self.status), content_type="text/html")
        if request.path == messages.STATUS_PATH:
            return web.json_response(self.status)
        if request.path == "/metrics":
            return web.Response(
                body=pages.render_metrics(self.status).encode(), headers={"Content-Type": pages.METRICS}
            )
        return web.Response(status=404, text=f"Not found. Use /, {messages.STATUS_PATH} or /metrics.\n")

    # WebSockets and lanes.

    async def _upgrade(self, guest: _Guest, max_bytes: int) -> web.WebSocketResponse:
        source = self._port.welcome(guest.request.protocol)
        if is_control := guest.request.path == messages.CONTROL_PATH:
            self._sources[guest.invitation.name] = source
        connection = web.WebSocketResponse(compress=is_control, max_msg_size=max_bytes + 1, timeout=1)
        await connection.prepare(guest.request)
        return connection

    async def _read(self, connection: web.WebSocketResponse, kind: WSMsgType) -> AsyncIterator[Any]:
        """Yield the content of each message, which must be of that `kind`."""
        async for message in connection:
            if message.type != kind:  # A message that is too large arrives as an error.
                raise Malformed("a message of another kind")
            yield message.data
            await asyncio.sleep(0)  # A full buffer must not keep the other connections waiting.

    async def _serve_control(self, guest: _Guest) -> web.StreamResponse:
        connection = await self._upgrade(guest, messages.MAX_TEXT_BYTES)
        has_news = asyncio.Event()
        session = Session(guest.process, has_news.set, guest.abort)

        async def write() -> None:
            with suppress(ConnectionError):
                while await has_news.wait():
                    has_news.clear()
                    if answer := self._hub.make_answer(session):
                        await connection.send_str(answer)

        self._hub.connect(session)
        writing = asyncio.create_task(write())
        try:
            async for text in self._read(connection, WSMsgType.TEXT):
                if not self._hub.receive(session, text):
                    break
        except Malformed as error:
            await self._reject(connection, error)
        finally:
            writing.cancel()
            self._hub.disconnect(session)
            guest.abort()
        return connection

    async def _serve_lane(self, guest: _Guest) -> web.StreamResponse:
        name = guest.request.query.get("name", "")
        number = guest.request.query.get("lane", "")
        site = get_site(guest.process)
        if number not in map(str, range(messages.MAX_LANES)):
            raise _Refusal("malformed")
        if site not in list_sites(self._hub.job, name):
            raise _Refusal("stale")
        if guest.request.transport is None:
            raise ConnectionResetError
        self._port.welcome(guest.request.protocol)
        connection = FrameConnection(guest.request.transport)
        response = web.StreamResponse()
        end = End(connection.send, guest.abort)
        lane = None
        ranks = guest.request.query.get("ranks", "")
        try:
            await response.prepare(guest.request)
            async with asyncio.timeout(_GREETING_SECONDS):  # Until then, the site would read a frame as HTTP.
                await connection.receive()
            lane = await self._switch.attach(self._hub.job, name, int(number), guest.process, end, ranks)
            while lane:
                if (frame := await connection.receive()) != messages.SIGNAL_FRAME:
                    await self._switch.forward(lane, site, frame)
        except Malformed:
            self._refusals["message"] += 1
        except (ConnectionError, TimeoutError):
            pass
        finally:
            if lane:
                self._switch.detach(lane, site, end)
            guest.abort()
        return response

    async def _serve_echo(self, guest: _Guest) -> web.StreamResponse:
        """Return each frame to its sender, which measures its link in this way."""
        connection = await self._upgrade(guest, messages.MAX_FRAME_BYTES)
        try:
            async for frame in self._read(connection, WSMsgType.BINARY):
                await connection.send_bytes(frame)
        except Malformed as error:
            await self._reject(connection, error)
        finally:
            guest.abort()
        return connection

    async def _serve_files(self, guest: _Guest) -> web.StreamResponse:
        if (shared := await asyncio.to_thread(self._read_shared)) is None:
            raise _Refusal("no-offer")
        return await self._answer(guest, lambda x: serve_files(x, shared, self.reports, guest.invitation.name))

    async def _serve_finals(self, guest: _Guest) -> web.StreamResponse:
        return await self._answer(guest, lambda x: serve_finals(x, self._find_final))

    async def _answer(
        self, guest: _Guest, serve: Callable[[web.WebSocketResponse], Awaitable[None]]
    ) -> web.StreamResponse:
        connection = await self._upgrade(guest, messages.MAX_TEXT_BYTES)
        try:
            with suppress(ConnectionError, TimeoutError):
                await serve(connection)
        except Malformed as error:
            await self._reject(connection, error)
        finally:
            guest.abort()
        return connection

    async def _reject(self, connection: web.WebSocketResponse, error: Malformed) -> None:
        self._refusals["message"] += 1
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await connection.close(code=1008, message=str(error).encode())


def _report_unless_disconnected(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore the error of a task in which aiohttp was compressing a message for a site that has just left."""
    if not isinstance(context.get("exception"), ConnectionError):
        loop.default_exception_handler(context)
