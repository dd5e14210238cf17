"""Measure how long two sites wait in each step for the mean of their gradients, with Anabranch and torchft's DDP.

    python benchmarks/sites/step_wait.py --rig     # as root; two minutes

A step's work is a sleep, as if for a GPU, and the wait is whatever the step takes beyond that. The number of tokens
varies. The coordinator, or torchft's lighthouse, is at the second site. torchft finds its quorum during the work.
"""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
from torch import nn

import anabranch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.environments import install_torchft
from harness.hosted_runs import OURS, host_lighthouse
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts, wait_until
from harness.torchft_site import open_manager

WORK_SECONDS, STEPS, WARM_UP = 0.3, 45, 5


def time_steps(model: nn.Module, optimizer: torch.optim.Optimizer, width: int, average: Callable[[int], None]) -> float:
    """Return the median wait of a step. Each sample covers two, since the sites may take turns in waiting longer."""
    ends = []
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = model(torch.randn(4, width)).square().mean()
        time.sleep(WORK_SECONDS)
        loss.backward()
        average(100 + step % 7)
        optimizer.step()
        ends.append(time.monotonic())
    return statistics.median((ends[x] - ends[x - 2]) / 2 for x in range(WARM_UP, STEPS)) - WORK_SECONDS


def run_site(library: str, hosts: Hosts, site: int, width: int) -> None:
    torch.manual_seed(site)
    model = nn.Linear(width, width, bias=False)
    optimizer = torch.optim.AdamW(model.parameters())
    if library == OURS:
        hosts.invite(str(site))
        with anabranch.spread(model, optimizer, "allreduce", join=hosts.coordinator, start_sites=2) as replica:
            wait = time_steps(model, optimizer, width, lambda tokens: replica.average_gradients(tokens=tokens))
    else:
        import torchft

        with open_manager(model, f"http://{hosts.coordinator}", str(site), 2, has_async_quorum=True) as manager:
            wrapped = torchft.DistributedDataParallel(manager, model)
            wait = time_steps(wrapped, torchft.Optimizer(manager, optimizer), width, lambda _: None)
            assert manager.num_participants() == 2
            assert manager.current_step() == STEPS
    (hosts.folder / f"{site}.json").write_text(json.dumps(wait), encoding="utf-8")


def measure(library: str, width: int, options: argparse.Namespace) -> float:
    with open_hosts(2, options.rig, options.mbit, options.delay_ms, is_relayed=library == OURS) as hosts:
        if library == OURS:
            hosts.start_coordinator()
        else:
            hosts.start(1, "log", partial(host_lighthouse, hosts, 2))
            time.sleep(5)
        for site in range(2):
            hosts.start(site, "log", partial(run_site, library, hosts, site, width))
        files = [hosts.folder / f"{site}.json" for site in range(2)]
        if not wait_until(lambda: all(path.exists() and path.stat().st_size for path in files), 120):
            raise SystemExit(f"{library} failed:\n{(hosts.folder / 'log.log').read_text(encoding='utf-8')}")
        return max(json.loads(path.read_text(encoding="utf-8")) for path in files)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--mbit", type=float, default=20)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    parser.add_argument(
        "--widths", type=int, nargs="+", default=[32, 256], help="Of the square matrix that is trained."
    )
    parser.add_argument("--libraries", nargs="+", choices=[OURS, "torchft"], default=[OURS, "torchft"])
    options = parser.parse_args()
    if not options.rig:
        parser.error("Only an emulated link has a round trip to measure. Pass --rig, as root.")
    if "torchft" in options.libraries:
        sys.path.append(str(install_torchft()))
    print(
        "| | gradient, kB | wait, ms | of which its bytes | round trips beside those |", "|---|" + "---:|" * 4, sep="\n"
    )
    for width in options.widths:
        size = 4 * width**2
        sending = 8 * size / options.mbit / 1e3
        for library in options.libraries:
            wait = 1e3 * measure(library, width, options)
            trips = (wait - sending) / (2 * options.delay_ms)
            print(f"| {library} | {size / 1e3:.0f} | {wait:.0f} | {sending:.0f} | {trips:.2f} |", flush=True)


if __name__ == "__main__":
    main()
