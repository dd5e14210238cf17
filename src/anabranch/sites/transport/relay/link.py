"""The lanes of a process to the relay, and the long link whose messages they carry."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor

from anabranch.comm.base import Request, RequestGroup
from anabranch.comm.long_link import SMALL_BYTES, LinkMeter, LongLink, choose_connections
from anabranch.comm.torch.group import as_bytes
from anabranch.sites.log.job import Job, find_center
from anabranch.sites.transport.base import BaseConnections
from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.client import RelayClient
from anabranch.sites.transport.relay.dialer import DialError, open_lane
from anabranch.sites.transport.relay.frames import FrameConnection
from anabranch.sites.transport.relay.streams import Streams

_CLOSED = "The connections to the other sites were closed."
_RETRY_SECONDS = 0.2
_IDLE_TIMEOUTS = 2  # after which a signal keeps NATs and proxies from forgetting a lane
_SMALL_TAG = 2**32 - 1


class RelayConnections(BaseConnections):
    """The lanes over which the relay of `client` connects this process to the other `processes` of `job`.

    One TCP connection cannot fill a link with a long round trip, so there are several, and all peers share them.
    """

    def __init__(self, client: RelayClient, job: Job, name: str, processes: Sequence[str]) -> None:
        super().__init__(name, processes, client.process)
        self._client = client
        self._round_trip = job.round_trip
        count = min(job.connections or choose_connections(job.round_trip) or 1, messages.MAX_LANES)
        self._count = self.divide_count(count)
        self._has_frames = asyncio.Event()
        self._streams = Streams(self, lambda: client.call_soon(self._has_frames.set))
        self._lanes: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Begin to open the lanes in the background. Every one of the sites must call this."""
        self._client.call_soon(self._open_lanes)

    def open(self, meter: LinkMeter) -> "RelayLink":
        """Return the link, whose traffic is counted in `meter`. Its messages wait until a lane is open."""
        # A message crosses two links, that of its sender and that of its receiver.
        return RelayLink(self._streams, self._count, 2 * self._round_trip, meter)

    def close(self) -> None:
        """Close the lanes, including those that are still being opened."""
        self._streams.fail(_CLOSED)
        self._client.call_soon(self._cancel_lanes)

    def _open_lanes(self) -> None:
        if not (self._lanes or self._streams.failure):
            self._lanes = [self._client.spawn(self._run_lane(number)) for number in range(self._count)]

    def _cancel_lanes(self) -> None:
        for lane in self._lanes:
            lane.cancel()
        self._lanes = []

    async def _run_lane(self, number: int) -> None:
        """Carry frames in one lane. Its end loses frames, so it ends all lanes, and the protocol makes new ones."""
        client = self._client
        query = {"process": client.process, "name": self.name, "ranks": self.ranks, "lane": str(number)}
        try:
            while True:
                try:
                    async with client.connect(open_lane, messages.LANE_PATH, query) as lane:
                        client.update_status(lane_problem="")
                        await self._read(lane)
                    return
                except DialError as error:
                    if error.cause in ("token", "stale"):
                        return
                    client.update_status(lane_problem=str(error))
                await asyncio.sleep(_RETRY_SECONDS)
        except messages.Malformed as error:
            self._streams.fail(f"The relay has passed on {error}.")
        finally:
            self._streams.fail(_CLOSED)
            self._lanes = [each for each in self._lanes if each is not asyncio.current_task()]
            self._cancel_lanes()

    async def _read(self, lane: FrameConnection) -> None:
        is_complete = asyncio.Event()
        writing = self._client.spawn(self._write(lane, is_complete))
        try:
            with suppress(ConnectionError):
                while frame := await lane.receive():
                    if frame == messages.SIGNAL_FRAME:
                        is_complete.set()
                    else:
                        self._streams.accept(frame)
        finally:
            writing.cancel()

    async def _write(self, lane: FrameConnection, is_complete: asyncio.Event) -> None:
        with suppress(ConnectionError):
            await lane.send(messages.SIGNAL_FRAME)
            await self._wait(lane, is_complete)
            while True:
                if (frame := self._streams.take_frame()) is None:
                    self._has_frames.clear()
                    await self._wait(lane, self._has_frames)
                else:
                    await lane.send(frame)
                    await asyncio.sleep(0)  # The lanes take turns, and one that is full is passed over.

    async def _wait(self, lane: FrameConnection, event: asyncio.Event) -> None:
        """Wait until `event` has been set, and keep `lane` alive."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_TIMEOUTS * self._client.timeout):
                    await event.wait()
                return
            await lane.send(messages.SIGNAL_FRAME)


class RelayLink(LongLink):
    """A long link over `streams`, which use that number of `lanes`."""

    can_poll = True

    def __init__(self, streams: Streams, lanes: int, round_trip: float, meter: LinkMeter) -> None:
        super().__init__(streams.connections.rank(), streams.connections.size(), lanes, round_trip, meter)
        self._streams = streams
        self.center = find_center(streams.connections.sites)

    def _start_sending(self, x: Tensor, to: int, tag: int) -> Request:
        return self._streams.send(_view_bytes(x), to, tag)

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        return self._streams.receive(_view_bytes(out), source, tag)

    def _start_gathering(self, x: Tensor) -> tuple[Tensor, Request]:
        # A site that is at another step may send another length, and must get as far as the check of its step.
        memory = torch.zeros(self.size, SMALL_BYTES, dtype=torch.uint8, device="cpu")
        rows = memory.view(x.dtype)[:, : len(x)]
        rows[self.rank] = x
        own_row = _view_bytes(memory[self.rank, : max(1, x.nbytes)])
        requests = [self._streams.send(own_row, peer, _SMALL_TAG) for peer in self._peers]
        for peer in self._peers:
            requests.append(self._streams.receive(_view_bytes(memory[peer]), peer, _SMALL_TAG, may_be_shorter=True))
        return rows, RequestGroup(requests)


def _view_bytes(x: Tensor) -> memoryview:
    return as_bytes(x.detach()).numpy().data if x.numel() else memoryview(b"")
