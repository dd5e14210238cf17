"""Compare single-worker CNN training speed with the best plain PyTorch loop and with the processor's peak.

    python benchmarks/speed/convolutions.py
    python benchmarks/speed/convolutions.py \\
        --network 3x32x32-conv32@5p2-max3s2-conv32@5p2-avg3s2-conv64@5p2-avg3s2-64-10

All candidates take turns in one single-threaded process. Both PyTorch loops use the fused optimizer, and one uses the
channels-last layout. The faster loop is reported. Time is CPU time from the end of the first epoch to the end of the
last.
"""

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import anabranch
from anabranch.models.convolutional import Convolutional, build_cnn
from anabranch.objectives import Precision
from anabranch.training.roofline import StepWork, measure_peak_gflops, trace_matmuls

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.candidate import PRECISIONS

NETWORK = "1x28x28-conv32@5-max2-conv64@5-max2-512-256-10"
RATE, MOMENTUM, BATCH, EPOCHS = 0.01, 0.9, 100, 3
TrainFunction = Callable[[str, Precision, Tensor, Tensor], Sequence[float]]
"""Function that trains a network on (x, y) and returns the CPU time at the end of each epoch."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--network", default=NETWORK, help="Full architecture, as written after --model cnn:.")
    parser.add_argument("--examples", type=int, default=3000, help="Number of random examples per epoch.")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    architecture, rng = Convolutional.parse(options.network), torch.Generator().manual_seed(0)
    assert architecture.shape is not None
    assert architecture.outputs is not None
    x = torch.rand(options.examples, *architecture.shape, generator=rng)
    y = torch.randint(architecture.outputs, (options.examples,), generator=rng)
    print("| precision | anabranch, samples/s | best loop, samples/s | anabranch / loop ", end="")
    print("| dense-equivalent GFLOP/s | executed GFLOP/s | fraction of peak |\n|" + "---|" * 7)
    candidates: list[TrainFunction] = [
        train_with_fit,
        partial(train_with_loop, torch.contiguous_format),
        partial(train_with_loop, torch.channels_last),
    ]
    products = trace_matmuls(build_cnn(architecture), x[0].numel())
    executed = StepWork(products, BATCH, processes=1).count_executed_flop()
    assert executed is not None
    for precision in PRECISIONS:
        rounds, peak = [], 0.0
        for number in range(options.rounds + 1):  # The first round is a warm-up.
            rates = [measure_throughput(train, options.network, precision, x, y) for train in candidates]
            peak = max(peak, measure_peak_gflops(precision))
            rounds += [(rates[0], max(rates[1:]), rates[0] / max(rates[1:]))] * (number > 0)
        fit_rate, loop, ratio = (median(column) for column in zip(*rounds, strict=True))
        gflops = fit_rate * executed / 1e9
        print(
            f"| {precision} | {fit_rate:,.0f} | {loop:,.0f} | {ratio:.2f} "
            f"| {fit_rate * products.flop / 1e9:.1f} | {gflops:.1f} | {gflops / peak:.2f} |",
            flush=True,
        )
    return 0


def measure_throughput(train: TrainFunction, spec: str, precision: Precision, x: Tensor, y: Tensor) -> float:
    """Return the number of examples trained per second of CPU time."""
    ends = train(spec, precision, x, y)
    return len(x) * (len(ends) - 1) / (ends[-1] - ends[0])


def train_with_fit(spec: str, precision: Precision, x: Tensor, y: Tensor) -> Sequence[float]:
    """Train with `anabranch.fit`."""
    ends = list[float]()
    anabranch.fit(
        f"cnn:{spec}",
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


def train_with_loop(
    layout: torch.memory_format, spec: str, precision: Precision, x: Tensor, y: Tensor
) -> Sequence[float]:
    """Train the same layers with a plain PyTorch loop, using the memory format `layout`."""
    module = nn.Sequential(*build_cnn(Convolutional.parse(spec))[1:]).to(memory_format=layout)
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
