"""The comparison of a batch with its parts: what it finds, what raises no alarm, and that it leaves no trace."""

import copy
import random
from collections import defaultdict

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from anabranch.objectives.comparison import compare_parts

pytestmark = pytest.mark.slow
BATCHES = list(torch.randn(4, 16, 6, generator=torch.Generator().manual_seed(0)))


class FunctionalDropout(nn.Sequential):
    def forward(self, x):
        return F.dropout(super().forward(x), 0.5, self.training)


class Noise(nn.Module):
    def forward(self, x):
        return x + torch.randn_like(x)


class Autocast(nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x).float()


def compare(module, compute_loss, **options):
    def run(x):
        compute_loss(module(x)).backward()

    def run_parts(x):
        for part in (x[:5], x[5:]):
            run(part)
            yield len(part)

    return compare_parts(module, BATCHES, run, [run_parts], **options)


def contrast(outputs):
    return F.cross_entropy(outputs[:, :3] @ outputs[:, 3:].T, torch.arange(len(outputs)))


LAYERS = {
    "dropout": lambda: nn.Dropout(0.5),
    "batch norm": lambda: nn.BatchNorm1d(6),
    "functional dropout": lambda: FunctionalDropout(nn.Linear(6, 6)),
    "half precision": lambda: Autocast(nn.Linear(6, 6), nn.Tanh()),
    "noise": Noise,
}


@pytest.mark.parametrize("layer", LAYERS)
def test_mean_raises_no_alarm_and_other_losses_are_found_despite_the_layer(layer):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(6, 6), LAYERS[layer](), nn.Linear(6, 6))
    mean = compare(module, lambda x: x.square().mean())
    assert mean.way == 0
    assert (mean.noise > 0) == (layer == "noise")
    if layer != "noise":
        total = compare(module, lambda x: x.square().sum())
        assert total.way is None
        assert "as if the loss were a sum" in total.describe()
        assert "in-batch negatives" in compare(module, contrast).describe()


def test_trial_leaves_no_trace():
    class Meter:
        def __init__(self):
            self.total = 0

    class Busy(nn.Sequential):
        def __init__(self):
            super().__init__(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(0.5))
            self.examples, self.sizes, self.sum, self.meter = 0, [1], torch.zeros(()), Meter()
            self.generator = torch.Generator()

        def forward(self, x):
            self.examples += len(x)
            self.sizes.append(len(x))
            self.sum += 1
            self.meter.total += random.random()
            self.latest = torch.rand((), generator=self.generator)
            self[0].bias.data.clamp_(-0.01, 0.01)
            owner.metrics["train"]["loss"].append(0.0)
            return super().forward(x)

    def describe():
        generators = [x.tolist() for x in (torch.get_rng_state(), module.generator.get_state())]
        tensors = [x.tolist() for x in (*module.state_dict().values(), module.sum, module[0].weight.grad)]
        plain = (module.examples, module.sizes, module.meter.total, owner.metrics, module[2].p, sorted(vars(module)))
        return copy.deepcopy((generators, random.getstate(), tensors, plain, [x.training for x in module.modules()]))

    owner = Meter()
    owner.metrics = {"train": defaultdict(list)}
    module = Busy()
    module[0].weight.grad = torch.ones(6, 6)
    before = describe()
    assert compare(module, lambda x: x.square().mean(), owners=[owner]).way == 0
    assert describe() == before
    assert module[0].bias.grad is None
