"""Compare the speed and the peak memory of `fit` on a transformer with an eager and with a tuned plain loop.

    python benchmarks/speed/tuned_step.py

The tuned loop compiles each block and the loss. It computes the loss in eight chunks, and differentiates each at once,
so it recomputes nothing. All candidates use fused AdamW and clip the gradient. In each round, each candidate runs in a
new process with one thread. The time is the median of its steps after the first two, and the memory is the process's
peak resident set, with its imports. A first round fills the compiler's cache, and does not count.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import time
from itertools import pairwise
from statistics import median

os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}

import torch
from torch import Tensor
from torch.nn import functional as F

import anabranch
from anabranch.models.llama import Transformer, TransformerShape

MODEL = "transformer:layers=4,hidden=256,vocabulary=16384,sequence_length=256"
CANDIDATES = ("eager loop", "tuned loop", "fit", "fit, compiled")
CHUNKS, RATE = 8, 0.001


def sum_losses(stream: Tensor, table: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(F.linear(stream, table), targets, reduction="sum")


def train_in_loop(shape: TransformerShape, batches: Tensor, *, is_tuned: bool) -> list[float]:
    model, times = Transformer(shape), []
    optimizer = torch.optim.AdamW(model.parameters(), RATE, fused=True)
    table = (model.lm_head or model.model.embed_tokens).weight
    for block in model.model.layers if is_tuned else ():
        block.compile()
    compiled_loss = torch.compile(sum_losses) if is_tuned else None
    for tokens in batches:
        optimizer.zero_grad()
        if compiled_loss:
            stream = model.model(tokens).flatten(0, 1)
            chunks = [chunk.detach().requires_grad_() for chunk in stream.chunk(CHUNKS)]
            targets = F.pad(tokens[:, 1:], (0, 1), value=-100).flatten().chunk(CHUNKS)
            for chunk, labels in zip(chunks, targets, strict=True):
                (compiled_loss(chunk, table, labels) / tokens[:, 1:].numel()).backward()
            stream.backward(torch.cat([chunk.grad for chunk in chunks]))
        else:
            model(tokens, tokens)["loss"].backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
        times.append(time.perf_counter())
    return times


def train_with_fit(shape: TransformerShape, batches: Tensor, *, is_compiled: bool) -> list[float]:
    times = []

    class Clock(anabranch.Callback):
        def on_step(self, *_: object) -> None:
            times.append(time.perf_counter())

    options = {"max_steps": len(batches), "batch_size": batches.shape[1], "learning_rate": RATE, "clip_norm": 1}
    options |= {"compile": is_compiled, "threads": 1, "progress": False, "callbacks": Clock()}
    anabranch.fit(str(shape), batches.flatten(), test=batches[0].flatten(), **options)
    return times


def measure(name: str, options: argparse.Namespace) -> tuple[float, float]:
    """Return the seconds per step, and the peak megabytes."""
    shape = TransformerShape.parse(options.model)
    batches = torch.randint(shape.vocabulary, (options.steps + 2, options.batch_size, shape.sequence_length))
    if name.startswith("fit"):
        times = train_with_fit(shape, batches, is_compiled=name != "fit")
    else:
        times = train_in_loop(shape, batches, is_tuned=name == "tuned loop")
    seconds = median(end - start for start, end in pairwise(times[1:]))
    return seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=CANDIDATES, help="Run one candidate in this process, and print its figures.")
    options = parser.parse_args()
    if options.only:
        print(json.dumps(measure(options.only, options)))
        return 0
    rounds = []
    for number in range(options.rounds + 1):
        print(f"round {number} of {options.rounds}", file=sys.stderr, flush=True)
        command = [sys.executable, __file__, *sys.argv[1:], "--only"]
        rounds.append({name: json.loads(subprocess.check_output([*command, name])) for name in CANDIDATES})
    print("| | seconds per step | speed, relative to the eager loop | to the tuned loop | peak MB | relative to it |")
    print("|---|" + "---:|" * 5)
    for name in CANDIDATES:
        rows = [
            (
                seconds,
                each["eager loop"][0] / seconds,
                each["tuned loop"][0] / seconds,
                peak,
                peak / each["tuned loop"][1],
            )
            for each in rounds[1:]
            for seconds, peak in [each[name]]
        ]
        print(
            "| {} | {:.2f} | {:.2f} | {:.2f} | {:,.0f} | {:.2f} |".format(name, *map(median, zip(*rows, strict=True)))
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
