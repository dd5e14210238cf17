"""Two homes behind emulated routers: `home_routers.py FOLDER SCENARIO HOST_ROUTER FRIEND_ROUTER`.

Its test runs this in an empty network namespace. `routers.py` names the kinds of routers.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from launched import HERE, PYTHON, Run
from routers import RELAY, RELAY_URL, build_home, build_internet, describe_home, shell, start_relay
from site_threads import wait_until

folder, scenario, *kinds = sys.argv[1:]
os.chdir(folder)
OPTIONS = ("--no-check", "--relay", RELAY_URL)


def move(site, number):
    router = f"ip -n {site}-outer"
    shell(f"{router} addr flush dev wan; {router} addr add 198.18.0.{number}/24 dev wan")
    Path("new.address").write_text(f"198.18.0.{number}")
    Path("new.address").rename(f"{site}.address")


def start(site, *words):
    return Run(
        Path(site).resolve(), ["ip", "netns", "exec", site, PYTHON, "-m", "anabranch", *words], describe_home(site)
    )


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


def take_over():
    Path("hold-host").write_text("8")
    _, host, friend = start_job("loop")
    wait_until(lambda: [*Path("friend").rglob("step-7")], 200)
    host.kill()
    friend.process.terminate()
    friend.process.wait()
    words = re.search(r"\n  anabranch (host --take-over .*)", friend.output)[1].split()
    Path("site.token").write_text(start("friend", *words, "--invite", "1", "--start-sites", "2").read_token())
    assert "through a tunnel" in start("host", "doctor", "../site.token").finish()


def lend():
    Path("host").mkdir()
    shutil.copy(HERE / "publishing_trainers.py", "host")
    token = start("host", "invite", "west", "--lasting", *OPTIONS[1:]).finish().strip()
    friend = start("friend", "join", token, "--yes")
    for number in (1, 2):
        command = ("python", "publishing_trainers.py", "loop", "1")
        start("host", "host", "--new", "--no-check", "--start-sites", "2", "--", *command).finish()
        friend.await_text("The job has finished. Its results", number)
    friend.process.terminate()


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


build_internet()
build_home("host", 10, kinds[0])
build_home("friend", 11, kinds[1])
relays = [start_relay()]
globals()[scenario]()
