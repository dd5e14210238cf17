"""A loop with the habits that its arguments name. It prints figures of its epochs, and may have buffers."""

import logging
import math
import sys
import time
from types import SimpleNamespace

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import anabranch

habits = sys.argv[1:]
torch.manual_seed(0)
features = torch.randn(64 if "short" in habits else 60_000, 8)
data = TensorDataset(features, features[:, :3].argmax(1))


class Centering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(16))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        self.calls += 1
        if self.training and "buffer" in habits:
            self.center.lerp_(x.detach().mean(0), 0.1)
        return x


class Rounding(nn.Linear):
    """A layer in bfloat16 whose kernel depends on the size of the batch, as a GPU's does."""

    def forward(self, x):
        x, weight = x.relu().bfloat16().float(), self.weight.bfloat16().float()
        if len(x) == 16:
            return (x @ weight.T).bfloat16()
        return (x[:, :64] @ weight[:, :64].T).bfloat16() + (x[:, 64:] @ weight[:, 64:].T).bfloat16()


middle = nn.BatchNorm1d(16) if "norm" in habits else nn.Tanh()
model = nn.Sequential(nn.Linear(8, 16), Centering(), middle, nn.Linear(16, 3))
if "deep" in habits:
    model = nn.Sequential(nn.Linear(8, 128), *(Rounding(128, 128, bias=False) for _ in range(30)))
    for layer in model:
        nn.init.kaiming_normal_(layer.weight)
model.register_buffer("follower", model[0].weight.detach().clone())
optimizer = torch.optim.SGD(model.parameters(), 1e-4 if "deep" in habits else 0.1)
other = torch.optim.SGD([scale := torch.ones((), requires_grad=True)], 0.1)
replica = anabranch.spread(model, optimizer, **({"averages": [model[1]]} if "averaged" in habits else {}))
loader = replica.prepare(DataLoader(data, 16))


def train():
    meter = SimpleNamespace(loss=0.0, correct=torch.tensor(0), examples=0, seconds=0.0, means=[], labels=[])
    model.train()
    model[2].train("frozen" not in habits)
    for x, y in loader:
        began = time.time()
        optimizer.zero_grad()
        scores = model(x).float() * scale
        loss = nn.functional.cross_entropy(scores, y)
        (loss * (len(x) ** 2 / 256 if "wrong" in habits else 1)).backward()
        optimizer.step()
        if "other" in habits:
            other.step()
        model.follower.lerp_(model[0].weight.detach(), 0.5)
        if "sums" in habits:
            meter.loss += loss.item() * len(x)
            meter.correct += (scores.argmax(1) == y).sum()
        meter.examples += len(x)
        meter.seconds += time.time() - began
        meter.means.append(loss.item())
        meter.labels.extend(y.tolist())
    return meter


for _ in range(1 if "short" in habits else 3):
    meter = train()
    if "validates" in habits:
        for _ in DataLoader(data, 16):
            time.sleep(1)
    correct = replica.sum(meter.correct) if "fixed" in habits else meter.correct
    if "accuracy" in habits:
        logging.getLogger().warning("accuracy %.2f", correct / len(data))
    print(meter.examples, meter.seconds, math.fsum(meter.means) / len(loader), meter.loss / meter.examples)
    print(f"{meter.correct / len(meter.labels):.1%}")
replica.finish()
if "last" in habits:
    print(f"loss {meter.loss / len(data):.3f}")
