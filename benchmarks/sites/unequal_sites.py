"""Measure what a site of half the speed adds to a job, and what a long transfer to a newcomer costs the members.

    python benchmarks/sites/unequal_sites.py --rig     # as root; six minutes
    python benchmarks/sites/unequal_sites.py --quick   # on loopback, without the slow link

- *Rate.* Steps sleep for 20 and 40 ms, in rounds of 100 with a deadline of 10 ms. The job's steps per second are
  compared with the sum of the rates that the two sites have alone, with the same strategy.
- *Loss.* A small transformer trains with DiLoCo and AdamW on the source of Python's library. Its steps are padded to
  25 ms at one site and 50 ms at the other. A job of two equal sites then gets as many tokens as that one has had.
- *Join.* Two members train with Streaming DiLoCo, and a third site gets the state over a link on which that takes 30 s.
  The time lost is how much longer the first member's steps take than before, until two rounds after the entry.
"""

import argparse
import json
import math
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

import anabranch
from anabranch.experiments.papers.douillard.trials import cross_entropy, load_stdlib_corpus
from anabranch.models.transformer import Decoder

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.rig import add_rig_option, check_rig
from harness.sites import Hosts, open_hosts, wait_until
from site_loss import BATCH, LENGTH, RATE, WARM_UP, read_windows

SLOW_MBIT, TRANSFER_SECONDS, STEP_SECONDS, EVERY = 10, 30, 0.05, 100


def run_sites(count: int, work: Callable[[Hosts, int], object], *, is_relayed: bool) -> list[Any]:
    """Run a job of `count` sites on loopback, and return what `work` returns at each."""

    def run(hosts: Hosts, number: int) -> None:
        hosts.invite(str(number))
        (hosts.folder / f"{number}.json").write_text(json.dumps(work(hosts, number)), encoding="utf-8")

    with open_hosts(1, None, 0, 0, is_relayed=is_relayed) as hosts:
        hosts.start_coordinator()
        for process in [hosts.start(0, "sites", partial(run, hosts, number)) for number in range(count)]:
            if not wait_until(lambda process=process: hosts.poll(process) is not None, 300):
                raise SystemExit("The sites did not finish.")
        paths = [hosts.folder / f"{number}.json" for number in range(count)]
        if not all(path.exists() for path in paths):
            raise SystemExit((hosts.folder / "sites.log").read_text(encoding="utf-8"))
        return [json.loads(path.read_text(encoding="utf-8")) for path in paths]


def sleep_in_steps(hosts: Hosts, number: int, pauses: list[float], steps: int) -> float:
    """Return the steps per second that this site takes, after its first round."""
    model = nn.Linear(100, 100)
    optimizer, times = torch.optim.SGD(model.parameters(), 0.01), []
    options = {"store": hosts.coordinator, "site": str(number), "min_sites": len(pauses), "deadline": 0.01}
    with anabranch.spread(model, optimizer, "diloco", every=EVERY, **options) as replica:
        while replica.steps < steps:
            model(torch.randn(1, 100)).square().mean().backward()
            time.sleep(pauses[number])
            optimizer.step()
            optimizer.zero_grad()
            times += [time.monotonic()] if replica.steps >= EVERY else []
    return (len(times) - 1) / (times[-1] - times[0])


def measure_rate(options: argparse.Namespace) -> None:
    def run(pauses: list[float], rounds: int) -> float:
        work = partial(sleep_in_steps, pauses=pauses, steps=rounds * EVERY)
        return sum(run_sites(len(pauses), work, is_relayed=options.relay))

    pauses = [0.002, 0.004] if options.quick else [0.02, 0.04]
    alone = sum(run([pause], 2) for pause in pauses)
    ratios = [run(pauses, 4) / alone for _ in range(options.turns)]
    print(f"rate: {statistics.median(ratios):.1%} of the sum of both ({min(ratios):.1%} to {max(ratios):.1%})")


def learn(hosts: Hosts, number: int, corpora: list[torch.Tensor], seed: int, steps: int, *, is_unequal: bool) -> Any:
    """Return the test loss, and the number of steps that this site has taken."""
    torch.manual_seed(seed)
    model, taken = Decoder(64, 2, 4, LENGTH), 0
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    options = {"store": hosts.coordinator, "site": str(number), "min_sites": 2}
    with anabranch.spread(
        model, optimizer, "diloco", every=30, deadline=0.01 if is_unequal else None, **options
    ) as job:
        while (step := job.steps) < steps:
            began = time.monotonic()
            factor = min((step + 1) / WARM_UP, math.cos(math.pi / 2 * step / steps) ** 2)
            optimizer.param_groups[0]["lr"] = RATE * factor
            x, y = read_windows(corpora[0], BATCH, hash((seed, number, step)) % 2**32)
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            if is_unequal:
                time.sleep(max(0.0, began + 0.025 * (1 + number) - time.monotonic()))
            optimizer.step()
            taken += 1
    x, y = read_windows(corpora[1], 512, 0)
    with torch.no_grad():
        return float(cross_entropy(model(x), y)), taken


def measure_loss(options: argparse.Namespace) -> None:
    corpora, excesses = [load_stdlib_corpus(part) for part in ("train", "test")], []
    for seed in range(options.turns):
        work = partial(learn, corpora=corpora, seed=seed)
        unequal = partial(work, steps=60 if options.quick else 600, is_unequal=True)
        (loss, fast), (_, slow) = run_sites(2, unequal, is_relayed=options.relay)
        equal = partial(work, steps=(fast + slow) // 2, is_unequal=False)
        (reference, _), _ = run_sites(2, equal, is_relayed=options.relay)
        excesses.append(loss / reference - 1)
        print(f"seed {seed}: {fast} and {slow} steps reach {loss:.4f}, and equal sites {reference:.4f}", flush=True)
    print(f"excess loss: median {statistics.median(excesses):+.2%}, from {min(excesses):+.2%} to {max(excesses):+.2%}")


def train_for_ever(hosts: Hosts, number: int) -> None:
    hosts.invite(str(number))
    model = nn.Embedding(SLOW_MBIT * TRANSFER_SECONDS * 10**6 // (8 * 8 * 1000), 1000)  # with its outer momentum
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options = {"store": hosts.coordinator, "site": str(number), "min_sites": 2, "every": 2 * EVERY, "delay": 40}
    with (
        anabranch.spread(model, optimizer, "streaming-diloco", **options) as replica,
        (hosts.folder / f"{number}.jsonl").open("a", buffering=1, encoding="utf-8") as log,
    ):
        model.weight.grad = torch.randn_like(model.weight)
        while True:
            began = time.monotonic()
            optimizer.step()
            entries = replica.membership_log
            joins = [entry["seconds"] for entry in entries if entry["kind"] == "join"]
            rounds = sum(len(entry.get("members", ())) == 3 for entry in entries)
            print(json.dumps([time.monotonic() - began, rounds, joins]), file=log)
            time.sleep(max(0.0, began + STEP_SECONDS - time.monotonic()))


def measure_join(options: argparse.Namespace) -> None:
    with open_hosts(4, options.rig, 400, 0, is_relayed=options.relay) as hosts:

        def read(number: int) -> list[Any]:
            time.sleep(0.5)
            path = hosts.folder / f"{number}.jsonl"
            return [*map(json.loads, path.read_text(encoding="utf-8").split("\n")[:-1])] if path.exists() else []

        limit = f"tc -n mphsw qdisc replace dev sw2 root tbf rate {SLOW_MBIT}mbit burst 32kb latency 200ms"
        subprocess.run(limit.split(), check=True)
        hosts.start_coordinator()
        for number in range(2):
            hosts.start(number, "sites", partial(train_for_ever, hosts, number))
        wait_until(lambda: len(read(0)) > 5 * EVERY, 120)
        before = len(read(0))
        hosts.start(2, "sites", partial(train_for_ever, hosts, 2))
        if not wait_until(lambda: read(0)[-1][1] >= 2, 240):
            raise SystemExit((hosts.folder / "sites.log").read_text(encoding="utf-8"))
        seconds = [max(STEP_SECONDS, entry[0]) for entry in read(0)]
        lost = sum(seconds[before:]) - (len(seconds) - before) * statistics.fmean(seconds[before - 2 * EVERY : before])
        print(f"join: the state took {read(2)[-1][2][0]:.1f} s, the whole join {sum(seconds[before:]):.0f} s", end="")
        print(f", and the members lost {lost:.2f} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--parts", nargs="+", choices=("rate", "loss", "join"), default=("rate", "loss", "join"))
    parser.add_argument("--turns", type=int, default=5, help="Repetitions of the rate, and seeds of the loss.")
    parser.add_argument("--relay", action="store_true", help="Send all traffic through the coordinator.")
    parser.add_argument("--quick", action="store_true", help="Run each part once, and briefly.")
    options = parser.parse_args()
    if options.rig:
        check_rig(options.rig)
    options.turns = 1 if options.quick else options.turns
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)])  # This imports much of torch, once for all sites.
    for name, measure in (("rate", measure_rate), ("loss", measure_loss), ("join", measure_join)):
        if name in options.parts and (options.rig or name != "join"):
            measure(options)
    return 0


if __name__ == "__main__":
    sys.exit(main())
