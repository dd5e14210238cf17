"""Measure what the processes of a large job cost a real coordinator: their heartbeats, their lanes and each round.

    python benchmarks/sites/coordinator_load.py [256+128 512+512 32x8]

Each process is a thread with the real client and the real lanes of a link with a round trip of 100 ms, and no model. In
a round, all arrive, exchange their headers and vote. The bytes are TCP's payload in both directions, from `ss`.
"""

import argparse
import gc
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import psutil
import torch

from anabranch.sites.log.events import Arrive, Claim, Vote
from anabranch.sites.log.job import Job, Position, get_site, get_size, list_processes, make_site_id, make_token
from anabranch.sites.log.verdicts import Arrival
from anabranch.sites.protocol.layout import pair_ranks
from anabranch.sites.transport.relay.client import RelayClient, RelayPeers
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.link import LinkMeter, RelayConnections
from anabranch.sites.transport.relay.tokens import find_relay
from anabranch.utils.platforms import raise_open_file_limit

ROUNDS = 3


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, "The job is stuck."
        time.sleep(0.2)


def change_status(client, _elapsed):
    """Give each heartbeat new figures, as training does, so that compression cannot remove them."""
    names = "step_seconds progress loss examples_per_second tokens_per_second speed_expires link_bytes_per_second"
    number = random.randrange(1 << 32)
    client.update_status(
        **{name: random.random() for name in names.split()},
        settings="0123456789abcdef" * 4,
        position=Position(1 << 47, number >> 20, number),
        step=number >> 16,
        exchanges=client.job.attempt,
        is_trained=True,
        is_provisional=False,
        has_deadline=False,
        waits=False,
    )


def open_links(client, sites):
    site, _, rank = client.process.rpartition("#")
    for ranks in pair_ranks(sites, site, int(rank)):
        processes = [f"{each}#{number}" for each, number in zip(sites, ranks, strict=True)]
        lanes = RelayConnections(client, client.job, client.job.group, processes)
        lanes.start()
        yield lanes.open(LinkMeter())


def map_at_once(function, items):
    """Call `function` in many threads. One would wait for all clients' turns at the interpreter after each call."""
    with ThreadPoolExecutor(64) as pool:
        return list(pool.map(function, items))


def run_round(clients, links):
    job = clients[0].job

    def vote(client):
        site = get_site(client.process)
        client.post_together(Vote(attempt=job.attempt, site=site), get_size(site))

    for client in clients:
        if client.process.endswith("#0"):
            arrival = Arrival(job.position.round, 0, 1.0, *(1 + random.random() for _ in range(10)))
            client.post(Arrive(attempt=job.attempt, site=get_site(client.process), arrival=arrival))
    requests = map_at_once(lambda link: link.start_small_gather(torch.rand(160))[1], links)
    wait_until(lambda: all(request.done() for request in requests))
    map_at_once(vote, clients)
    wait_until(lambda: all(client.job.position.round > job.position.round for client in clients))


def measure(coordinator, port, work):
    """Return the seconds, the coordinator's CPU seconds and the bytes of `work`."""

    def read():
        table = subprocess.check_output(["ss", "-tinH", f"sport = :{port}"], text=True)
        sent = sum(map(int, re.findall(r"bytes_(?:acked|received):(\d+)", table)))
        return torch.tensor([time.monotonic(), sum(coordinator.cpu_times()[:2]), sent], dtype=torch.float64)

    before = read()
    work()
    return (read() - before).tolist()


def drive(sizes, keys, coordinator, port, seconds):
    sites = [make_site_id(f"site{number}", make_token(), size, is_sharded=True) for number, size in enumerate(sizes)]
    clients = []
    try:
        began = time.monotonic()
        for number, site in enumerate(sites):
            relay = find_relay(f"https://127.0.0.1:{port}", token=keys.invite(f"site{number}").reveal())
            clients += [RelayClient(relay, process) for process in list_processes(site)]
        wait_until(lambda: all(client.job for client in clients))
        clients[0].post(Claim(attempt="", job=Job(members=sites).to_json(), round_trip=0.1))
        wait_until(lambda: all(client.job.members for client in clients))
        links = [link for client in clients for link in open_links(client, sites)]
        run_round(clients, links)
        connecting = time.monotonic() - began
        for client in clients:
            client.on_poll = partial(change_status, client)
        wait_until(lambda: all(client.slowdown == 1 for client in clients))
        elapsed, used, sent = measure(coordinator, port, lambda: time.sleep(seconds))
        longer, with_rounds, _ = measure(coordinator, port, lambda: [run_round(clients, links) for _ in range(ROUNDS)])
        assert not any(RelayPeers(client).explain_failure(site) for client in clients for site in sites)
        return (
            f"{len(coordinator.net_connections()) - 1:,} connections in {connecting:.0f} s, "
            f"{coordinator.memory_info().rss / 1e6:,.0f} MB; a heartbeat every {clients[0].beat_seconds:.1f} s takes "
            f"{used / elapsed:.2f} cores and {8e-6 * sent / elapsed * max(sizes) / sum(sizes):.2f} Mbit/s at the "
            f"largest site; a round takes {(with_rounds - used / elapsed * longer) / ROUNDS:.2f} s of CPU"
        )
    finally:
        for client in clients:
            client.stop()
        for client in clients:
            client.close()


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("jobs", nargs="*", default=["256+128", "512+512", "32x8"])
    parser.add_argument("--seconds", type=float, default=10)
    options = parser.parse_args(arguments)
    raise_open_file_limit()
    gc.freeze()
    sys.setswitchinterval(0.5)  # A thousand threads that ask for the interpreter every 5 ms would do nothing else.
    for job in options.jobs:
        count, _, text = job.rpartition("x")
        sizes = int(count or 1) * [*map(int, text.split("+"))]
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        with tempfile.TemporaryDirectory() as folder:
            keys = KeyFolder(Path(folder, "keys"))
            keys.prepare()
            command = ["-m", "anabranch", "coordinator", "--keys", keys.path, "--listen", f"127.0.0.1:{port}"]
            with psutil.Popen([sys.executable, *command], stdout=subprocess.DEVNULL) as coordinator:
                try:
                    print(f"{job}: {drive(sizes, keys, coordinator, port, options.seconds)}", flush=True)
                finally:
                    coordinator.kill()


if __name__ == "__main__":
    main()
