"""Measure the round trips of a round between two sites, and how `auto` follows a link that becomes slower.

    python benchmarks/sites/auto_link.py    # as root; two minutes

Both runs are paced and go through the relay, which is at the second site. The first has no delay and a link so fast
that its bytes do not count, so each step waits for exactly one round. In the second, the link falls to a tenth.
"""

import argparse
import statistics
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.hosted_runs import OURS, Link, read_rounds, run_on_hosts
from harness.language_runs import MODEL, SMALL_MODEL, Run
from harness.rig import add_rig_option
from harness.sites import Hosts

_FALL_STEP, _WINDOW = 30, 10


def list_rounds(run: Run, link: Link, fall_step: int | None = None) -> list[dict[str, Any]]:
    rounds = list[dict[str, Any]]()

    def watch(hosts: Hosts) -> None:
        nonlocal fall_step
        rounds[:] = read_rounds(hosts)
        if fall_step and rounds and rounds[-1]["step"] >= fall_step:
            fall_step = None
            for host in range(2):
                limit = f"tbf rate {link.mbit / 10}mbit burst 10kb latency 5s"
                subprocess.run(f"tc -n mph{host} qdisc replace dev ve{host} root {limit}".split(), check=True)

    run_on_hosts(run, link, watch)
    return [entry for entry in rounds if entry["step"] < run.steps]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser, is_always_used=True)
    link = Link(parser.parse_args().rig, 20, 50)
    torch.set_num_threads(1)
    run = Run(SMALL_MODEL, 8, OURS, "", 2, "muon", 0.005, 30, held_out_tokens=1024, pace=0.1)
    for strategy in ("auto --every 1 --delay 0", "diloco --every 1 --compress fp4"):
        rounds = list_rounds(replace(run, strategy=strategy), link._replace(mbit=1000))
        trips = statistics.median(entry["waited"] for entry in rounds) / (2 * link.delay_ms / 1e3)
        print(f"A round of {strategy} takes {trips:.2f} round trips.", flush=True)
    rounds = list_rounds(replace(run, model=MODEL, strategy="auto", steps=100, pace=0.35), link, _FALL_STEP)
    print(
        f"\nThe link falls to a tenth after step {_FALL_STEP}.\n\n"
        "| up to step | waiting | new choice |\n|---:|---:|---|"
    )
    for start in range(0, len(rounds) - 1, _WINDOW):
        before, *window = rounds[start : start + _WINDOW + 1]
        waiting = sum(entry["waited"] for entry in window) / (window[-1]["time"] - before["time"])
        choices = [", ".join(map(str, entry["choice"].values())) for entry in window if "choice" in entry]
        print(f"| {window[-1]['step']} | {waiting:.0%} | {'; '.join(choices)} |")


if __name__ == "__main__":
    main()
