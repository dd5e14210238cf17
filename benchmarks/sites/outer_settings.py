"""Check that DiLoCo with the outer settings that `fit` chooses ends below one site's loss after the same steps.

    python benchmarks/sites/outer_settings.py [--text FILE]

The sites are simulated, and use AdamW. The exit code is 1 if one site alone does better in any row.
"""

import argparse
import multiprocessing
import os
import sys
from functools import partial
from pathlib import Path

import numpy as np

import anabranch
from anabranch.experiments.papers.douillard.trials import load_stdlib_corpus

MODEL = "transformer:layers=2,hidden=48,heads=2,vocabulary=256,sequence_length=32"
STRATEGIES = ("diloco", "streaming-diloco")
CASES = ((10, 2), (50, 2), (200, 2), (10, 8), (50, 8))  # rounds and sites
_HELD_OUT_WINDOWS = 1024


def split_text(options: argparse.Namespace) -> tuple[np.ndarray, np.ndarray]:
    """Return the training bytes, and those of windows that are spread evenly over the text."""
    text = np.fromfile(options.text, np.uint8) if options.text else load_stdlib_corpus("train").numpy()
    windows = text[: len(text) // 32 * 32].reshape(-1, 32)
    is_held_out = np.arange(len(windows)) % max(10, len(windows) // _HELD_OUT_WINDOWS) == 0
    return windows[~is_held_out].flatten(), windows[is_held_out].flatten()


def train(options: argparse.Namespace, rounds: int, sites: int, strategy: str) -> float:
    steps = rounds * options.every
    text, held_out = split_text(options)
    result = anabranch.fit(
        options.model,
        text,
        test=held_out,
        strategy=f"{strategy} --every {options.every}" if sites > 1 else strategy,
        workers=sites,
        max_steps=steps,
        batch_size=options.batch_size,
        optimizer="adamw",
        learning_rate=options.learning_rate,
        schedule="cosine",
        warm_up_steps=steps // 20,
        clip_norm=1,
        seed=options.seed,
        threads=1,
        progress=False,
    )
    return result.test_loss


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, help="Default: Python's library.")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--every", type=int, default=12)
    parser.add_argument("--batch-size", type=int, default=4)
    parser.add_argument("--learning-rate", type=float, default=0.002)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()

    runs = [(rounds, sites, strategy) for rounds, sites in CASES for strategy in STRATEGIES]
    runs += [(rounds, 1, "allreduce") for rounds in dict(CASES)]
    with multiprocessing.get_context("fork").Pool(len(os.sched_getaffinity(0))) as pool:
        pending = {run: pool.apply_async(partial(train, options), run) for run in runs[::-1]}
        print("| rounds | sites | one site | `diloco` | `streaming-diloco` |\n|" + "---:|" * 5, flush=True)
        failures = 0
        for rounds, sites in CASES:
            alone = pending[rounds, 1, "allreduce"].get()
            losses = [pending[rounds, sites, strategy].get() for strategy in STRATEGIES]
            print(f"| {rounds} | {sites} | {alone:.3f} | {losses[0]:.3f} | {losses[1]:.3f} |", flush=True)
            failures += max(losses) > alone
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
