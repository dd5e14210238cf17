"""Three sites in private networks train through the relay. `test_relay_namespaces.py` runs this in a namespace.

This process is the internet, and has the coordinator. Two sites have the same address, each behind a NAT of its own.
The third can reach only an HTTP proxy. Every packet on the internet, and to the proxy, is captured.
"""

import base64
import ctypes
import json
import os
import socket
import struct
import subprocess
import sys
import time
import traceback
from pathlib import Path

import psutil
import torch
import torch._dynamo  # imported once, before the forks
import torch.distributed as dist
from http_proxy import Proxy
from site_threads import flatten, list_contributors, make_model, take_step, wait_until
from torch.distributed.fsdp import fully_shard

import anabranch
from anabranch.cli import coordinator
from anabranch.sites.transport.relay import link, server  # noqa: F401
from anabranch.sites.transport.relay.keys import KeyFolder

FOLDER, SHARDS = Path(sys.argv[1]), int(sys.argv[2])
HUB, NAMES = "198.51.100.1", ["behind-a-nat", "behind-a-proxy", "same-address"]
WIDTH, STEPS = 2000, 8
torch.set_num_threads(1)


def run(*lines):
    subprocess.run(["sh", "-ec", "\n".join(lines)], check=True)


def build_network():
    run(
        "mount -t tmpfs none /run",  # The names of the namespaces stay private.
        "ip link set lo up",
        f"ip link add internet type bridge; ip addr add {HUB}/24 dev internet; ip link set internet up",
    )
    for number in range(3):
        gateway, site, subnet = f"gateway{number}", f"site{number}", "10.9.0" if number == 1 else "192.168.1"
        run(
            f"ip netns add {gateway}; ip netns add {site}",
            f"ip link add port{number} master internet up type veth peer name wan netns {gateway}",
            f"ip -n {gateway} link add lan up type veth peer name eth netns {site}",
            f"ip -n {gateway} addr add 198.51.100.{10 + number}/24 dev wan; ip -n {gateway} link set wan up",
            f"ip -n {gateway} addr add {subnet}.1/24 dev lan",
            f"ip -n {site} addr add {subnet}.2/24 dev eth; ip -n {site} link set eth up; ip -n {site} link set lo up",
        )
        if number != 1:
            rules = 'table ip nat { chain out { type nat hook postrouting priority 100; oifname "wan" masquerade; }; }'
            run(
                f"ip -n {site} route add default via {subnet}.1",
                f"ip netns exec {gateway} sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'",
                f"echo '{rules}' | ip netns exec {gateway} nft -f -",
            )


def fork(namespace, work, *arguments):
    if process := os.fork():
        return process
    try:
        if namespace:
            assert ctypes.CDLL(None).setns(os.open(f"/run/netns/{namespace}", os.O_RDONLY), 0) == 0
        (FOLDER / f"{os.getpid()}.json").write_text(json.dumps(work(*arguments)))
    except BaseException:
        traceback.print_exc()
    os._exit(0)


def result(process):
    os.waitpid(process, 0)
    return json.loads((FOLDER / f"{process}.json").read_text())


def run_proxy():
    (FOLDER / "partial").write_text(Proxy("10.9.0.1", (HUB, 443)).address)
    (FOLDER / "partial").replace(FOLDER / "proxy")
    time.sleep(1000)


def run_site(number, rank, address, token=None, sites=3):
    for name in ("no_proxy", "NO_PROXY", "https_proxy", "HTTPS_PROXY"):
        os.environ.pop(name, None)
    if number == 1 and token:
        os.environ["HTTPS_PROXY"] = f"http://{(FOLDER / 'proxy').read_text()}"
    os.environ |= {"ANABRANCH_TOKEN": token or "", "GLOO_SOCKET_IFNAME": "lo"}
    model = make_model(number, width=WIDTH)  # Equal weights would not be sent.
    if SHARDS > 1 and token:
        dist.init_process_group("gloo", f"file://{FOLDER}/site{number}", rank=rank, world_size=SHARDS)
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    options = {"every": 4, "store": address, "min_sites": sites, "site": None if token else NAMES[number]}
    with anabranch.spread(model, optimizer, "averaging", **options) as replica:
        while replica.steps < STEPS:
            take_step(model, optimizer, number, replica.steps)
        ports = [each.laddr.ip for each in psutil.Process().net_connections() if each.status == psutil.CONN_LISTEN]
    founder = NAMES.index(replica.membership_log[-1]["members"][0])
    parameters = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return list_contributors(replica), torch.nn.utils.parameters_to_vector(parameters).tolist(), ports, founder


def replay(founder):
    common = flatten(make_model(founder, width=WIDTH))
    for first in range(0, STEPS, 4):
        models = [make_model(width=WIDTH) for _ in NAMES]
        for number, model in enumerate(models):
            torch.nn.utils.vector_to_parameters(common.clone(), model.parameters())
            for step in range(first, first + 4):
                take_step(model, torch.optim.SGD(model.parameters(), 1e-4), number, step)
        common = torch.stack([*map(flatten, models)]).mean(0)
    return common


def capture(interface, name):
    """Append the packets on `interface` to the file `name`, as lines of hexadecimal text."""
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3))
    tap.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
    tap.bind((interface, 0))
    with (FOLDER / name).open("w", buffering=1) as file:
        while True:
            print(tap.recv(1 << 17).hex(), file=file)


def read_packets(name):
    return [bytes.fromhex(line) for line in (FOLDER / name).read_text().split("\n")[:-1]]


def find_in_clear(packets, texts):
    needles = {text.encode(): text for text in texts}
    for number in range(len(NAMES)):  # Whichever site is first sends its weights to the others.
        needles[flatten(make_model(number, width=WIDTH))[100:102].numpy().tobytes()] = "weights"
    return {name for needle, name in needles.items() if any(needle in packet for packet in packets)}


def list_connection_targets(packets):
    """Return the address and port of each packet that opens a TCP connection."""
    opening = [
        each for each in packets if each[0] == 0x45 and each[9] == socket.IPPROTO_TCP and each[33] & 0x12 == 0x02
    ]
    return {(socket.inet_ntoa(each[16:20]), *struct.unpack("!H", each[22:24])) for each in opening}


def main():
    build_network()
    keys = KeyFolder(FOLDER / "keys")
    keys.prepare()
    tokens = [keys.invite(name) for name in NAMES]
    fork(None, capture, "internet", "relayed")
    fork(None, capture, "lo", "direct")
    fork("gateway1", capture, "lan", "proxied")
    fork("gateway1", run_proxy)
    wait_until(lambda: all((FOLDER / name).exists() for name in ("relayed", "direct", "proxied", "proxy")))
    fork(None, coordinator.main, ["--listen", f"{HUB}:443", "--keys", str(keys.path)])
    fork(None, coordinator.main, ["--no-keys", "--listen", "127.0.0.1:29400"])
    processes = [
        fork(f"site{number}", run_site, number, rank, f"https://{HUB}", token.reveal())
        for number, token in enumerate(tokens)
        for rank in range(SHARDS)
    ]
    control = [fork(None, run_site, number, 0, "127.0.0.1:29400", None, 2) for number in range(2)]
    results = [result(process) for process in processes]
    for contributors, weights, ports, _ in results:
        assert contributors == ["".join(NAMES)] * 2
        assert weights == results[0][1]
        assert set(ports) <= ({"127.0.0.1"} if SHARDS > 1 else set()), ports  # A site's own processes use loopback.
    expected = replay(results[0][3])
    torch.testing.assert_close(torch.tensor(results[0][1], dtype=torch.float64), expected)

    packets = read_packets("relayed")
    assert sum(map(len, packets)) > 16 * expected.nbytes  # Four updates go to the relay and back in each round.
    assert list_connection_targets(packets) == {(HUB, 443)}
    secrets = [token.secret for token in tokens] + [base64.urlsafe_b64encode(name.encode()).decode() for name in NAMES]
    assert find_in_clear(packets + read_packets("proxied"), [*NAMES, *secrets]) == set()
    list(map(result, control))
    assert find_in_clear(read_packets("direct"), NAMES[:2]) == {"weights", *NAMES[:2]}  # The search itself works.


main()
