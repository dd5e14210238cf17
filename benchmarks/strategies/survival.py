"""Kill or suspend one process of `anabranch train --survive`, and check that the weights stay bitwise identical.

    python benchmarks/strategies/survival.py --times 50 -- --strategy allreduce
    python benchmarks/strategies/survival.py --times 5 --signal STOP

Options after `--` are added to the default small run. Signal times are uniform between the first step and the end of
the command. Lost time runs from the last checkpoint before the signal until the surviving ranks resume training.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

RUN = "train --model dbn:64-64 --epochs 25 --finetune-epochs 25 --workers 4 --survive --checkpoint-seconds 0.5"
MARK = "SURVIVAL_RUN"  # environment variable that identifies the processes of a run


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=10)
    parser.add_argument("--signal", choices=["KILL", "STOP"], default="KILL")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("more", nargs="*")
    options = parser.parse_args()
    rng, rows, reference = random.Random(options.seed), [], run(options.more)
    if reference["code"]:
        return 1
    while len(rows) < options.times:
        moment, rank = rng.uniform(0, reference["ended"] - reference["began"]), rng.randrange(4)
        row = run(options.more, (moment, rank, signal.Signals[f"SIG{options.signal}"]))
        if "hit" in row or row["code"]:  # Otherwise the run finished before the signal.
            rows.append(row | {"agrees": not row["code"] and row["hash"] == reference["hash"]})
            print(f"rank {rank} after {moment:.2f} s: exit code {row['code']}, {row['hash'][:12]}", flush=True)
    for label, start, end in (("until detection", "hit", "found"), ("lost", "saved", "again")):
        if seconds := [row[end] - row[start] for row in rows if end in row]:
            print(f"seconds {label}: median {median(seconds):.2f}, worst {max(seconds):.2f}")
    agreeing, restarts = sum(row["agrees"] for row in rows), sum("restarted" in row for row in rows)
    print(f"{agreeing} of {len(rows)} agree; {restarts} needed a full restart")
    return int(agreeing < len(rows))


def run(extra_args: list[str], fault: tuple[float, int, int] | None = None) -> dict:
    """Run training and return its exit code, weight hash and event times. `fault` is (delay, rank, signal)."""
    with tempfile.TemporaryDirectory(prefix="survival-") as out:
        row, output = {}, []

        def send_signal() -> None:
            with suppress(KeyError, OSError):
                saved = [path.stat().st_mtime for path in Path(out).glob("checkpoints/0*")]
                os.kill(find_rank_pids(out)[fault[1]], fault[2])
                row.update(hit=time.time(), saved=max([row["began"], *saved]))

        timer = threading.Timer(fault[0] if fault else 0, send_signal)
        command = [
            "timeout",
            "-k",
            "5",
            "120",
            sys.executable,
            "-m",
            "anabranch",
            *RUN.split(),
            *extra_args,
            "--out",
            out,
        ]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, env=os.environ | {MARK: out}, **pipes) as process:
            for line in process.stdout:
                output.append(line)
                if ": up to" in line and "began" not in row and fault:
                    timer.start()
                events = {
                    ": up to": "again" if "found" in row else "began",
                    " failed": "found",
                    "failed. Restart": "restarted",
                }
                for name in (name for marker, name in events.items() if marker in line):
                    row.setdefault(name, time.time())
        timer.cancel()
        if process.returncode:
            print("".join(output), file=sys.stderr)
        digest = "" if process.returncode else json.loads(Path(out, "summary.json").read_text())["weights_sha256"]
        return row | {"code": process.returncode, "hash": digest, "ended": time.time()}


def find_rank_pids(mark: str) -> dict[int, int]:
    """Return the process ID of each rank of the run `mark`, read from the command line of its watchdog."""
    pids = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            *_, script, pid, _ = (folder / "cmdline").read_text().split("\0")
            if script.endswith("anabranch/utils/watchdog.py"):
                variables = dict(entry.partition("=")[::2] for entry in (folder / "environ").read_text().split("\0"))
                if variables.get(MARK) == mark:
                    pids[int(variables["OMPI_COMM_WORLD_RANK"])] = int(pid)
    return pids


if __name__ == "__main__":
    sys.exit(main())
