"""Kill a random rank of an asynchronous MPI run with SIGKILL at a random time, and check the outcome.

    python benchmarks/strategies/kill_workers.py --times 20 --baseline 3
    python benchmarks/strategies/kill_workers.py --times 5 --workers 4 --reassign \\
        -- --strategy easgd --data mnist --model mlp
    python benchmarks/strategies/kill_workers.py --times 20 --server ranks:3 --copies 3 --workers 2 --data-servers 1
    python benchmarks/strategies/kill_workers.py --times 3 --server window
    python benchmarks/strategies/kill_workers.py --exact --hang -- --strategy sandblaster --portion 40 --epochs 200

Options after `--` are passed to `anabranch train` and replace the default (`downpour` on MNIST). The baseline runs come
first and have no failures. Their mean test error is the reference, and their spread shows which differences are
significant, since asynchronous runs are not reproducible. The victim and the kill time are drawn from --seed. The
victim is a worker or a data server, or any rank with --copies. The kill time lies between the first step and 90% of the
epochs, according to the run's step log.

With server ranks, a run passes if:

- It exits with code 0 within the time limit and leaves no process behind.
- It reports exactly the killed rank as failed.
- Its example counts satisfy computed = applied + lost.
- The updates in its step log add up to the applied count.
- With --exact, its weights equal those of the baseline runs.

With --hang, the victim is suspended and only killed after the last epoch, because a run waits for every process before
it exits. The longest epoch in the table then shows the delay that the hang caused. With --server window, a run cannot
survive a failure. It passes if it exits in time with a nonzero code and one error message.

The script prints "20 of 20 pass" and exits with 0, or exits with 1 if a run does not pass.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

DEFAULT_RUN = ["--strategy", "downpour", "--data", "mnist", "--model", "mlp", "--epochs", "5", "--learning-rate", "0.1"]
LATEST_KILL = 0.9  # latest kill time, as a fraction of all epochs
MAX_ATTEMPTS = 10  # A run that finishes before its kill time is repeated.
POLL_INTERVAL = 0.02  # seconds
GRACE = 5.0  # seconds that a run's processes may take to exit after the run ends
START_MARKER = ": up to "  # printed when a run starts its first task
WINDOW = "window"
COLUMNS = {
    "number": ("run", ""),
    "victim": ("killed rank", ""),
    "epoch": ("after epochs", ".2f"),
    "seconds": ("total, s", ".1f"),
    "code": ("exit code", ""),
    "longest": ("longest epoch, s", ".2f"),
    "error": ("test error", ".2%"),
    "points": ("difference, points", "+.2f"),
    "computed": ("computed", ",d"),
    "applied": ("applied", ",d"),
    "lost": ("lost", ",d"),
    "dead": ("failed workers", ""),
    "verdict": ("passes", ""),
}


@dataclass(frozen=True)
class Setting:
    """Settings shared by all runs. The `servers` server ranks (0 with windows) precede the workers."""

    train: list[str]
    server: str
    workers: int
    servers: int
    limit: float
    exact: bool = False
    hang: bool = False
    copies: int = 1
    data_servers: int = 0

    @property
    def arguments(self) -> list[str]:
        """Arguments for `anabranch train`."""
        more = ["--copies", str(self.copies)] if self.copies > 1 else []
        more += ["--data-servers", str(self.data_servers)] if self.data_servers else []
        return [*self.train, "--backend", "mpi", "--workers", str(self.workers), "--server", self.server, *more]

    @property
    def victims(self) -> range:
        """Ranks that may be killed. Servers come first and data servers last."""
        first = 0 if self.copies > 1 else self.servers
        return range(first, self.servers + self.workers + self.data_servers)

    def expected_failures(self, victim: int) -> tuple[list[int], list[int]]:
        """Return the failed workers and servers that a run must report after losing `victim`.

        A failed data server appears in neither list.
        """
        worker = victim - self.servers
        return [worker] if 0 <= worker < self.workers else [], [victim] if worker < 0 else []


@dataclass(frozen=True)
class Outcome:
    """Outcome of a run. `code` is None after a timeout, and `leftover` lists the processes that were still alive."""

    code: int | None
    seconds: float
    stderr: str
    leftover: list[int]


@dataclass(frozen=True)
class Row:
    """Result of one run with a killed rank. `epoch` is the kill time in epochs since the start of training."""

    number: int
    victim: int | None
    epoch: float | None
    seconds: float
    code: int | None
    longest: float | None = None
    error: float | None = None
    computed: int | None = None
    applied: int | None = None
    recorded: int | None = None
    lost: int | None = None
    dead_workers: list[int] = field(default_factory=list)
    dead_servers: list[int] = field(default_factory=list)
    weights: str | None = None
    sentences: list[str] = field(default_factory=list)
    stderr: str = ""
    complaints: list[str] = field(default_factory=list)

    def to_dict(self, reference: float | None) -> dict[str, Any]:
        """Return the row for the table and the JSON file, with the test error relative to `reference`."""
        stats = self.error is not None and reference is not None
        return asdict(self) | {
            "points": 100 * (self.error - reference) if self.error is not None and reference is not None else None,
            "dead": ", ".join(map(str, self.dead_workers)) or ("none" if stats else "–"),
            "verdict": "NO" if self.complaints else "yes",
        }


def main() -> int:
    options, setting = _options()
    rng = random.Random(options.seed)
    with tempfile.TemporaryDirectory(prefix="kill-workers-") as scratch:
        folder = Path(options.folder or scratch)
        folder.mkdir(parents=True, exist_ok=True)
        baselines = [run_baseline(setting, folder / f"baseline-{n}") for n in range(1, options.baseline + 1)]
        errors = [each["test_error"] for each in baselines if each["test_error"] is not None]
        reference = statistics.mean(errors) if errors else None
        rows = [run_with_failure(setting, folder, number, baselines, rng) for number in range(1, options.times + 1)]
    print_report(options, setting, errors, [row.to_dict(reference) for row in rows])
    return 1 if any(row.complaints for row in rows) else 0


def run_baseline(setting: Setting, folder: Path) -> dict[str, Any]:
    """Run training without a failure and return its summary."""
    run = Run(setting, folder)
    outcome = run.end()
    if outcome.code != 0:
        raise SystemExit(f"A baseline run ended with exit code {outcome.code}: {outcome.stderr}")
    results = read_summary(folder)
    print(f"baseline: {outcome.seconds:.1f} s, test error {results['test_error']}", file=sys.stderr, flush=True)
    return results


def run_with_failure(
    setting: Setting, folder: Path, number: int, baselines: list[dict[str, Any]], rng: random.Random
) -> Row:
    """Run training, kill a random rank, and check the outcome."""
    epochs = sum(task["epochs"] for task in baselines[0]["tasks"])
    length = statistics.mean(each["seconds"] for each in baselines) / epochs
    for attempt in range(MAX_ATTEMPTS):
        victim = rng.choice(setting.victims)
        moment = rng.random() * LATEST_KILL * epochs
        out = folder / f"run-{number}-{attempt}"
        run = Run(setting, out)
        if not (
            run.wait_for_epoch(moment, length)
            and run.signal_rank(victim, signal.SIGSTOP if setting.hang else signal.SIGKILL)
        ):
            outcome = run.end()
            if outcome.code != 0:
                raise SystemExit(f"A run ended with exit code {outcome.code} before it was killed: {outcome.stderr}")
            continue
        check = check_survival if setting.servers else check_abort
        if setting.hang and run.wait_for_epoch(epochs, 0.0):
            run.signal_rank(victim, signal.SIGKILL)
        row = check(setting, out, run.end(), number, victim, moment)
        if setting.exact and row.weights not in {each["weights_sha256"] for each in baselines}:
            row.complaints.append("weights differ from the baseline")
        verdict = "; ".join(row.complaints) or "passes"
        print(f"run {number}: rank {victim} killed after {moment:.2f} epochs: {verdict}", file=sys.stderr, flush=True)
        return row
    raise SystemExit(f"{MAX_ATTEMPTS} runs ended before they could be killed. Train for more epochs.")


def check_survival(setting: Setting, folder: Path, outcome: Outcome, number: int, victim: int, moment: float) -> Row:
    """Check a run with server ranks, which must survive the failure."""
    complaints = list(check_termination(setting, outcome))
    stats = dict[str, Any]()
    if outcome.code != 0:
        complaints.append(f"exit code {outcome.code} instead of 0")
    elif not (folder / "summary.json").exists():
        complaints.append("no summary.json")
    else:
        stats = read_statistics(folder)
        complaints += check_statistics(stats, victim, *setting.expected_failures(victim))
    return Row(
        number,
        victim,
        moment,
        outcome.seconds,
        outcome.code,
        **stats,
        sentences=error_messages(outcome.stderr),
        stderr=outcome.stderr,
        complaints=complaints,
    )


def check_abort(setting: Setting, folder: Path, outcome: Outcome, number: int, victim: int, moment: float) -> Row:
    """Check a run with MPI windows, which must abort with one error message."""
    complaints, messages = list(check_termination(setting, outcome)), error_messages(outcome.stderr)
    if outcome.code == 0:
        complaints.append("exit code 0 despite the failure")
    if (folder / "summary.json").exists():
        complaints.append("summary.json was written despite the failure")
    if outcome.code is not None and len(messages) != 1:
        complaints.append(f"{len(messages)} error messages instead of one")
    return Row(
        number,
        victim,
        moment,
        outcome.seconds,
        outcome.code,
        sentences=messages,
        stderr=outcome.stderr,
        complaints=complaints,
    )


def check_termination(setting: Setting, outcome: Outcome) -> Iterator[str]:
    """Yield a problem description if the run timed out or left processes behind."""
    if outcome.code is None:
        yield f"did not finish within {setting.limit:g} s"
    elif outcome.leftover:
        yield f"{len(outcome.leftover)} processes were left behind"


def read_statistics(folder: Path) -> dict[str, Any]:
    """Return the test error, example counts and failed ranks of a finished run, over all its tasks."""
    results = read_summary(folder)
    traffic = [task["traffic"] for task in results["tasks"] if "traffic" in task]
    sums = {key: sum(entry["examples"][key] for entry in traffic) for key in ("computed", "applied", "lost")}
    lines = (json.loads(text) for text in (folder / "steps.jsonl").read_text(encoding="utf-8").splitlines())
    recorded = sum(line["examples"] for line in lines if line["kind"] == "step")
    dead = sorted({worker for entry in traffic for worker in entry["dead_workers"]})
    dead_servers = sorted({server for entry in traffic for server in entry.get("dead_servers", [])})
    stats = {"error": results["test_error"], "weights": results["weights_sha256"], "longest": longest_epoch(folder)}
    return stats | {"recorded": recorded, "dead_workers": dead, "dead_servers": dead_servers} | sums


def longest_epoch(folder: Path) -> float:
    """Return the longest time in seconds between the ends of two consecutive epochs."""
    lines = (json.loads(text) for text in (folder / "steps.jsonl").read_text(encoding="utf-8").splitlines())
    ends = [line["seconds"] for line in lines if line["kind"] == "epoch"]
    return max(after - before for before, after in itertools.pairwise(ends))


def check_statistics(stats: dict[str, Any], victim: int, workers: list[int], servers: list[int]) -> Iterator[str]:
    """Yield the inconsistencies in a run's statistics, given the `workers` and `servers` expected to have failed."""
    if stats["computed"] != stats["applied"] + stats["lost"]:
        yield "computed {computed} is not applied {applied} + lost {lost}".format(**stats)
    if stats["recorded"] != stats["applied"]:
        yield "applied {applied}, but the updates in the step log total {recorded}".format(**stats)
    if (stats["dead_workers"], stats["dead_servers"]) != (workers, servers):
        yield f"lost workers {stats['dead_workers']} and servers {stats['dead_servers']}, but rank {victim} was killed"


class Run:
    """Running `anabranch train` process on MPI. Its stdout and stderr go to files next to the run directory."""

    def __init__(self, setting: Setting, out: Path) -> None:
        self._record, self._limit = out / "steps.jsonl", setting.limit
        self._stdout_file, self._stderr_file = out.with_suffix(".out"), out.with_suffix(".err")
        command = [sys.executable, "-m", "anabranch", "train", *setting.arguments, "--out", str(out)]
        self._began, self._seen = time.monotonic(), dict[int, str | None]()
        with self._stdout_file.open("w") as stdout, self._stderr_file.open("w") as stderr:
            self._process = subprocess.Popen(command, stdout=stdout, stderr=stderr)

    def wait_for_epoch(self, moment: float, length: float) -> bool:
        """Wait until `moment` epochs of about `length` seconds each have passed. Return False if the run ends first."""
        full_epochs = int(moment)
        while not (START_MARKER in self._stdout_file.read_text(encoding="utf-8") and self._epochs() >= full_epochs):
            if self._has_exited() or time.monotonic() > self._began + self._limit:
                return False
            time.sleep(POLL_INTERVAL)
        time.sleep((moment - full_epochs) * length)
        return not self._has_exited()

    def signal_rank(self, rank: int, signum: signal.Signals) -> bool:
        """Send a signal to one rank. Return False if the rank no longer exists."""
        self._track_processes()
        victim = next((pid for pid in process_tree(self._process.pid) if rank_of(pid) == rank), None)
        if victim is None:
            return False
        os.kill(victim, signum)
        return True

    def end(self) -> Outcome:
        """Wait for the run to finish or time out, then kill any remaining processes."""
        code: int | None = None
        while not self._has_exited() and time.monotonic() < self._began + self._limit:
            self._track_processes()
            time.sleep(10 * POLL_INTERVAL)
        if self._has_exited():
            code = self._process.wait()
        seconds = time.monotonic() - self._began
        left = self._wait_for_exit(0.0 if code is None else GRACE)
        for pid in left:
            send_kill(pid)
        self._process.wait()
        return Outcome(code, seconds, self._stderr_file.read_text(encoding="utf-8", errors="replace"), left)

    def _wait_for_exit(self, grace: float) -> list[int]:
        """Wait up to `grace` seconds for the run's processes to exit, and return those that remain."""
        until = time.monotonic() + grace
        while left := [pid for pid, started in self._seen.items() if started and start_time(pid) == started]:
            if time.monotonic() >= until:
                break
            time.sleep(POLL_INTERVAL)
        return left

    def _track_processes(self) -> None:
        """Remember the run's processes."""
        self._seen |= {pid: start_time(pid) for pid in process_tree(self._process.pid)}

    def _has_exited(self) -> bool:
        return self._process.poll() is not None

    def _epochs(self) -> int:
        """Return the number of completed epochs over all tasks."""
        return self._record.read_bytes().count(b'"kind": "epoch"') if self._record.exists() else 0


def process_tree(pid: int) -> list[int]:
    """Return the IDs of a process and all its descendants, parents before children."""
    members = [pid]
    for parent in members:
        for children in Path(f"/proc/{parent}/task").glob("*/children"):
            try:
                members += [int(child) for child in children.read_text().split()]
            except OSError:  # The process has exited.
                continue
    return members


def rank_of(pid: int) -> int | None:
    """Return the MPI rank of a process, or None if it is not a rank or has exited."""
    try:
        environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return None
    values = [entry.partition(b"=")[2] for entry in environment if entry.startswith(b"OMPI_COMM_WORLD_RANK=")]
    return int(values[0]) if values else None


def start_time(pid: int) -> str | None:
    """Return the start time of a process, to detect reused IDs, or None if it has exited or is a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return fields[19] if fields[0] != "Z" else None


def send_kill(pid: int) -> None:
    """Send SIGKILL to a process if it still exists."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def error_messages(stderr: str) -> list[str]:
    """Return the lines of `stderr` that Anabranch printed, without mpirun's output."""
    return [line for line in stderr.splitlines() if line.startswith("anabranch: ")]


def read_summary(folder: Path) -> dict[str, Any]:
    content: dict[str, Any] = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
    return content


def print_report(
    options: argparse.Namespace, setting: Setting, errors: list[float], rows: list[dict[str, Any]]
) -> None:
    """Print the table and a summary, and write the JSON file if --out is set."""
    machine, passing = report.machine(), sum(not row["complaints"] for row in rows)
    print(f"\n{report.format_machine(machine)}\nanabranch train {' '.join(setting.arguments)}\n")
    print(report.table(rows, COLUMNS), end="\n\n")
    if errors:
        spread = f" ({min(errors):.2%} to {max(errors):.2%})" if len(errors) > 1 else ""
        print(f"reference: test error {statistics.mean(errors):.2%} over {len(errors)} baseline run(s){spread}")
    points = [row["points"] for row in rows if row["points"] is not None]
    if points:
        worst = max(points, key=abs)
        print(f"difference in points: mean {statistics.mean(points):+.2f}, largest {worst:+.2f}")
    for message in sorted({text for row in rows for text in row["sentences"]}):
        print(f"message: {message}")
    for row in rows:
        for complaint in row["complaints"]:
            print(f"run {row['number']}: {complaint}")
    expected = "" if setting.servers else " (expected: abort with one error message)"
    print(f"{passing} of {len(rows)} pass{expected}")
    if options.out:
        settings = {"arguments": setting.arguments, "seed": options.seed, "limit": setting.limit}
        content = {"machine": machine, "settings": settings, "reference": errors, "rows": rows}
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def _options() -> tuple[argparse.Namespace, Setting]:
    script_args, train_args = sys.argv[1:], list[str]()
    if "--" in script_args:
        at = script_args.index("--")
        script_args, train_args = script_args[:at], script_args[at + 1 :]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=20, help="Number of runs with a killed rank. Default: 20.")
    parser.add_argument("--baseline", type=int, default=1, help="Number of runs without a failure. Default: 1.")
    parser.add_argument("--workers", type=int, default=3, help="Number of workers, excluding servers. Default: 3.")
    parser.add_argument("--server", default="ranks:1", help="Either window or ranks:S. Default: ranks:1.")
    parser.add_argument("--copies", type=int, default=1, help="Replicas per shard. Above 1, servers may be killed too.")
    parser.add_argument(
        "--data-servers", type=int, default=0, help="Number of data server ranks, which may be killed too."
    )
    parser.add_argument("--reassign", action="store_true", help="Pass --reassign to anabranch train.")
    parser.add_argument("--exact", action="store_true", help="Require the same weights as the baseline runs.")
    parser.add_argument("--hang", action="store_true", help="Suspend the victim, and kill it after the last epoch.")
    parser.add_argument("--seed", type=int, default=0, help="Seed for the victims and kill times. Default: 0.")
    parser.add_argument("--limit", type=float, default=300, help="Timeout per run in seconds. Default: 300.")
    parser.add_argument("--folder", help="Directory in which to keep the runs. Default: a temporary directory.")
    parser.add_argument("--out", type=Path, help="JSON file for the results.")
    options = parser.parse_args(script_args)
    if options.baseline < 1 or options.times < 1:
        parser.error("--times and --baseline must be at least 1.")
    servers = 0 if options.server == WINDOW else int(options.server.removeprefix("ranks:"))
    train = [*(train_args or DEFAULT_RUN), *(["--reassign"] if options.reassign else [])]
    failure_options = options.exact, options.hang, options.copies, options.data_servers
    return options, Setting(train, options.server, options.workers, servers, options.limit, *failure_options)


if __name__ == "__main__":
    sys.exit(main())
