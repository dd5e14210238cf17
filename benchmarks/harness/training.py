"""Helper that runs `anabranch train` in a subprocess with a given core layout."""

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.candidate import pick_cores, pinned_to


@dataclass(frozen=True)
class Cores:
    """Core layout: the number of MPI workers and the threads per worker. A single worker runs without MPI."""

    workers: int
    threads: int

    @classmethod
    def parse(cls, text: str) -> "Cores":
        """Parse a layout of the form WORKERSxTHREADS."""
        workers, _, threads = text.partition("x")
        return cls(int(workers), int(threads))

    @property
    def count(self) -> int:
        """Total number of cores."""
        return self.workers * self.threads

    def __str__(self) -> str:
        threads = f"{self.threads} thread" + "s" * (self.threads > 1)
        return f"1 process, {threads}" if self.workers == 1 else f"{self.workers} MPI workers, {threads} each"


def train(options: Sequence[str], cores: Cores, folder: Path) -> dict[str, Any]:
    """Run `anabranch train` with `options` in the new run directory `folder`, and return its summary."""
    backend = ["--workers", str(cores.workers), "--backend", "mpi" if cores.workers > 1 else "single"]
    threads = ["--threads", str(cores.threads), "--out", str(folder)]
    with pinned_to(pick_cores(cores.count)):
        run = subprocess.run(
            [sys.executable, "-m", "anabranch", "train", *options, *backend, *threads],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
    if run.returncode != 0:
        raise SystemExit(f"The run on {cores} failed: {run.stderr.strip()}")
    summary: dict[str, Any] = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
    return summary
