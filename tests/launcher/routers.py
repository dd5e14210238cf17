"""Homes behind emulated routers, in an empty network namespace, which is then the internet and has iroh's relay.

A router is `home`, `double` (behind a carrier's NAT), `symmetric` (a new port for each destination) or `noudp`.
"""

import os
import subprocess
import sys
from pathlib import Path

RELAY = "198.18.0.1"
RELAY_URL = f"http://{RELAY}:3340"


def shell(*lines):
    subprocess.run(["sh", "-ec", "\n".join(lines)], check=True)


def build_internet():
    assert not subprocess.check_output(["ip", "address", "show", "up"]), "iroh must have no way out."
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ["ANABRANCH_TEST_RIG"] = "1"
    shell(
        "mount -t tmpfs none /run; ip link set lo up",
        f"ip link add lan up type bridge; ip addr add {RELAY}/24 dev lan",
    )


def plug(name, owner, network, number=2):
    """Make the namespace `name`, with a link to the bridge of the namespace `owner`, or of this one."""
    shell(
        f"ip netns add {name}",
        f"ip {owner and f'-n {owner}'} link add {name} master lan up type veth peer wan netns {name}",
        f"ip -n {name} addr add {network}.{number}/24 dev wan; ip -n {name} link set wan up",
        f"ip -n {name} link set lo up; ip -n {name} route add default via {network}.1",
    )


def route(name, network, kind):
    rules = f"""table ip router {{
        chain nat {{ type nat hook postrouting priority 100
            oifname wan masquerade {"fully-random" * (kind == "symmetric")}; }}
        chain own {{ type filter hook input priority 0; iifname wan ct state new drop; }}
        chain through {{ type filter hook forward priority 0; {"meta l4proto udp drop;" * (kind == "noudp")} }}
    }}"""
    shell(
        f"ip -n {name} link add lan up type bridge; ip -n {name} addr add {network}.1/24 dev lan",
        f"ip netns exec {name} sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'",
        f"echo '{rules}' | ip netns exec {name} nft -f -",
    )


def build_home(site, number, kind):
    outer = f"{site}-outer"
    plug(outer, "", "198.18.0", number)
    Path(f"{site}.address").write_text(f"198.18.0.{number}")
    if kind == "double":
        route(outer, "100.64.0", kind)
        plug(f"{site}-inner", outer, "100.64.0")
        outer = f"{site}-inner"
    route(outer, f"192.168.{number}", kind)
    plug(site, outer, f"192.168.{number}")


def describe_home(site):
    """Return the variables by which iroh learns the public address of `site`."""
    return {"ANABRANCH_TEST_PUBLIC_ADDRESS": str(Path(f"{site}.address").resolve())}


def start_relay():
    return subprocess.Popen([sys.executable, Path(__file__).with_name("iroh_relay.py"), RELAY, "3340"])
