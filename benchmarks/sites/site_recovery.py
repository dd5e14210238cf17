"""Measure what failures cost a DiLoCo job of three distant sites, beside torchft. Requires root. Five minutes.

    python benchmarks/sites/site_recovery.py

Each site trains 2M parameters, and a step sleeps instead of computing, since the hosts share two cores. A round has ten
steps of 50 ms. The coordinator, or torchft's lighthouse, has a host of its own. Both libraries count a site as failed
after 5 s without a heartbeat. torchft is installed from PyPI into a cache.

The third site is killed at a random moment and started again, five times. With Anabranch it is also frozen.

- *Time lost* by a survivor is the sum, over the rounds after an event, of the excess over the usual round of the sites
  that remain.
- A *join* runs from the site's admission until it holds the state. Before that it waits for the round to end.
- A *synchronization* is the duration of a round's last step on the site that waited least.
"""

import argparse
import json
import os
import random
import signal
import statistics
import sys
import time
from collections import defaultdict
from datetime import timedelta
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import anabranch
from anabranch.utils.launch_info import HEARTBEAT_SECONDS

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.environments import install_torchft
from harness.rig import add_rig_option, check_rig
from harness.sites import Hosts, open_hosts, wait_until
from harness.torchft_site import join_torchft

SITES, EVERY, STEP_SECONDS, TIMEOUT, WIDTH, LAYERS = 3, 10, 0.05, 5.0, 1000, 2
STATE_BYTES = 2 * 4 * LAYERS * WIDTH**2  # the weights and their momentum
FIXED = "fixed members"


def run_site(library: str, hosts: Hosts, number: int) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    if library == "torchft":
        job = join_torchft(
            model, optimizer, EVERY, f"http://{hosts.coordinator}", f"{number}-", 1, timedelta(seconds=20)
        )
    elif library == FIXED:
        dist.init_process_group("gloo", f"tcp://{hosts.get_address(0)}:29500", rank=number, world_size=SITES)
        job = anabranch.spread(model, optimizer, "diloco", every=EVERY)
    else:
        job = anabranch.spread(model, optimizer, "diloco", every=EVERY, store=hosts.coordinator, site=str(number))
    with job as handle, (hosts.folder / f"{library} {number}.jsonl").open("a", buffering=1, encoding="utf-8") as log:
        for step in count(1):
            optimizer.zero_grad()
            model(torch.randn(1, WIDTH)).square().mean().backward()
            time.sleep(STEP_SECONDS)
            began = time.time()
            optimizer.step()
            if getattr(handle, "steps", step) % EVERY == 0:  # A newcomer's count jumps to that of the job.
                entries = getattr(handle, "membership_log", ())
                sites = len(entries[-1].get("members", ())) if entries else SITES
                joins = [entry["seconds"] for entry in entries if entry["kind"] == "join"]
                sites = handle.num_participants() if library == "torchft" else sites
                print(json.dumps({"began": began, "ended": time.time(), "sites": sites, "joins": joins}), file=log)


def host_lighthouse(hosts: Hosts) -> None:
    from torchft.coordination import LighthouseServer

    # A site that is alive is awaited for 60 s, as by torchft's own command.
    _server = LighthouseServer(hosts.coordinator, 1, join_timeout_ms=60_000, heartbeat_timeout_ms=int(1000 * TIMEOUT))
    signal.pause()


class Trial:
    """A running job of `library`, and its figures by name."""

    def __init__(self, library: str, hosts: Hosts) -> None:
        self._library, self._hosts, self.figures = library, hosts, defaultdict[str, list[float]](list)
        if library == "torchft":
            hosts.start(SITES, "lighthouse", partial(host_lighthouse, hosts))
            time.sleep(3)
        elif library != FIXED:
            hosts.start_coordinator()
        self._processes = [self._start(number) for number in range(SITES)]
        self._await_rounds(SITES, 3)

    def time_synchronization(self) -> None:
        since = self._await_rounds(SITES, 7)
        logs = [self._read(number) for number in range(SITES)]
        for end in [entry["ended"] for entry in logs[0] if entry["began"] > since][1:-1]:
            same = [min(log, key=lambda entry: abs(entry["ended"] - end)) for log in logs]
            self.figures["synchronization"].append(min(entry["ended"] - entry["began"] for entry in same))

    def kill_and_restart(self, pause: float) -> None:
        time.sleep(pause)
        self._hosts.kill(self._processes[-1])
        self._record_loss("time lost after a kill", SITES - 1)
        self._processes[-1] = self._start(SITES - 1)
        self._record_loss("time lost in a join", SITES)
        self.figures["join"] += self._read(SITES - 1)[-1]["joins"]

    def freeze_and_thaw(self, pause: float) -> None:
        time.sleep(pause)
        self._hosts.send_signal(self._processes[-1], signal.SIGSTOP)
        self._record_loss("time lost after a freeze", SITES - 1)
        self._hosts.send_signal(self._processes[-1], signal.SIGCONT)
        self._await_rounds(SITES, 2)

    def _start(self, number: int) -> int:
        return self._hosts.start(
            number, f"{self._library} {number}", partial(run_site, self._library, self._hosts, number)
        )

    def _read(self, number: int) -> list[dict[str, Any]]:
        path = self._hosts.folder / f"{self._library} {number}.jsonl"
        lines = path.read_text(encoding="utf-8").splitlines(keepends=True) if path.exists() else []
        return [json.loads(line) for line in lines if line.endswith("\n")]

    def _await_rounds(self, sites: int, rounds: int) -> float:
        """Wait until the first site has had that many more rounds in a row with `sites`. Return when the wait began."""
        since = time.time()

        def has_enough() -> bool:
            time.sleep(0.05)
            return [entry["sites"] for entry in self._read(0) if entry["ended"] > since][-rounds:] == [sites] * rounds

        if not wait_until(has_enough, 120):
            raise SystemExit(f"{self._library} has not reached {sites} sites. See the logs, which --out keeps.")
        return since

    def _record_loss(self, name: str, sites: int) -> None:
        since = self._await_rounds(sites, 5)
        pairs = [(before, after) for before, after in pairwise(self._read(0)) if after["ended"] > since]
        lengths = [after["ended"] - before["ended"] for before, after in pairs]
        self.figures[name].append(sum(lengths[:-3]) - len(lengths[:-3]) * statistics.median(lengths[-3:]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser, is_always_used=True)
    parser.add_argument("--mbit", type=int, default=400)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    parser.add_argument("--rounds", type=int, default=5, help="Repetitions of each fault. Default: 5.")
    parser.add_argument("--libraries", nargs="+", default=[FIXED, "anabranch", "torchft"])
    parser.add_argument("--out", type=Path, help="New directory for the logs. Default: none are kept.")
    options = parser.parse_args()
    check_rig(options.rig)
    os.environ[HEARTBEAT_SECONDS], rng = str(TIMEOUT), random.Random(0)
    if "torchft" in options.libraries:
        sys.path.append(str(install_torchft()))
        import torchft.local_sgd  # noqa: F401 - once, before the forks

    print(f"Round trip {2 * options.delay_ms / 1e3:.2f} s, the state {8e-6 * STATE_BYTES / options.mbit:.2f} s.")
    for library in options.libraries:
        with open_hosts(SITES + 1, options.rig, options.mbit, options.delay_ms, options.out) as hosts:
            trial = Trial(library, hosts)
            trial.time_synchronization()
            for _ in range(options.rounds * (library != FIXED)):
                trial.kill_and_restart(rng.uniform(0, 1))
                if library == "anabranch":
                    trial.freeze_and_thaw(rng.uniform(0, 1))
        for name, values in trial.figures.items():
            if values:
                spread = f"{min(values):.2f} to {max(values):.2f}"
                print(f"{library}: {name}: {statistics.median(values):.2f} s ({spread})", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
