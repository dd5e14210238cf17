"""A network that can sleep in every step, so that tests can interrupt its training on any machine."""

import os
import time

from torch import Tensor, nn

PAUSE = "SLOW_NET_PAUSE"
"""Environment variable with the seconds to sleep in each forward pass."""


class SlowNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(float(os.environ.get(PAUSE, "0")))
        scores: Tensor = self.linear(x)
        return scores


def net() -> SlowNet:
    return SlowNet()
