"""A client's requests to a relay, and the causes for which they fail.

aiohttp compares the certificate with the token's fingerprint before it sends the request, and with it the secret.
"""

import asyncio
import ipaddress
import os
import socket
import ssl
import urllib.request
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Literal, TypeVar

import aiohttp
from aiohttp import ClientWebSocketResponse

from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.frames import FrameConnection
from anabranch.sites.transport.relay.local import find_local_socket
from anabranch.sites.transport.relay.port import abort
from anabranch.sites.transport.relay.tokens import LASTING_NAME, Relay
from anabranch.utils.formatting import describe_socket_error
from anabranch.utils.launch_info import OWN_COORDINATOR

T = TypeVar("T")
Cause = Literal["port", "proxy", "certificate", "token", "busy", "stale"]
Dial = Callable[[Relay, str, Mapping[str, str], float], AbstractAsyncContextManager[T]]
"""The type of `open_websocket` and `open_lane`."""

_MAX_ANSWER_BYTES = 16 << 20
_CLOSING_TURNS = 10  # of the event loop, in which asyncio closes a socket that has ended
_OTHER_PROGRAM = "like a coordinator without keys, or another program"
_CAUSES: dict[str, Cause] = {"full": "busy", "keys": "busy", "stale": "stale"}
_REMEDIES: dict[Cause, str] = {
    "port": "Check that `anabranch coordinator` runs there, and that its firewall opens that port.",
    "proxy": "Correct HTTPS_PROXY, or list the host in NO_PROXY. Many proxies allow only port 443.",
    "certificate": "Use a token made with this coordinator's --keys, and let no proxy or load balancer end TLS.",
    "token": "Make a token at the coordinator with `anabranch invite NAME --keys DIR`.",
    "busy": "Look at the coordinator, and use the same release of Anabranch on both sides.",
    "stale": "Try again.",
}


class DialError(Exception):
    """A failure to connect to a relay. The message is a phrase that says why, and never includes the token.

    Attributes:
        cause: The part that is wrong.
        remedy: A sentence of advice.
    """

    def __init__(self, cause: Cause, phrase: str) -> None:
        super().__init__(phrase)
        self.cause = cause
        self.remedy = _REMEDIES[cause]


class UnusableProxy(DialError):
    """A proxy of a kind through which no later try can connect."""


def find_proxy(relay: Relay) -> str | None:
    """Return the URL of the proxy through which `relay` is reached, from HTTPS_PROXY or ALL_PROXY, or None."""
    proxies = urllib.request.getproxies()
    proxy = proxies.get("https") or proxies.get("all")
    if (
        not proxy
        or os.environ.get(OWN_COORDINATOR) == str(relay)
        or urllib.request.proxy_bypass(f"{relay.host}:{relay.port}")
        or urllib.request.proxy_bypass(relay.host)
        or any(_is_in_range(relay, entry) for entry in proxies.get("no", "").replace(",", " ").split())
    ):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _is_in_range(relay: Relay, entry: str) -> bool:
    """Return whether `relay` has an address in `entry` of NO_PROXY. urllib knows neither ranges nor brackets."""
    network = entry.removesuffix(f"]:{relay.port}").replace("[", "").replace("]", "")
    try:
        return ipaddress.ip_address(relay.host.strip("[]")) in ipaddress.ip_network(network, strict=False)
    except ValueError:
        return False


@asynccontextmanager
async def open_websocket(
    relay: Relay, path: str, query: Mapping[str, str], seconds: float
) -> AsyncIterator[ClientWebSocketResponse]:
    """Yield a WebSocket to `path` at `relay`, and abort it afterwards. Raise a `DialError` after `seconds`."""
    connection = None
    # Control messages mostly repeat the previous ones, and would take much of a slow link.
    window_bits = zlib.MAX_WBITS if path == messages.CONTROL_PATH else 0
    try:
        async with aclosing(_Call(relay)) as call:
            request = call.session.ws_connect(
                f"{relay}{path}",
                params=query,
                headers=call.headers,
                max_msg_size=_MAX_ANSWER_BYTES,
                compress=window_bits,
            )
            connection = await call.run(request, seconds)
            yield connection
    finally:
        if connection is not None:  # It has been aborted, so this only releases its memory.
            await connection.close()


@asynccontextmanager
async def open_lane(
    relay: Relay, path: str, query: Mapping[str, str], seconds: float
) -> AsyncIterator[FrameConnection]:
    """Like `open_websocket`, for frames. The relay sends none until it has received the first."""

    async def take_over(call: _Call) -> FrameConnection:
        request = call.session.get(
            f"{call.url}{path}", params=query, headers=call.headers, raise_for_status=True, allow_redirects=False
        )
        response = await undo.enter_async_context(request)
        if response.connection is None or (transport := response.connection.transport) is None:
            raise ConnectionResetError
        undo.callback(_cut, transport)
        return FrameConnection(transport)

    async def dial(local_socket: Path | None) -> FrameConnection:
        call = await undo.enter_async_context(aclosing(_Call(relay, local_socket)))
        return await call.run(take_over(call), seconds)

    async with AsyncExitStack() as undo:
        connection = None
        if local_socket := find_local_socket(relay.token.fingerprint):
            with suppress(DialError):
                connection = await dial(local_socket)
        yield connection or await dial(None)


def _cut(transport: asyncio.Transport) -> None:
    """End the connection of `transport` at once, also if a forked process holds its socket too."""
    if not transport.is_closing():
        with suppress(OSError):
            transport.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
    abort(transport)


async def fetch_status(relay: Relay, seconds: float) -> dict[str, Any]:
    """Return the status of the job at `relay`. Raise a `DialError` if it has not arrived after `seconds`."""
    return await fetch_json(relay, messages.STATUS_PATH, seconds)


async def fetch_json(relay: Relay, path: str, seconds: float) -> dict[str, Any]:
    """Return the object at that `path` of `relay`. Raise a `DialError` if it has not arrived after `seconds`."""

    async def fetch(call: _Call) -> dict[str, Any]:
        async with call.session.get(
            f"{relay}{path}",
            headers=call.headers,
            raise_for_status=True,
            allow_redirects=False,
            server_hostname=call.server_name,
        ) as response:
            return dict(await response.json())

    async with aclosing(_Call(relay)) as call:
        return await call.run(fetch(call), seconds)


async def probe(relay: Relay, seconds: float) -> Relay:
    """Return `relay` once it has shown the token's certificate. Raise a `DialError` after `seconds`."""

    async def fetch(call: _Call) -> Relay:
        url = f"{relay}{messages.HEALTH_PATH}"
        async with call.session.get(
            url, raise_for_status=True, allow_redirects=False, server_hostname=call.server_name
        ):
            return relay

    async with aclosing(_Call(relay)) as call:
        return await call.run(fetch(call), seconds)


class _Call:
    """One request to `relay`, or to its `local_socket`. It has a `session` of its own, so that it can be aborted."""

    def __init__(self, relay: Relay, local_socket: Path | None = None) -> None:
        self.url = "http://localhost" if local_socket else str(relay)
        self.server_name = LASTING_NAME if relay.token.is_lasting else None
        self._proxy = None if local_socket else find_proxy(relay)
        if self._proxy and (kind := self._proxy.partition("://")[0].lower()) != "http":
            variable = "HTTPS_PROXY" if "https" in urllib.request.getproxies() else "ALL_PROXY"
            raise UnusableProxy("proxy", f"{variable} begins with {kind[:10]}://, but only an http:// proxy works")
        self._sockets: list[socket.socket] = []
        self._is_accepted = False
        # Only the request may carry these. aiohttp sends the headers of a session to the proxy too, in clear.
        self.headers = {"Authorization": f"Bearer {relay.token.secret}"}
        connector: aiohttp.BaseConnector
        if local_socket:
            connector = aiohttp.UnixConnector(str(local_socket))
        else:
            pin = aiohttp.Fingerprint(relay.token.fingerprint)
            connector = aiohttp.TCPConnector(ssl=pin, socket_factory=self._make_socket)
        self.session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(), proxy=self._proxy)

    async def run(self, request: Awaitable[T], seconds: float) -> T:
        """Return the result of `request`, or raise a `DialError` if it fails or takes more than `seconds`."""
        look = asyncio.get_running_loop().call_later(seconds / 2, self._look_at_sockets)
        try:
            async with asyncio.timeout(seconds):
                return await request
        except (aiohttp.ClientError, OSError, ValueError) as error:
            failure = _explain(error, has_proxy=self._proxy is not None)
            if isinstance(error, TimeoutError) and self._is_accepted and not self._proxy:
                failure = DialError("port", f"the port is open, but does not answer, {_OTHER_PROGRAM}")
        finally:
            look.cancel()
        raise failure  # Out here it has no context, since aiohttp's errors quote the headers and the proxy's password.

    async def aclose(self) -> None:
        """Abort the connection, also if TLS is still saying goodbye, or if a forked process holds the socket too."""
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        await self.session.close()
        for _ in range(_CLOSING_TURNS):
            if any(each.fileno() >= 0 for each in self._sockets):
                await asyncio.sleep(0)

    def _make_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        self._sockets.append(socket.socket(*address[:3]))
        return self._sockets[-1]

    def _look_at_sockets(self) -> None:
        """Note whether TCP has connected, which aiohttp does not tell if TLS then gets no answer."""
        for each in self._sockets:
            with suppress(OSError):
                self._is_accepted = bool(each.getpeername())


def _explain(error: Exception, *, has_proxy: bool) -> DialError:
    if isinstance(error, aiohttp.ServerFingerprintMismatch):
        return DialError("certificate", "its certificate is not the one in the token")
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return DialError("proxy", f"the proxy in HTTPS_PROXY has refused the connection with status {error.status}")
    if isinstance(error, aiohttp.ClientResponseError):
        reason = error.headers.get(messages.REFUSAL, "") if error.headers else ""
        if reason not in messages.REFUSALS:
            return DialError("busy", f"it has answered with status {error.status}")
        return DialError(_CAUSES.get(reason, "token"), messages.REFUSALS[reason])
    cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
    is_proxy_down = isinstance(error, aiohttp.ClientProxyConnectionError | aiohttp.ClientConnectorDNSError)
    if has_proxy and is_proxy_down:
        return DialError("proxy", f"the proxy in HTTPS_PROXY cannot be reached: {_describe(cause)}")
    if has_proxy and isinstance(error, ValueError):
        return DialError("proxy", "HTTPS_PROXY is not of the form http://HOST:PORT")
    return DialError("port", _describe(cause) + (", through the proxy in HTTPS_PROXY" if has_proxy else ""))


def _describe(error: BaseException) -> str:
    is_closed = isinstance(error, ssl.SSLError | ConnectionResetError | ConnectionAbortedError)
    if isinstance(error, OSError) and not is_closed:
        return describe_socket_error(error)
    return f"the port has closed the connection, {_OTHER_PROGRAM}"
