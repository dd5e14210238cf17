"""The relay in the world of `site_world.py`: the real `Hub`, `Switch`, client and lanes, over simulated sockets.

Each client's event loop runs in its greenlet, on virtual time. Only HTTP, TLS and the framing are left out.
"""

import asyncio
import sys
from collections import deque
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

from aiohttp import WSMsgType
from site_world import RESET, Port

from anabranch.sites.log.events import encode
from anabranch.sites.log.job import get_site
from anabranch.sites.transport.relay import client, hub, link, messages, streams, switch
from anabranch.sites.transport.relay.dialer import DialError
from anabranch.sites.transport.relay.tokens import Relay

TICK_SECONDS = 0.2


@dataclass(frozen=True)
class SimulatedRelay(Relay):
    process: object = field(default=None, compare=False)


def list_patches(world):
    """Return the attributes that put the relay's code into `world`."""
    own_asyncio = SimpleNamespace(**vars(asyncio) | {"Runner": lambda **_: Runner(world.current)})
    return [
        (client, "asyncio", own_asyncio),
        (client, "open_websocket", dial),
        (link, "open_lane", dial),
        (streams, "threading", SimpleNamespace(Condition=lambda: Condition(world.current))),
        (hub, "time", SimpleNamespace(monotonic=lambda: world.now)),
        (hub, "make_token", lambda: f"{world.take_number():x}"),
    ]


class Condition:
    """A `threading.Condition`. It needs no lock, since a greenlet runs until it waits."""

    def __init__(self, process):
        self._process, self._waiters = process, []

    def __enter__(self):
        pass

    def __exit__(self, *_):
        pass

    def notify_all(self):
        self._process.wake(self._waiters)

    def wait_for(self, predicate):
        while not predicate():
            self._process.block(None, self._waiters)


class EventLoop(asyncio.BaseEventLoop):
    def __init__(self, process):
        super().__init__()
        self._process, self._waiters, self._selector = process, [], self

    def time(self):
        return self._process.now()

    def select(self, timeout):
        if timeout == 0:
            return
        hooks = sys.get_asyncgen_hooks()  # These and the running loop belong to the thread, which all greenlets share.
        asyncio._set_running_loop(None)
        try:
            self._process.block(timeout, self._waiters)
        finally:
            asyncio._set_running_loop(self)
            sys.set_asyncgen_hooks(*hooks)

    def _process_events(self, _events):
        pass

    def _write_to_self(self):
        self._process.wake(self._waiters)


class Runner:
    """An `asyncio.Runner` that cancels the remaining tasks in a fixed order."""

    def __init__(self, process):
        self._loop, self._tasks = EventLoop(process), {}
        self._loop.set_task_factory(self._make_task)

    def _make_task(self, loop, work, **options):
        task = asyncio.Task(work, loop=loop, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def get_loop(self):
        return self._loop

    def run(self, work):
        self._loop.run_until_complete(work)

    def __enter__(self):
        pass

    def __exit__(self, *_):
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            self._loop.run_until_complete(asyncio.gather(*self._tasks, return_exceptions=True))
        self._loop.close()


class Connection:
    """A site's `end` of a WebSocket or of a lane."""

    def __init__(self, end, loop):
        self._end, self._inbox, self._has_news = end, deque(), asyncio.Event()

        def wake():
            with suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(self._has_news.set)

        end.on_data = lambda data: (self._inbox.append(data), wake())
        end.on_break = wake

    async def send(self, data):
        if self._end.state:
            raise ConnectionResetError
        self._end.send(data)

    send_str = send

    async def receive(self):
        while not (self._inbox or self._end.state):
            self._has_news.clear()
            await self._has_news.wait()
        if not self._inbox:
            return Closed()
        data = self._inbox.popleft()
        return SimpleNamespace(type=WSMsgType.TEXT, data=data) if isinstance(data, str) else data


class Closed(bytes):
    """The end of a connection, as an empty frame and as the message of a WebSocket."""

    type = WSMsgType.CLOSED


@asynccontextmanager
async def dial(relay, path, query, seconds):
    process, loop = relay.process, asyncio.get_running_loop()
    is_done = asyncio.Event()
    dialing = process.start(partial(process.dial, (relay.host, relay.port), seconds))
    dialing.add_done_callback(lambda _: loop.is_closed() or loop.call_soon_threadsafe(is_done.set))
    try:
        await is_done.wait()
        if dialing.exception():
            raise DialError("port", "it does not answer")
        connection = Connection(dialing.result(), loop)
        await connection.send((path, query))
        is_open = None
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                is_open = await connection.receive()
        if is_open is not True:
            raise DialError("stale" if is_open is False else "port", "it has not opened")
        yield connection
    finally:
        dialing.add_done_callback(lambda done: done.exception() or done.result().close())


def finish(work):
    """Return the result of a coroutine that never waits."""
    try:
        work.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError


class RelayServer:
    """The counterpart of `StoreServer`, which passes each connection to the `Hub` or the `Switch` as the real one does.

    Attributes:
        lanes: The ends of the open lanes, with the ID of each one's site.
    """

    def __init__(self, process, on_append, _on_write):
        self.process, self.lanes = process, {}
        self._switch = switch.Switch(lambda site: setattr(self._hub, "suspect", site))
        self._hub = hub.Hub(self._switch.follow)
        apply = self._hub._apply
        self._hub._apply = lambda event: (apply(event), on_append(encode(event.to_json())))
        Port(process, (process.host.ip, 1), self._accept)
        process.start(self._tick)

    def break_lane(self, end):
        self.lanes.pop(end)
        end.close()
        end._arrive(RESET)

    def _tick(self):
        while True:
            self.process.block(TICK_SECONDS)
            self._hub.tick()

    def _accept(self, end):
        def route(request):
            path, query = request
            (self._serve_control if path == messages.CONTROL_PATH else self._serve_lane)(end, query)

        end.on_data = route

    def _abort(self, end):
        end.close()
        self._soon(end.on_break)

    def _soon(self, function):
        self.process.world.call_later(0, lambda: self.process.is_alive and function())

    def _serve_control(self, end, query):
        def write():
            if not end._is_closed and (answer := self._hub.make_answer(session)):
                end.send(answer)

        session = hub.Session(query["process"], partial(self._soon, write), partial(self._abort, end))
        end.on_data = lambda text: self._hub.receive(session, text) or self._abort(end)
        end.on_break = lambda: (self._hub.disconnect(session), end.close())
        end.send(data=True)
        self._hub.connect(session)

    def _serve_lane(self, end, query):
        site, name, lane = get_site(query["process"]), query["name"], None
        seconds = 0.0 if name == self._hub.job.group else end.peer.process.host.seconds_per_piece

        async def send(frame):
            end.send(frame, seconds)

        def receive(frame):
            nonlocal lane
            if lane is None:
                arguments = (name, int(query["lane"]), query["process"], own, query["ranks"])
                lane = finish(self._switch.attach(self._hub.job, *arguments)) or self._abort(end)
            elif frame != messages.SIGNAL_FRAME:
                finish(self._switch.forward(lane, site, frame))

        def detach():
            self.lanes.pop(end, None)
            end.close()
            if lane:
                self._switch.detach(lane, site, own)

        own = switch.End(send, partial(self._abort, end))
        end.on_data, end.on_break = receive, detach
        end.send(is_listed := site in switch.list_sites(self._hub.job, name))
        if is_listed:
            self.lanes[end] = site
        else:
            end.close()
