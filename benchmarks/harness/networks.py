"""Networks, data and hyperparameters shared by the candidates of `compare_ddp.py`."""

from dataclasses import replace
from functools import cache

import torch
from torch import nn

from anabranch.data import Dataset, load
from anabranch.models import mlp
from anabranch.models.convolutional import Convolutional, build_cnn

DATA = "mnist"
BATCH = 100  # per process
RATE, MOMENTUM = 0.05, 0.9
SIZES = (784, 500, 500, 10)
NETWORKS = {"mlp": 20_000, "cnn": 4_000}
"""Examples per epoch for each network, over both processes."""


def build(name: str) -> nn.Sequential:
    """Build the named network with fixed initial weights. It maps [batch, 784] inputs to [batch, 10] logits."""
    rng = torch.Generator().manual_seed(0)
    if name == "mlp":
        return mlp(SIZES, activation="sigmoid", generator=rng)
    return build_cnn(Convolutional.parse("1x28x28").with_default_layers(10), generator=rng)


def digits(examples: int, part: int = 0, parts: int = 1) -> Dataset:
    """Return shard `part` of `parts` of the first `examples` MNIST training images, with a small test set."""
    data = _load_dataset()
    indices = torch.arange(part, examples, parts)
    return replace(data, train=data.train.subset(indices), test=data.test.subset(torch.arange(BATCH)))


@cache
def _load_dataset() -> Dataset:
    return load(DATA)
