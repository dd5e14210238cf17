"""Compare the tunnel of `anabranch host --internet` with a forwarded port, between two emulated homes.

    python benchmarks/sites/tunnel.py rate --mbit 200 --round-trip-ms 20    # as root, with iproute2 and nftables
    python benchmarks/sites/tunnel.py job --mbit 50 --round-trip-ms 40

`rate` sends from the friend over as many connections as a job would open, and counts the later half of the time.
`job` gives the seconds of a late step of `candidates/paced_job.py` with `auto`. Figures are medians of runs in turns.
All runs in a network namespace without a route out, with the tests' routers and their stand-in for iroh's relay.
"""

import argparse
import fcntl
import json
import os
import re
import select
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from contextlib import chdir, suppress
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/launcher"))
from routers import RELAY_URL, build_home, build_internet, describe_home, shell, start_relay

from anabranch.comm.long_link import choose_connections
from anabranch.sites.transport.tunnel.control import Tunnel
from anabranch.sites.transport.tunnel.messages import DIRECT, TunnelSettings

_PUBLIC = "198.18.0.10"
_PORT = 29400
_FORWARDED = 29401  # The router passes it on to `_PORT`.
_TAP = (0x400454CA, 0x1002)  # TUNSETIFF, and IFF_TAP with IFF_NO_PI
_QUEUE_SECONDS = 0.05  # of a router's buffer
_SECRET = "11" * 32
_BLOCK = bytes(1 << 18)


def slow_down(mbit: float, round_trip: float) -> None:
    """Put a line with that rate and delay before the friend's router. It needs no netem, which many kernels lack."""
    taps = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]
    for tap, name in zip(taps, (b"near", b"far"), strict=True):
        fcntl.ioctl(tap, _TAP[0], struct.pack("16sH", name, _TAP[1]))
    shell(
        "ip link add line up type bridge; ip link set friend-outer master line",
        "ip link set far master line up; ip link set near master lan up",
    )
    if os.fork():
        return
    queues = {tap: deque[tuple[float, bytes]]() for tap in taps}
    free_at = dict.fromkeys(taps, 0.0)
    while True:
        due = min((queue[0][0] for queue in queues.values() if queue), default=time.monotonic() + 1)
        time.sleep(0.0003)  # Frames then pass in batches, which leaves the processors to the sites.
        select.select(taps, [], [], max(0, due - time.monotonic()))
        now = time.monotonic()
        for source, target in (taps, taps[::-1]):
            queue = queues[source]
            with suppress(BlockingIOError):
                while frame := os.read(source, 2048):
                    if free_at[source] < now + _QUEUE_SECONDS:
                        free_at[source] = max(free_at[source], now) + 8 * len(frame) / (mbit * 1e6)
                        queue.append((free_at[source] + round_trip / 2, frame))
            while queue and queue[0][0] <= now:
                os.write(target, queue.popleft()[1])


def start(site: str, *command: str) -> subprocess.Popen[str]:
    folder = tempfile.mkdtemp(dir=".")
    words = ["ip", "netns", "exec", site, sys.executable, *command]
    variables = os.environ | describe_home(site)
    return subprocess.Popen(
        words, cwd=folder, env=variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


def receive(options: argparse.Namespace) -> None:
    """Print the rate of all that arrives at the host's port."""
    server = socket.create_server(("", _PORT))
    tunnel = Tunnel(TunnelSettings(RELAY_URL, _PORT, _SECRET))
    print("ready", flush=True)
    sizes = list[int]()

    def drain(connection: socket.socket) -> None:
        while block := connection.recv(len(_BLOCK)):
            sizes.append(len(block))

    for _ in range(options.connections):
        threading.Thread(target=drain, args=[server.accept()[0]], daemon=True).start()
    time.sleep(options.seconds / 2)
    earlier = sum(sizes)
    time.sleep(options.seconds / 2)
    print(8 * (sum(sizes) - earlier) / (options.seconds / 2) / 1e6, flush=True)
    tunnel.close()


def send(options: argparse.Namespace) -> None:
    """Send to the host until it ends."""
    address = (_PUBLIC, _FORWARDED)
    if options.way == "tunnel":
        import iroh

        key = iroh.SecretKey.from_bytes(bytes.fromhex(_SECRET)).public().to_bytes()
        tunnel = Tunnel(TunnelSettings(RELAY_URL, host=key.hex()))
        address = ("127.0.0.1", tunnel.state.port)
    connections = [socket.create_connection(address) for _ in range(options.connections)]
    while options.way == "tunnel" and tunnel.path != DIRECT:  # No stream reaches the host before its first byte.
        time.sleep(0.1)
    while True:
        for connection in select.select([], connections, [])[1]:
            connection.send(_BLOCK, socket.MSG_DONTWAIT)


def measure_rate(way: str, options: argparse.Namespace) -> float:
    """Return the Mbit/s from the friend to the host."""
    count = choose_connections(options.round_trip_ms / 1000) or 1
    arguments = ["--way", way, "--connections", str(count), "--seconds", str(options.seconds)]
    with start("host", __file__, "receive", *arguments) as host:
        assert host.stdout is not None
        host.stdout.readline()
        with start("friend", __file__, "send", *arguments) as friend:
            rate = float(host.stdout.readline())
            friend.kill()
    return rate


def measure_job(way: str, options: argparse.Namespace) -> float:
    """Return the seconds of a late step."""
    from candidates import paced_job

    job = paced_job.Job(steps=options.steps)
    commands = [
        ["--", sys.executable, paced_job.__file__, json.dumps(job), str(Path(f"{site}.json").resolve()), "site"]
        for site in ("host", "friend")
    ]
    reach = ["--relay", RELAY_URL] if way == "tunnel" else ["--address", f"{_PUBLIC}:{_FORWARDED}"]
    words = ["--no-check", "--send-nothing", "--start-sites", "2", "--strategy", "auto", "--listen", f"0.0.0.0:{_PORT}"]
    with start("host", "-m", "anabranch", "host", *words, *reach, *commands[0]) as host:
        assert host.stdout is not None
        token = next(match[1] for line in host.stdout if (match := re.search(r"anabranch join (\S+)", line)))
        with start("friend", "-m", "anabranch", "join", token, *commands[1]) as friend:
            output = host.communicate()[0]
            friend.communicate()
    if host.returncode or (way == "tunnel" and "is direct" not in output):
        raise SystemExit(output)
    print(*re.findall(r"For 2 sites.*?\. ", " ".join(output.split())), flush=True)
    steps = [end - began for began, end in pairwise(json.loads(Path("host.json").read_text(encoding="utf-8")))]
    return statistics.fmean(steps[len(steps) // 2 : -1])


def compare(options: argparse.Namespace) -> None:
    build_internet()
    build_home("host", 10, "home")
    build_home("friend", 11, "home")
    rule = f"iifname wan tcp dport {_FORWARDED} dnat to 192.168.10.2:{_PORT}"
    chain = f"table ip router {{ chain ports {{ type nat hook prerouting priority -100; {rule}; }}; }}"
    shell(f"echo '{chain}' | ip netns exec host-outer nft -f -")
    slow_down(options.mbit, options.round_trip_ms / 1000)
    start_relay()
    measure, unit = (measure_rate, "Mbit/s") if options.task == "rate" else (measure_job, "s")
    figures: dict[str, list[float]] = {"port": [], "tunnel": []}
    for way in [*figures] * options.repeats:
        figures[way].append(measure(way, options))
    for way, values in figures.items():
        print(f"{way}: {statistics.median(values):.4g} {unit} ({min(values):.4g} to {max(values):.4g})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=["rate", "job", "send", "receive"], metavar="{rate,job}")
    parser.add_argument("--mbit", type=float, default=200)
    parser.add_argument("--round-trip-ms", type=float, default=20)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=16, help="Of each measurement of a rate.")
    parser.add_argument("--steps", type=int, default=24, help="Of each job.")
    parser.add_argument("--way", help=argparse.SUPPRESS)
    parser.add_argument("--connections", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    if options.way:
        (send if options.task == "send" else receive)(options)
    elif os.getpid() == 1:
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            compare(options)
    else:  # The end of that first process ends all others, and removes the namespaces.
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        sys.exit(subprocess.run([*unshare, sys.executable, __file__, *sys.argv[1:]], check=False).returncode)


if __name__ == "__main__":
    main()
