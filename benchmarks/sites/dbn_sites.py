"""Train the DBN of De Filippo De Grazia et al. on MNIST on two hosts, and compare its pretraining with that of one.

    python benchmarks/sites/dbn_sites.py --rig    # as root; about half an hour

Each host has one core and half of the images, and `auto` chooses for each phase. Both runs take the same epochs.
"""

import argparse
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.cli.main import main as run_command
from anabranch.training.run_directory import RunDirectory

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts


def train(hosts: Hosts, site: int, sites: int, flags: list[str]) -> None:
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[site % len(cores)]})
    hosts.invite(f"{site}/{sites}")
    placement = ["--join", hosts.coordinator, "--min-sites", str(sites)] if sites > 1 else ["--finetune-epochs", "0"]
    out = str(hosts.folder / f"{site}-of-{sites}")
    if code := run_command(
        ["train", "mnist", "--preset", "degrazia", "--threads", "1", *flags, *placement, "--out", out]
    ):
        sys.exit(code)


def run(hosts: Hosts, sites: int, flags: list[str]) -> dict[str, Any]:
    """Return the summary of the first of that many `sites`."""
    print(f"Training on {sites} of the hosts. The output is in {hosts.folder}.", file=sys.stderr, flush=True)
    for process in [hosts.start(site, "log", partial(train, hosts, site, sites, flags)) for site in range(sites)]:
        while (code := hosts.poll(process)) is None:
            time.sleep(1)
        if code:
            raise SystemExit((hosts.folder / "log.log").read_text(encoding="utf-8")[-3000:])
    return RunDirectory(hosts.folder / f"0-of-{sites}").read_summary()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--delay-ms", type=float, default=20, help="One-way delay. Default: 20.")
    parser.add_argument("--out", type=Path, help="Directory in which the runs are kept.")
    parser.add_argument("flags", nargs="*", help="Options for `anabranch train`, after `--`.")
    options = parser.parse_args()
    with open_hosts(2, options.rig, options.mbit, options.delay_ms, options.out, is_relayed=True) as hosts:
        hosts.start_coordinator()
        two, one = (run(hosts, sites, options.flags) for sites in (2, 1))
    layers = {x["task"]: (x["seconds"], y["seconds"]) for x, y in zip(one["tasks"], two["tasks"], strict=False)}
    layers["pretraining"] = tuple(map(sum, zip(*layers.values(), strict=True)))
    print("| seconds | one host | two hosts | speed-up |\n|---|---:|---:|---:|")
    for name, (alone, together) in layers.items():
        print(f"| {name} | {alone:.1f} | {together:.1f} | {alone / together:.2f} |")
    print(f"\nThe test error of two hosts is {two['test_error']:.2%}.")


if __name__ == "__main__":
    main()
