"""Measure how `anabranch join TOKEN` fetches large files: its rate, its memory, and the delay that it adds to the link.

    python benchmarks/sites/file_transfer.py    # as root; 2 minutes and twice the gigabytes on disk

The friend is killed halfway, and started again. The rate counts from its first start until its command runs, so it
includes both starts. Meanwhile a small message crosses the same link, as the votes and heartbeats of a round would.
"""

import argparse
import asyncio
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

from anabranch.sites import Relay, Token, parse_relay_address
from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.dialer import open_websocket

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.rig import HOSTS, Rig, add_rig_option

_FILES = 4
_WAITING = "import os, time; open('running', 'w').close(); time.sleep(3600 if os.path.exists('is-host') else 0)"
_ECHO = "--echo"


async def print_round_trips(token: Token) -> None:
    async with open_websocket(
        Relay(*parse_relay_address(str(token.address)), token), messages.ECHO_PATH, {}, 20
    ) as link:
        while True:
            began = time.perf_counter()
            await link.send_bytes(b"round")
            await link.receive()
            print(time.perf_counter() - began, flush=True)
            await asyncio.sleep(0.2)


def count_bytes(folder: Path) -> int:
    with suppress(OSError):
        return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    return 0


def measure(rig: Rig, folder: Path, size: int) -> tuple[float, int, list[float]]:
    """Return the seconds in which `size` bytes arrive, the peak memory of either side, and the round trips."""
    source, target = folder / "host", folder / "friend"
    (source / "data").mkdir(parents=True)
    target.mkdir()
    (source / "is-host").touch()
    for number in range(_FILES):
        with (source / "data" / f"{number}.bin").open("wb") as file:
            file.writelines(os.urandom(10**6) for _ in range(size // _FILES // 10**6))
    anabranch = [sys.executable, "-m", "anabranch"]
    hosting = [*anabranch, "host", "--no-check", "--", sys.executable, "-c", _WAITING, "data"]
    os.environ |= rig.environment | {"no_proxy": "*"}
    host = psutil.Popen([*rig.on(HOSTS[0]), *hosting], cwd=source, stdout=subprocess.PIPE, text=True)
    token = re.findall(r"join (\S+)", host.stdout.readline())[0]
    echo = psutil.Popen([*rig.on(HOSTS[1]), sys.executable, __file__, _ECHO, token], stdout=subprocess.PIPE)
    echo.stdout.readline()
    peak = 0
    began = time.monotonic()
    try:
        for has_ended in (lambda: count_bytes(target) > size / 2, lambda: any(target.glob("*/running"))):
            friend = psutil.Popen([*rig.on(HOSTS[1]), *anabranch, "join", token, "--yes"], cwd=target)
            while not has_ended() and friend.poll() is None:
                with suppress(psutil.Error):
                    peak = max(peak, *(x.memory_info().rss for y in (host, friend) for x in [y, *y.children(True)]))
                time.sleep(0.2)
            if not has_ended():
                raise SystemExit("The friend has failed. See its output above.")
            stop(friend)
        seconds = time.monotonic() - began
    finally:
        stop(echo)
        stop(host)
    return seconds, peak, [float(line) for line in echo.stdout]


def stop(process: psutil.Popen) -> None:
    with suppress(psutil.Error):
        for each in [*process.children(recursive=True), process]:
            each.kill()


def main() -> None:
    if sys.argv[1:2] == [_ECHO]:
        asyncio.run(print_round_trips(Token.parse(sys.argv[2], "")))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser, is_always_used=True)
    parser.add_argument("--gigabytes", type=float, default=2)
    parser.add_argument("--mbit", type=float, default=200)
    parser.add_argument("--delay-ms", type=float, default=10, help="One-way delay. Default: 10.")
    options = parser.parse_args()
    size = round(options.gigabytes * 1e9)
    with tempfile.TemporaryDirectory() as folder:
        rig = Rig(options.rig, options.mbit, Path(folder), delay_ms=options.delay_ms)
        with rig.up():
            seconds, peak, round_trips = measure(rig, Path(folder), size)
    print(f"{size * 8 / seconds / 1e6:.0f} Mbit/s, {size * 8 / seconds / 1e6 / options.mbit:.0%} of the link")
    print(f"peak memory {peak / 1e6:.0f} MB")
    print(
        f"round trips: median {1000 * statistics.median(round_trips):.0f} ms, longest {1000 * max(round_trips):.0f} ms"
    )


if __name__ == "__main__":
    main()
