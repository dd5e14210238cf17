"""How fast `anabranch.fit` trains a network on one worker, next to the loop of plain torch that does the same.

    python benchmarks/plain_loop.py
    python benchmarks/plain_loop.py --sizes 784-100-10 --batch-size 20 --data random

Both are in one process of one thread, and take turns. What counts is the processor's time from the end of the first
epoch to that of the last, so that neither the making of a run nor its test is in it.
"""

import argparse
import os
import time
import warnings
from collections.abc import Callable
from functools import partial
from itertools import pairwise, product
from statistics import median

os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import anabranch
from anabranch.kernels.products import using
from anabranch.training.roofline import back_propagation, step_seconds

RATE = 0.05
Contestant = Callable[[nn.Module, Tensor, Tensor, argparse.Namespace, float], list[float]]
"""Trains a module on x, y with a momentum; the processor's time at the end of each epoch."""


def main() -> int:
    """Run the benchmark; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="784-500-500-10", help="of the layers")
    parser.add_argument("--data", default="mnist", help="as for anabranch train, or random: without zeros")
    parser.add_argument("--products", default="auto", help="as for anabranch train")
    parser.add_argument("--batch-size", type=int, default=100)
    parser.add_argument("--examples", type=int, default=10_000)
    parser.add_argument("--epochs", type=int, default=3, help="of a round; the first one does not count")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", ".*no better than guessing")
    sizes = [int(size) for size in options.sizes.split("-")]
    chance = torch.Generator().manual_seed(0)
    x = torch.rand(options.examples, sizes[0], generator=chance)
    y = torch.randint(sizes[-1], (options.examples,), generator=chance)
    if options.data != "random":
        batch = anabranch.load(options.data).train.take(torch.arange(options.examples))
        x, y = batch.x, batch.y
    print(
        "| units | momentum | fit, samples/s | best loop, samples/s | fit / loop | of the limit |" + "\n|" + "---|" * 6
    )
    for units, momentum in product((nn.ReLU, nn.Sigmoid), (0.0, 0.5)):
        rounds = []
        for _ in range(options.rounds + 1):  # the first warms up
            contestants = fitted, partial(looped, fused=False), partial(looped, fused=True)
            ours, *loops = (rate(one, network(sizes, units), x, y, options, momentum) for one in contestants)
            with using("torch"):  # any but plain: each product takes its fastest way
                limit = options.batch_size / step_seconds(back_propagation(sizes), options.batch_size, "float32")
            rounds.append((ours, max(loops), ours / max(loops), ours / limit))
        ours, loop, ratio, fraction = (median(found) for found in zip(*rounds[1:], strict=True))
        print(
            f"| {units.__name__} | {momentum} | {ours:,.0f} | {loop:,.0f} | {ratio:.2f} | {fraction:.2f} |", flush=True
        )
    return 0


def network(sizes: list[int], units: type[nn.Module]) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*[layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), units())][:-1])


def rate(
    train: Contestant, module: nn.Module, x: Tensor, y: Tensor, options: argparse.Namespace, momentum: float
) -> float:
    """Examples in a second of the processor's time."""
    ends = train(module, x, y, options, momentum)
    return len(x) * (len(ends) - 1) / (ends[-1] - ends[0])


def fitted(module: nn.Module, x: Tensor, y: Tensor, options: argparse.Namespace, momentum: float) -> list[float]:
    """By `anabranch.fit`."""
    ends = list[float]()
    anabranch.fit(
        module,
        (x, y),
        test=(x[:10], y[:10]),
        epochs=options.epochs,
        batch_size=options.batch_size,
        learning_rate=RATE,
        momentum=momentum,
        threads=1,
        products=options.products,
        progress=False,
        on_epoch=lambda _: ends.append(time.process_time()),
    )
    return ends


def looped(
    module: nn.Module, x: Tensor, y: Tensor, options: argparse.Namespace, momentum: float, *, fused: bool
) -> list[float]:
    """By the loop that everybody writes."""
    optimizer, ends = torch.optim.SGD(module.parameters(), lr=RATE, momentum=momentum, fused=fused), list[float]()
    for _ in range(options.epochs):
        total = 0.0
        for rows in torch.randperm(len(x)).split(options.batch_size):
            optimizer.zero_grad()
            loss = F.cross_entropy(module(x[rows]), y[rows])
            loss.backward()
            optimizer.step()
            total += loss.item()
        ends.append(time.process_time())
    return ends


if __name__ == "__main__":
    raise SystemExit(main())
