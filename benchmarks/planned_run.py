"""Compare, plan, and run the plan's commands on two distant hosts. Requires root. Six minutes.

    python benchmarks/planned_run.py --rig FOLDER

A comparison of a tiny transformer gives the strategies and their periods. The plan is for a larger one, calibrated with
the step time of one process. Each strategy's scripts then run unchanged, for a short and for a long budget. The
difference between the two leaves out the start, as a plan does. Bytes are those that the sites report, and in
parentheses those on the wire, with headers, acknowledgments and packets that were sent again.
"""

import argparse
import json
import logging
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import anabranch
from anabranch.planning.commands import to_file_name
from harness.sites import Hosts, open_hosts, wait_until

SMALL = "transformer:layers=1,hidden=32,vocabulary=256,sequence_length=64"
MODEL = "transformer:layers=2,hidden=256,vocabulary=256,sequence_length=64"
STRATEGIES = {"allreduce": (3, 28), "diloco --every 10": (10, 110), "streaming-diloco --every 10": (10, 130)}
SITES, BATCH = 2, 16


def read_task(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "summary.json").read_text(encoding="utf-8"))["tasks"][0]


def measure_step(text: Path, folder: Path) -> float:
    """Return the seconds of a step of one process. The hosts share their cores, so each has a process running."""
    command = [sys.executable, "-m", "anabranch", "train", text, "--model", MODEL, "--batch-size", str(BATCH)]
    command += ["--max-steps", "80", "--clip-norm", "1", "--out"]
    runs = [subprocess.Popen([*command, folder / f"alone-{n}"], stdout=subprocess.DEVNULL) for n in range(SITES)]
    if any([run.wait() for run in runs]):  # noqa: C419 - all must end
        raise SystemExit("The calibration has failed.")
    return max(read_task(folder / f"alone-{n}")["seconds"] for n in range(SITES)) / 80


def count_wire_bytes() -> int:
    paths = [(f"mph{site}", f"/sys/class/net/ve{site}/statistics/tx_bytes") for site in range(SITES)]
    return sum(int(subprocess.check_output(["ip", "netns", "exec", host, "cat", path])) for host, path in paths)


def execute(script: Path, folder: Path) -> None:
    os.chdir(folder)
    os.execvp("sh", ["sh", str(script)])


def run_scripts(hosts: Hosts, plan: anabranch.Plan, folder: Path) -> tuple[float, int, int]:
    """Return the seconds of the site that came last, the bytes that all sites report, and those on the wire."""
    name, before = to_file_name(plan.rows[0].strategy), count_wire_bytes()
    scripts = plan.save(folder).parent / "scripts" / name
    hosts.start(SITES, "coordinator", partial(execute, scripts / "coordinator.sh", folder))
    sites = [hosts.start(n, f"site {n}", partial(execute, scripts / f"site-{n}.sh", folder)) for n in range(SITES)]
    for site in sites:
        if not wait_until(lambda site=site: hosts.poll(site) is not None, 300):
            raise SystemExit(f"{name} has not finished. See the logs, which --out keeps.")
    hosts.kill_all()
    tasks = [read_task(folder / "runs" / f"{name}-site-{site}") for site in range(SITES)]
    sent = sum(task["link"]["bytes_sent"] for task in tasks)
    return min(task["seconds"] for task in tasks), sent, count_wire_bytes() - before


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rig", type=Path, required=True, help="Directory with the rig's scripts.")
    parser.add_argument("--mbit", type=int, default=100)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    parser.add_argument("--out", type=Path, help="New directory for the runs. Default: none are kept.")
    options = parser.parse_args()
    logging.disable(logging.INFO)
    os.environ |= {"OMP_NUM_THREADS": "1", "ANABRANCH_PAGES": "none"}
    with open_hosts(SITES + 1, options.rig, options.mbit, options.delay_ms, options.out) as hosts:
        folder, sources = hosts.folder.resolve(), sorted(Path(os.__file__).parent.glob("[a-c]*.py"))
        (text := folder / "a text.txt").write_bytes(b"".join(map(Path.read_bytes, sources))[:200_000])
        link = {"nodes": SITES, "bandwidth": f"{options.mbit}Mbit/s", "latency": f"{options.delay_ms}ms"}
        quick = {"max_steps": 60, "eval_every": 10, "budget": 1, "seeds": 1, "workers": SITES, "progress": False}
        quick["batch_size"] = BATCH
        compared = anabranch.compare(
            str(text), list(STRATEGIES), model=SMALL, cluster="ethernet-1g", out=folder / "comparison", **link, **quick
        )
        job = {"step_batch_size": BATCH, "global_batch": SITES * BATCH, "curves": False}
        job |= {"data": text, "coordinator": hosts.coordinator, "comparison": compared}
        for number, (strategy, budgets) in enumerate(STRATEGIES.items()):
            job["step_seconds"] = measure_step(text, folder / str(number))  # The machine's speed drifts.
            plans = [anabranch.plan(MODEL, "ethernet-1g", steps=n, strategies=strategy, **link, **job) for n in budgets]
            short, long = (run_scripts(hosts, plan, folder / f"{number}-{plan.steps}") for plan in plans)
            seconds, sent, wire = ((b - a) / (budgets[1] - budgets[0]) for a, b in zip(short, long, strict=True))
            row = plans[1].rows[0]
            planned = row.bytes_between_workers / budgets[1]
            error = row.step_seconds / seconds - 1
            print(
                f"{strategy}: step {seconds:.3f} s, planned {row.step_seconds:.3f} s ({error:+.1%}); "
                f"bytes {planned / sent - 1:+.1%} ({planned / wire - 1:+.1%}); alone {job['step_seconds']:.3f} s",
                flush=True,
            )
    return 0


if __name__ == "__main__":
    sys.exit(main())
