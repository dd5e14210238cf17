"""Two runs whose losses that release got wrong. With the argument "stop", they end in their second epoch."""

import signal
import sys
from contextlib import suppress

import torch
from torch import nn

import anabranch
from anabranch.errors import Interrupted


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, outputs, targets):
        return nn.functional.cross_entropy(outputs * self.scale, targets)


def stop(epoch):
    if epoch.number == 2:
        signal.raise_signal(signal.SIGINT)


def fit(outputs, targets, loss, out):
    options = {"epochs": 20, "batch_size": 10, "learning_rate": 0.02, "progress": False}
    options |= {"on_epoch": stop} if "stop" in sys.argv else {"resume": True}
    model = nn.Linear(1, outputs)
    with suppress(KeyboardInterrupt, Interrupted):
        anabranch.fit(model, (x, targets), loss=loss, out=out, **options)
    return model


x, scaled = torch.linspace(-1, 1, 100)[:, None], Scaled()
fit(2, (x[:, 0] > 0).long(), scaled, "scaled")  # It left the scale untrained.
line = fit(1, (4 + 4 * x[:, 0]).round().long(), lambda a, b: (a - b).square().mean(), "line")  # It learned the mean.
if "stop" not in sys.argv:
    assert scaled.scale > 1.1
    assert abs(line.weight.item() - 4) < 0.3
