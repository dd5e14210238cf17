"""Measure what backing up 1 GB to an S3 server on loopback costs a process that trains: its memory and its pauses.

    python benchmarks/sites/backup.py

The checkpoint is written first, so the figures are those beyond it. It needs the extra `test`, for the server.
"""

import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch

from anabranch.backup import Bucket, SavedState, Uploader


def train_while(condition):
    """Return the seconds of each step, and the peak memory."""
    model = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(4)))
    optimizer = torch.optim.AdamW(model.parameters())
    process, seconds, peak = psutil.Process(), [], 0
    while condition(len(seconds)):
        began = time.perf_counter()
        optimizer.zero_grad()
        model(torch.randn(256, 256)).square().mean().backward()
        optimizer.step()
        seconds.append(time.perf_counter() - began)
        peak = max(peak, process.memory_info().rss)
    return seconds, peak


def main():
    sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
    from s3_server import serving_s3

    torch.set_num_threads(1)
    alone, memory = train_while(lambda steps: steps < 300)  # before the S3 client is imported, which counts too
    with serving_s3() as url, tempfile.TemporaryDirectory() as folder:
        with (path := Path(folder, "rank-0.safetensors")).open("wb") as file:
            file.writelines(os.urandom(10**6) for _ in range(1000))
        uploader = Uploader(
            Bucket(url).for_site(None), Path(folder), [SavedState("1", 1.0, 1, [1], False, [path])].copy
        )
        seconds, peak = train_while(lambda steps: not uploader.saved_at and steps < 100_000)
        uploader.finish()
    usual = statistics.median(alone)
    print(f"The upload took {sum(seconds):.0f} s, and added {(peak - memory) / 1e6:.0f} MB.")
    print(f"The longest pause was {max(seconds) - usual:.2f} s.")
    print(f"The median step took {statistics.median(seconds) / usual:.2f} times as long.")


if __name__ == "__main__":
    main()
