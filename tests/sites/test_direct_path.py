"""The real store client and plain sockets of sites, on loopback."""

import json
import platform
import socket
import threading
from contextlib import ExitStack, closing

import pytest
import site_threads
import torch.distributed as dist
from site_threads import wait_until
from time_limits import scale_timeout

from anabranch.comm.torch.group import Rendezvous
from anabranch.sites.log.events import Claim, Forget, Hello
from anabranch.sites.transport.direct import network, store_client
from anabranch.sites.transport.direct.network import Network
from anabranch.sites.transport.direct.peers import Peers
from anabranch.sites.transport.direct.store_client import Coordinator, StoreClient
from anabranch.utils.launch_info import HEARTBEAT_SECONDS
from anabranch.utils.platforms import list_sockets

pytestmark = pytest.mark.slow


class CountingStore:
    """A store that adds up the bytes of its answers in `received`."""

    def __init__(self, store, received):
        self._store, self._received = store, received

    def __getattr__(self, name):
        def call(*arguments):
            self._received.append((name, len(repr(answer := getattr(self._store, name)(*arguments)))))
            return answer

        return call


def test_traffic_of_a_process_does_not_grow_with_the_processes_and_a_silent_one_is_noticed(monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, str(scale_timeout(1)))
    sizes = {}
    for size in (2, 8):
        shared, received = dist.HashStore(), []

        class Counted(Coordinator):
            def connect(self, timeout, received=received):
                return CountingStore(super().connect(timeout), received)

        with ExitStack() as stack:
            names = [f"{site}#1s{size}#{rank}" for site in "ab" for rank in range(size)]
            *others, last = (
                stack.enter_context(
                    closing(StoreClient((Counted if name == names[-1] else Coordinator)(store=shared), name))
                )
                for name in names
            )
            vote = Hello(site="all of b")

            def count(clients, last=last, size=size, vote=vote):
                for client in clients:
                    client.post_together(vote, size)
                return last.job and "all of b" in last.job.roster

            wait_until(lambda last=last, n=size: all(last.get_heartbeat(f"{x}#1s{n}").is_live for x in "ab"))
            assert not count(others[size:])
            wait_until(lambda clients=(*others[size:], last): count(clients))
            sizes[size] = {
                name: max(n for each, n in received if each == name) for name in ("multi_get", "compare_set")
            }
            others[size - 1].close()
            wait_until(lambda last=last, n=size: last.is_silent(f"a#1s{n}"))
    assert all(sizes[8][name] < 1.5 * sizes[2][name] for name in sizes[2])


def test_store_that_accepts_but_never_answers_costs_ever_fewer_threads(monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, "1")
    monkeypatch.setattr(store_client, "IDLE_SECONDS", 0.01)
    started, thaw = [], threading.Event()

    class Frozen(Coordinator):
        def connect(self, _timeout):
            started.append(client.system.now() if started[2:] else 0)
            thaw.wait(scale_timeout(60))
            raise OSError

    with closing(client := StoreClient(Frozen(), "a#1#0")):
        wait_until(lambda: len(started) >= 12)
        thaw.set()
    assert started[9] - started[6] > 1.9  # twice the pause before it, and four times the first


def test_heartbeat_of_a_departed_site_is_deleted(monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, "1")
    monkeypatch.setattr(store_client, "_KEPT_TIMEOUTS", 0)
    monkeypatch.setattr(store_client, "_POLLS_PER_CLEANUP", 3)
    coordinator = Coordinator(store=dist.HashStore())
    with closing(StoreClient(coordinator, "a#1#0")) as stayer:
        with closing(StoreClient(coordinator, "b#1#0")):
            wait_until(lambda: stayer.get_heartbeat("b#1").is_live)
        stayer.post(Forget(site="b#1"))
        wait_until(lambda: not coordinator.connect(1).check(["heartbeat b#1#0"]))
        assert [*stayer.job.roster] == ["a#1"]


@pytest.fixture
def pair(monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, str(scale_timeout(2)))
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    coordinator = Coordinator(store=dist.HashStore())
    with ExitStack() as stack:
        pair = []
        for name in "ab":
            client = stack.enter_context(closing(StoreClient(coordinator, f"{name}#1#0")))
            pair.append(stack.enter_context(closing(Peers(client, Network(), "127.0.0.1"))))
            client.on_poll = pair[-1].poll
        wait_until(lambda: pair[0].reaches("b#1") and pair[0].is_reached_by("b#1"))
        yield pair


def test_exit_is_noticed_while_the_heartbeat_is_still_fresh(pair):
    pair[0].client.post(Claim(attempt="", job={"members": ["a#1", "b#1"]}))
    wait_until(lambda: pair[0].client.job.members)
    pair[1].client.on_poll = None
    pair[1].close()
    wait_until(lambda: pair[0].explain_failure("b#1") == "its process exited")
    assert pair[0].client.get_heartbeat("b#1").is_live


def test_port_survives_garbage_and_answers_only_for_its_own_site(pair):
    address = pair[0].client.status.address
    for garbage in (b"\xff\n", b"[]\n", b'{"to":"a#1","from":"x","key":1}\n', b"[" * 50_000 + b"\n", b"x" * 70_000):
        with socket.create_connection(address) as connection:
            connection.sendall(garbage)
    for site, answer in [("a#1", b"here\n"), ("c#1", b"another site\n")]:
        with socket.create_connection(address, scale_timeout(10)) as connection:
            connection.sendall(json.dumps({"to": site, "from": "x"}).encode() + b"\n")
            assert connection.recv(100) == answer


@pytest.mark.parametrize(
    ("status", "problem"),
    [
        ({"machine": "elsewhere", "address": ["127.0.0.1", 9]}, "a loopback address of another machine"),
        ({"address": ["::1", 9]}, "one address is IPv4 and the other IPv6"),
    ],
)
def test_address_that_cannot_work_is_not_dialed_and_both_ends_are_named(status, problem, pair, monkeypatch):
    monkeypatch.setattr(Network, "find_address", lambda *_, **__: "127.0.0.1")
    pair[1].client.update_status(**status)
    wait_until(lambda: pair[0].list_misses("a#1"))
    text = pair[0].describe_link("a#1", "b#1")
    assert text.startswith(f"a at 127.0.0.1 cannot reach b at {status['address'][0]}")
    assert problem in text


@pytest.mark.skipif(platform.system() != "Linux", reason="Only there can Gloo's sockets be found.")
def test_connections_of_gloo_are_kept_alive_and_older_ones_are_left_alone(monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(network, "is_loopback", lambda _: False)
    store, earlier = dist.HashStore(), list_sockets()
    with socket.create_server(("127.0.0.1", 0)) as older:
        groups = [
            site_threads.start(Network().make_group, Rendezvous(store, n, 2, "127.0.0.1", 60), "x") for n in (0, 1)
        ]
        assert [group.result(scale_timeout(60)).size() for group in groups] == [2, 2]
        assert not older.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    flags = []
    for descriptor, _ in list_sockets() - earlier:
        with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
            if not connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                flags.append(connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
    assert flags == [1, 1]


@pytest.mark.skipif(platform.system() != "Linux", reason="The interface has another name.")
def test_interface_that_is_set_for_gloo_decides_the_address(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    assert Network().find_address([], needs_route=True) == "127.0.0.1"
