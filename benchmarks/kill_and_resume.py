"""Kill training runs with SIGKILL at random times, resume them, and compare them with an uninterrupted run.

    python benchmarks/kill_and_resume.py --times 20
    python benchmarks/kill_and_resume.py --times 5 -- --data mnist --model dbn:784-100 --epochs 3 --workers 3

Options after `--` are passed to `anabranch train` and replace the default small run on digits. Kill times are drawn
from --seed, uniformly over the training time of the uninterrupted run. A resumed run is killed again with probability
--again, within half of the previous time window. The script prints "20 of 20 agree" and exits with 0, or exits with 1
if a run differs.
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
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

DEFAULT_RUN = [
    "--data",
    "digits",
    "--model",
    "dbn:64-64-64",
    "--epochs",
    "12",
    "--finetune-epochs",
    "12",
    "--workers",
    "2",
]
CHECKPOINT_OPTIONS = ["--checkpoint-seconds", "0.2"]
MAX_ATTEMPTS = 10  # A run that finishes before its kill time is repeated.


@dataclass(frozen=True)
class Row:
    """Result of one run: the kill times, the last checkpoint at each kill, and the hash of the final weights."""

    moments: list[float]
    reached: list[str]
    sha256: str
    agrees: bool


def main() -> int:
    options, train = _options()
    rng = random.Random(options.seed)
    with tempfile.TemporaryDirectory(prefix="kill-and-resume-") as scratch:
        folder = Path(options.folder or scratch)
        reference, seconds = run_uninterrupted(train, folder / "unbroken")
        print(f"uninterrupted: {seconds:.1f} s of training, weights {reference['weights_sha256'][:16]}")
        print(f"{'run':>4}  {'weights':<16}  {'same':<4}  killed after … seconds (last checkpoint)")
        agreeing = 0
        for number in range(1, options.times + 1):
            row = run_interrupted(train, folder / f"run-{number}", reference, seconds, rng, options.again)
            agreeing += row.agrees
            kills = ", ".join(f"{m:.2f} ({r})" for m, r in zip(row.moments, row.reached, strict=True))
            print(f"{number:>4}  {row.sha256[:16]:<16}  {'yes' if row.agrees else 'NO':<4}  {kills}", flush=True)
    print(f"{agreeing} of {options.times} agree")
    return 0 if agreeing == options.times else 1


def run_uninterrupted(train: list[str], folder: Path) -> tuple[dict[str, Any], float]:
    """Run training without interruption, and return its summary and its duration in seconds."""
    process = start_run([*train, "--out", str(folder)])
    await_training(process)
    if process.wait() != 0:
        raise SystemExit("The uninterrupted run failed. See its error message above.")
    reference = read_summary(folder)
    return reference, reference["process_seconds"]


def run_interrupted(
    train: list[str], folder: Path, reference: dict[str, Any], seconds: float, rng: random.Random, again: float
) -> Row:
    """Kill a run at least once, resume it until it finishes, and compare it with `reference`."""
    moments: list[float] = []
    reached: list[str] = []
    for attempt in range(MAX_ATTEMPTS):
        out = folder.with_name(f"{folder.name}-{attempt}")
        arguments, within = [*train, "--out", str(out)], seconds
        while kill_at(arguments, moment := rng.random() * within) and not (out / "summary.json").exists():
            moments.append(moment)
            reached.append(last_checkpoint(out))
            arguments, within = ["--resume", str(out)], within / 2
            if rng.random() >= again:
                subprocess.run(build_command(arguments), stdout=subprocess.DEVNULL, check=True)
                break
        if moments:
            result = read_summary(out)
            agrees = result["weights_sha256"] == reference["weights_sha256"]
            return Row(
                moments, reached, result["weights_sha256"], agrees and result["test_error"] == reference["test_error"]
            )
    raise SystemExit(f"{MAX_ATTEMPTS} runs ended before they could be killed. Train for more epochs.")


def kill_at(arguments: list[str], moment: float) -> bool:
    """Start a run and kill it `moment` seconds after training begins. Return False if it finishes first."""
    process = start_run(arguments)
    began = await_training(process)
    try:
        code = process.wait(timeout=max(0.0, began + moment - time.monotonic()))
    except subprocess.TimeoutExpired:
        kill_tree(process.pid)
        process.wait()
        return True
    if code != 0:
        raise SystemExit("A run failed before it was killed. See its error message above.")
    return False


def build_command(arguments: list[str]) -> list[str]:
    return [sys.executable, "-m", "anabranch", "train", *arguments]


def start_run(arguments: list[str]) -> subprocess.Popen[str]:
    return subprocess.Popen(build_command(arguments), stdout=subprocess.PIPE, text=True)


def await_training(process: subprocess.Popen[str]) -> float:
    """Wait for the first output line of a run and return the time. Later output is discarded."""
    assert process.stdout is not None
    process.stdout.readline()
    threading.Thread(target=_drain, args=(process.stdout,), daemon=True).start()
    return time.monotonic()


def kill_tree(pid: int) -> None:
    """Send SIGKILL to a process and all its descendants, including mpirun and its ranks."""
    pids = [pid]
    for parent in pids:
        for children in Path(f"/proc/{parent}/task").glob("*/children"):
            pids += [int(child) for child in children.read_text().split()]
    for process_id in pids:
        try:
            os.kill(process_id, signal.SIGKILL)
        except ProcessLookupError:  # The process exited with its parent.
            continue


def last_checkpoint(folder: Path) -> str:
    """Return the task and epoch of the newest checkpoint, as text."""
    states = sorted(folder.glob("checkpoints/[0-9]*/state.json"))
    if not states:
        return "none"
    running = json.loads(states[-1].read_text())["progress"]["running"]
    return f"{running['task'].split(' (')[0]}, epoch {running['epochs']}"


def read_summary(folder: Path) -> dict[str, Any]:
    content: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return content


def _drain(stream: IO[str]) -> None:
    for _ in stream:
        pass


def _options() -> tuple[argparse.Namespace, list[str]]:
    script_args, train_args = sys.argv[1:], list[str]()
    if "--" in sys.argv:
        at = sys.argv.index("--")
        script_args, train_args = sys.argv[1:at], sys.argv[at + 1 :]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=20, help="Number of runs to kill and resume. Default: 20.")
    parser.add_argument("--seed", type=int, default=0, help="Seed for the kill times. Default: 0.")
    parser.add_argument("--again", type=float, default=0.3, help="Probability of another kill. Default: 0.3.")
    parser.add_argument("--folder", help="Directory in which to keep the runs. Default: a temporary directory.")
    return parser.parse_args(script_args), [*CHECKPOINT_OPTIONS, *(train_args or DEFAULT_RUN)]


if __name__ == "__main__":
    sys.exit(main())
