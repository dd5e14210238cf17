"""The address at which a token's coordinator is reached. That of `anabranch host` may have several, which are tried.

If none of them answers soon, a token with a tunnel also tries that.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor

from anabranch.errors import ANY_TOKEN_PREFIX, UsageError
from anabranch.sites.transport.relay.tokens import (
    Relay,
    Token,
    check_no_token,
    has_address,
    is_relay_address,
    parse_relay_address,
    read_token,
)
from anabranch.sites.transport.tunnel.control import describe_lost_relay, find_site_tunnel, open_site_tunnel

_ANSWER_SECONDS = 8.0
_HEAD_START_SECONDS = 2.0
_TUNNEL_SECONDS = 15.0


class NoAddressAnswers(UsageError):
    """The failure of all addresses in a token."""


def choose_address(token: Token) -> str | None:
    """Return the address of `token`, if it has any. Of several, that is the first with the token's certificate."""
    if len(token.hosts) < (1 if token.tunnel else 2):
        return token.address
    return reach_coordinator(token)


def reach_coordinator(token: Token) -> str:
    """Return the first address of `token` that answers with its certificate. No request has the secret."""
    with ThreadPoolExecutor(1) as thread:  # A notebook's own thread already runs an event loop.
        return thread.submit(asyncio.run, race_addresses(token)).result()


async def _probe_tunnel(token: Token, others: list[asyncio.Task[Relay]]) -> Relay:
    from anabranch.sites.transport.relay.dialer import probe

    await asyncio.wait(others, timeout=_HEAD_START_SECONDS)
    for task in others:
        if task.done() and not task.exception():
            return task.result()
    tunnel = await asyncio.to_thread(open_site_tunnel, token)
    return await probe(Relay(*parse_relay_address(tunnel.address), token), _TUNNEL_SECONDS)


async def race_addresses(token: Token) -> str:
    """Like `reach_coordinator`, in the caller's event loop, where Ctrl-C ends it at once."""
    from anabranch.sites.transport.relay.dialer import DialError, probe  # It loads aiohttp.

    assert token.address is not None
    host, port = parse_relay_address(token.address)
    relays = [Relay(each, port, token) for each in token.hosts or [host]]
    tasks = [asyncio.create_task(probe(relay, _ANSWER_SECONDS)) for relay in relays]
    if token.hosts and token.tunnel:
        tasks.append(asyncio.create_task(_probe_tunnel(token, [*tasks])))
    obstacle = ""
    failures = list[DialError]()
    try:
        for task in asyncio.as_completed(tasks):
            try:
                return str(await task)
            except DialError as error:
                failures.append(error)
            except UsageError as error:  # There is no tunnel, but another address may still answer.
                obstacle = str(error)
    finally:
        for each in tasks:
            each.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    hosts = " or ".join(relay.host for relay in relays)
    causes = {each.cause: each for each in failures}
    remedy = (
        "If its job has finished, it has ended. Otherwise check that `anabranch host` runs, and that its firewall "
        "opens that port. From another network, the host must pass --internet, or "
        f"forward the port and pass --address HOST:{port}, or share a VPN with you, or run: ssh -R {port}:127.0.0.1:"
        f"{port} THIS_MACHINE"
    )
    if tunnel := find_site_tunnel(token):
        hosts += ", nor across the internet"
        remedy = "If its job has finished, it has ended. Otherwise check that `anabranch host` runs and is online."
        if tunnel.state.has_relay is not True:
            remedy = describe_lost_relay(tunnel.state.relay)
        causes = {}  # Those of other machines at the same private addresses would mislead.
    if obstacle:
        remedy = obstacle
    elif "certificate" in causes:
        remedy = f"Another coordinator answers there, so ask for the token of the present job. Otherwise: {remedy}"
    elif "proxy" in causes:
        remedy = f"A proxy is in the way: {causes['proxy']}. {causes['proxy'].remedy}"
    raise NoAddressAnswers(f"The host does not answer on port {port} of {hosts}. {remedy}")


def find_token_address(*, token_file: str | None = None, token: str | None = None) -> str | None:
    """Return the coordinator's address in the token that `read_token` finds, or None if it has none."""
    if token is not None and not has_address(str(token)):
        return None
    own_token = read_token(token_file=token_file, token=token)
    return choose_address(own_token) if own_token else None


def resolve_token(address: object, token: object, token_file: object) -> tuple[str, str]:
    """Return the coordinator's address and the token's text, for a Python call with `token` or `token_file`."""
    if token is not None and token_file is not None:
        raise UsageError("token and token_file both give this site's token. Remove one of them.")
    text = None if token is None else str(token)
    path = None if token_file is None else str(token_file)
    if address is not None and not is_relay_address(address):
        check_no_token(token_file=path, token=text)
    if text is not None and not ANY_TOKEN_PREFIX.search(text):
        raise UsageError(
            "The argument token holds no token. It needs the one line that `anabranch invite` prints. Pass the name "
            "of a file as token_file."
        )
    own_token = read_token(token_file=path, token=text)
    assert own_token is not None
    if not (address or own_token.address):
        raise UsageError(
            "The token has no address. Pass join='https://HOST:PORT', or ask for a token from "
            "`anabranch invite --address HOST:PORT`."
        )
    return str(address or choose_address(own_token)), own_token.reveal()
