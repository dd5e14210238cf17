"""Kill or freeze one process of `anabranch train --survive` at a random moment: does it end with the same bits?

    python benchmarks/survival.py --times 50 -- --strategy allreduce
    python benchmarks/survival.py --times 5 --signal STOP

What follows `--` are further options of the small run. Moments are uniform from the first step to the command's end.
Lost are the seconds from the last checkpoint before the signal until the survivors train again.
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
MARK = "SURVIVAL_RUN"  # in the environment of a run's processes


def main() -> int:
    """Run the benchmark; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=10)
    parser.add_argument("--signal", choices=["KILL", "STOP"], default="KILL")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("more", nargs="*")
    options = parser.parse_args()
    chance, rows, whole = random.Random(options.seed), [], run(options.more)
    if whole["code"]:
        return 1
    while len(rows) < options.times:
        moment, rank = chance.uniform(0, whole["ended"] - whole["began"]), chance.randrange(4)
        row = run(options.more, (moment, rank, signal.Signals[f"SIG{options.signal}"]))
        if "hit" in row or row["code"]:  # else it had ended before
            rows.append(row | {"agrees": not row["code"] and row["hash"] == whole["hash"]})
            print(f"rank {rank} after {moment:.2f} s: exit code {row['code']}, {row['hash'][:12]}", flush=True)
    for what, start, end in (("until it is found", "hit", "found"), ("lost", "saved", "again")):
        if seconds := [row[end] - row[start] for row in rows if end in row]:
            print(f"seconds {what}: median {median(seconds):.2f}, worst {max(seconds):.2f}")
    agreeing, restarts = sum(row["agrees"] for row in rows), sum("restarted" in row for row in rows)
    print(f"{agreeing} of {len(rows)} agree; {restarts} needed a restart of all")
    return int(agreeing < len(rows))


def run(more: list[str], blow: tuple[float, int, int] | None = None) -> dict:
    """Exit code, hash and the times of what happened; `blow` is a moment, a rank and a signal."""
    with tempfile.TemporaryDirectory(prefix="survival-") as out:
        row, said = {}, []

        def strike() -> None:
            with suppress(KeyError, OSError):
                saved = [path.stat().st_mtime for path in Path(out).glob("checkpoints/0*")]
                os.kill(ranks(out)[blow[1]], blow[2])
                row.update(hit=time.time(), saved=max([row["began"], *saved]))

        timer = threading.Timer(blow[0] if blow else 0, strike)
        command = ["timeout", "-k", "5", "120", sys.executable, "-m", "anabranch", *RUN.split(), *more, "--out", out]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, env=os.environ | {MARK: out}, **pipes) as process:
            for line in process.stdout:
                said.append(line)
                if ": up to" in line and "began" not in row and blow:
                    timer.start()
                events = {": up to": "again" if "found" in row else "began", " lost": "found", "restart": "restarted"}
                for name in (name for words, name in events.items() if words in line):
                    row.setdefault(name, time.time())
        timer.cancel()
        if process.returncode:
            print("".join(said), file=sys.stderr)
        digest = "" if process.returncode else json.loads(Path(out, "summary.json").read_text())["weights_sha256"]
        return row | {"code": process.returncode, "hash": digest, "ended": time.time()}


def ranks(mark: str) -> dict[int, int]:
    """The process of each rank of that run, as its watchdog names it."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            *_, script, pid, _ = (folder / "cmdline").read_text().split("\0")
            if script.endswith("anabranch/utils/watchdog.py"):
                variables = dict(one.partition("=")[::2] for one in (folder / "environ").read_text().split("\0"))
                if variables.get(MARK) == mark:
                    found[int(variables["OMPI_COMM_WORLD_RANK"])] = int(pid)
    return found


if __name__ == "__main__":
    sys.exit(main())
