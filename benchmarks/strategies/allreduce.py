"""Measure the time and the network traffic of the allreduce in rank order, beside the library's own allreduce.

    python benchmarks/strategies/allreduce.py                      # two ranks on this machine
    python benchmarks/strategies/allreduce.py --rig --per-host 4   # four ranks on each of two hosts, as root

The two allreduces of a backend take turns on a float32 tensor, and times are medians over the rounds. With --rig, the
hosts are network namespaces (see `harness/rig.py`). The bytes are then read from the counters of the first host's
network interface, and given as multiples of the tensor's size.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.launchers import Launcher, OneMachine, TwoHosts
from harness.rig import Rig, add_rig_option

BACKENDS = ("MPI", "Gloo")
COLUMNS: report.Columns = {
    "backend": ("backend", ""),
    "megabytes": ("MB", "g"),
    "name": ("allreduce", ""),
    "milliseconds": ("ms", ".3f"),
}
TRAFFIC: report.Columns = {"sent": ("sent", ".2f"), "received": ("received", ".2f")}


def main() -> int:
    options = _options()
    if options.rank_of:
        run_rank(options)
        return 0
    rows: list[dict[str, Any]] = []
    with ExitStack() as stack:
        private = stack.enter_context(tempfile.TemporaryDirectory(prefix="allreduce-"))
        launcher: Launcher = OneMachine(private)
        if options.rig:
            rig = Rig(options.rig, options.mbit, Path(private), options.per_host)
            stack.enter_context(rig.up())
            launcher = TwoHosts(rig)
        for backend in options.backends:
            rows += launch(launcher, backend, Path(private) / f"{backend}.json")
    machine = report.machine()
    settings = {"hosts": 2, "per_host": options.per_host, "mbit": options.mbit} if options.rig else {"hosts": 1}
    table = report.table(rows, {**COLUMNS, **TRAFFIC} if options.rig else COLUMNS)
    content = {"machine": machine, "settings": settings | {"rounds": options.rounds}, "rows": rows}
    report.write(options.out, "allreduce", content, f"{table}\n\n{report.format_machine(machine)}")
    return 0


def launch(launcher: Launcher, backend: str, path: Path) -> Any:
    """Run this script on the ranks of `backend`, and return the rows that they write to `path`."""
    start = launcher.with_mpirun if backend == "MPI" else launcher.with_torchrun
    commands = start([__file__, *sys.argv[1:], "--rank-of", backend, "--out", str(path)])
    environment = {**launcher.environment, "OMP_NUM_THREADS": "1"}
    processes = [subprocess.Popen(command, env=environment) for command in commands]
    try:
        while None in (codes := [process.poll() for process in processes]) and not any(codes):
            time.sleep(0.2)
    finally:
        for process in processes:
            process.terminate()
            process.wait()
    if any(codes):
        raise SystemExit(f"The ranks of {backend} failed. See their errors above.")
    return json.loads(path.read_text())


def run_rank(options: argparse.Namespace) -> None:
    """Measure both allreduces for each size. Rank 0 writes the rows."""
    import torch

    if options.rank_of == "MPI":
        from anabranch.comm.mpi import MpiCommunicator as World
    else:
        from anabranch.comm.torch import TorchCommunicator as World

    comm, rows = World.world(), []
    candidates = {"rank order": comm.allreduce, "library": comm.native_sum}
    for megabytes in options.megabytes:
        x = torch.zeros(round(megabytes * 1e6) // 4)
        samples: dict[str, list[tuple[float, float, float]]] = {name: [] for name in candidates}
        for _ in range(options.rounds):
            for name, allreduce in candidates.items():
                allreduce(x)  # Untimed: the first call sets up connections and shared memory.
                comm.barrier()
                before, start = count_bytes(), time.perf_counter()
                for _ in range(options.repeats):
                    allreduce(x)
                comm.barrier()
                seconds, after = time.perf_counter() - start, count_bytes()
                traffic = ((new - old) / options.repeats / x.nbytes for new, old in zip(after, before, strict=True))
                samples[name].append((1000 * seconds / options.repeats, *traffic))
        for name, values in samples.items():
            medians = zip(("milliseconds", *TRAFFIC), map(statistics.median, zip(*values, strict=True)), strict=True)
            rows.append({"backend": options.rank_of, "megabytes": megabytes, "name": name, **dict(medians)})
    if comm.rank == 0:
        options.out.write_text(json.dumps(rows))
    if options.rank_of == "Gloo":
        comm.close()


def count_bytes() -> tuple[int, int]:
    """Return the bytes that this host has sent and received on all interfaces but the loopback, or zeros if unknown."""
    counters = Path("/proc/net/dev")
    lines = counters.read_text().splitlines()[2:] if counters.exists() else []
    interfaces = [fields for line in lines if (fields := line.replace(":", " ").split())[0] != "lo"]
    return sum(int(fields[9]) for fields in interfaces), sum(int(fields[1]) for fields in interfaces)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, nargs="+", default=[0.01, 2.6, 16], help="Sizes of the tensor.")
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=BACKENDS)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--repeats", type=int, default=5, help="Timed calls per round. Default: 5.")
    add_rig_option(parser)
    parser.add_argument("--per-host", type=int, default=1, help="Ranks on each host of the rig. Default: 1.")
    parser.add_argument("--mbit", type=int, default=1000, help="Link speed of each host in Mbit/s. Default: 1000.")
    parser.add_argument("--out", type=Path, help="Directory for allreduce.json and .md. Default: no files.")
    parser.add_argument("--rank-of", choices=BACKENDS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if min(options.rounds, options.repeats, options.per_host, options.mbit) < 1 or min(options.megabytes) < 4e-6:
        parser.error("--megabytes, --rounds, --repeats, --per-host and --mbit must be positive.")
    if options.per_host > 1 and options.rig is None:
        parser.error("--per-host needs --rig.")
    return options


if __name__ == "__main__":
    sys.exit(main())
