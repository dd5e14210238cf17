"""A stand-in for iroh's relay. It trusts every key, has no TLS, and cannot tell a client its public address."""

import sys
from contextlib import suppress

from aiohttp import web

CHALLENGE, CONFIRMATION, PING, PONG = 0, 2, 9, 10
DELIVERIES = {4: 6, 5: 7}  # a datagram or a batch of them, from a client and to one
sockets = {}


async def serve(request):
    socket = web.WebSocketResponse(protocols=["iroh-relay-v2"], compress=False)
    await socket.prepare(request)
    await socket.send_bytes(bytes([CHALLENGE, *bytes(16)]))
    sender = (await socket.receive_bytes())[1:33]
    sockets[sender] = socket
    await socket.send_bytes(bytes([CONFIRMATION]))
    async for message in socket:
        kind, body = message.data[0], message.data[1:]
        with suppress(ConnectionError):
            if kind == PING:
                await socket.send_bytes(bytes([PONG]) + body)
            elif kind in DELIVERIES and (receiver := sockets.get(body[:32])) is not None:
                await receiver.send_bytes(bytes([DELIVERIES[kind]]) + sender + body[32:])
    return socket


async def answer(_):
    return web.Response()


application = web.Application()
application.add_routes([web.get("/relay", serve), web.get("/{name}", answer)])
web.run_app(application, host=sys.argv[1], port=int(sys.argv[2]), print=None)
