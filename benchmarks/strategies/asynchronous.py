"""Compare asynchronous strategies on MPI with allreduce: test error, traffic, waiting time and staleness.

All runs process the same number of examples. For each number of ranks, the script first runs allreduce on the simulated
backend, which is bitwise identical to MPI. It then runs each asynchronous strategy on MPI, with the parameters in MPI
windows and, if supported, on a server rank. With `ranks:1`, one rank is the server, so there is one worker fewer.

    python benchmarks/strategies/asynchronous.py --ranks 2,4 --out results   # the network 784-500-10
    python benchmarks/strategies/asynchronous.py --ranks 4 --model dbn:784-500-500-2000 --epochs 5
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

RATES = {"downpour": "0.3", "downpour adagrad": "0.02", "easgd": "0.1", "fetch-add": "0.3", "hogwild": "0.3"}


@dataclass(frozen=True)
class Candidate:
    """One run: its label, number of ranks, parameter placement ("" if synchronous) and command-line options."""

    name: str
    ranks: int
    server: str
    options: tuple[str, ...]


def iter_candidates(ranks: int, names: list[str]) -> Iterator[Candidate]:
    """Yield the runs for one number of ranks."""
    synchronous = (
        "--strategy",
        "allreduce",
        "--workers",
        str(ranks),
        "--backend",
        "simulated",
        "--learning-rate",
        "0.1",
    )
    yield Candidate("allreduce", ranks, "", synchronous)
    for name in names:
        strategy, _, optimizer = name.partition(" ")
        options: tuple[str, ...] = ("--strategy", strategy, "--learning-rate", RATES[name], "--backend", "mpi")
        options += ("--optimizer", optimizer) if optimizer else ()
        if strategy == "hogwild":
            yield Candidate(name, ranks, "shared", (*options, "--workers", str(ranks)))
            continue
        yield Candidate(name, ranks, "window", (*options, "--workers", str(ranks), "--server", "window"))
        served = (*options, "--workers", str(ranks - 1), "--server", "ranks:1")
        yield Candidate(name, ranks, "ranks:1", served)


def run_candidate(candidate: Candidate, common: list[str], folder: Path) -> dict[str, Any]:
    """Train one candidate and return its measurements."""
    out = folder / f"{candidate.name} {candidate.ranks} {candidate.server}".strip().replace(" ", "-").replace(":", "")
    command = [sys.executable, "-m", "anabranch", "train", *common, *candidate.options, "--out", str(out)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{candidate.name} on {candidate.ranks} ranks failed with exit code {done.returncode}: {done.stderr}")
    summary = json.loads((out / "summary.json").read_text())
    task = summary["tasks"][-1]
    metrics = {
        "name": candidate.name,
        "ranks": candidate.ranks,
        "server": candidate.server,
        "test_error": summary["test_error"],
    }
    return metrics | {"seconds": task["seconds"], "examples": task["examples"], "traffic": task.get("traffic")}


def format_table(rows: list[dict[str, Any]]) -> Table:
    """Format the results as a terminal table."""
    result = Table()
    for column in ("strategy", "ranks", "parameters", "test error", "s", "pushes/s", "MB/s", "waiting", "staleness"):
        result.add_column(column, justify="left" if column in ("strategy", "parameters") else "right")
    for row in rows:
        cells = [row["name"], str(row["ranks"]), row["server"], f"{100 * row['test_error']:.2f}%"]
        cells.append(f"{row['seconds']:.1f}")
        if traffic := row["traffic"]:
            cells += [f"{traffic['pushes_per_second']:.0f}", f"{traffic['bytes_per_second'] / 1e6:.0f}"]
            cells += [f"{traffic['waiting']:.1%}", f"{traffic['mean_staleness']:.2f}"]
        result.add_row(*cells)
    return result


def main() -> None:
    """Run all candidates, print the table, and save the results if --out is set."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", default="2,4", help="Comma-separated numbers of ranks.")
    parser.add_argument("--strategies", default=",".join(RATES), help="Any of: " + ", ".join(RATES))
    parser.add_argument("--data", default="mnist")
    parser.add_argument("--model", default="mlp")
    parser.add_argument("--epochs", default="10")
    parser.add_argument("--batch-size", default="100")
    parser.add_argument("--out", type=Path, help="Directory for asynchronous.json. Default: no file.")
    options, extra = parser.parse_known_args()
    names = options.strategies.split(",")
    if unknown := set(names) - set(RATES):
        parser.error(f"Unknown --strategies value {', '.join(sorted(unknown))}. Choose from {', '.join(RATES)}.")
    common = ["--data", options.data, "--model", options.model, "--epochs", options.epochs]
    common += ["--batch-size", options.batch_size, "--threads", "1", *extra]
    rows: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory(prefix="asynchronous-") as folder:
        for ranks in map(int, options.ranks.split(",")):
            for candidate in iter_candidates(ranks, names):
                rows.append(run_candidate(candidate, common, Path(folder)))
                print(
                    f"{candidate.name}, {ranks} ranks, {candidate.server}: {100 * rows[-1]['test_error']:.2f}%",
                    flush=True,
                )
                if options.out:
                    options.out.mkdir(parents=True, exist_ok=True)
                    (options.out / "asynchronous.json").write_text(json.dumps(rows, indent=1))
    Console(width=120).print(format_table(rows))


if __name__ == "__main__":
    main()
