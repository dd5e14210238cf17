"""Measure the steps of a paced fine-tuning of a GPU's size on several sites, beside DDP with and without bfloat16.

    python benchmarks/sites/paced_steps.py --rig --out FOLDER    # as root; over an hour; continues if it is stopped
    python benchmarks/sites/paced_steps.py --rig --rows gigabit --repeats 1 --no-ddp
    python benchmarks/sites/paced_steps.py --rows gigabit --scale 0.05    # on loopback, with a smaller job
    python benchmarks/sites/paced_steps.py --checks    # what `anabranch check` predicts, and how long `host`'s takes

The job is `candidates/paced_job.py`, whose layers sleep where a GPU would compute. The sites run it under `anabranch
host --no-check` and `anabranch join`. A figure is the speed-up of the later half of the steps over one machine's, as
the median of the repeats. The first repeat of `auto` takes --steps, to show whether it keeps its choice. One machine
and DDP run once, since the sleeps and the link decide their times. The README's chart is FOLDER/paced.png.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import chdir
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from anabranch.launcher.check import run_check
from anabranch.utils.plotting import BLUE, REFERENCE_COLOR, styled_figure
from candidates import paced_job
from candidates.paced_job import Job
from harness.commands import start_command, start_hosted, wait_for_commands
from harness.results import Results
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts

_PLAIN_STEPS = 6  # of one machine, of DDP and of steps of a minute, which are steady from their third
_CHECK_STEPS = 20  # The check of `host` should take no longer than a run of these.
_SETTLED_STEPS = {"allreduce": 10, "auto": 14, "": 14}


class Row(NamedTuple):
    """A `job` on that many `sites` with links of `mbit`. One may be busy. An empty `strategy` is the default."""

    title: str
    job: Job = Job()
    mbit: float = 1000
    sites: int = 2
    strategy: str = "auto"
    is_busy: bool = False
    has_ddp: bool = True


ROWS = {
    "uncompressed": Row("40M weights, 4 s, in float32", strategy=""),
    "uncompressed-300": Row("40M weights, 4 s, in float32", mbit=300, strategy="", has_ddp=False),
    "uncompressed-20": Row("40M weights, 4 s, in float32", mbit=20, strategy="", has_ddp=False),
    "half": Row("40M weights, 4 s, in half precision", Job(is_half=True), strategy=""),
    "half-auto": Row("the same with `auto`", Job(is_half=True), has_ddp=False),
    "gigabit": Row("40M weights, 4 s"),
    "loop": Row("the same in a plain loop", Job(is_loop=True), has_ddp=False),
    "busy": Row("the same with a busy site", is_busy=True, has_ddp=False),
    "300": Row("40M weights, 4 s", mbit=300),
    "20": Row("40M weights, 4 s", mbit=20),
    "short": Row("33M weights in 448 tensors, 1.5 s", Job(33_000_000, 448, 1.5)),
    "accumulated": Row("21M weights in 448 tensors, 2 s, 8 microbatches", Job(21_000_000, 448, 2.0, 8)),
    "four": Row(
        "four sites, 40M weights, 8 s, `fp4`",
        Job(seconds=8, microbatches=8),
        sites=4,
        strategy="allreduce --compress fp4",
    ),
}


class Measured(NamedTuple):
    """The sorted speed-ups of a row's repeats, the choices of `auto`, and the speed-ups of DDP by their titles."""

    ratios: list[float]
    choices: str
    ddp: dict[str, float]


_DDP = ("DDP", "DDP in bfloat16")
_CHARTED = {"20": "uncompressed-20", "300": "uncompressed-300", "gigabit": "uncompressed"}
"""For each link of the chart, the row with `auto` and DDP, and the row with the default."""


def start_job(hosts: Hosts, job: Job, row: Row | None) -> list[int]:
    """Start `job` at the sites of `row`, or without one alone or under DDP."""

    def make_command(number: int, *arguments: str, is_busy: bool = False) -> list[str]:
        result = hosts.folder / f"{number}.json"
        return [sys.executable, paced_job.__file__, json.dumps(job._replace(is_busy=is_busy)), str(result), *arguments]

    if row is None:
        commands = [make_command(rank, str(rank), hosts.coordinator) for rank in range(job.ranks)]
        return [start_command(hosts, job.ranks - 1 - rank, command) for rank, command in enumerate(commands)]
    commands = [make_command(site, "site", is_busy=row.is_busy and site == 1) for site in range(row.sites)]
    strategy = ["--strategy", row.strategy] if row.strategy else []
    return start_hosted(hosts, commands, ["--send-nothing", *strategy])


def measure(job: Job, row: Row | None, rig: Path | None, mbit: float, log: Path) -> dict[str, Any]:
    """Return the seconds of a late step, and the kinds of steps that `auto` has chosen in turn."""
    count = row.sites if row else job.ranks
    with open_hosts(count, rig if count > 1 else None, mbit, 0) as hosts:
        wait_for_commands(hosts, start_job(hosts, job, row))
        output = (hosts.folder / "sites.log").read_text(encoding="utf-8")
        log.write_text(output, encoding="utf-8")
        if len(list(hosts.folder.glob("?.json"))) < count:
            raise SystemExit(f"{job} has failed. See {log}.")
        ends = json.loads((hosts.folder / "0.json").read_text(encoding="utf-8"))
    steps = [end - start for start, end in pairwise(ends)]
    said = re.findall(r"chosen (local|exact) steps(?: with compressed gradients \((\w+)\))?", " ".join(output.split()))
    choices = [codec or ("none" if kind == "exact" else "local steps") for kind, codec in said]
    # The last step also ends the job.
    return {"seconds": round(statistics.fmean(steps[len(steps) // 2 : -1]), 4), "choices": list(dict.fromkeys(choices))}


def measure_row(name: str, options: argparse.Namespace) -> Measured:
    row = ROWS[name]
    job = row.job._replace(weights=round(row.job.weights * options.scale), seconds=row.job.seconds * options.scale)
    results = Results(options.out / "steps.jsonl")

    def get(title: str, job: Job, row: Row | None, mbit: float, repeat: int) -> dict[str, Any]:
        key = f"{job} as {row} at {mbit if options.rig else 'loopback'}, repeat {repeat}"
        log = options.out / f"{name}, {title} {repeat}.log"
        return results.get(key, f"{name}, {title}", partial(measure, job, row, options.rig, mbit, log))

    alone = get("one machine", job._replace(steps=_PLAIN_STEPS), None, 0, 0)["seconds"]
    shared = []
    for repeat in range(options.repeats):
        settled = _PLAIN_STEPS if name == "uncompressed-20" else _SETTLED_STEPS[row.strategy.partition(" ")[0]]
        steps = options.steps if row.strategy == "auto" and not repeat else settled
        shared.append(get("sites", job._replace(steps=min(steps, options.steps)), row, row.mbit, repeat))
    choices = " or ".join(dict.fromkeys(" then ".join(each["choices"]) for each in shared))
    ddp = {}
    for hook, title in enumerate(_DDP if row.has_ddp and options.ddp else ()):
        plain = job._replace(steps=_PLAIN_STEPS, ranks=row.sites, hook=bool(hook))
        ddp[title] = alone / get(title, plain, None, row.mbit, 0)["seconds"]
    return Measured(sorted(alone / each["seconds"] for each in shared), choices, ddp)


def format_row(row: Row, measured: Measured, has_rig: bool) -> str:
    ratios = measured.ratios
    cells = [row.title, f"{row.mbit:,.0f}" if has_rig else "loopback"]
    cells += [f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})", measured.choices]
    cells += [f"{measured.ddp[title]:.2f}" if measured.ddp else "" for title in _DDP]
    return f"| {' | '.join(cells)} |"


def draw(measured: dict[str, Measured], path: Path) -> None:
    """Draw the speed-ups of one job on several links."""
    medians = {name: statistics.median(each.ratios) for name, each in measured.items()}
    speedups = {
        "default: the result of one machine": [medians[name] for name in _CHARTED.values()],
        "--strategy auto: a close result": [medians[name] for name in _CHARTED],
    }
    speedups |= {title: [measured[name].ddp[title] for name in _CHARTED] for title in _DDP}
    colors = (BLUE, "#9CCBEA", REFERENCE_COLOR, "#BBBBBB")
    with styled_figure(6.4, 3) as figure:
        axes = figure.subplots()
        for index, ((title, values), color) in enumerate(zip(speedups.items(), colors, strict=True)):
            places = [number + 0.21 * (index - 1.5) for number in range(len(values))]
            axes.bar_label(axes.bar(places, values, 0.19, color=color, label=title), fmt="%.2f", padding=2)
        axes.axhline(1, color="black", linewidth=0.8, linestyle=":", zorder=0)
        labels = [f"{ROWS[name].mbit:,.0f} Mbit/s\n(auto: {measured[name].choices})" for name in _CHARTED]
        axes.set_xticks(range(len(labels)), labels)
        axes.set(ylabel="speed-up of two machines", ylim=(0, 2.15), yticks=[0, 1, 2])
        figure.legend(loc="outside upper center", ncols=2)
        figure.savefig(path, dpi=120)


def check_row(name: str, options: argparse.Namespace) -> str:
    """Return the line of the table of checks for the row with that `name`."""
    row = ROWS[name]
    job = row.job._replace(weights=round(row.job.weights * options.scale), seconds=row.job.seconds * options.scale)

    def make_command(steps: int, *arguments: str) -> list[str]:
        return [sys.executable, paced_job.__file__, json.dumps(job._replace(steps=steps)), "ends.json", *arguments]

    def predict() -> dict[str, Any]:
        link = ["--upload", f"{row.mbit}Mbit/s", "--latency", "0ms", "--strategy", row.strategy]
        command = [sys.executable, "-m", "anabranch", "check", "--json", *link, "--", *make_command(1000, "site")]
        prediction = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)["predictions"][0]
        return {key: prediction[key] for key in ("speedup", "steps", "compress")}

    def time_check() -> dict[str, Any]:
        began = time.monotonic()
        report = run_check(make_command(1000, "site"), times_steps=False, allows_other_steps=False)
        checked = time.monotonic()
        subprocess.run(make_command(_CHECK_STEPS), capture_output=True, check=True)
        return {"verdict": report.verdict, "check": checked - began, "alone": time.monotonic() - checked}

    results = Results(options.out.resolve() / "checks.jsonl")
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        predicted = results.get(f"{job} at {row.mbit}", f"{name}, check", predict)
        times = results.get(f"{job} under host", f"{name}, host", time_check)
    steps = "local steps" if predicted["steps"] == "local" else predicted["compress"]
    cells = [row.title, f"{row.mbit:,.0f}", f"{predicted['speedup']:.2f}", steps, times["verdict"]]
    return f"| {' | '.join(cells)} | {times['check']:.0f} | {times['alone']:.0f} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--out", type=Path, help="Directory for the results and the logs. Default: a temporary one.")
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=60, help="Of the longest run. Default: 60.")
    parser.add_argument("--scale", type=float, default=1, help="A factor on the weights and the seconds of each job.")
    parser.add_argument("--no-ddp", dest="ddp", action="store_false")
    parser.add_argument("--checks", action="store_true", help="Only check the rows with auto, on this machine.")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    options.out = options.out or Path(tempfile.mkdtemp(prefix="paced-steps-"))
    options.out.mkdir(parents=True, exist_ok=True)
    if options.checks:
        lines = [check_row(name, options) for name in options.rows if ROWS[name].strategy == "auto"]
        print(f"\n| paced job | Mbit/s | predicted | steps | verdict | `host`, s | {_CHECK_STEPS} steps alone, s |")
        print("|---|---:|---:|---|---|---:|---:|", *lines, sep="\n")
        return
    measured = {name: measure_row(name, options) for name in options.rows}
    if options.rig and options.ddp and measured.keys() >= {*_CHARTED, *_CHARTED.values()}:
        draw(measured, options.out / "paced.png")
    lines = [format_row(ROWS[name], each, bool(options.rig)) for name, each in measured.items()]
    print("\n| paced job | Mbit/s | Anabranch (range) | choice | DDP | DDP in bfloat16 |")
    print("|---|---:|---:|---|---:|---:|", *lines, sep="\n")


if __name__ == "__main__":
    main()
