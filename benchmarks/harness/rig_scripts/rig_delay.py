#!/usr/bin/env python3
"""Create virtual hosts whose links have a delay, and remove them on SIGTERM or Ctrl-C. Requires root and iproute2.

The hosts have the same names, addresses and hostfile as those of `rig.sh`. The only interface of each is a TAP device,
and this process is the switch between them, so the kernel needs no netem. It prints a line when the hosts are ready.
"""

import argparse
import ctypes
import fcntl
import heapq
import os
import select
import shutil
import signal
import struct
import subprocess
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

MTU = 9000
MAX_FRAME_BYTES = MTU + 64
MAX_QUEUED_BYTES = 4 << 20
FRAMES_PER_READ = 64  # A busy sender must not hold up the deliveries.
MIN_SLEEP_SECONDS = 2e-4  # The switch polls through shorter waits, because it would oversleep them.
CLONE_NEWNET, TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x40000000, 0x400454CA, 0x0002, 0x1000


@dataclass
class Port:
    """A host's connection to the switch. Its link is busy in each direction until the given time."""

    tap: int
    bytes_per_second: float
    sending_until: float = 0.0
    receiving_until: float = 0.0
    # A heap of the frames for the host, with the times of their last and first bits. Senders thus take turns.
    queue: list[tuple[float, float, bytes]] = field(default_factory=list)
    queued_bytes: int = 0

    def compute_arrival(self) -> float:
        """Return the time at which the host has all of its next frame."""
        last_bit, first_bit, frame = self.queue[0]
        return max(last_bit, max(self.receiving_until, first_bit) + len(frame) / self.bytes_per_second)


class Switch:
    """Ethernet switch that holds each frame for its time on the sender's and the receiver's link, plus a delay."""

    def __init__(self, taps: list[int], delay_seconds: float, rates: list[float]) -> None:
        self._ports = {get_mac_address(number): Port(tap, rates[number]) for number, tap in enumerate(taps)}
        self._delay_seconds = delay_seconds
        self.dropped_frames = 0

    def forward_forever(self) -> None:
        senders = {port.tap: port for port in self._ports.values()}
        with select.epoll() as poller:
            for tap in senders:
                poller.register(tap, select.EPOLLIN)
            while True:
                for tap, _ in poller.poll(self._compute_timeout()):
                    self._read_frames(senders[tap])
                self._deliver_due_frames()

    def _compute_timeout(self) -> float:
        arrivals = [port.compute_arrival() for port in self._ports.values() if port.queue]
        if not arrivals:
            return 1.0
        seconds = min(arrivals) - time.perf_counter()
        return seconds if seconds > MIN_SLEEP_SECONDS else 0.0

    def _read_frames(self, sender: Port) -> None:
        for _ in range(FRAMES_PER_READ):
            try:
                frame = os.read(sender.tap, MAX_FRAME_BYTES)
            except BlockingIOError:
                return
            self._queue_frame(frame, sender)

    def _queue_frame(self, frame: bytes, sender: Port) -> None:
        wire_seconds = len(frame) / sender.bytes_per_second
        sender.sending_until = max(sender.sending_until, time.perf_counter()) + wire_seconds
        addressee = self._ports.get(frame[:6])
        receivers = [addressee] if addressee else [port for port in self._ports.values() if port is not sender]
        for receiver in receivers:
            if receiver.queued_bytes > MAX_QUEUED_BYTES:
                self.dropped_frames += 1
                continue
            last_bit = sender.sending_until + self._delay_seconds
            heapq.heappush(receiver.queue, (last_bit, last_bit - wire_seconds, frame))
            receiver.queued_bytes += len(frame)

    def _deliver_due_frames(self) -> None:
        now = time.perf_counter()
        for port in self._ports.values():
            while port.queue and (arrival := port.compute_arrival()) <= now:
                port.receiving_until = arrival
                *_, frame = heapq.heappop(port.queue)
                port.queued_bytes -= len(frame)
                try:
                    os.write(port.tap, frame)
                except OSError:
                    self.dropped_frames += 1


def get_mac_address(number: int) -> bytes:
    return bytes([2, 0, 0, 0, 0, number])


def get_ip_address(number: int) -> str:
    return f"10.77.0.{10 + number}"


def run_ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)


def enter_namespace(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "Cannot enter a network namespace")


def open_tap(host: str, device: str) -> int:
    """Create the TAP device `device` in the namespace `host`, and return its file descriptor."""
    with Path("/proc/self/ns/net").open("rb") as original, Path("/run/netns", host).open("rb") as namespace:
        enter_namespace(namespace.fileno())
        try:
            tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", device.encode(), IFF_TAP | IFF_NO_PI))
        finally:
            enter_namespace(original.fileno())
    return tap


def create_host(number: int, count: int, cleanup: ExitStack) -> int:
    """Create one of `count` hosts, which `cleanup` removes, and return the file descriptor of its TAP device."""
    host, device = f"mph{number}", f"ve{number}"
    run_ip("netns", "add", host)
    cleanup.callback(run_ip, "netns", "del", host)
    tap = open_tap(host, device)
    run_ip("-n", host, "link", "set", "lo", "up")
    run_ip("-n", host, "link", "set", device, "address", get_mac_address(number).hex(":"), "mtu", str(MTU), "up")
    run_ip("-n", host, "addr", "add", f"{get_ip_address(number)}/24", "dev", device)

    settings = Path("/etc/netns", host)  # `ip netns exec` shows its files in /etc.
    settings.mkdir(parents=True, exist_ok=True)
    cleanup.callback(shutil.rmtree, settings)
    addresses = "".join(f"{get_ip_address(other)} mph{other}\n" for other in range(count))
    (settings / "hosts").write_text(f"127.0.0.1 localhost\n{addresses}", encoding="utf-8")
    return tap


def write_hostfile(count: int) -> None:
    state = Path(os.environ.get("RIG_DIR", "/tmp/anabranch-rig"))
    state.mkdir(parents=True, exist_ok=True)
    slots = os.environ.get("SLOTS", "2")
    (state / "hostfile").write_text("".join(f"mph{number} slots={slots}\n" for number in range(count)), "utf-8")


def stop(*_: object) -> None:
    # After Ctrl-C, the benchmark also sends SIGTERM, which must not interrupt the removal of the hosts.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("hosts", type=int, help="Number of hosts.")
    parser.add_argument("delay_ms", type=float, help="One-way delay in milliseconds.")
    parser.add_argument("mbit", type=float, help="Speed of each link in Mbit/s.")
    parser.add_argument("last_mbit", type=float, nargs="?", help="Speed of the last host's link. Default: the same.")
    options = parser.parse_args()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    with ExitStack() as cleanup:
        taps = [create_host(number, options.hosts, cleanup) for number in range(options.hosts)]
        write_hostfile(options.hosts)
        speeds = [options.mbit] * (options.hosts - 1) + [options.last_mbit or options.mbit]
        switch = Switch(taps, options.delay_ms / 1e3, [mbit * 1e6 / 8 for mbit in speeds])
        with suppress(KeyboardInterrupt):
            print("The hosts are up.", flush=True)
            switch.forward_forever()
    print(f"The hosts are down. The switch dropped {switch.dropped_frames} frames.", flush=True)


if __name__ == "__main__":
    main()
