"""Two homes behind emulated routers: `home_routers.py FOLDER SCENARIO HOST_ROUTER FRIEND_ROUTER`.

Its test runs this in an empty network namespace, which is then the internet, and has the relay. A router is `home`,
`double` (behind a carrier's NAT), `symmetric` (a new port for each destination) or `noudp`.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from launched import HERE, PYTHON, Run
from site_threads import wait_until

folder, scenario, *kinds = sys.argv[1:]
assert not subprocess.check_output(["ip", "address", "show", "up"]), "iroh must have no way out."
for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[name]
os.environ["ANABRANCH_TEST_RIG"] = "1"
os.chdir(folder)
RELAY = "198.18.0.1"
OPTIONS = ("--no-check", "--relay", f"http://{RELAY}:3340")


def shell(*lines):
    subprocess.run(["sh", "-ec", "\n".join(lines)], check=True)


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


def move(site, number):
    router = f"ip -n {site}-outer"
    shell(f"{router} addr flush dev wan; {router} addr add 198.18.0.{number}/24 dev wan")
    Path("new.address").write_text(f"198.18.0.{number}")
    Path("new.address").rename(f"{site}.address")


def start(site, *words):
    environment = {"ANABRANCH_TEST_PUBLIC_ADDRESS": str(Path(f"{site}.address").resolve())}
    return Run(Path(site).resolve(), ["ip", "netns", "exec", site, PYTHON, "-m", "anabranch", *words], environment)


def start_relay():
    return subprocess.Popen([PYTHON, HERE / "iroh_relay.py", RELAY, "3340"])


def start_job(kind):
    command = ("python", "publishing_trainers.py", kind, "1")
    for place in ("host", "alone"):
        Path(place).mkdir()
        shutil.copy(HERE / command[1], place)
    host = start("host", "host", *OPTIONS, "--start-sites", "2", "--", *command)
    return Run(Path("alone"), command), host, start("friend", "join", host.read_token(), "--yes")


def compare(alone, *sites):
    results = []
    for run in (alone, *sites):
        run.finish()
        [path] = run.folder.rglob("result.json")
        results.append(json.loads(path.read_text())["trainings"][0])
    assert results == [pytest.approx(results[0], abs=1e-5)] * len(results)


def train():
    Path("hold-host").write_text("20")
    path = "direct" if kinds[0] == kinds[1] else "relayed, which may be slow"
    alone, host, friend = start_job("transformers")
    host.await_text(f"The path to site2 is {path}")
    friend.await_text(f"The path to the host is {path}")
    assert f"The path to site2 is {path}" in start("host", "status").finish()
    Path("hold-host").unlink()
    compare(alone, host, friend)


def survive():
    os.environ["STEPS"] = "1280"
    Path("slow").touch()
    Path("hold-host").write_text("8")
    alone, host, friend = start_job("loop")
    for step in range(8, 1280, 300):
        wait_until(lambda: [*Path("friend").rglob(f"step-{step - 1}")], 200)  # noqa: B023
        if step in (8, 308):
            move(*(("host", 20) if step == 8 else ("friend", 21)))
        elif step == 608:
            relays[-1].kill()
            relays[-1].wait()
            relays.append(start_relay())
        elif step == 908:
            host.kill()
            host = start("host", "host", "--resume", "--", "python", "publishing_trainers.py", "loop", "1")
        Path("hold-host").write_text(str(step + 300))
    compare(alone, host, friend)


def diagnose():
    relays[-1].kill()
    host = start("host", "host", *OPTIONS, "--", "sleep", "300")
    Path("site.token").write_text(host.read_token())
    lost = start("friend", "doctor", "../site.token")
    assert f"no answer from the relay at {RELAY}" in " ".join(lost.finish(2).split())
    host.await_text("only the token's own addresses work")
    assert "path" not in start("host", "doctor", "../site.token").finish()
    relays.append(start_relay())
    host.await_text("The relay now answers")
    assert "direct, through a tunnel" in start("friend", "doctor", "../site.token").finish()

    import iroh

    from anabranch.sites.transport.tunnel.endpoint import replace_slow_copy

    replace_slow_copy()
    lines = []

    def trace(*event):
        lines.append(event)
        return trace

    sys.settrace(trace)
    with pytest.raises(iroh.IrohError):
        iroh.SecretKey.from_bytes(bytes(100_000))
    sys.settrace(None)
    assert 0 < len(lines) < 10_000


shell(
    "mount -t tmpfs none /run; ip link set lo up",
    f"ip link add lan up type bridge; ip addr add {RELAY}/24 dev lan",
)
build_home("host", 10, kinds[0])
build_home("friend", 11, kinds[1])
relays = [start_relay()]
globals()[scenario]()
