"""One rank of a candidate of `transformer_overhead.py`, which trains a transformer and pauses between its turns.

Arguments: the fields of `Job` as JSON, and the socket address.
"""

import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import IO, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.utils.launch_info import get_launcher_rank
from harness.hooks import compress_to_bf16
from harness.memory import MemoryMeter
from harness.rank import connect
from harness.torchft_site import torchft_diloco

RATE, WEIGHT_DECAY, HEAD_WIDTH, LENGTH = 3e-4, 0.01, 64, 64
Loss = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True)
class Job:
    """Training run of one candidate.

    Attributes:
        api: "plain", "ddp", "spread", "fit" or "torchft".
        strategy: Name of the strategy, for "spread" and "fit".
        options: Options of the strategy. For "ddp", the arguments of `wrap_in_ddp`.
        width: Width of the residual stream. The vocabulary is six times as large.
        layers: Number of attention layers.
        batch: Sequences per step and rank.
        turns: Number of steps in each turn.
    """

    api: str
    strategy: str
    options: dict[str, Any]
    width: int
    layers: int
    batch: int
    turns: list[int]

    @property
    def steps(self) -> int:
        """The total number of steps. A turn ends during the first step after it."""
        return sum(self.turns) + 1


class Transformer(nn.Module):
    """Causal language model made of torch's own layers."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(6 * width, width), nn.Embedding(LENGTH, width)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, width // HEAD_WIDTH, 4 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(layers)
        )
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, 6 * width)

    def forward(self, tokens: Tensor) -> Tensor:
        x, mask = self.tokens(tokens) + self.positions.weight, nn.Transformer.generate_square_subsequent_mask(LENGTH)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        logits: Tensor = self.head(self.norm(x))
        return logits


class PacedLoss:
    """Loss function that times the turns, and blocks between them until the controller sends a line.

    Every candidate calls its loss once per step, so a turn spans whole steps even inside `fit`.
    """

    def __init__(self, lines: IO[str], turns: list[int], memory: MemoryMeter) -> None:
        self._lines, self._turns, self._memory = lines, iter(turns), memory
        self._steps = self._remaining = 0
        self._starts: list[float] = []  # of the steps of this turn

    def __call__(self, logits: Tensor, targets: Tensor) -> Tensor:
        loss = cross_entropy(logits, targets)
        if loss.requires_grad:  # not an evaluation
            self._starts.append(time.perf_counter())
            if not self._remaining:
                self._change_turns(loss.item())
            self._remaining -= 1
        return loss

    def _change_turns(self, loss: float) -> None:
        if self._steps:
            steps = [end - start for start, end in pairwise(self._starts)]
            reply = {"seconds": statistics.mean(steps), "pause": max(steps) - statistics.median(steps), "loss": loss}
            self._memory.sample()
            print(json.dumps(reply), file=self._lines, flush=True)
        if not self._lines.readline():
            os._exit(1)  # The controller has gone, and an orderly exit would wait for the other rank.
        self._steps = self._remaining = next(self._turns, -1)  # After the last turn, training runs to its end.
        self._starts = [time.perf_counter()]


def main() -> None:
    job, address = Job(**json.loads(sys.argv[1])), sys.argv[2]
    torch.set_num_threads(1)
    if dist.is_torchelastic_launched():
        dist.init_process_group("gloo")
    # Lazy imports and compiled kernels do not grow with the model, so a tiny one loads them before the baseline.
    train(replace(job, width=HEAD_WIDTH, layers=1, batch=1, turns=[3]), cross_entropy)
    memory = MemoryMeter()
    with connect(address) as lines:
        model = train(job, PacedLoss(lines, job.turns, memory))
        peaks = memory.measure_peaks()
        print(json.dumps(peaks | {"model_bytes": sum(p.nbytes for p in model.parameters())}), file=lines, flush=True)
    if dist.is_initialized():
        dist.destroy_process_group()


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def train(job: Job, loss: Loss) -> nn.Module:
    """Train a new transformer to continue sequences of consecutive tokens, and return it."""
    torch.manual_seed(0)
    model = Transformer(job.width, job.layers)
    tokens = (torch.randint(6 * job.width, (2 * job.steps * job.batch, 1)) + torch.arange(LENGTH + 1)) % (6 * job.width)
    x, y = tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous()
    if job.api == "fit":
        anabranch.fit(
            model,
            (x, y),
            test=(x[: job.batch], y[: job.batch]),
            loss=loss,
            strategy=job.strategy,
            optimizer="adamw",
            learning_rate=RATE,
            weight_decay=WEIGHT_DECAY,
            schedule="constant",
            epochs=1,
            batch_size=job.batch,
            threads=1,
            progress=False,
            **job.options,
        )
        return model
    rank = get_launcher_rank()
    module = wrap_in_ddp(model, **job.options) if job.api == "ddp" else model
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=WEIGHT_DECAY, fused=True)
    with attach_strategy(job, model, optimizer):
        for inputs, targets in zip(x[rank::2].split(job.batch), y[rank::2].split(job.batch), strict=True):
            optimizer.zero_grad(set_to_none=True)
            loss(module(inputs), targets).backward()
            optimizer.step()
    return model


def attach_strategy(job: Job, model: nn.Module, optimizer: torch.optim.Optimizer) -> AbstractContextManager[object]:
    if job.api == "torchft":
        return torchft_diloco(model, optimizer, **job.options)
    return anabranch.spread(model, optimizer, job.strategy, **job.options) if job.api == "spread" else nullcontext()


def wrap_in_ddp(model: nn.Module, compress: str = "none", *, tuned: bool = True) -> nn.Module:
    """Wrap `model` in DistributedDataParallel, with the communication hook that matches the codec `compress`."""
    rank = parse_powersgd_rank(compress)
    # The PowerSGD hook starts collectives from callbacks. With several buckets on Gloo, their order differs by rank.
    module = DistributedDataParallel(
        model, static_graph=tuned, gradient_as_bucket_view=tuned, bucket_cap_mb=2**20 if rank else None
    )
    if rank:
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2)
        module.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif compress == "bf16":
        module.register_comm_hook(None, compress_to_bf16)
    return module


if __name__ == "__main__":
    main()
