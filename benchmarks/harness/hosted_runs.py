"""Whole runs of the small language model, with each site as a process on a host of its own."""

import json
import os
import signal
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from anabranch.strategies.sync.choice import Choice, Conditions
from harness.flower_site import host_flower
from harness.language_runs import MODEL, Run, Times, train_with_fit, train_with_peer
from harness.sites import Hosts, open_hosts, wait_until

ALONE, OURS = "one site", "Anabranch"
REFERENCE_STEP_SECONDS = 0.35
"""The step of `MODEL` for which a link of 20 Mbit/s is meant."""


class Link(NamedTuple):
    """The connection of each site, with the one-way delay between two. Without a `rig`, they use loopback."""

    rig: Path | None
    mbit: float
    delay_ms: float

    def __str__(self) -> str:
        return (
            f"{float(format(self.mbit, '.3g')):g} Mbit/s and a round trip of {2 * self.delay_ms:.3g} ms"
            if self.rig
            else "loopback"
        )

    def scale(self, weights: int, step_seconds: float) -> "Link":
        """Return the link with as many bits per weight and step for another model, as this has for `MODEL`."""
        share = weights / Run(MODEL, 0, "", "", 0, "", 0).weights
        return self._replace(mbit=round(self.mbit * share * REFERENCE_STEP_SECONDS / step_seconds, 3))

    def describe(self, weights: int, sites: int, step_seconds: float, steps: int, optimizer: str) -> Conditions:
        """Return what `auto` would measure if the link had no overhead."""
        latency = (2 if sites == 2 else 3) * self.delay_ms / 1e3
        return Conditions(weights, sites, step_seconds, latency, self.mbit * 1e6 / 8, steps, optimizer, is_on_cpu=True)


class Timed(NamedTuple):
    """A run's `loss`, its `seconds` from the first step to the final weights, and the `start_up` before that.

    The `curve` has the seconds and the mean training loss of the sites at each step.
    """

    loss: float
    seconds: float
    start_up: float
    choice: str = ""
    curve: Sequence[tuple[float, float]] = ()

    def __str__(self) -> str:
        return f"a loss of {self.loss:.3f} in {self.seconds:.1f} s {self.choice}".rstrip()


def summarize(
    loss: float, times_by_site: Sequence[Times], losses: Sequence[list[float]], launched: float, start: Callable = min
) -> Timed:
    step = statistics.median(end - start for start, end in pairwise(times_by_site[0]))
    began = start(times[0] for times in times_by_site) - step
    curve = [
        (round(at - began, 3), round(statistics.fmean(x), 3)) for at, *x in zip(times_by_site[0], *losses, strict=False)
    ]
    return Timed(loss, max(times[-1] for times in times_by_site) - began, began - launched, curve=curve)


def run_alone(run: Run) -> Timed:
    launched = time.monotonic()
    loss, times, losses = train_with_fit(run)
    return summarize(loss, [times], [losses], launched)


def _train_site(run: Run, site: int, hosts: Hosts) -> None:
    if not run.pace:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[site % len(cores)]})
    if run.library == OURS:
        hosts.invite(name := str(site) if run.is_split else f"{site}/{run.sites}")
        least = {"start_sites" if run.is_split else "min_sites": run.sites}
        result = train_with_fit(run, site, join=hosts.coordinator, site=name, out=hosts.folder / str(site), **least)
    else:
        address = f"{hosts.get_address(0)}:29500" if run.library == "DDP" else hosts.coordinator
        result = train_with_peer(run, site, address)
    (hosts.folder / f"{site}.json").write_text(json.dumps(result), encoding="utf-8")


def host_lighthouse(hosts: Hosts, sites: int) -> None:
    from torchft.coordination import LighthouseServer

    _server = LighthouseServer(hosts.coordinator, sites, quorum_tick_ms=10)
    signal.pause()


def read_rounds(hosts: Hosts) -> list[dict[str, Any]]:
    """Return the rounds that the first site has logged so far."""
    path = hosts.folder / "0" / "membership.jsonl"
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return [entry for entry in map(json.loads, lines) if entry["kind"] == "round"]


def run_on_hosts(run: Run, link: Link, watch: Callable[[Hosts], object] = lambda _: None) -> Timed:
    """Train through the relay, or with the peer's own connections. `watch` is called meanwhile and at the end.

    The second of two sites has the coordinator. More sites would overload its link, so their coordinator has a host
    in the middle, with the bandwidth of all of them.
    """
    has_hub = run.sites > 2 and run.library == OURS
    options = {"is_relayed": run.library == OURS, "last_mbit": link.mbit * run.sites * has_hub}
    with open_hosts(run.sites + has_hub, link.rig, link.mbit, link.delay_ms / (1 + has_hub), **options) as hosts:
        if run.library == "torchft":
            hosts.start(hosts.count - 1, "log", partial(host_lighthouse, hosts, run.sites))
            time.sleep(2)
        elif run.library == "Flower":
            rounds = run.steps // int(run.get_option("every"))
            hosts.start(hosts.count - 1, "log", partial(host_flower, hosts.coordinator, run.sites, rounds))
            time.sleep(5)
        elif run.library == OURS:
            hosts.start_coordinator()
        launched = time.monotonic()
        running = set[int]()
        for site in range(run.sites):
            running.add(hosts.start(site, "log", partial(_train_site, run, site, hosts)))
            if run.is_split and run.library == OURS and site == 0:  # It defines the job, and then makes its directory.
                wait_until((hosts.folder / "0" / "config.toml").exists, 60)

        def has_ended() -> bool:
            time.sleep(0.3)
            codes = {process: hosts.poll(process) for process in running}
            running.difference_update(process for process, code in codes.items() if code is not None)
            watch(hosts)
            return not running or any(codes.values())

        wait_until(has_ended, 300 + 10 * run.steps)
        files = [hosts.folder / f"{site}.json" for site in range(run.sites)]
        if not all(map(Path.exists, files)):
            raise SystemExit(f"{run} failed:\n{(hosts.folder / 'log.log').read_text(encoding='utf-8')}")
        losses, times, curves = zip(*(json.loads(path.read_text(encoding="utf-8")) for path in files), strict=True)
        chosen = [entry["choice"] for entry in read_rounds(hosts) if "choice" in entry]
        choices = ["", *(Choice(*(each[name] for name in Choice._fields)).flags for each in chosen)]
        start = max if run.library == "Flower" else min  # Its sites do not wait until all have the initial weights.
        return summarize(losses[0], times, curves, launched, start)._replace(choice=choices[-1])
