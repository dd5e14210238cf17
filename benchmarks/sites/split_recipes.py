"""Compare the test loss of two sites that split their batches with that of one site, for eight recipes.

    python benchmarks/sites/split_recipes.py    # 12 minutes; needs MNIST in ANABRANCH_DATA

Seven recipes train a small transformer for 300 steps, and one a convolutional network with batch norm. Each runs on one
site, on two simulated workers that average every fourth step, and on two real sites on loopback. Those have the
settings that `auto` chooses in `time_to_loss.py`, since their own steps are too short to gain time. The figures are
medians over the seeds, each of which is compared with itself.

Without a warm-up, one site learns best at a rate of 0.0035, and ends 7% higher at 0.007 and 22% higher at 0.01.
"""

import argparse
import json
import multiprocessing
import statistics
import sys
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

import anabranch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.language_runs import SMALL_MODEL, Run, load_text, sample_held_out
from harness.sites import Hosts, open_hosts, wait_until


class Lion(torch.optim.Optimizer):
    """The optimizer of Chen et al. 2023 (arXiv 2302.06675), without weight decay. It steps by a sign."""

    def __init__(self, module: nn.Module, lr: float) -> None:
        super().__init__(module.parameters(), {"lr": lr})

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                parameter.sub_(momentum.lerp(parameter.grad, 0.1).sign(), alpha=group["lr"])
                momentum.lerp_(parameter.grad, 0.01)


def make_adafactor(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adafactor(module.parameters(), lr=0.03)


def make_trainers_adafactor(module: nn.Module) -> torch.optim.Optimizer:
    """Return the Adafactor that the Trainer of transformers uses."""
    import transformers

    return transformers.Adafactor(module.parameters(), lr=0.0035, scale_parameter=False, relative_step=False)


_TEXT = {"max_steps": 300, "batch_size": 32, "schedule": "wsd", "warm_up_steps": 15, "clip_norm": 1}
RECIPES: dict[str, dict[str, Any]] = {
    "AdamW at its best rate": _TEXT | {"optimizer": "adamw", "learning_rate": 0.0035},
    "AdamW at a quarter of that": _TEXT | {"optimizer": "adamw", "learning_rate": 0.000875},
    "AdamW at the edge, no warm-up or clipping": _TEXT
    | {"optimizer": "adamw", "learning_rate": 0.005, "warm_up_steps": 0, "clip_norm": float("inf")},
    "Muon": _TEXT | {"optimizer": "muon", "learning_rate": 0.02},
    "CNN with batch norm, SGD": {"max_steps": 300, "batch_size": 64, "schedule": "cosine"}
    | {"optimizer": "sgd", "learning_rate": 0.05, "momentum": 0.9},
    "Lion": _TEXT | {"optimizer": partial(Lion, lr=0.0007)},
    "Adafactor of torch": _TEXT | {"optimizer": make_adafactor},
    "Adafactor of transformers": _TEXT | {"optimizer": make_trainers_adafactor},
}
SIMULATED = {"workers": 2, "split_batches": True, "strategy": "averaging --every 4"}
CHOICE = "auto --every 4 --fragments 2 --delay 1 --compress fp4"


def make_cnn(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    blocks = [(nn.Conv2d(a, b, 3, 2, 1), nn.BatchNorm2d(b), nn.ReLU()) for a, b in ((1, 8), (8, 16))]
    layers = [layer for block in blocks for layer in block]
    return nn.Sequential(nn.Flatten(), nn.Unflatten(1, (1, 28, 28)), *layers, nn.Flatten(), nn.Linear(16 * 49, 10))


def train(name: str, seed: int, **placement: Any) -> float:
    options = RECIPES[name] | {"seed": seed, "threads": 1, "progress": False} | placement
    if name.startswith("CNN"):
        return anabranch.fit(make_cnn(seed), "mnist", loss=nn.CrossEntropyLoss(), **options).test_loss
    held_out = sample_held_out(Run(SMALL_MODEL, 0, "", "", 0, "", 0)).flatten().numpy()
    return anabranch.fit(SMALL_MODEL, load_text("train").numpy(), test=held_out, **options).test_loss


def train_site(name: str, seed: int, site: int, hosts: Hosts) -> None:
    hosts.invite(str(site))
    placement = {"join": hosts.coordinator, "site": str(site), "start_sites": 2, "split_batches": True}
    loss = train(name, seed, strategy=CHOICE, **placement)
    (hosts.folder / f"{site}.json").write_text(json.dumps(loss), encoding="utf-8")


def train_on_sites(name: str, seed: int) -> float:
    with open_hosts(2, None, 0, 0, is_relayed=True) as hosts:
        hosts.start_coordinator()
        for process in [hosts.start(site, "log", partial(train_site, name, seed, site, hosts)) for site in range(2)]:
            wait_until(lambda process=process: hosts.poll(process) is not None, 600)
        if not (hosts.folder / "0.json").exists():
            raise SystemExit(f"{name} failed:\n{(hosts.folder / 'log.log').read_text(encoding='utf-8')}")
        return json.loads((hosts.folder / "0.json").read_text(encoding="utf-8"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--recipes", type=int, nargs="+", choices=range(len(RECIPES)), default=range(len(RECIPES)))
    options = parser.parse_args()
    torch.set_num_threads(1)
    load_text("train")
    print("| recipe | loss of one site | two simulated workers | two sites |\n|---|---:|---:|---:|")
    for name in (list(RECIPES)[number] for number in options.recipes):
        runs = [(name, seed) for seed in range(options.seeds)]
        with multiprocessing.get_context("fork").Pool(2) as pool:
            pending = [pool.starmap_async(each, runs, 1) for each in (train, partial(train, **SIMULATED))]
            alone, simulated = (each.get() for each in pending)
        cells = []
        for losses in (simulated, [train_on_sites(*run) for run in runs]):
            excess = sorted(loss / reference - 1 for loss, reference in zip(losses, alone, strict=True))
            cells.append(f"{statistics.median(excess):+.1%} ({excess[0]:+.1%} to {excess[-1]:+.1%})")
        print(f"| {name} | {statistics.median(alone):.3f} | {' | '.join(cells)} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
