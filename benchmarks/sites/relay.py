"""Measure what the coordinator's relay costs: the time of a synchronization, its memory, and the rate that it carries.

    python benchmarks/sites/relay.py --rig     # as root; five minutes
    python benchmarks/sites/relay.py --quick   # on loopback and with small sizes, to check that it runs

1. Two sites synchronize a model with DiLoCo, in turns directly and through the relay. One of them has the coordinator.
2. A site sends its state to a newcomer with a slow link, and the coordinator's resident memory is sampled meanwhile.
3. Two sites synchronize on loopback. The bytes that the relay passes on are divided by the processor time that it uses.
"""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import psutil
import torch
from torch import nn

import anabranch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts, wait_until


def make_model(megabytes: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(500, 500, bias=False) for _ in range(megabytes)))


def synchronize(hosts: Hosts, site: int, megabytes: int, rounds: int) -> None:
    """Take `rounds` steps with a synchronization each, after two that open TCP's windows, and write their times."""
    model = make_model(megabytes)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    hosts.invite(str(site))
    seconds = []
    options = {"store": hosts.coordinator, "site": str(site), "min_sites": 2}
    with anabranch.spread(model, optimizer, "diloco", every=1, **options):
        for _ in range(2 + rounds):
            optimizer.zero_grad()
            model(torch.randn(2, 500)).square().mean().backward()
            began = time.perf_counter()
            optimizer.step()
            seconds.append(time.perf_counter() - began)
    (hosts.folder / f"{site}.json").write_text(json.dumps(seconds[2:]), encoding="utf-8")


def await_processes(hosts: Hosts, processes: set[int], look: Callable[[], object] = lambda: None) -> None:
    def have_ended() -> bool:
        time.sleep(0.1)
        look()
        for process in list(processes):
            if (code := hosts.poll(process)) is not None:
                processes.remove(process)
                if code:
                    raise SystemExit((hosts.folder / "sites.log").read_text(encoding="utf-8"))
        return not processes

    if not wait_until(have_ended, 600):
        raise SystemExit("The sites did not finish.")


def run_pair(hosts: Hosts, megabytes: int, rounds: int) -> float:
    """Return the median seconds of a synchronization, over both sites."""
    work = partial(synchronize, hosts, megabytes=megabytes, rounds=rounds)
    await_processes(hosts, {hosts.start(site, "sites", partial(work, site)) for site in range(2)})
    times = [json.loads((hosts.folder / f"{site}.json").read_text(encoding="utf-8")) for site in range(2)]
    return statistics.median(map(statistics.fmean, zip(*times, strict=True)))


def compare_paths(options: argparse.Namespace) -> None:
    samples: dict[bool, list[float]] = {False: [], True: []}
    for _ in range(options.turns):
        for is_relayed, seconds in samples.items():
            with open_hosts(2, options.rig, options.mbit, options.delay_ms, is_relayed=is_relayed) as hosts:
                hosts.start_coordinator()
                seconds.append(run_pair(hosts, options.megabytes, 3))
            print(f"{'relayed' if is_relayed else 'direct'}: {seconds[-1]:.2f} s", flush=True)
    direct, relayed = map(statistics.median, samples.values())
    print(f"{options.megabytes} MB: {direct:.2f} s directly, {relayed:.2f} s relayed, ratio {relayed / direct:.2f}")


def join_and_leave(hosts: Hosts, name: str, megabytes: int) -> None:
    """Enter the job with a model whose buffer has that size, and exit once both sites have its state."""
    model = nn.Linear(2, 2)
    model.register_buffer("ballast", torch.ones(megabytes * 10**6, dtype=torch.uint8))
    hosts.invite(name)
    options = {"store": hosts.coordinator, "every": 1, "min_sites": 2}
    replica = anabranch.spread(model, torch.optim.SGD(model.parameters()), "diloco", **options)
    (hosts.folder / f"{name}.json").write_text(json.dumps(list(replica.membership_log)), encoding="utf-8")
    wait_until(lambda: all((hosts.folder / f"{each}.json").exists() for each in ("near", "far")), 60)


def measure_memory(options: argparse.Namespace) -> None:
    megabytes = 20 if options.quick else 500
    with open_hosts(2, options.rig, 100, options.delay_ms, is_relayed=True) as hosts:
        coordinator = psutil.Process(hosts.start_coordinator())
        near = hosts.start(1, "sites", partial(join_and_leave, hosts, "near", megabytes))
        log = hosts.folder / "coordinator.log"
        wait_until(lambda: log.exists() and "round 0" in log.read_text(encoding="utf-8"), 60)
        sizes = [coordinator.memory_info().rss]
        far = hosts.start(0, "sites", partial(join_and_leave, hosts, "far", megabytes))
        await_processes(hosts, {near, far}, lambda: sizes.append(coordinator.memory_info().rss))
        [join] = json.loads((hosts.folder / "far.json").read_text(encoding="utf-8"))
    growth = (max(sizes) - sizes[0]) / 1e6
    print(f"{megabytes} MB to a newcomer in {join['seconds']:.1f} s: the coordinator's memory grew by {growth:.0f} MB")


def measure_capacity(options: argparse.Namespace) -> None:
    rates = []
    for _ in range(options.turns):
        with open_hosts(2, None, 0, 0, is_relayed=True) as hosts:
            coordinator = psutil.Process(hosts.start_coordinator())
            run_pair(hosts, options.megabytes, 3)
            # Five rounds with two updates each, and the weights and the momentum for the site that came second.
            rates.append(8e-3 * 12 * options.megabytes / sum(coordinator.cpu_times()[:2]))
    print(f"One coordinator passes on {statistics.median(rates):.2f} Gbit per second of processor time")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = {"time": compare_paths, "memory": measure_memory, "rate": measure_capacity}
    add_rig_option(parser)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--parts", nargs="+", choices=list(parts), default=list(parts))
    parser.add_argument("--mbit", type=int, default=400)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    parser.add_argument("--turns", type=int, help="Default: 5, or 1 with --quick.")
    options = parser.parse_args()
    options.megabytes = 2 if options.quick else 48
    options.turns = options.turns or (1 if options.quick else 5)
    for name in options.parts:
        parts[name](options)
    return 0


if __name__ == "__main__":
    sys.exit(main())
