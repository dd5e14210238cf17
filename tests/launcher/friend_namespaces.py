"""A friend joins with nothing but the token, across a network of that name. Its test runs this in a namespace.

This process is the internet. The host is behind a router with NAT, and the friend is beside it or outside.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from site_threads import wait_until

folder, network, *arguments = sys.argv[1:]
ROUTER, FRIEND = "198.51.100.10", "198.51.100.20"
os.environ |= {"no_proxy": "*", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
os.chdir(folder)


def run(*lines):
    subprocess.run(["sh", "-ec", "\n".join(lines)], check=True)


def start(namespace, *words):
    Path(namespace).mkdir(exist_ok=True)
    with Path(f"{namespace}.log").open("ab") as log:
        command = ["ip", "netns", "exec", namespace, *words]
        return subprocess.Popen(command, cwd=namespace, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def connect(name, address, bridge, owner=""):
    owner = f"-n {owner}" if owner else ""
    family = "nodad" if ":" in address else ""
    run(
        f"ip {owner} link add {name} master {bridge} up type veth peer name eth netns {name}",
        f"ip -n {name} addr add {address} dev eth {family}; ip -n {name} link set eth up; ip -n {name} link set lo up",
    )


run(
    "mount -t tmpfs none /run",
    "ip link add internet up type bridge",
    *(f"ip netns add {x}" for x in ("router", "host", "friend")),
)
connect("router", f"{ROUTER}/24", "internet")
run("ip -n router link add lan up type bridge; ip -n router addr add 192.168.1.1/24 dev lan")
connect("host", "192.168.1.2/24", "lan", "router")
rules = """table ip nat {
    chain outward { type nat hook postrouting priority 100; oifname "eth" masquerade; }
    chain inward { type nat hook prerouting priority -100; iifname "eth" tcp dport 8443 dnat to 192.168.1.2:29400; }
}"""
run(
    "ip -n host route add default via 192.168.1.1",
    "ip netns exec router sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'",
    f"echo '{rules}' | ip netns exec router nft -f -",
)
options = []
if network == "shared":
    connect("friend", "192.168.1.3/24", "lan", "router")
elif network == "ipv6":
    run("ip -n host addr add fd00::2/64 dev eth nodad")
    connect("friend", "fd00::3/64", "lan", "router")
else:
    connect("friend", f"{FRIEND}/24", "internet")
if network == "forwarded":
    options = ["--address", f"{ROUTER}:8443", "--listen", "29400"]
if network == "ssh":
    run("mkdir /run/sshd", *(f"ssh-keygen -q -t ed25519 -N '' -f {name}" for name in ("server", "client")))
    if "\nsshd:" not in Path("/etc/passwd").read_text():  # Only these namespaces see that user.
        run(
            "(cat /etc/passwd; echo sshd:x:65533:65534::/run/sshd:/bin/false) > passwd; mount --bind passwd /etc/passwd"
        )
    settings = (f"AuthorizedKeysFile={folder}/client.pub", "StrictModes=no", "PidFile=none")
    start("friend", shutil.which("sshd"), "-De", "-f/dev/null", f"-h{folder}/server", *(f"-o{x}" for x in settings))
    wait_until(lambda: "listening" in Path("friend.log").read_text())
    settings = ("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "ExitOnForwardFailure=yes")
    tunnel = ("ssh", "-fN", "-F/dev/null", f"-i{folder}/client", *(f"-o{x}" for x in settings))
    assert start("host", *tunnel, "-R", "29400:127.0.0.1:29400", FRIEND).wait() == 0, Path("host.log").read_text()


def find_token():
    return re.search(r"anabranch join (\S+)\n", Path("host.log").read_text())


host = start("host", "anabranch", "host", "--no-check", "--start-sites", "2", *options, *arguments)
wait_until(lambda: find_token() or host.poll() is not None, 100)
assert find_token(), Path("host.log").read_text()
friend = start("friend", "anabranch", "join", find_token()[1], *([] if "train" in arguments else ["--yes"]))
assert friend.wait() == 0, Path("friend.log").read_text()
assert host.wait() == 0, Path("host.log").read_text()
