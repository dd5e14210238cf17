"""Everything that can be asked of one GPU, in some minutes: the tests, samples/s, and where a step's time goes.

    pip install ".[test]" && python benchmarks/gpu.py
    python benchmarks/gpu.py --device cpu --short      # does the script work?

The data are random, in MNIST's shape, so nothing is downloaded. The first epoch of each run does not count. What has
not begun after --minutes is left out, and said. The paper's whole DBN comes last.
"""

import argparse
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.benchmark import Timer

import anabranch
from anabranch.experiments.papers.douillard.trials import BYTES, Decoder, cross_entropy
from anabranch.objectives.numerics import Numerics
from harness.networks import BATCH, MOMENTUM, build

ROOT = Path(__file__).parent.parent
RATE, EPOCHS, LENGTH = 0.01, 3, 64
NETWORKS = ("mlp", "cnn", "transformer")
Job = tuple[nn.Module, Tensor, Tensor, Callable[[Tensor, Tensor], Tensor]]


def main() -> int:
    """Run the benchmark; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--minutes", type=float, default=6.5, help="after which nothing more begins (default: 6.5)")
    parser.add_argument("--short", action="store_true", help="two batches an epoch, in float32, without compiling")
    options = parser.parse_args()
    if options.device == "cuda" and not torch.cuda.is_available():
        parser.error("torch sees no GPU: install its CUDA build, or try --device cpu --short")
    warnings.filterwarnings("ignore", ".*no better than guessing")  # the labels are random
    print(torch.cuda.get_device_name() if options.device == "cuda" else "CPU", "with torch", torch.__version__)
    until, failed = time.monotonic() + 60 * options.minutes, False
    for name, part in parts(torch.device(options.device), options.short):
        try:
            found = part() if time.monotonic() < until else "left out for want of time"
        except Exception as error:  # on a card that is lent for minutes, the rest is still wanted
            found, failed = f"FAILED: {error!r}", True
        print(f"{name:<42}{found}", flush=True)
    return int(failed)


def parts(device: torch.device, short: bool) -> Iterator[tuple[str, Callable[[], str]]]:
    """The most telling first."""
    kinds = [Numerics(precision, device) for precision in ("float32", "tf32", "bf16-mixed")[: 1 if short else 3]]
    examples = BATCH * (2 if short else 100)
    if device.type == "cuda":
        yield "tests", tests
    for kind in kinds:
        yield f"matrix products, {kind.precision}", partial(matrix_rate, kind, 256 if short else 4096)
        yield f"dbn, {kind.precision}, anabranch", partial(dbn, kind, examples, EPOCHS)
    for name, kind, (who, train) in product(NETWORKS, kinds, (("anabranch", fitted), ("plain loop", looped))):
        yield f"{name}, {kind.precision}, {who}", partial(train, job(name, examples), kind)
    yield "profile of the mlp", partial(profiled, job("mlp", examples), kinds[0])
    if not short:
        for name in NETWORKS:
            yield f"{name}, bf16-mixed, torch.compile", partial(looped, job(name, examples), kinds[-1], compiled=True)
        yield "dbn, float32, 50 epochs a layer", partial(dbn, kinds[0], 60_000, 50)


def tests() -> str:
    files = [path for path in (ROOT / "tests").rglob("test_*.py") if "devices import" in path.read_text()]
    subprocess.run([sys.executable, "-m", "pytest", "-q", *files], cwd=ROOT, check=True)
    return "passed"


def job(name: str, examples: int) -> Job:
    torch.manual_seed(0)
    if name == "transformer":
        text = torch.randint(BYTES, (examples, LENGTH + 1))
        return Decoder(128, 4, 4, LENGTH), text[:, :-1], text[:, 1:], cross_entropy
    return build(name), torch.rand(examples, 784), torch.arange(examples) % 10, F.cross_entropy


def matrix_rate(kind: Numerics, side: int) -> str:
    x = torch.rand(side, side, dtype=kind.patterns, device=kind.device)
    with kind.in_force():
        return f"{2 * side**3 / Timer('x @ x', globals={'x': x}).blocked_autorange().median / 1e9:,.0f} GFLOP/s"


def dbn(kind: Numerics, examples: int, epochs: int) -> str:
    x = torch.rand(examples, 784)
    how = {"dtype": kind.precision, "device": kind.device.type, "epochs": epochs, "batch_size": 125}
    tasks = anabranch.fit("dbn:784-500-500-2000", (x, None), test=(x[:10], None), progress=False, **how).summary[
        "tasks"
    ]
    seconds = sum(task["seconds"] for task in tasks)
    return f"{len(tasks) * epochs * examples / seconds:,.0f} samples/s, {seconds:.1f} s with the first epochs"


def fitted(work: Job, kind: Numerics) -> str:
    (module, x, y, loss), ends = work, []
    how = {"dtype": kind.precision, "device": kind.device.type, "epochs": EPOCHS, "batch_size": BATCH}
    how |= {"learning_rate": RATE, "momentum": MOMENTUM, "on_epoch": lambda _: ends.append(time.perf_counter())}
    anabranch.fit(module, (x, y), test=(x[:10], y[:10]), loss=loss, progress=False, **how)
    return rate(len(x), ends)


def looped(work: Job, kind: Numerics, *, compiled: bool = False) -> str:
    (module, x, y), loss, ends = (one.to(kind.device) for one in work[:3]), work[3], []
    optimizer = torch.optim.SGD(module.parameters(), RATE, MOMENTUM, fused=True)
    forward = torch.compile(module) if compiled else module
    with kind.in_force():
        for _ in range(EPOCHS):
            for rows in torch.randperm(len(x), device=kind.device).split(BATCH):
                optimizer.zero_grad()
                with torch.autocast(kind.device.type, torch.bfloat16, enabled=kind.precision == "bf16-mixed"):
                    value = loss(forward(x[rows]), y[rows])
                value.backward()
                optimizer.step()
            value.item()  # waits for the card
            ends.append(time.perf_counter())
    return rate(len(x), ends)


def rate(examples: int, ends: list[float]) -> str:
    return f"{examples * (len(ends) - 1) / (ends[-1] - ends[0]):,.0f} samples/s"


def profiled(work: Job, kind: Numerics) -> str:
    with torch.profiler.profile(acc_events=True) as profile:
        fitted(work, kind)
    return "\n" + profile.key_averages().table(sort_by="self_cpu_time_total", row_limit=12, max_name_column_width=30)


if __name__ == "__main__":
    sys.exit(main())
