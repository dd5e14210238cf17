"""Measure how the start and the private memory of a run depend on the size of its file of token ids.

    python benchmarks/speed/token_file.py --gigabytes 4 1000 --workers 3

Each file is sparse, with random uint16 ids in its first 4 MB, and is deleted afterwards. A new process trains a small
language model on it, and is stopped by a signal. A second one resumes the run and finishes it. The time runs from the
start of a process to its first step, including imports. The memory is the peak of its anonymous pages and page tables,
so it leaves out the page cache, which the system can reclaim. It needs Linux.

The exit code is 1 if a large file takes over 10 s to start, or over 200 MB more than the file of 4 MB, and 0 otherwise.
"""

import argparse
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import numpy as np

AS_RUN = "--as-run"
SMALL_BYTES = 4_000_000
MAX_SECONDS, MAX_EXTRA_MB = 10, 200
STEPS = 40


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, nargs="+", default=[4])
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--context", type=int, default=64)
    options = parser.parse_args()
    print("| file | seconds to start | on resuming | private MB | on resuming |\n|---|---|---|---|---|")
    results = []
    for size in (SMALL_BYTES, *(int(gigabytes * 5e8) * 2 for gigabytes in options.gigabytes)):
        with tempfile.TemporaryDirectory() as folder:
            with (Path(folder) / "tokens.bin").open("wb") as file:
                np.random.default_rng(0).integers(256, size=SMALL_BYTES // 2, dtype=np.uint16).tofile(file)
                file.truncate(size)
            runs = [measure(folder, options.workers, options.context, stop) for stop in (STEPS // 2, 0)]
        seconds, megabytes = zip(*runs, strict=True)
        results.append((max(seconds), max(megabytes)))
        cells = [f"{size / 1e9:g} GB", *(f"{each:.1f}" for each in seconds), *(f"{each:.0f}" for each in megabytes)]
        print(f"| {' | '.join(cells)} |", flush=True)
    (_, baseline), *large = results
    return int(any(seconds > MAX_SECONDS or megabytes > baseline + MAX_EXTRA_MB for seconds, megabytes in large))


def measure(folder: str, workers: int, context: int, stop: int) -> tuple[float, float]:
    """Train in a new process, and return the seconds until its first step and its peak private memory in MB."""
    command = [sys.executable, __file__, AS_RUN, folder, str(workers), str(context), str(stop)]
    start, peak = time.time(), 0
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        while process.poll() is None:
            with suppress(OSError):  # The process has just ended.
                lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
                peak = max(peak, sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon", "VmPTE"))))
            time.sleep(0.01)
        first_step = process.communicate()[0]
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return float(first_step) - start, peak * 1024 / 1e6


def train(folder: str, workers: int, context: int, stop: int) -> None:
    """Start or resume the run in `folder`, print the time of its first step, and stop after `stop` steps, if not 0."""
    import anabranch
    from anabranch.errors import Interrupted

    class Watch(anabranch.Callback):
        steps = 0

        def on_step(self, *_: object) -> None:
            self.steps += 1
            if self.steps == 1:
                print(time.time())
            if self.steps == stop:
                signal.raise_signal(signal.SIGTERM)

    with suppress(Interrupted):
        anabranch.fit(
            f"gpt:layers=1,width=16,heads=1,context={context}",
            f"{folder}/tokens.bin",
            strategy="diloco",
            every=5,
            workers=workers,
            max_steps=STEPS,
            eval_every=STEPS // 2,
            batch_size=8,
            out=f"{folder}/run",
            resume=True,
            progress=False,
            callbacks=Watch(),
        )


if __name__ == "__main__":
    if sys.argv[1:2] == [AS_RUN]:
        train(sys.argv[2], *map(int, sys.argv[3:]))
    else:
        sys.exit(main())
