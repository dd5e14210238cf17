"""Jobs through a real relay on loopback, and what its port refuses. `test_elastic_sites.py` has the faults."""

import asyncio
import base64
import http.client
import json
import re
import socket
import ssl
import sys
import threading
import traceback
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from aiohttp import WSMsgType
from http_proxy import Proxy
from site_threads import Coordinator, Crash, RelayCoordinator, list_contributors, make_model, start, train, wait_until
from time_limits import scale_timeout

import anabranch
from anabranch.comm.processes import JOIN_SECONDS
from anabranch.errors import CommunicationError, UsageError
from anabranch.sites.transport.relay import client, link, messages, port, server
from anabranch.sites.transport.relay.dialer import DialError, fetch_status, open_lane, open_websocket
from anabranch.sites.transport.relay.keys import SERVER_NAME
from anabranch.sites.transport.relay.local import describe_listener, listening_locally
from anabranch.utils.launch_info import HEARTBEAT_SECONDS
from anabranch.utils.platforms import raise_open_file_limit

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]

STRATEGIES = ["averaging", "bmuf", "diloco", "streaming-diloco", "slowmo"]


@pytest.fixture
def relay(tmp_path, monkeypatch):
    monkeypatch.setenv(JOIN_SECONDS, str(scale_timeout(60)))
    relay = RelayCoordinator(tmp_path)
    yield relay
    relay.stop()


def train_in_order(coordinator, sites, *arguments, width=8, **options):
    """Return the futures of sites that have joined one after the other, which fixes the order of their sums."""
    futures = []
    with coordinator.watch() as watcher:
        for site in range(sites):
            options |= {"model": make_model(site, width), "min_sites": options.get("min_sites", sites)}
            futures.append(start(train, coordinator, site, *arguments, **options))
            wait_until(lambda: futures[-1].done() or (watcher.job and len(watcher.job.members) == len(futures)))
    return futures


def get_weights(futures):
    weights = [future.result(scale_timeout(100)).weights for future in futures]
    assert all(torch.equal(each, weights[0]) for each in weights)
    return weights[0]


@pytest.mark.sampled
@pytest.mark.parametrize("codec", ["none", "bf16", "int8", "fp4", "1bit", "topk:0.3"])
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("sites", [2, 3])
def test_weights_equal_those_of_the_direct_path_bitwise(sites, strategy, codec, relay):
    jobs = [
        start(train_in_order, place, sites, strategy, compress=codec, steps=9, width=400)
        for place in (Coordinator(), relay)
    ]
    direct, relayed = (get_weights(job.result(scale_timeout(100))) for job in jobs)
    assert torch.equal(direct, relayed)
    assert direct.isfinite().all()


@pytest.mark.core
def test_update_of_many_parts_crosses_several_lanes_bitwise(relay, monkeypatch):
    monkeypatch.setenv("ANABRANCH_CONNECTIONS", "3")
    direct, relayed = (get_weights(train_in_order(place, 3, steps=4, width=40_000)) for place in (Coordinator(), relay))
    assert torch.equal(direct, relayed)
    wait_until(lambda: relay.server.status["relay"]["relayed_bytes"] > 4 * direct.nbytes)


@pytest.mark.core
@pytest.mark.skipif(sys.platform == "win32", reason="needs Unix sockets")
@pytest.mark.parametrize("is_removed", [False, True])
def test_lanes_take_the_local_socket_if_it_works_and_give_the_same_weights(is_removed, relay, monkeypatch):
    schemes = {messages.LANE_PATH: set(), messages.CONTROL_PATH: set()}
    admit = server.RelayServer._admit

    def note_and_admit(self, request, invitation):
        schemes[request.path].add(request.scheme)
        return admit(self, request, invitation)

    monkeypatch.setattr(server.RelayServer, "_admit", note_and_admit)
    with listening_locally(relay.keys.read_fingerprint()) as listener:
        relay.stop()
        relay.start(listener)
        monkeypatch.setenv(*describe_listener(listener).popitem())
        if is_removed:
            Path(listener.getsockname()).unlink()
        direct, relayed = (get_weights(train_in_order(x, 2, steps=4, width=40_000)) for x in (Coordinator(), relay))
        relay.stop()
    assert torch.equal(direct, relayed)
    assert schemes == {messages.LANE_PATH: {"https" if is_removed else "http"}, messages.CONTROL_PATH: {"https"}}


class RunningJob:
    """Two sites that train until `finish`, which checks that no round has missed one of them."""

    def __init__(self, relay):
        self._relay, self._may_end = relay, threading.Event()

        def pause(replica):
            self._may_end.wait(scale_timeout(100) if replica.steps == 120 else 0.05)

        self._futures = train_in_order(relay, 2, "averaging", steps=124, before_step=pause)

    def finish(self):
        self._may_end.set()
        get_weights(self._futures)
        assert set(list_contributors(self._futures[0].result())) == {"01"}
        assert not self._relay.server.status["drops"]


def request(relay, path, authorization=None, method="GET"):
    """Return the status, headers and body of an answer, as a client that checks the certificate by name gets them."""
    context = ssl.create_default_context(cafile=relay.keys.certificate)
    with closing(http.client.HTTPConnection("127.0.0.1")) as connection:
        plain = socket.create_connection(("127.0.0.1", relay.port), scale_timeout(20))
        connection.sock = context.wrap_socket(plain, server_hostname=SERVER_NAME)
        connection.request(method, path, headers={"Authorization": authorization} if authorization else {})
        response = connection.getresponse()
        return response.status, response.headers, response.read().decode()


def as_password(text):
    return "Basic " + base64.b64encode(f"anyone:{text}".encode()).decode()


@pytest.mark.core
def test_wrong_revoked_and_misused_tokens_are_refused_and_the_job_continues(relay, tmp_path):
    job = RunningJob(relay)
    valid, revoked = relay.keys.invite("2"), relay.keys.invite("gone")
    relay.keys.revoke("gone")
    cases = [
        (replace(valid, secret="x" * 43), "does not know this token"),
        (revoked, "was revoked"),
        (relay.keys.invite("2", is_read_only=True), "can only read the status"),
        (replace(valid, name="0"), "belongs to a site with another name"),
        (replace(valid, fingerprint=bytes(32)), "certificate is not the one in the token"),
    ]
    for token, message in cases:
        with pytest.raises(UsageError, match=message) as caught:
            train_as(relay, token)
        assert token.secret not in "".join(traceback.format_exception(caught.value))
    job.finish()
    refusals = relay.server.status["relay"]["refusals"]
    assert {"unknown": 1, "revoked": 1, "read-only": 1, "name": 1}.items() <= refusals.items()


def train_as(relay, token):
    model = make_model()
    anabranch.spread(model, torch.optim.SGD(model.parameters()), "diloco", store=relay.address, token=token.reveal())


def test_secret_is_not_sent_to_a_server_with_another_certificate(relay, tmp_path):
    other = RelayCoordinator(tmp_path)
    other.stop()
    received = []

    def listen(listener):
        with suppress(OSError), other.keys.make_context().wrap_socket(listener.accept()[0], server_side=True) as tls:
            received.append(tls.recv(1000))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listening = start(listen, listener)
        other.address = f"https://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(UsageError, match="certificate is not the one"):
            train_as(other, relay.keys.invite("a"))
        listening.result(scale_timeout(20))
    assert not any(received)


@pytest.mark.core
def test_revoked_site_is_removed_at_once_and_the_others_learn_why(relay):
    def revoke(replica):
        object.__setattr__(replica._elastic_group.membership.settings, "min_sites", 2)  # once all three have started
        if replica.steps == 6 and replica.rank == 0 and not relay.server.status["drops"]:
            relay.keys.revoke("2")
            wait_until(lambda: relay.server.status["drops"])

    *others, revoked = train_in_order(relay, 3, before_step=revoke)
    with pytest.raises(CommunicationError, match="this token was revoked"):
        revoked.result(scale_timeout(100))
    get_weights(others)
    assert list_contributors(others[0].result()) == ["012", "01", "01", "01"]
    assert others[0].result().membership_log[1]["dropped"] == {"2": "its token was revoked"}


def test_running_sites_outlast_a_restart_with_the_wrong_keys(relay, tmp_path):
    other = RelayCoordinator(tmp_path)
    other.stop()

    def restart(replica):
        if replica.steps == 6 and replica.rank == 0:
            relay.stop()
            other.port = relay.port
            other.start()
            wait_until(lambda: "certificate" in replica._elastic_group.membership.protocol.watcher.waiting_for)
            other.stop()
            relay.start()

    futures = train_in_order(relay, 2, before_step=restart)
    get_weights(futures)
    assert list_contributors(futures[0].result()) == ["01"] * 4


@pytest.mark.parametrize("fault", ["breaks", "stalls"])
def test_site_whose_lanes_keep_failing_is_blamed_even_if_it_is_the_oldest(fault, relay, monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, str(scale_timeout(1.5)))
    read, is_broken = link.RelayConnections._read, threading.Event()

    async def read_unless_broken(self, lane):
        if is_broken.is_set() and self._client.process.startswith("0#"):
            await (lane.receive() if fault == "breaks" else asyncio.Event().wait())
        else:
            await read(self, lane)

    def damage(replica):
        if replica.steps == 6 and not relay.server.status["drops"]:
            is_broken.set()
            if replica.rank == 0:
                replica._elastic_group.membership.protocol.links.close()

    monkeypatch.setattr(link.RelayConnections, "_read", read_unless_broken)
    futures = train_in_order(relay, 2, before_step=damage)
    wait_until(lambda: relay.server.status["drops"])
    is_broken.clear()
    assert relay.server.status["drops"][0]["reason"] == "no data passed between 0 and 1 through the coordinator"
    get_weights(futures)


@pytest.mark.core
def test_oversized_and_invalid_messages_end_only_their_own_connection(relay):
    job, guest = RunningJob(relay), relay.make_relay("guest")
    control = (messages.CONTROL_PATH, {"process": "guest#1#0"})
    cases = [
        (*control, " " * (messages.MAX_TEXT_BYTES + 1)),
        (*control, json.dumps({"type": "beat", "status": {"time": 1, "more": ["x" * 900] * 5}})),
        (*control, "{"),
        (*control, b"bytes"),
        (messages.ECHO_PATH, {}, bytes(messages.MAX_FRAME_BYTES + 1)),
    ]

    async def send(path, query, content):
        async with open_websocket(guest, path, query, scale_timeout(10)) as connection:
            with suppress(ConnectionError):
                await (connection.send_str if isinstance(content, str) else connection.send_bytes)(content)
            return (await connection.receive(scale_timeout(10))).type

    for case in cases:
        assert asyncio.run(send(*case)) in (WSMsgType.CLOSE, WSMsgType.CLOSED, WSMsgType.ERROR)
    with pytest.raises(DialError, match="members of the job have changed"):  # Only members get a lane.
        asyncio.run(send(messages.LANE_PATH, control[1] | {"name": relay.server._hub.job.group, "lane": "0"}, b""))
    job.finish()
    assert relay.server.status["relay"]["refusals"]["message"] == len(cases)


@pytest.mark.parametrize("frame", [b"\xff" * messages.HEADER_BYTES, messages.FrameHeader(7, 0, 1, 0, 0).pack()])
def test_invalid_frame_of_a_member_ends_only_its_own_lane(frame, relay):
    job = RunningJob(relay)
    state = relay.server._hub.job
    query = {"process": f"{state.members[0]}#0", "name": state.group, "lane": "9"}

    async def send():
        async with open_lane(relay.make_relay("0"), messages.LANE_PATH, query, scale_timeout(10)) as lane:
            await lane.send(messages.SIGNAL_FRAME + frame)
            await asyncio.wait_for(lane.receive(), scale_timeout(10))

    with pytest.raises(ConnectionError):
        asyncio.run(send())
    job.finish()
    assert relay.server.status["relay"]["refusals"]["message"] == 1


def is_closed(connection):
    connection.setblocking(False)
    try:
        return not connection.recv(1)
    except (BlockingIOError, ssl.SSLWantReadError):
        return False
    except OSError:
        return True


@pytest.mark.core
def test_thousand_idle_connections_are_closed_and_lock_nobody_out(relay, monkeypatch):
    raise_open_file_limit()
    monkeypatch.setattr(port, "AUTHENTICATION_SECONDS", scale_timeout(3))
    job, context = RunningJob(relay), ssl.create_default_context(cafile=relay.keys.certificate)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", relay.port))) for _ in range(1000)]
        for number in range(-20, 0):  # Some complete TLS, and begin a request.
            idle[number] = stack.enter_context(context.wrap_socket(idle[number], server_hostname=SERVER_NAME))
            idle[number].sendall(b"GET / HTTP/1.1\r\nHost: ")
        assert len(relay.server._port._strangers) <= port.MAX_STRANGERS
        assert request(relay, "/", f"Bearer {relay.keys.invite('reader', is_read_only=True).reveal()}")[0] == 200
        wait_until(lambda: all(map(is_closed, idle)))
    job.finish()  # Its own connections are older than the limit by now.
    refusals = relay.server.status["relay"]["refusals"]
    assert refusals["crowded"] + refusals["slow"] == 1000


def test_flood_through_a_tunnel_closes_only_the_connections_of_its_own_key(relay, monkeypatch):
    monkeypatch.setattr(port, "MAX_STRANGERS", 8)
    listener, inlet = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    with inlet, closing(server.RelayServer(listener, relay.keys, tunnel_listener=inlet)):
        connections = []
        for key in (b"a" * 32, *[b"b" * 32] * 20):
            connections.append(socket.create_connection(inlet.getsockname()))
            connections[-1].sendall(key)
        wait_until(lambda: all(map(is_closed, connections[1:10])))
        assert not is_closed(connections[0])
    for connection in connections:
        connection.close()


def test_one_token_cannot_take_all_connections(relay, monkeypatch):
    monkeypatch.setattr(server, "MAX_PER_TOKEN", 2)
    greedy, modest = relay.make_relay("greedy"), relay.make_relay("modest")

    async def connect(*relays):
        async with AsyncExitStack() as stack:
            for each in relays:
                await stack.enter_async_context(open_websocket(each, messages.ECHO_PATH, {}, scale_timeout(10)))

    asyncio.run(connect(modest, greedy, greedy, modest))
    with pytest.raises(DialError, match="reached its limit of connections"):
        asyncio.run(connect(greedy, greedy, greedy))


def test_port_speaks_only_the_newest_tls(relay):
    context = ssl.create_default_context(cafile=relay.keys.certificate)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with (
        socket.create_connection(("127.0.0.1", relay.port)) as plain,
        pytest.raises(OSError, match=r"(?i)ssl|eof|reset"),
    ):
        context.wrap_socket(plain, server_hostname=SERVER_NAME)


@pytest.mark.parametrize("path", ["/", "/status.json", "/metrics"])
def test_status_needs_a_token_in_a_header(path, relay):
    token = relay.keys.invite("reader", is_read_only=True).reveal()
    for target, authorization in (
        (path, None),
        (f"{path}?token={token}", None),
        (path, as_password("é")),
        (path, "Basic !"),
    ):
        code, headers, _ = request(relay, target, authorization)
        assert (code, headers["WWW-Authenticate"].split()[0]) == (401, "Basic")
    for authorization in (as_password(token), f"Bearer {token}"):
        code, headers, body = request(relay, path, authorization)
        assert (code, headers["Cache-Control"], "round" in body) == (200, "no-store", True)
    assert request(relay, path, as_password(token), "POST")[0] == 405
    relay.keys.revoke("reader")
    assert request(relay, path, as_password(token))[0] == 401


def test_password_that_a_browser_repeats_opens_no_websocket(relay):
    assert (
        request(relay, f"{messages.CONTROL_PATH}?process=a%231%230", as_password(relay.keys.invite("a").reveal()))[0]
        == 401
    )


def test_own_loop_reports_its_loss_and_speed(relay):
    def report(replica):
        replica.report_progress(torch.tensor(2.0 + replica.rank), tokens=100)
        if replica.steps == 9:
            wait_until(lambda: any(each["round"] == 2 for each in relay.server.status["losses"]))
            wait_until(lambda: report_again(replica))

    def report_again(replica):
        replica.report_progress(2.0 + replica.rank, tokens=100)
        seen.append(relay.server.status)
        return all(site["tokens_per_second"] for site in seen[-1]["sites"])

    seen = []
    get_weights(train_in_order(relay, 2, before_step=report))
    assert [(site["name"], site["loss"]) for site in seen[-1]["sites"]] == [("0", 2.0), ("1", 3.0)]
    assert {"round": 2, "loss": 2.5} in relay.server.status["losses"]


def test_job_whose_last_site_has_exited_is_shown_as_stopped(relay):
    def crash(replica):
        if replica.steps == 9:
            raise Crash

    with pytest.raises(Crash):
        train(relay, 0, min_sites=1, before_step=crash)
    wait_until(lambda: relay.server.status["state"] == "stopped", 20)
    status = relay.server.status
    assert (status["round"], status["members"]) == (2, 0)
    assert [(site["state"], site["is_member"]) for site in status["sites"]] == [("has left or failed", False)]


@pytest.fixture
def proxy(relay, monkeypatch):
    with closing(Proxy("127.0.0.1", ("127.0.0.1", relay.port), "open sesame")) as proxy:
        for name in ("no_proxy", "NO_PROXY", "https_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HTTPS_PROXY", f"http://user:open%20sesame@{proxy.address}")
        yield proxy


@pytest.mark.core
@pytest.mark.parametrize("has_password", [False, True])
def test_sites_train_through_a_proxy_that_sees_no_secret(has_password, relay, proxy, monkeypatch):
    if not has_password:
        proxy.password = None
        monkeypatch.setenv("HTTPS_PROXY", proxy.address)
    get_weights(train_in_order(relay, 2))
    asyncio.run(fetch_status(relay.make_relay("reader"), scale_timeout(10)))
    assert len(proxy.requests) >= 5
    assert not any(b"Bearer" in head or re.search(rb"[\w-]{43}", head) for head in proxy.requests)
    with pytest.raises(UsageError, match="certificate is not the one"):
        train_as(relay, replace(relay.keys.invite("a"), fingerprint=bytes(32)))


# Each site connects three times, and the delay must exceed half a heartbeat timeout.
def test_sites_train_through_a_proxy_that_is_slow_to_connect(relay, proxy, monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, str(scale_timeout(2)))
    proxy.delay = scale_timeout(1.7)
    sites = [start(train, relay, site, steps=4) for site in range(2)]
    get_weights(sites)
    assert list_contributors(sites[0].result()) == ["01"]


def test_try_to_connect_gets_more_time_after_one_has_run_out_of_it(relay, proxy, monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, "1")
    monkeypatch.setattr(client, "_RECONNECT_ROUND_TRIPS", 0)  # The first try then has one second.
    proxy.delay = 1.2
    with closing(client.RelayClient(relay.make_relay("a"), "a#1#0")) as site:
        wait_until(lambda: site.job, 20)
    assert len(proxy.requests) > 1


def test_refusal_of_a_proxy_is_named_without_its_password(relay, proxy, monkeypatch):
    monkeypatch.setenv(JOIN_SECONDS, "1")
    monkeypatch.setenv("HTTPS_PROXY", f"user:wrong-word@{proxy.address}")
    with pytest.raises(UsageError, match="proxy in HTTPS_PROXY has refused the connection with status 407") as caught:
        train(relay, 0)
    assert "wrong-word" not in "".join(traceback.format_exception(caught.value))
    monkeypatch.setenv("NO_PROXY", "example.org,127.0.0.1")
    monkeypatch.setenv(JOIN_SECONDS, str(scale_timeout(60)))
    assert train(relay, 0, min_sites=1).steps == 16


def test_site_never_falls_back_from_tls(relay, monkeypatch):
    monkeypatch.setenv(JOIN_SECONDS, "2")
    plain = Coordinator()
    relay.address = f"https://{plain.address}"
    with pytest.raises(UsageError, match="has not answered"):
        train(relay, 0, min_sites=1)
    with pytest.raises(DialError, match="like a coordinator without keys"):
        asyncio.run(fetch_status(replace(relay.make_relay("a"), port=plain.port), 1))
    assert plain.store.num_keys() <= 1  # torch's own
