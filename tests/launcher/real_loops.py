"""Loops and loaders as people write them. `real_loops.py [plain] NAME...` trains each, and writes its result."""

import json
import os
import random
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

import anabranch

EXAMPLES = 44
FEATURES = torch.randn(EXAMPLES, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
DATA = TensorDataset(FEATURES, FEATURES.sum(1, keepdim=True).sin())


class Wrapper:
    """A prefetcher with a switch, which mixes the examples of each batch."""

    def __init__(self, loader):
        self.loader = loader
        self.mixes = True

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        for x, y in self.loader:
            share = np.random.beta(2, 2) if self.mixes else 1.0
            yield share * x + (1 - share) * x.flip(0), share * y + (1 - share) * y.flip(0)


class Endless(DataLoader):
    """A subclass whose iterator lasts for all epochs."""

    def __init__(self):
        super().__init__(DATA, 8, shuffle=True, generator=torch.Generator().manual_seed(3))
        self.batches = (batch for _ in range(100) for batch in DataLoader.__iter__(self))

    def __iter__(self):
        return (next(self.batches) for _ in range(len(self)))


@dataclass(frozen=True)
class Named:
    x: torch.Tensor
    y: torch.Tensor
    names: list

    def __iter__(self):
        assert len(self.names) == len(self.x)
        return iter((self.x, self.y))


class Homemade:
    """A loader without any of torch's, and with a generator of its own."""

    def __init__(self):
        self.generator = np.random.default_rng(5)

    def __len__(self):
        return 4

    def __iter__(self):
        for rows in self.generator.permutation(EXAMPLES).reshape(4, -1):
            yield Named(*DATA[rows], [str(row) for row in rows])


class Buckets:
    def __len__(self):
        return 4

    def __iter__(self):
        rows = random.sample(range(EXAMPLES), EXAMPLES)
        return iter([rows[start::4] for start in range(4)])


class Stream(IterableDataset):
    def __iter__(self):
        return (DATA[row] for row in np.random.permutation(EXAMPLES))


class Augmented(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + 0.1 * random.random() + 0.1 * torch.rand(6), y


class Unseeded(Homemade):
    def __iter__(self):
        for rows in np.random.default_rng().permutation(EXAMPLES).reshape(4, -1):
            yield DATA[rows]


def make_ready():
    return [DATA[start : start + 4] for start in range(0, EXAMPLES, 4)]


LOADERS = {
    "shuffled": lambda: DataLoader(DATA, 8, shuffle=True),
    "generator": lambda: DataLoader(DATA, 4, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "weighted": lambda: DataLoader(DATA, 8, sampler=WeightedRandomSampler(range(1, EXAMPLES + 1), 24)),
    "subset": lambda: DataLoader(DATA, 8, sampler=SubsetRandomSampler(range(3, 35))),
    "distributed": lambda: DataLoader(DATA, 8, sampler=DistributedSampler(DATA, 1, 0)),
    "buckets": lambda: DataLoader(DATA, batch_sampler=Buckets()),
    "stream": lambda: DataLoader(Stream(), 8),
    "workers": lambda: DataLoader(DATA, 8, shuffle=True, num_workers=1, persistent_workers=True),
    "wrapper": lambda: Wrapper(DataLoader(Augmented(*DATA.tensors), 8, shuffle=True)),
    "prefetcher": lambda: Wrapper(
        DataLoader(Augmented(*DATA.tensors), 8, shuffle=True, num_workers=1, persistent_workers=True)
    ),
    "subclass": Endless,
    "homemade": Homemade,
    "ready": lambda: DataLoader(make_ready(), batch_size=None, shuffle=True),
    "list": make_ready,
    "unwrapped": lambda: DataLoader(make_ready(), 1, shuffle=True, collate_fn=lambda items: items[0]),
    "unseeded": Unseeded,
    "single": lambda: DataLoader(DATA, 1, shuffle=True),
    "wrapped_single": lambda: Wrapper(DataLoader(DATA, 1, shuffle=True)),
}


def train(name, is_site):
    """Train with the loader and the habits that `name` lists, such as "shuffled+clips"."""
    kind, *habits = name.split("+")
    torch.manual_seed(0)
    np.random.seed(0)
    random.seed(0)
    model = nn.Linear(6, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    loader = LOADERS[kind]()
    accelerator = None
    if "accelerate" in habits:
        from accelerate import Accelerator

        accelerator = Accelerator(gradient_accumulation_steps=4, cpu=True)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    if is_site:
        replica = anabranch.spread(model, optimizer, **({"out": "run"} if "saves" in habits else {}))
        loader = replica.prepare(loader, multiple_of=2 if "pairs" in habits else 1)
    if "peeks" in habits:
        next(iter(loader))
    result = {"norms": [], "examples": 0, "length": len(loader) if kind != "stream" else 0}
    for epoch in range(int(os.environ.get("EPOCHS", "3"))):
        if "grows" in habits and epoch:
            loader = DataLoader(DATA, 8 * 2**epoch, shuffle=True)
            loader = replica.prepare(loader) if is_site else loader
        if kind == "distributed":
            loader.sampler.set_epoch(epoch + 1)
        if kind == "wrapper" and epoch == 2:
            loader.mixes = False
        for index, (x, y) in enumerate(loader):
            pause(is_site and replica)
            result["examples"] += len(x)
            assert "pairs" not in habits or len(x) % 2 == 0
            loss = (model(x) - y).square().mean()
            if "contrasts" in habits:
                loss = loss + model(x).flatten().logsumexp(0)
            if accelerator and "counts" not in habits:
                with accelerator.accumulate(model):
                    accelerator.backward(loss)
                    if accelerator.sync_gradients and "clips" in habits:
                        result["norms"].append(accelerator.clip_grad_norm_(model.parameters(), 0.3).item())
                    if accelerator.sync_gradients and "clamps" in habits:
                        model.weight.grad.clamp_(-0.1, 0.1)
                    optimizer.step()
                    optimizer.zero_grad()
                continue
            loss.backward()
            is_due = not {"accumulates", "counts"} & {*habits} or index % 4 == 3 or index == len(loader) - 1
            norm = clip_grad_norm_(model.parameters(), 0.3) if "clips" in habits and is_due else None
            if "clips_each" in habits:
                clip_grad_norm_(model.parameters(), 0.3)
            if is_due:
                optimizer.step()
                optimizer.zero_grad()
            if norm is not None:
                result["norms"].append(norm.item())
        next(iter(DataLoader(DATA, 8)))  # An evaluation draws a seed too.
    if is_site:
        replica.finish()
    return result | {"weights": nn.utils.parameters_to_vector(model.parameters()).tolist()}


def pause(replica):
    """Let a test join or stop the job at some step, for which this site waits."""
    if replica and replica.steps >= int(os.environ.get("STOP_AT", 10**9)):
        raise SystemExit(5)
    if replica and replica.steps >= int(os.environ.get("WAIT_AT", 10**9)) and replica.size == 1:
        print("waiting", flush=True)
        time.sleep(0.15)


if __name__ == "__main__":
    names = [name for name in sys.argv[1:] if name != "plain"]
    results = {name: train(name, "plain" not in sys.argv) for name in names}
    Path(f"result-{os.getpid()}.json").write_text(json.dumps(results))
