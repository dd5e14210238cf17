"""The frames of a lane on real connections, and the private socket of a coordinator's own machine."""

import asyncio
import random
import socket
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from time_limits import scale_timeout

from anabranch.sites.transport.relay.frames import FrameConnection
from anabranch.sites.transport.relay.local import LOCAL_FOLDER, describe_listener, find_local_socket, listening_locally
from anabranch.sites.transport.relay.messages import DATA, MAX_PART_BYTES, FrameHeader, Malformed

HEADER = FrameHeader(DATA, 0, 1, 0, 0)


@asynccontextmanager
async def open_pair():
    loop = asyncio.get_running_loop()
    transports = [(await loop.create_connection(asyncio.Protocol, sock=end))[0] for end in socket.socketpair()]
    try:
        async with asyncio.timeout(scale_timeout(20)):
            yield *map(FrameConnection, transports), transports[0]
    finally:
        for transport in transports:
            transport.abort()
        await asyncio.sleep(0)


@pytest.mark.parametrize("piece", [7, 1000, 1 << 20])
def test_frames_of_all_sizes_arrive_whole_however_the_bytes_are_cut(piece):
    rng = random.Random(piece)
    sizes = [0, 1, 0, 300, 17_000, 5, 16_350, *([MAX_PART_BYTES, 3, MAX_PART_BYTES] if piece > 7 else [])]
    frames = [HEADER.pack(rng.randbytes(size)) for size in sizes]
    stream = b"".join(frames)

    async def send(sender):
        for start in range(0, len(stream), piece):
            await sender.send(stream[start : start + piece])
            await asyncio.sleep(0)

    async def carry():
        async with open_pair() as (sender, receiver, _), asyncio.TaskGroup() as tasks:
            tasks.create_task(send(sender))
            return [bytes(await receiver.receive()) for _ in frames]

    assert asyncio.run(carry()) == frames


def test_receiver_that_takes_nothing_holds_its_sender_up_until_the_connection_ends():
    sent = []

    async def flood(sender):
        while True:
            await sender.send(HEADER.pack(bytes(MAX_PART_BYTES)))
            sent.append(MAX_PART_BYTES)
            await asyncio.sleep(0)

    async def stall():
        async with open_pair() as (sender, _, transport):
            flooding = asyncio.create_task(flood(sender))
            for _ in range(500):
                await asyncio.sleep(0)
            transport.abort()
            await flooding

    with pytest.raises(ConnectionError):
        asyncio.run(stall())
    assert sum(sent) < 16 << 20


def test_frame_that_claims_too_many_bytes_is_refused_before_they_arrive():
    async def claim():
        async with open_pair() as (sender, receiver, _):
            await sender.send(HEADER.pack()[:-4] + b"\xff" * 4)
            await receiver.receive()

    with pytest.raises(Malformed, match="a frame of 4,294,967,"):
        asyncio.run(claim())


@pytest.mark.skipif(sys.platform == "win32", reason="needs Unix sockets")
def test_local_socket_is_used_only_in_a_private_folder_and_for_its_own_relay(monkeypatch):
    fingerprint = bytes(range(32))
    with listening_locally(fingerprint) as listener:
        assert find_local_socket(fingerprint) is None
        folder = Path(describe_listener(listener)[LOCAL_FOLDER])
        monkeypatch.setenv(LOCAL_FOLDER, str(folder))
        assert find_local_socket(fingerprint).is_socket()
        assert not find_local_socket(bytes(32)).exists()
        folder.chmod(0o755)
        assert find_local_socket(fingerprint) is None
    assert not folder.exists()


def test_temporary_folder_with_too_long_a_path_gives_no_socket(tmp_path, monkeypatch):
    (folder := tmp_path / ("long" * 30)).mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    with listening_locally(bytes(32)) as listener:
        assert describe_listener(listener) == {}
