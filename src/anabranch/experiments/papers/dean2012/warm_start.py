"""The state from which all methods begin: a small sigmoid network after an epoch of plain SGD on one machine.

Each strategy's own `--warm-start` would make another one, with that method's rate, rule and order of the data.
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
    """For `--model`: a copy of its own for every worker."""
    return deepcopy(_trained())


@cache
def _trained() -> nn.Module:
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
