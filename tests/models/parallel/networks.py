"""Small seeded networks and minibatches for the model parallelism tests."""

import math

import torch
from torch import nn

from anabranch.models import mlp
from anabranch.models.convolutional import Convolutional
from anabranch.models.convolutional.network import build_cnn
from anabranch.types import Batch

CLASSES = 5
MODELS = {
    "mlp": "20-16-12-5",
    "conv": "1x12x12-conv4@3p1-max2-conv6@3-8-5",
    "locally connected": "1x12x12-local3@3p1-max2-norm3-8-5",
    "strides": "2x13x11-conv4@5p2s2-avg3s2-8-5",
}


def build_network(name: str) -> tuple[nn.Sequential, int]:
    """Return the network `name` and its number of input features."""
    rng = torch.Generator().manual_seed(1)
    if name == "mlp":
        return mlp([int(size) for size in MODELS[name].split("-")], generator=rng), 20
    description = Convolutional.parse(MODELS[name])
    assert description.shape is not None
    return build_cnn(description, generator=rng), math.prod(description.shape)


def minibatch(width: int, examples: int = 10) -> Batch:
    rng = torch.Generator().manual_seed(2)
    return Batch(torch.rand(examples, width, generator=rng), torch.randint(CLASSES, (examples,), generator=rng))
