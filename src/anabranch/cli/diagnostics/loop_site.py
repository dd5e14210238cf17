"""A site of `anabranch doctor --sites` that runs a plain loop with `spread`, `auto` and split batches.

Its arguments are the device, the file for its `LoopReport`, and the coordinator's address.
"""

import json
import statistics
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from anabranch.comm.tensors import compute_checksum
from anabranch.loop.interface import spread

BATCH = 32
STEPS = 40
_WIDTH = 128
_LOADING_SECONDS = 0.05  # so that a few steps are long enough to be timed


class LoopReport(NamedTuple):
    """The `checksums` of a site's weights, its final loss over the first, and the `examples` that it has trained on.

    The site has reported that a step takes `reported_seconds`. By its own clock, one took `seconds`.
    """

    checksums: list[int]
    loss_ratio: float
    examples: int
    reported_seconds: float
    seconds: float


def train(address: str, device: torch.device) -> LoopReport:
    """Train as one of two sites."""
    torch.manual_seed(0)
    inputs = torch.randn(8 * BATCH, _WIDTH)
    model = nn.Sequential(nn.Linear(_WIDTH, _WIDTH), nn.GELU(), nn.Linear(_WIDTH, 4)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    examples = 0
    ends = []

    def compute_loss(x: torch.Tensor) -> Any:
        x = x.to(device)
        return nn.functional.mse_loss(model(x), x[:, :4])

    first_loss = compute_loss(inputs).item()
    with spread(model, optimizer, "auto", join=address, steps=STEPS, start_sites=2, split_batches=True) as replica:
        for (x,) in replica.batches(DataLoader(TensorDataset(inputs), BATCH, shuffle=True)):
            time.sleep(_LOADING_SECONDS)
            optimizer.zero_grad()
            compute_loss(x).backward()
            optimizer.step()
            examples += len(x)
            ends.append(time.perf_counter())
    rounds = [entry for entry in replica.membership_log if entry["kind"] == "round" and 1 < entry["step"] < STEPS]
    timed = [entry["work"][entry["members"][replica.rank]][2] for entry in rounds]
    return LoopReport(
        [compute_checksum(p) for p in model.parameters()],
        compute_loss(inputs).item() / first_loss,
        examples,
        statistics.median([each for each in timed if each] or [0.0]),
        (ends[-2] - ends[0] - sum(entry["waited"] for entry in rounds)) / (len(ends) - 2),
    )


if __name__ == "__main__":
    torch.set_num_threads(1)
    Path(sys.argv[2]).write_text(json.dumps(train(sys.argv[3], torch.device(sys.argv[1]))), encoding="utf-8")
