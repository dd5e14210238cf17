"""Common warm start for all methods: a small sigmoid network after one epoch of plain SGD on one machine.

`--warm-start` is not used because its result depends on each strategy's learning rate, optimizer and data order.
"""

from copy import deepcopy
from functools import cache

import torch
from torch import nn

from anabranch.api.fit import fit
from anabranch.models import mlp

DATA = "mnist"
SIZES = (784, 100, 100, 10)
EPOCHS = 1
BATCH, RATE = 50, 0.3


def network() -> nn.Module:
    """Return a new copy of the warm-started network. Stored command lines pass this function as `--model`."""
    return deepcopy(_train_warm_start())


@cache
def _train_warm_start() -> nn.Module:
    start = mlp(SIZES, activation="sigmoid", generator=torch.Generator().manual_seed(0))
    return fit(
        start,
        DATA,
        strategy="allreduce",
        epochs=EPOCHS,
        batch_size=BATCH,
        learning_rate=RATE,
        momentum=0.0,
        threads=1,
        progress=False,
    ).model
