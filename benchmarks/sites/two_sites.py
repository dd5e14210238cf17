"""Measure traffic and time of a small transformer on two hosts connected by a slow link. Requires root.

    python benchmarks/sites/two_sites.py --mbit 100

The hosts are network namespaces (see `harness/rig.py`). Bytes are counted at the first host's interface and include TCP
overhead. The first epoch is a warm-up.
"""

import argparse
import math
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch

import anabranch
from anabranch.experiments.papers.douillard.trials import Windows, cross_entropy, load_stdlib_corpus, make_even_windows
from anabranch.models.transformer import Decoder
from anabranch.strategies import strategy
from anabranch.utils.launch_info import count_mpi_ranks

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.rig import Rig, add_rig_option

EPOCHS, STEPS, BATCH, LENGTH = 5, 32, 2, 64
METHODS = {
    "allreduce": {},
    "allreduce --compress powersgd:2": {"compress": "powersgd:2"},
    "diloco --every 16": {"every": 16},
    "streaming-diloco --every 16": {"every": 16},
}


def main() -> int:
    """Create the hosts, start this script on each, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser, is_always_used=True)
    parser.add_argument("--mbit", type=int, default=100)
    options = parser.parse_args()
    print(f"| {(EPOCHS - 1) * STEPS} steps | seconds | MB sent | bits per byte |\n|---|---:|---:|---:|", flush=True)
    with tempfile.TemporaryDirectory() as private, (rig := Rig(options.rig, options.mbit, Path(private))).up():
        return subprocess.run([*rig.mpirun, sys.executable, __file__], env=rig.environment, check=False).returncode


def train(name: str, options: dict) -> None:
    torch.manual_seed(0)
    rule, marks = anabranch.Rule("adamw", 1.2e-3, schedule="cosine", epochs=EPOCHS, warm_up=1), []
    trained = anabranch.fit(
        Decoder(128, 2, 4, LENGTH),
        Windows(load_stdlib_corpus("train"), 2 * BATCH * STEPS, LENGTH),
        test=make_even_windows(load_stdlib_corpus("test"), 128, LENGTH),
        loss=cross_entropy,
        strategy=strategy(name.split()[0], rule, options),
        epochs=EPOCHS,
        batch_size=BATCH,
        threads=1,
        progress=False,
        on_epoch=lambda _: marks.append((time.monotonic(), read_bytes_sent())),
    )
    if marks:
        seconds, size = (last - first for first, last in zip(marks[0], marks[-1], strict=True))
        print(f"| `{name}` | {seconds:.1f} | {size / 1e6:.1f} | {trained.test_loss / math.log(2):.2f} |", flush=True)


def read_bytes_sent() -> int:
    interfaces = (line.split(":") for line in Path("/proc/self/net/dev").read_text().splitlines()[2:])
    return sum(int(counts.split()[8]) for name, counts in interfaces if name.strip() != "lo")


if __name__ == "__main__":
    if not count_mpi_ranks():
        sys.exit(main())
    for method in METHODS.items():
        train(*method)
