"""Compare two sites that have five classes of MNIST each with one site that has all ten.

    python benchmarks/sites/split_classes.py    # 3 minutes; needs MNIST in ANABRANCH_DATA

A plain loop trains a perceptron with AdamW for 300 steps of 64 examples. The sites split each batch through the relay
on loopback. Each sleeps for every example, and the second twice as long. The figures are medians over the seeds.
"""

import argparse
import json
import statistics
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import anabranch
from anabranch.data import load

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.sites import Hosts, open_hosts, wait_until

STEPS, BATCH = 300, 64
SECONDS_PER_EXAMPLE = 3e-4
STRATEGIES = ("auto", "auto --every 8 --fragments 1 --delay 1")


def train(seed: int, classes: range, slowness: int = 0, **site: Any) -> tuple[float, float]:
    """Return the test accuracy after training on the `classes`, and the last share of the batch."""
    dataset = load("mnist")
    train, test = (each.take(torch.arange(len(each))) for each in (dataset.train, dataset.test))
    is_own = (train.y >= classes.start) & (train.y < classes.stop)
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    loader = DataLoader(TensorDataset(train.x[is_own], train.y[is_own]), BATCH, shuffle=True)
    with anabranch.spread(model, optimizer, steps=STEPS, **site) as replica:
        for x, y in replica.batches(loader):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            time.sleep(slowness * SECONDS_PER_EXAMPLE * len(x))
            optimizer.step()
            share = replica.batch_share
    return (model(test.x).argmax(1) == test.y).double().mean().item(), share


def train_site(strategy: str, seed: int, site: int, hosts: Hosts) -> None:
    hosts.invite(str(site))
    placement = {"join": hosts.coordinator, "site": str(site), "start_sites": 2, "split_batches": True}
    result = train(seed, range(5 * site, 5 * site + 5), 1 + site, strategy=strategy, **placement)
    (hosts.folder / f"{site}.json").write_text(json.dumps(result), encoding="utf-8")


def train_on_sites(strategy: str, seed: int) -> list[float]:
    with open_hosts(2, None, 0, 0, is_relayed=True) as hosts:
        hosts.start_coordinator()
        for process in [hosts.start(x, "log", partial(train_site, strategy, seed, x, hosts)) for x in range(2)]:
            wait_until(lambda process=process: hosts.poll(process) is not None, 600)
        if not (hosts.folder / "1.json").exists():
            raise SystemExit(f"{strategy} failed:\n{(hosts.folder / 'log.log').read_text(encoding='utf-8')}")
        return json.loads((hosts.folder / "1.json").read_text(encoding="utf-8"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    torch.set_num_threads(1)
    print("| job | accuracy | share of the slow site |\n|---|---:|---:|")
    for strategy in STRATEGIES:
        accuracy, share = map(statistics.median, zip(*(train_on_sites(strategy, seed) for seed in seeds), strict=True))
        print(f"| two sites, `{strategy}` | {accuracy:.1%} | {share:.0%} |", flush=True)
    print(f"| one site, pooled data | {statistics.median(train(seed, range(10))[0] for seed in seeds):.1%} | |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
