"""How fast convolutional networks train on one worker, next to the best loop of plain torch and to their products.

    python benchmarks/convolutions.py
    python benchmarks/convolutions.py --network 3x32x32-conv32@5p2-max3s2-conv32@5p2-avg3s2-conv64@5p2-avg3s2-64-10

All are in one process of one thread, and take turns. The loops have torch's fused optimizer, one of them pictures with
the channels of a pixel side by side; the faster one counts. What counts is the processor's time from the end of the
first epoch to that of the last.
"""

import argparse
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import anabranch
from anabranch.models.convolutional import Convolutional, network
from anabranch.objectives import Precision
from anabranch.training.roofline import of_layers, step_seconds
from harness.contestant import PRECISIONS

NETWORK = "1x28x28-conv32@5-max2-conv64@5-max2-512-256-10"
RATE, MOMENTUM, BATCH, EPOCHS = 0.01, 0.9, 100, 3
Contestant = Callable[[str, Precision, Tensor, Tensor], Sequence[float]]
"""Trains a network on x, y; the processor's time at the end of each epoch."""


def main() -> int:
    """Run the benchmark; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--network", default=NETWORK, help="as after --model cnn:, with all its parts")
    parser.add_argument("--examples", type=int, default=3000, help="random ones, of an epoch")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    described, chance = Convolutional.parse(options.network), torch.Generator().manual_seed(0)
    assert described.shape is not None
    assert described.outputs is not None
    x = torch.rand(options.examples, *described.shape, generator=chance)
    y = torch.randint(described.outputs, (options.examples,), generator=chance)
    print("| products | anabranch, samples/s | best loop, samples/s | anabranch / loop | part of the products' limit |")
    print("|---|---|---|---|---|")
    contestants: list[Contestant] = [
        fitted,
        partial(looped, torch.contiguous_format),
        partial(looped, torch.channels_last),
    ]
    products = of_layers(network(described), x[0].numel())
    for precision in PRECISIONS:
        rounds = []
        for number in range(options.rounds + 1):  # the first warms up
            rates = [rate(train, options.network, precision, x, y) for train in contestants]
            limit = BATCH / step_seconds(products, BATCH, precision)
            rounds += [(rates[0], max(rates[1:]), rates[0] / max(rates[1:]), rates[0] / limit)] * (number > 0)
        ours, loop, ratio, fraction = (median(found) for found in zip(*rounds, strict=True))
        print(f"| {precision} | {ours:,.0f} | {loop:,.0f} | {ratio:.2f} | {fraction:.2f} |", flush=True)
    return 0


def rate(train: Contestant, text: str, precision: Precision, x: Tensor, y: Tensor) -> float:
    """Examples in a second of the processor's time."""
    ends = train(text, precision, x, y)
    return len(x) * (len(ends) - 1) / (ends[-1] - ends[0])


def fitted(text: str, precision: Precision, x: Tensor, y: Tensor) -> Sequence[float]:
    """By `anabranch.fit`."""
    ends = list[float]()
    anabranch.fit(
        f"cnn:{text}",
        (x, y),
        test=(x[:10], y[:10]),
        epochs=EPOCHS,
        batch_size=BATCH,
        learning_rate=RATE,
        momentum=MOMENTUM,
        dtype=precision,
        threads=1,
        progress=False,
        on_epoch=lambda _: ends.append(time.process_time()),
    )
    return ends


def looped(layout: torch.memory_format, text: str, precision: Precision, x: Tensor, y: Tensor) -> Sequence[float]:
    """By a loop of plain torch on the same layers, whose pictures lie in memory as it likes them."""
    module = nn.Sequential(*network(Convolutional.parse(text))[1:]).to(memory_format=layout)
    optimizer, ends = torch.optim.SGD(module.parameters(), lr=RATE, momentum=MOMENTUM, fused=True), list[float]()
    x = x.contiguous(memory_format=layout)
    for _ in range(EPOCHS):
        for rows in torch.randperm(len(x)).split(BATCH):
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.bfloat16, enabled=precision == "bf16-mixed"):
                outputs = module(x[rows])
            loss = F.cross_entropy(outputs.float(), y[rows])
            loss.backward()
            optimizer.step()
            loss.item()
        ends.append(time.process_time())
    return ends


if __name__ == "__main__":
    raise SystemExit(main())
