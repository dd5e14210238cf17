"""An HTTP proxy that only tunnels, as that of a company does for HTTPS."""

import base64
import socket
import socketserver
import threading
import time
from contextlib import suppress


class Proxy(socketserver.ThreadingTCPServer):
    """Listens at `host`, tunnels only to `target`, and wants the `password` of the user "user" if there is one.

    It answers each request after `delay` seconds.
    """

    daemon_threads = True
    delay = 0.0

    def __init__(self, host, target, password=None):
        super().__init__((host, 0), Tunnel)
        self.target, self.password, self.requests = target, password, []
        self.address = f"{host}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()


class Tunnel(socketserver.StreamRequestHandler):
    rbufsize = 0

    def handle(self):
        head = b"".join(iter(lambda: self.rfile.readline() or b"\r\n", b"\r\n"))
        self.server.requests.append(head)
        time.sleep(self.server.delay)
        host, port = self.server.target
        if self.server.password and base64.b64encode(f"user:{self.server.password}".encode()) not in head:
            self.wfile.write(b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n")
        elif not head.startswith(f"CONNECT {host}:{port} ".encode()):
            self.wfile.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        else:
            with suppress(OSError), socket.create_connection((host, port)) as remote:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                threading.Thread(target=copy, args=(remote, self.connection), daemon=True).start()
                copy(self.connection, remote)


def copy(source, target):
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
