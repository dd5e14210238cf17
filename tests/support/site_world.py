"""A deterministic world for the protocol of sites: virtual time, threads as greenlets, sockets, a store and Gloo.

It implements the interfaces of `System`, `Network` and `Coordinator`, so all of `sites` above them is real.
Every delay is drawn from one seeded generator. `site_simulation.py` runs sites and faults in it.
"""

import heapq
import itertools
import math
from collections import defaultdict, deque
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial

from greenlet import GreenletExit, getcurrent, greenlet

from anabranch.sites.transport.direct.store_client import Coordinator

RETRANSMIT_SECONDS = 0.2
END, RESET = object(), object()


class RuleBroken(BaseException):
    """Not an `Exception`, so that the code under test cannot catch it."""


@dataclass(eq=False)
class Host:
    seconds_per_piece = 0.0  # in a transfer to this host

    name: str
    ip: str
    latency: float


class World:
    """The clock, the hosts and the state of the links between them.

    `cuts` maps (source, target) to "drop" for lost packets, "reject" for a firewall that resets connections, and
    "closed" for one that drops only new connections in that direction.
    """

    def __init__(self, rng):
        self.rng, self.now = rng, 0.0
        self.cuts, self.ports, self.groups, self.processes = {}, {}, {}, []
        self._queue, self._order, self._hub = [], itertools.count(), getcurrent()
        self.is_over, self.current = False, None  # the process whose thread runs

    def call_later(self, seconds, function):
        heapq.heappush(self._queue, (self.now + seconds, next(self._order), function))

    def run(self, seconds, until=None):
        """Run for `seconds`, or until the condition is true, and return whether it is."""
        end, queue = self.now + seconds, self._queue
        while self.now < end:
            stop = min(end, self.now + 0.05)
            while queue and queue[0][0] <= stop:
                self.now, _, function = heapq.heappop(queue)
                function()
            self.now = stop
            if until and until():
                return True
        return False

    def close(self):
        self.is_over = True
        for process in self.processes:
            for thread in list(process.threads):
                thread.throw(GreenletExit)

    def draw_delay(self, source, target):
        return (source.latency + target.latency) * (1 + 0.3 * self.rng.random())

    def take_number(self):
        return next(self._order)

    def suspend(self):
        if self.is_over:
            raise GreenletExit
        self._hub.switch()


class Process:
    """A process on a host. It is the `System` and the `Network` of the code that runs in it."""

    def __init__(self, world, host):
        self.world, self.host, self.machine = world, host, host.name
        self.is_alive, self.is_frozen = True, False
        self.threads, self.ends, self.dialed, self._postponed = {}, {}, {}, []
        world.processes.append(self)

    def kill(self):
        self.is_alive = self.is_frozen = False
        for end in list(self.ends):
            end.close()

    def thaw(self):
        self.is_frozen = False
        postponed, self._postponed = self._postponed, []
        for function in postponed:
            self.world.call_later(0.001 * self.world.rng.random(), function)

    def _resume(self, thread, ticket):
        if self.is_frozen:
            self._postponed.append(partial(self._resume, thread, ticket))
        elif self.is_alive and ticket:
            ticket.clear()
            self.world.current = self
            thread.switch()

    def block(self, seconds, waiters=None):
        """Suspend the calling thread for `seconds`, or until the function that it adds to `waiters` is called."""
        resume = partial(self._resume, getcurrent(), [True])
        if seconds is not None and seconds < math.inf:
            self.world.call_later(seconds, resume)
        if waiters is not None:
            waiters.append(resume)
        self.world.suspend()
        if waiters and resume in waiters:
            waiters.remove(resume)

    def wake(self, waiters):
        for resume in waiters:
            self.world.call_later(0.0005 * self.world.rng.random(), resume)
        waiters.clear()

    # System

    def now(self):
        return self.world.now

    def make_token(self):
        return f"{self.world.take_number():x}"

    def make_event(self):
        return Event(self)

    def keep_threads(self):
        pass

    def release_threads(self):
        pass

    def start(self, function):
        future = Future()

        def run():
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)
            finally:
                del self.threads[thread]

        thread = greenlet(run, parent=self.world._hub)
        self.threads[thread] = None
        self.world.call_later(0.001 * self.world.rng.random(), partial(self._resume, thread, [True]))
        return future

    def wait(self, futures, seconds=None):
        end = math.inf if seconds is None else self.now() + seconds
        for future in futures:
            if not future.done() and self.now() < end:
                done = Event(self)
                future.add_done_callback(lambda _, done=done: done.set())
                done.wait(end - self.now())

    # Network

    def find_address(self, _hosts, **_):
        return self.host.ip

    def listen(self, ip, respond):
        def accept(end):
            end.on_data = lambda data: (answer := respond(data.rstrip(b"\n"))) and end.send(answer)

        return Port(self, (ip, self.world.take_number() % 60000 + 1), accept)

    def dial(self, address, seconds):
        world, end = self.world, self.now() + seconds
        while self.now() < end:
            port = world.ports.get(tuple(address))
            target = port.process.host if port and port.process.host.ip == address[0] else None
            out, back = world.cuts.get((self.host, target)), world.cuts.get((target, self.host))
            if target and (out == "reject" or not (out or back == "drop")):
                self.block(2 * world.draw_delay(self.host, target))
                if out or not port.is_open:
                    raise ConnectionRefusedError(111, "Connection refused")
                self.dialed[address[0]] = self.now()
                return port.connect(self)
            self.block(min(1.0, end - self.now()) + 1e-6)
        raise TimeoutError

    def make_group(self, rendezvous, name):
        return Group(self, rendezvous, name)


class Event:
    def __init__(self, process):
        self._process, self._is_set, self._waiters = process, False, []

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set = True
        if self._waiters:
            self._process.wake(self._waiters)

    def clear(self):
        self._is_set = False

    def wait(self, seconds=None):
        if not self._is_set:
            self._process.block(seconds, self._waiters)
        return self._is_set


class Port:
    def __init__(self, process, address, accept):
        self.process, self.address, self._accept, self._ends, self._is_closed = process, address, accept, [], False
        process.world.ports[address] = self

    @property
    def is_open(self):
        return self.process.is_alive and not self._is_closed

    def connect(self, process):
        client, server = End(process), End(self.process)
        client.peer, server.peer = server, client
        self._ends.append(server)
        self._accept(server)
        return client

    def close(self):
        self._is_closed = True
        for end in self._ends:
            end.close()


class End:
    """One end of a TCP connection, with the methods of a socket. `on_data` handles messages in place of `recv`."""

    def __init__(self, process):
        self.process, self.ip, self.peer, self.on_data, self.on_break = process, process.host.ip, None, None, None
        self.state, self._inbox, self._outbox, self._waiters, self._timeout = None, deque(), deque(), [], None
        self._is_closed = False
        process.ends[self] = None

    def send(self, data, seconds=0.0):
        world = self.process.world
        delay = world.draw_delay(self.process.host, self.peer.process.host)
        if seconds:
            delay = seconds + max(delay, self._outbox[-1][0] - world.now if self._outbox else 0)
        self._outbox.append((world.now + delay, data))
        if len(self._outbox) == 1:
            world.call_later(delay, self._pump)

    def _pump(self):
        world, peer, source, target = self.process.world, self.peer, self.process.host, self.peer.process.host
        if self.ip != source.ip or peer.ip != target.ip:
            return
        cuts = (world.cuts.get((source, target)), world.cuts.get((target, source))) if world.cuts else ()
        if "reject" in cuts:
            self._outbox.clear()
            self._arrive(RESET)
        elif "drop" in cuts or peer.process.is_frozen:
            world.call_later(RETRANSMIT_SECONDS, self._pump)
        else:
            data = self._outbox.popleft()[1]
            if self._outbox:
                world.call_later(max(0.0, self._outbox[0][0] - world.now), self._pump)
            if not peer._is_closed:
                peer._arrive(data)
            elif data is not END and data is not RESET:
                peer.send(RESET)

    def _arrive(self, data):
        if data is END or data is RESET:
            self.state = self.state or data
            if self.on_break:
                self.on_break()
        elif self.on_data:
            self.on_data(data)
        else:
            self._inbox.append(data)
        self.process.wake(self._waiters)

    def sendall(self, data):
        if self.state is RESET:
            raise ConnectionResetError(104, "Connection reset by peer")
        self.send(data)

    def recv(self, _size=0):
        if not (self._inbox or self.state):
            self.process.block(self._timeout, self._waiters)
        if self._inbox:
            return self._inbox.popleft()
        if self.state is END:
            return b""
        raise ConnectionResetError(104, "Connection reset by peer") if self.state else TimeoutError()

    def settimeout(self, seconds):
        self._timeout = seconds

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            del self.process.ends[self]
            self.send(END)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class StoreServer:
    """A bare key-value store. `on_append` sees each event of the job's log, and `on_write` also each heartbeat."""

    def __init__(self, process, on_append, on_write):
        self.process, self.values, self._on_append, self._on_write = process, {}, on_append, on_write

        def accept(end):
            end.on_data = lambda request: request(self, end)

        Port(process, (process.host.ip, 1), accept)

    def set(self, key, value):
        self.values[key] = value.encode()
        if key.startswith("heartbeat"):
            self._on_write(key, value)

    def append(self, key, value):
        self._on_write(key, value)
        self.values[key] = self.values.get(key, b"") + value.encode()
        self._on_append(value.encode())

    def compare_set(self, key, expected, desired):
        if not expected:
            return self.values.setdefault(key, desired.encode())
        if self.values.get(key) == expected:
            self.values[key] = desired
        return self.values.get(key, expected)

    def add(self, key, amount):
        self.values[key] = self.values.get(key, 0) + amount
        return self.values[key]

    def check(self, keys):
        return all(key in self.values for key in keys)

    def get(self, key):
        return self.values.get(key, KeyError)

    def multi_get(self, keys):
        return [self.values[key] for key in keys] if self.check(keys) else KeyError

    def delete_key(self, key):
        return self.values.pop(key, None) is not None


class StoreConnection:
    """A client of a `StoreServer`. As with a `TCPStore`, writes get no answer, and a read can block for ever."""

    def __init__(self, end):
        self._end = end

    def __getattr__(self, name):
        def call(*arguments):
            if self._end.state:
                raise RuntimeError("The connection to the store was lost.")
            if name in ("set", "append"):
                return self._end.send(lambda server, _: getattr(server, name)(*arguments))
            self._end.send(lambda server, end: end.send([getattr(server, name)(*arguments)]))
            if not (answer := self._end.recv()):
                raise RuntimeError("The connection to the store was lost.")
            if answer[0] is KeyError:
                self._end.process.block(5)
                raise RuntimeError("A key is missing.")
            return answer[0]

        setattr(self, name, call)
        return call


@dataclass(frozen=True)
class SimulatedCoordinator(Coordinator):
    process: Process = field(default=None, compare=False)

    def connect(self, timeout):
        store = StoreConnection(self.process.dial((self.host, self.port), timeout))
        store.check([])
        return store


class Group:
    """A Gloo group. Its constructor exchanges addresses through the store, and the higher rank of each pair dials."""

    def __init__(self, process, rendezvous, name):
        self._process, self._rank, self._size = process, rendezvous.rank, rendezvous.size
        self._ends, self._connected, self._is_broken = {}, process.make_event(), False
        self._messages, self._receives = defaultdict(deque), defaultdict(deque)
        world, began = process.world, process.now()
        port = Port(process, (rendezvous.address, -world.take_number()), self._accept)
        rendezvous.store.set(f"{name}/{self._rank}", f"{port.address[0]} {port.address[1]}")
        try:
            for rank in range(self._size):
                ip, number = rendezvous.store.get(f"{name}/{rank}").decode().split()
                if rank != self._rank and process.dialed.get(ip, -1) < began:
                    raise RuleBroken(f"Gloo on {process.host.name} got the address {ip}, which had not answered.")
                if rank < self._rank:
                    end = process.dial((ip, int(number)), 5 * rendezvous.timeout)
                    end.send(self._rank)
                    self._add(rank, end)
            if len(self._ends) < self._size - 1 and not self._connected.wait(5 * rendezvous.timeout):
                raise TimeoutError
        except (OSError, RuntimeError) as error:
            port.close()
            self._break()
            raise RuntimeError("Gloo could not connect.") from error

    def _accept(self, end):
        end.on_data = lambda rank: self._add(rank, end)

    def _add(self, rank, end):
        self._ends[rank] = end
        end.on_data = lambda message: self._match(rank, *message)
        end.on_break = lambda: self._fail(rank)
        if len(self._ends) == self._size - 1:
            self._connected.set()

    def _match(self, rank, tag, data):
        if self._receives[rank, tag]:
            self._receives[rank, tag].popleft().fill(data)
        else:
            self._messages[rank, tag].append(data)

    def _fail(self, rank):
        for (source, _), receives in self._receives.items():
            while source == rank and receives:
                receives.popleft().done.set()

    def _break(self):
        self._is_broken = True
        for rank, end in self._ends.items():
            end.close()
            self._fail(rank)

    def rank(self):
        return self._rank

    def size(self):
        return self._size

    def send(self, tensors, to, tag):
        if self._is_broken or self._ends[to].state:
            raise RuntimeError("The connection is closed.")
        end = self._ends[to]  # Only transfers use a tag, since the updates are small.
        end.send((tag, tensors[0].numpy().copy()), end.peer.process.host.seconds_per_piece if tag else 0.0)
        return SENT

    def recv(self, tensors, source, tag):
        receive = Receive(self, tensors[0])
        if self._messages[source, tag]:
            receive.fill(self._messages[source, tag].popleft())
        elif self._is_broken or self._ends[source].state:
            raise RuntimeError("The connection is closed.")
        else:
            self._receives[source, tag].append(receive)
        return receive


class Receive:
    def __init__(self, group, out):
        self._group, self._out, self._is_filled, self.done = group, out, False, group._process.make_event()

    def fill(self, data):
        self._out.numpy()[: len(data)] = data
        self._is_filled = True
        self.done.set()

    def wait(self, timeout):
        if timeout.total_seconds() < 1:  # As in Gloo, a timeout closes all connections.
            self._group._break()
        self.done.wait()
        if not self._is_filled:
            raise RuntimeError("The connection was closed.")


class Sent:
    def wait(self, _timeout):
        pass


SENT = Sent()
