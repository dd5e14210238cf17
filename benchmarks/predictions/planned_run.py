"""Compare, plan, and run the plan's commands on two distant hosts. Requires root. Six minutes.

    python benchmarks/predictions/planned_run.py

A comparison of a tiny transformer gives the strategies and their periods. The plan is for a larger one, calibrated with
the step time of one process. Each strategy's scripts then run unchanged, for a short and for a long budget. The
difference between the two leaves out the start, as a plan does. Bytes are those that the sites report, and in
parentheses those on the wire, with headers, acknowledgments and packets that were sent again.

With --unequal, the second site is slowed to about half the speed, and the sites meet at a relay on the first host. The
plan gives them unequal batches.
"""

import argparse
import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import anabranch
from anabranch.planning.commands import to_file_name

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts, wait_until

SMALL = "transformer:layers=1,hidden=32,vocabulary=256,sequence_length=64"
MODEL = "transformer:layers=2,hidden=256,vocabulary=256,sequence_length=64"
# Up to 100 steps, a plan's commands evaluate only at the end.
STRATEGIES = {"allreduce": (3, 28), "diloco --every 10": (10, 100), "streaming-diloco --every 10": (10, 100)}
SITES, BATCH = 2, 16
PAUSE_SECONDS = 0.01


def read_task(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "summary.json").read_text(encoding="utf-8"))["tasks"][0]


def measure_steps(text: Path, folder: Path, *, is_unequal: bool) -> list[float]:
    """Return the seconds of a step at each site. The hosts share their cores, so each has a process running."""
    command = [sys.executable, "-m", "anabranch", "train", text, "--model", MODEL, "--batch-size", str(BATCH)]
    command += ["--max-steps", "80", "--clip-norm", "1", "--out"]
    runs = [subprocess.Popen([*command, folder / f"alone-{n}"], stdout=subprocess.DEVNULL) for n in range(SITES)]
    with slowing(runs[1].pid) if is_unequal else nullcontext():
        if any([run.wait() for run in runs]):  # noqa: C419 - all must end
            raise SystemExit("The calibration has failed.")
    return [read_task(folder / f"alone-{n}")["seconds"] / 80 for n in range(SITES)]


@contextmanager
def slowing(process: int) -> Iterator[None]:
    """Stop `process` for half of the time. Unlike a busy neighbor, this leaves a core to the link and the relay."""
    done = threading.Event()

    def interrupt() -> None:
        with suppress(ProcessLookupError):
            while not done.wait(PAUSE_SECONDS):
                os.kill(process, signal.SIGSTOP)
                time.sleep(PAUSE_SECONDS)
                os.kill(process, signal.SIGCONT)

    (thread := threading.Thread(target=interrupt)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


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
    if has_relay := (scripts / "invite.sh").exists():
        subprocess.run(["sh", scripts / "invite.sh"], cwd=folder, check=True, stderr=subprocess.DEVNULL)
    hosts.start(0 if has_relay else SITES, "coordinator", partial(execute, scripts / "coordinator.sh", folder))
    sites = [hosts.start(n, f"site {n}", partial(execute, scripts / f"site-{n}.sh", folder)) for n in range(SITES)]
    with slowing(sites[1]) if plan.unequal_sites else nullcontext():
        for site in sites:
            if not wait_until(lambda site=site: hosts.poll(site) is not None, 300):
                raise SystemExit(f"{name} has not finished. See the logs, which --out keeps.")
    hosts.kill_all()
    tasks = [read_task(folder / "runs" / f"{name}-site-{site}") for site in range(SITES)]
    sent = sum(task["link"]["bytes_sent"] for task in tasks)
    return min(task["seconds"] for task in tasks), sent, count_wire_bytes() - before


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser, is_always_used=True)
    parser.add_argument("--mbit", type=int, default=100)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    parser.add_argument("--unequal", action="store_true", help="Slow the second site down, and use the relay.")
    parser.add_argument("--out", type=Path, help="New directory for the runs. Default: none are kept.")
    options = parser.parse_args()
    logging.disable(logging.INFO)
    os.environ |= {"OMP_NUM_THREADS": "1", "ANABRANCH_PAGES": "none"}
    with open_hosts(SITES + 1, options.rig, options.mbit, options.delay_ms, options.out) as hosts:
        folder, sources = hosts.folder.resolve(), sorted(Path(os.__file__).parent.glob("[a-c]*.py"))
        (text := folder / "a text.txt").write_bytes(b"".join(map(Path.read_bytes, sources))[:200_000])
        link = {"nodes": SITES, "bandwidth": f"{options.mbit}Mbit/s", "latency": f"{options.delay_ms}ms"}
        job = {"step_batch_size": BATCH, "global_batch": SITES * BATCH, "curves": False, "data": text}
        if options.unequal:
            job |= {"sites": SITES, "coordinator": f"https://{hosts.get_address(0)}:29400"}
        else:
            quick = {"max_steps": 60, "eval_every": 10, "budget": 1, "seeds": 1, "workers": SITES, "batch_size": BATCH}
            quick |= {"model": SMALL, "cluster": "ethernet-1g", "out": folder / "comparison", "progress": False}
            job["comparison"] = anabranch.compare(str(text), list(STRATEGIES), **link, **quick)
            job["coordinator"] = hosts.coordinator
        for number, (strategy, budgets) in enumerate(STRATEGIES.items()):
            if options.unequal and strategy == "allreduce":
                continue
            alone = measure_steps(text, folder / str(number), is_unequal=options.unequal)  # The machine's speed drifts.
            job["step_seconds"] = alone if options.unequal else max(alone)
            plans = [anabranch.plan(MODEL, "ethernet-1g", steps=n, strategies=strategy, **link, **job) for n in budgets]
            short, long = (run_scripts(hosts, plan, folder / f"{number}-{plan.steps}") for plan in plans)
            seconds, sent, wire = ((b - a) / (budgets[1] - budgets[0]) for a, b in zip(short, long, strict=True))
            row = plans[1].rows[0]
            planned = row.bytes_between_workers / budgets[1]
            error = row.step_seconds / seconds - 1
            print(
                f"{strategy}: step {seconds:.3f} s, planned {row.step_seconds:.3f} s ({error:+.1%}); "
                f"bytes {planned / sent - 1:+.1%} ({planned / wire - 1:+.1%}); "
                f"alone {alone[0]:.3f} and {alone[1]:.3f} s; batches {[x.batch for x in plans[1].unequal_sites]}",
                flush=True,
            )
    return 0


if __name__ == "__main__":
    sys.exit(main())
