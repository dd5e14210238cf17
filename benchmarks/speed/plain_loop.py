"""Compare the single-worker training speed of `anabranch.fit` with an equivalent plain PyTorch loop.

    python benchmarks/speed/plain_loop.py
    python benchmarks/speed/plain_loop.py --sizes 784-100-10 --batch-size 20 --data random

Both take turns in one single-threaded process. Time is CPU time from the end of the first epoch to the end of the last,
which excludes setup and evaluation.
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
from anabranch.kernels.products.counter import MultiplyAddCounter
from anabranch.training.roofline import measure_peak_gflops, mlp_matmuls

RATE = 0.05
TrainFunction = Callable[[nn.Module, Tensor, Tensor, argparse.Namespace, float], list[float]]
"""Function that trains a module on (x, y) with a momentum and returns the CPU time at the end of each epoch."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="784-500-500-10", help="Layer sizes.")
    parser.add_argument("--data", default="mnist", help="Dataset, as for anabranch train, or random for dense noise.")
    parser.add_argument("--matmul", "--matmul", default="auto", help="Matmul backend, as for anabranch train.")
    parser.add_argument("--batch-size", type=int, default=100)
    parser.add_argument("--examples", type=int, default=10_000)
    parser.add_argument("--epochs", type=int, default=3, help="Epochs per round. The first is a warm-up.")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", ".*no better than guessing")
    sizes = [int(size) for size in options.sizes.split("-")]
    rng = torch.Generator().manual_seed(0)
    x = torch.rand(options.examples, sizes[0], generator=rng)
    y = torch.randint(sizes[-1], (options.examples,), generator=rng)
    if options.data != "random":
        batch = anabranch.load(options.data).train.take(torch.arange(options.examples))
        x, y = batch.x, batch.y
    print("| activation | momentum | fit, samples/s | best loop, samples/s | fit / loop ", end="")
    print("| dense-equivalent GFLOP/s | executed GFLOP/s | fraction of peak |\n|" + "---|" * 8)
    flop, peak = mlp_matmuls(sizes).flop, 0.0
    for activation, momentum in product((nn.ReLU, nn.Sigmoid), (0.0, 0.5)):
        rounds = []
        for _ in range(options.rounds + 1):  # The first round is a warm-up.
            candidates = train_with_fit, partial(train_with_loop, fused=False), partial(train_with_loop, fused=True)
            counter = MultiplyAddCounter()
            fit_rate, *loops = (
                measure_throughput(train, build_network(sizes, activation), x, y, options, momentum)
                for train in candidates
            )
            peak = max(peak, measure_peak_gflops("float32"))
            executed = flop - counter.skipped_flop / (options.epochs * len(x))
            rounds.append((fit_rate, max(loops), fit_rate / max(loops), fit_rate * executed / 1e9))
        fit_rate, loop, ratio, gflops = (median(column) for column in zip(*rounds[1:], strict=True))
        print(
            f"| {activation.__name__} | {momentum} | {fit_rate:,.0f} | {loop:,.0f} | {ratio:.2f} "
            f"| {fit_rate * flop / 1e9:.1f} | {gflops:.1f} | {gflops / peak:.2f} |",
            flush=True,
        )
    return 0


def build_network(sizes: list[int], activation: type[nn.Module]) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*[layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), activation())][:-1])


def measure_throughput(
    train: TrainFunction, module: nn.Module, x: Tensor, y: Tensor, options: argparse.Namespace, momentum: float
) -> float:
    """Return the number of examples trained per second of CPU time."""
    ends = train(module, x, y, options, momentum)
    return len(x) * (len(ends) - 1) / (ends[-1] - ends[0])


def train_with_fit(
    module: nn.Module, x: Tensor, y: Tensor, options: argparse.Namespace, momentum: float
) -> list[float]:
    """Train with `anabranch.fit`."""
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
        matmul=options.matmul,
        progress=False,
        on_epoch=lambda _: ends.append(time.process_time()),
    )
    return ends


def train_with_loop(
    module: nn.Module, x: Tensor, y: Tensor, options: argparse.Namespace, momentum: float, *, fused: bool
) -> list[float]:
    """Train with a standard PyTorch loop."""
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
