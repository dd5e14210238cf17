"""Gloo connections between the sites of a training job."""

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, cast

from torch import Tensor
from torch.distributed import Store, Work

from anabranch.comm.long_link import MAX_CONNECTIONS, LinkMeter, choose_connections
from anabranch.comm.torch.group import GLOO_TIMEOUT, ProcessGroup, Rendezvous, disconnect
from anabranch.comm.torch.link import GlooLink
from anabranch.errors import UsageError
from anabranch.sites.log.job import Job, get_site
from anabranch.sites.system import Workers
from anabranch.sites.transport.base import BaseConnections, LinkError
from anabranch.sites.transport.direct.peers import Peers
from anabranch.utils.memory import is_out_of_memory

_CLOSED = "The connections to the other sites were closed."


@contextmanager
def _calling_gloo() -> Iterator[None]:
    """Give Gloo's errors the class of a failed link, since they have none of their own."""
    try:
        yield
    except (RuntimeError, UsageError) as error:  # The second comes from a rendezvous that fails.
        if is_out_of_memory(error):
            raise
        raise LinkError(str(error)) from error


class Connections(BaseConnections):
    """The Gloo connections from this process to the other `processes` of `job`. `workers` start their threads."""

    def __init__(self, peers: Peers, workers: Workers, job: Job, name: str, processes: Sequence[str]) -> None:
        super().__init__(name, processes, peers.client.process)
        self._peers = peers
        self._workers = workers
        peers.client.watch(processes)  # Their heartbeats have their addresses.
        self._round_trip = job.round_trip
        count = job.connections or choose_connections(job.round_trip, max(2, len(processes))) or 1
        self._count = self.divide_count(min(count, MAX_CONNECTIONS))
        self._closed = peers.client.system.make_event()
        self._groups: list[Future[ProcessGroup]] = []
        self._link: GlooLink | None = None

    def start(self) -> None:
        """Begin to establish the connections in the background. Every one of the sites must call this."""
        if not (self._groups or self._closed.is_set()):
            # One group with all connections would make them one after the other, in several round trips each.
            self._groups = [self._workers.start(partial(self._connect, number)) for number in range(self._count)]

    def open(self, meter: LinkMeter) -> GlooLink:
        """Wait for the connections that `start` has begun, and return the link, whose traffic is counted in `meter`."""
        if (link := self._link) is None:
            with self.waiting():
                self._peers.client.system.wait(self._groups)
            for number in range(self._count):
                self._get_group(number)
            link = GlooLink(cast(ProcessGroup, self), self._count, self._round_trip, meter)
            self._link = link
            if self._closed.is_set():  # `close` has run meanwhile.
                self._link = None
        return link

    def close(self) -> None:
        """Close the Gloo connections to the other sites, including those that are still being established."""
        self._closed.set()
        groups = self._groups
        # The link refers to this object. Without these references, the groups end their threads at once.
        self._groups = []
        self._link = None
        for group in groups:
            group.add_done_callback(lambda made: None if made.exception() else disconnect(made.result(), 1))

    def _connect(self, number: int) -> ProcessGroup:
        peers = self._peers
        host = peers.host
        others = [process for process in self.processes if process != peers.client.process]
        # It must stay alive while Gloo calls it.
        store = _PeerStore(peers, f"{self.name} {self.ranks}", host, others, self._closed)
        rendezvous = Rendezvous(store, self.rank(), self.size(), host, peers.client.timeout)
        with _calling_gloo():
            return peers.network.make_group(rendezvous, str(number))

    def _get_group(self, tag: int) -> ProcessGroup:
        if not (groups := self._groups):
            raise LinkError(_CLOSED)
        return groups[tag % self._count].result()

    # The rest of the part of a process group that `GlooLink` uses.

    def send(self, tensors: Sequence[Tensor], to: int, tag: int) -> "_WatchedWork":
        """Start sending `tensors` to the site with the number `to`. The `tag` selects the connection."""
        with _calling_gloo():
            return _WatchedWork(self, self._get_group(tag).send(tensors, to, tag))

    def recv(self, tensors: Sequence[Tensor], source: int, tag: int) -> "_WatchedWork":
        """Start receiving `tensors` from the site with the number `source`. The `tag` selects the connection."""
        with _calling_gloo():
            return _WatchedWork(self, self._get_group(tag).recv(tensors, source, tag))


class _WatchedWork:
    """A Gloo send or receive that is counted when it completes, so that the protocol can detect a stalled link."""

    def __init__(self, connections: Connections, work: Work) -> None:
        self._connections = connections
        self._work = work

    def wait(self) -> None:
        with self._connections.waiting(), _calling_gloo():
            self._work.wait(GLOO_TIMEOUT)
        self._connections.messages += 1


class _PeerStore(Store):
    """A `torch.distributed.Store` that exchanges Gloo's addresses with the processes `others`, over plain sockets.

    Gloo can crash the process if a connection fails. So it gets a peer's address only once this process has connected
    to the same host. `name` is that of the connections, `host` is this process's address in them, and the event
    `closed` ends every wait.
    """

    def __init__(self, peers: Peers, name: str, host: str, others: Sequence[str], closed: threading.Event) -> None:
        super().__init__()
        self._peers = peers
        self._name = name
        self._host = host
        self._others = others
        self._closed = closed
        self._own = dict[str, bytes]()
        self._deliveries = dict[str, Future[str]]()

    def set(self, key: str, value: Any) -> None:
        self._own[key] = value.encode() if isinstance(value, str) else bytes(value)
        entry = {"key": f"{self._name} {key}", "host": self._host, "value": self._own[key].hex()}
        self._deliveries = {get_site(each): self._peers.deliver(each, entry, self._closed) for each in self._others}

    def get(self, key: str) -> bytes:
        def find() -> bytes | None:
            if self._closed.is_set():
                raise LinkError(_CLOSED)
            entry = self._peers.get_entry(f"{self._name} {key}")
            # Gloo begins to connect before it has read all addresses, so the slowest peer decides.
            if entry is None or not all(delivery.done() for delivery in self._deliveries.values()):
                return None
            delivery = self._deliveries.get(entry.site)
            return entry.value if delivery and delivery.result() == entry.host else None

        return self._own[key] if key in self._own else self._peers.wait_for(find)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002
        for key in keys:
            self.get(key)
