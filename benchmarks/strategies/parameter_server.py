"""Measure the parameter server's two transports (window and served), and their progress during computation.

    python benchmarks/strategies/parameter_server.py --out parameter_server.json
    python benchmarks/strategies/parameter_server.py --parts hosts --rig

The script launches its own ranks with mpirun. They use the same classes as training: `OneSided` over MPI windows, and
`Client` and `ShardServer` over messages. By default, rank 0 owns all 1,650,000 float32 parameters (6.6 MB). Rank 1 is
the worker and measures the time. There are three parts:

- **progress**: The owner runs matmuls for --seconds without calling MPI, while the worker alternately fetches and
  pushes all parameters. Only operations that start and finish within that time count, by the machine's clock.
- **transports**: Fetches and pushes of one parameter and of all, over both transports. The baseline is `memcpy`: a
  `Tensor.copy_` of the same size by the same worker in the same rounds. Copies, fetches and pushes cycle through
  several tensors that together exceed the caches. Ratios are time divided by memcpy time, and GB/s counts the bytes
  once. The "raw" rows use mpi4py's Send and Recv: one float in one direction and all parameters in the other.
- **hosts**: The server and the worker run on two hosts, which --rig creates from network namespaces (see
  `harness/rig.py`; requires root). Times are compared with the wire time (the parameters' bits divided by --mbit) and
  with raw messages in the same rounds. The transfers are then repeated while the worker computes. *Overlap* is
  (transfer alone + compute alone - both together) divided by the shorter of the two, so 1 means full overlap.

`push` ends when the worker may overwrite its tensor, regardless of the server's progress. `push, applied` also waits
for the reply to a subsequent request, which the server handles after the update. A push to a window is already applied
when it ends. The SGD rows run torch.optim's SGD on the server, and the other rows add the pushed values.

Each round reports the median of its repetitions. The tables show medians over the rounds, and ratios are medians of the
per-round ratios. Run the benchmark on an idle machine.

The exit code is 1 if no fetch or no push finished while the owner computed, and 0 otherwise.
"""

import argparse
import itertools
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature, Request
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies.parameter_server.client import Client
from anabranch.strategies.parameter_server.messages import FinalHeader
from anabranch.strategies.parameter_server.onesided import OneSided, open_windows
from anabranch.strategies.parameter_server.partition import Partition, partition
from anabranch.strategies.parameter_server.shard_server import ShardServer, TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import PushInfo, Transport, WorkerTotals
from anabranch.strategies.parameter_server.update import Add, Descend, ShardStore, Update
from anabranch.utils.launch import find_mpirun, mpirun_command

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.rig import AS_ROOT, Rig, add_rig_option, check_rig

PARTS = ("progress", "transports", "hosts")
PARAMETERS = 1_650_000
ITEM_BYTES = 4  # bytes per parameter
RING_SIZE = 16  # number of tensors that fetches, pushes and copies cycle through
SMALL_REPEATS = 20  # factor on the repetitions for transfers of a single parameter
MATRIX_SIZE = 512  # side length of the matrices in the compute load
COMPUTE_SECONDS = 0.1  # seconds of compute that overlap a fetch or push between hosts
AS_RANK = "--rank-program"
SERVED: dict[str, Update] = {"served": Add(), "served, SGD": Descend(Rule("sgd", 0.1))}
MEMCPY, FETCH, PUSH, APPLIED, COMPUTING = "memcpy", "fetch", "push", "push, applied", "compute"

PROGRESS_COLUMNS = {
    "operation": ("operation", ""),
    "finished": ("finished while the owner computed", ",d"),
    "first_ms": ("first finished after, ms", ",.3f"),
    "median_ms": ("median, ms", ".3f"),
    "worst_ms": ("worst, ms", ".3f"),
}
TRANSPORT_COLUMNS = {
    "transport": ("transport", ""),
    "operation": ("operation", ""),
    "bytes": ("bytes", ",d"),
    "us": ("us", ",.1f"),
    "gb_per_second": ("GB/s", ".3g"),
    "memcpy_us": ("memcpy, us", ",.1f"),
    "of_memcpy": ("relative to memcpy", ",.2f"),
}
HOSTS_COLUMNS = {
    "transport": ("transport", ""),
    "operation": ("operation", ""),
    "ms": ("ms", ".1f"),
    "of_wire": ("relative to wire time", ".3f"),
    "of_raw": ("relative to raw messages", ".3f"),
    "compute_ms": ("compute alone, ms", ".1f"),
    "both_ms": ("both, ms", ".1f"),
    "hidden": ("overlap", ".2f"),
    "note": ("", ""),
}
Round = dict[str, float]
"""Duration in seconds of each operation, by name."""
Row = dict[str, Any]


@dataclass(frozen=True)
class Job:
    """Settings passed to the ranks of one run."""

    part: str
    parameters: int
    seconds: float
    rounds: int
    repeats: int


def main() -> int:
    if AS_RANK in sys.argv:
        run_rank(Job(**json.loads(sys.argv[-2])), Path(sys.argv[-1]))
        return 0
    options = _options()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # Exit cleanly to remove the hosts.
    machine = report.machine()
    print(report.format_machine(machine))
    print(f"{options.parameters:,} parameters, {options.parameters * ITEM_BYTES:,} bytes")
    settings = {name: value for name, value in vars(options).items() if name not in ("out", "rig")}
    content: dict[str, Any] = {"machine": machine, "settings": settings}
    runners: dict[str, Callable[[argparse.Namespace], dict[str, Any]]]
    runners = {"progress": report_progress, "transports": report_transports, "hosts": report_hosts}
    for part in options.parts:
        content[part] = runners[part](options)
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    stalled = [row for row in content.get("progress", {"rows": []})["rows"] if not row["finished"]]
    return 1 if stalled else 0


def build_job(options: argparse.Namespace, part: str) -> Job:
    """Build the settings for the ranks that run `part`."""
    return Job(part, options.parameters, options.seconds, options.rounds, options.repeats)


# Parts of the benchmark. Each one launches the ranks and prints a table.


def report_progress(options: argparse.Namespace) -> dict[str, Any]:
    """Count the transfers that finish while the owner computes."""
    results = run_on_mpi(build_job(options, "progress"))
    began, ended = results["owner"]
    rows = [progress_row(operation, results[operation], began, ended) for operation in (FETCH, PUSH)]
    print(f"\nThe owner computed for {ended - began:.3f} s without calling MPI ({results['products']:,} matmuls):\n")
    print(report.table(rows, PROGRESS_COLUMNS), flush=True)
    return {"owner_seconds": ended - began, "products": results["products"], "rows": rows}


def progress_row(operation: str, spans: list[list[float]], began: float, ended: float) -> Row:
    """Summarize the time spans of `operation` that lie within the owner's computation, from `began` to `ended`."""
    within = [(start, stop) for start, stop in spans if began <= start and stop <= ended]
    row: Row = {"operation": operation, "tried": len(spans), "finished": len(within)}
    if not within:
        return row
    durations = [1e3 * (stop - start) for start, stop in within]
    first = 1e3 * (within[0][1] - began)
    return row | {"first_ms": first, "median_ms": statistics.median(durations), "worst_ms": max(durations)}


def report_transports(options: argparse.Namespace) -> dict[str, Any]:
    """Compare fetches and pushes with memcpy, first for one parameter and then for all."""
    rows: list[Row] = []
    small = replace(build_job(options, "transports"), parameters=1, repeats=SMALL_REPEATS * options.repeats)
    for each in (small, build_job(options, "transports")):
        rounds: list[Round] = run_on_mpi(each)["rounds"]
        rows += [transport_row(name, rounds, ITEM_BYTES * each.parameters) for name in rounds[0] if name != MEMCPY]
    print("\nOn one machine:\n")
    print(report.table(rows, TRANSPORT_COLUMNS), flush=True)
    return {"rows": rows}


def transport_row(name: str, rounds: list[Round], size: int) -> Row:
    """Return the table row for the measurement `name`, which has the form "TRANSPORT: OPERATION"."""
    transport, operation = name.split(": ")
    seconds = median(rounds, name)
    return {
        "transport": transport,
        "operation": operation,
        "bytes": size,
        "us": 1e6 * seconds,
        "gb_per_second": size / seconds / 1e9,
        "memcpy_us": 1e6 * median(rounds, MEMCPY),
        "of_memcpy": statistics.median(each[name] / each[MEMCPY] for each in rounds),
        "rounds": [{name: each[name], MEMCPY: each[MEMCPY]} for each in rounds],
    }


def report_hosts(options: argparse.Namespace) -> dict[str, Any]:
    """Compare transfers between two hosts with the wire time and with raw messages."""
    results = run_on_rig(build_job(options, "hosts"), options.rig, options.mbit)
    rounds: list[Round] = results["rounds"]
    wire = 8 * ITEM_BYTES * options.parameters / (1e6 * options.mbit)
    rows = [host_row(transport, name, rounds, wire) for transport in ("raw", "served") for name in (FETCH, PUSH)]
    rows.append(host_row("served", APPLIED, rounds, wire))
    unavailable = None if results["window"] else f"unavailable: the ranks provide {', '.join(results['provides'])}"
    rows.append(
        {"transport": "window", "operation": "any", "note": unavailable or "available: the ranks may share a host"}
    )
    print(f"\nBetween {' and '.join(results['hosts'])}, with a wire time of {1e3 * wire:.1f} ms:\n")
    print(report.table([{"note": ""} | row for row in rows], HOSTS_COLUMNS), flush=True)
    details = {name: results[name] for name in ("hosts", "provides", "rounds")}
    return {"wire_ms": 1e3 * wire, "rows": rows, **details}


def host_row(transport: str, operation: str, rounds: list[Round], wire: float) -> Row:
    """Return the table row for one transfer between hosts, with its compute overlap if that was measured."""
    name, raw = f"{transport}: {operation}", f"raw: {operation.partition(',')[0]}"
    seconds = median(rounds, name)
    row: Row = {"transport": transport, "operation": operation, "ms": 1e3 * seconds, "of_wire": seconds / wire}
    row["of_raw"] = statistics.median(each[name] / each[raw] for each in rounds)
    both = f"{name}, computing"
    if both in rounds[0]:
        row |= {"compute_ms": 1e3 * median(rounds, COMPUTING), "both_ms": 1e3 * median(rounds, both)}
        row["hidden"] = statistics.median(overlap_fraction(each[name], each[COMPUTING], each[both]) for each in rounds)
    return row


def overlap_fraction(alone: float, compute: float, both: float) -> float:
    """Return the fraction of the shorter of transfer and computation that overlaps with the other."""
    return (alone + compute - both) / min(alone, compute)


def median(rounds: list[Round], name: str) -> float:
    """Return the median duration of the operation `name` over the rounds."""
    return statistics.median(each[name] for each in rounds)


# Starting the ranks


def run_on_mpi(job: Job) -> dict[str, Any]:
    """Run a job on two ranks on this machine and return the results."""
    with tempfile.TemporaryDirectory(prefix="parameter-server-") as private:
        command = mpirun_command(find_mpirun(), 2, private)
        return run(job, command, os.environ | AS_ROOT, Path(private))


def run_on_rig(job: Job, scripts: Path, mbit: int) -> dict[str, Any]:
    """Run a job on two ranks on the two hosts of a rig and return the results."""
    with tempfile.TemporaryDirectory(prefix="parameter-server-") as private:
        rig = Rig(scripts, mbit, Path(private))
        with rig.up():
            return run(job, rig.mpirun, rig.environment, Path(private))


def run(job: Job, command: Sequence[str], environment: dict[str, str], folder: Path) -> dict[str, Any]:
    """Launch this script's ranks with `command` and return their results."""
    print(f"{job.part}, {job.parameters:,} parameters …", file=sys.stderr, flush=True)
    result = folder / "result.json"
    # With `-m mpi4py`, the failure of one rank also aborts the other.
    program = [sys.executable, "-m", "mpi4py", __file__, AS_RANK, json.dumps(asdict(job)), str(result)]
    limit = 120 + 4 * job.seconds + 5 * job.rounds * job.repeats
    done = subprocess.run(
        [*command, *program], capture_output=True, text=True, check=False, timeout=limit, env=environment
    )
    if done.returncode or not result.exists():
        raise SystemExit(f"{' '.join(command)}\nfailed with exit code {done.returncode}\n{done.stdout}{done.stderr}")
    results: dict[str, Any] = json.loads(result.read_text(encoding="utf-8"))
    return results


# The ranks


def run_rank(job: Job, result: Path) -> None:
    """Run a job as one rank. Rank 0 writes the merged results of both ranks."""
    from anabranch.comm.mpi import MpiCommunicator  # Imported late because it initializes MPI.

    torch.set_num_threads(1)
    comm = MpiCommunicator.world()
    measurements = {"progress": watch_progress, "transports": time_transports, "hosts": time_hosts}
    records = comm.gather(measurements[job.part](job, comm))
    if records is not None:
        both: dict[str, Any] = {}
        for record in records:
            assert isinstance(record, dict)
            both |= record
        result.write_text(json.dumps(both), encoding="utf-8")


def watch_progress(job: Job, comm: Communicator) -> dict[str, Any]:
    """Record the time span of the owner's computation, or of each fetch and push on the worker."""
    with open_window(job, comm) as channel:
        ring, matmul = Ring(job.parameters), make_matmul()
        comm.barrier()
        results = compute_for(job.seconds, matmul) if comm.rank == 0 else transfer_for(job.seconds, channel, ring)
        comm.barrier()
    return results


def compute_for(seconds: float, matmul: Callable[[], object]) -> dict[str, Any]:
    """Run matmuls on the owner for `seconds`, and return their time span and count."""
    began, products = time.monotonic(), 0
    while time.monotonic() < began + seconds:
        matmul()
        products += 1
    return {"owner": [began, time.monotonic()], "products": products}


def transfer_for(seconds: float, channel: Transport, ring: "Ring") -> dict[str, Any]:
    """Fetch and push on the worker for `seconds`, and return the time span of each operation."""
    spans: dict[str, Any] = {FETCH: [], PUSH: []}
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        spans[FETCH].append(time_span(lambda: channel.start_fetch(ring.next(), 0)))
        spans[PUSH].append(time_span(lambda: channel.start_push(ring.next(), [0], PushInfo(1))))
    return spans


def time_span(start: Callable[[], Request]) -> tuple[float, float]:
    """Return the start and end time of an operation, on the monotonic clock that all local processes share."""
    began = time.monotonic()
    start().wait()
    return began, time.monotonic()


def time_transports(job: Job, comm: Communicator) -> dict[str, Any]:
    """Time both transports on the worker (rank 1), while rank 0 owns the window and acts as the server."""
    rounds = []
    with open_window(job, comm) as channel:
        ring, source = Ring(job.parameters), torch.full((job.parameters,), 1e-3)
        for _ in range(job.rounds):
            results = time_raw_messages(job, comm.rank, ring)
            stores = [build_store(job, update) for update in SERVED.values() if comm.rank == 0]
            comm.barrier()
            if comm.rank == 0:
                for each in stores:
                    serve(comm, each, build_partition(job))
                continue
            results[MEMCPY] = time_median(job, lambda: ring.next().copy_(source))
            results |= time_transfers("window", channel, ring, job)
            for name in SERVED:
                client = Client(comm, build_partition(job))
                results |= time_transfers(name, client, ring, job)
                client.finish_task(WorkerTotals(), ring.next())
            rounds.append(results)
    return {"rounds": rounds} if comm.rank == 1 else {}


def time_hosts(job: Job, comm: Communicator) -> dict[str, Any]:
    """Time transfers between two hosts. Rank 1 returns the timings, and rank 0 the host names and MPI features."""
    names = comm.gather(socket.gethostname())
    ring, rounds = Ring(job.parameters), []
    matmul, count = make_matmul(), 0
    if comm.rank == 1:
        count = max(1, round(COMPUTE_SECONDS / min(time_once(matmul) for _ in range(50))))

    def compute() -> None:
        for _ in range(count):
            matmul()

    for _ in range(job.rounds):
        shard_store = build_store(job, Add()) if comm.rank == 0 else None
        results = time_raw_messages(job, comm.rank, ring)
        comm.barrier()
        if shard_store is not None:
            serve(comm, shard_store, build_partition(job))
            continue
        client = Client(comm, build_partition(job))
        results |= time_transfers("served", client, ring, job)
        results |= time_overlap(client, ring, job, compute)
        client.finish_task(WorkerTotals(), ring.next())
        rounds.append(results)
    if comm.rank == 1:
        return {"rounds": rounds}
    provides = sorted(feature.name.lower() for feature in comm.provides)
    return {"hosts": names, "provides": provides, "window": Feature.WINDOW in comm.provides}


def time_transfers(name: str, channel: Transport, ring: "Ring", job: Job) -> Round:
    """Time fetches and pushes over `channel`, one at a time."""
    results = {f"{name}: {FETCH}": time_median(job, lambda: channel.start_fetch(ring.next(), 0).wait())}
    pushes, applied = [], []
    for _ in range(job.repeats):
        x = ring.next()
        began = time.perf_counter()
        channel.start_push(x, [0], PushInfo(1)).wait()
        pushes.append(time.perf_counter() - began)
        if isinstance(channel, Client):
            channel.get_failed_workers(1)
            applied.append(time.perf_counter() - began)
    results[f"{name}: {PUSH}"] = statistics.median(pushes)
    if applied:
        results[f"{name}: {APPLIED}"] = statistics.median(applied)
    return results


def time_overlap(client: Client, ring: "Ring", job: Job, compute: Callable[[], None]) -> Round:
    """Time the computation alone, and with a fetch or a push in flight."""

    def fetch() -> None:
        pending = client.start_fetch(ring.next(), 0)
        compute()
        pending.wait()

    def push() -> None:
        pending = client.start_push(ring.next(), [0], PushInfo(1))
        compute()
        pending.wait()
        client.get_failed_workers(1)

    return {
        COMPUTING: time_median(job, compute),
        f"served: {FETCH}, computing": time_median(job, fetch),
        f"served: {APPLIED}, computing": time_median(job, push),
    }


def time_raw_messages(job: Job, rank: int, ring: "Ring") -> Round:
    """Time plain MPI messages that mimic a fetch and a push: one float one way, and all parameters the other."""
    from anabranch.comm.mpi.buffers import as_mpi_buffer
    from anabranch.comm.mpi.library import MPI

    world, other, scalar = MPI.COMM_WORLD, 1 - rank, as_mpi_buffer(torch.zeros(1))

    def exchange(outgoing: Any, incoming: Any) -> None:
        if rank == 1:
            world.Send(outgoing, other)
        world.Recv(incoming, other)
        if rank == 0:
            world.Send(outgoing, other)

    def fetch() -> None:
        large = as_mpi_buffer(ring.next())
        exchange(*((scalar, large) if rank == 1 else (large, scalar)))

    def push() -> None:
        large = as_mpi_buffer(ring.next())
        exchange(*((large, scalar) if rank == 1 else (scalar, large)))

    return {f"raw: {FETCH}": time_median(job, fetch), f"raw: {PUSH}": time_median(job, push)}


# Helpers for the ranks


class Ring:
    """Ring of tensors of shape [parameters], handed out in turn to avoid cache hits."""

    def __init__(self, parameters: int) -> None:
        tensors = [torch.full((parameters,), 1e-3) for _ in range(RING_SIZE)]
        self._turn = itertools.cycle(tensors)

    def next(self) -> Tensor:
        """Return the least recently used tensor."""
        return next(self._turn)


def build_partition(job: Job) -> Partition:
    """Return a partition with a single shard, owned by rank 0."""
    return partition(job.parameters, 1, "contiguous")


@contextmanager
def open_window(job: Job, comm: Communicator) -> Iterator[OneSided]:
    """Open an MPI window on rank 0 that holds all parameters."""
    weights = torch.zeros(job.parameters)
    with open_windows(comm, build_partition(job), Add(), weights, None, total=1, limit=1, used=(0, 0.0)) as channel:
        yield channel


def build_store(job: Job, update: Update) -> ShardStore:
    """Build a server-side store that holds all parameters."""
    weights = torch.zeros(job.parameters)
    return ShardStore(build_partition(job).owned_by(0), weights, update, build_optimizer)


def build_optimizer(update: Descend, part: Tensor) -> FlatOptimizer:
    """Build the server-side optimizer for `update`."""
    return update.rule.build(part)


def serve(comm: Communicator, shard_store: ShardStore, layout: Partition) -> None:
    """Serve rank 1 until it finishes."""
    workers = {1: Worker(0)}
    server = ShardServer(comm, layout, shard_store, workers, 1, TaskTracker(), lambda _: None, lambda _: None)
    for _ in server.serve():
        pass
    server.send_final_results(FinalHeader(stop=0, epochs=0), [])


def make_matmul() -> Callable[[], object]:
    """Return a function that runs one matmul as a compute load."""
    a, out = torch.rand(MATRIX_SIZE, MATRIX_SIZE), torch.empty(MATRIX_SIZE, MATRIX_SIZE)
    return lambda: torch.mm(a, a, out=out)


def time_median(job: Job, action: Callable[[], object]) -> float:
    """Return the median duration of `action` in seconds."""
    return statistics.median(time_once(action) for _ in range(job.repeats))


def time_once(action: Callable[[], object]) -> float:
    """Return the duration of one call of `action` in seconds."""
    began = time.perf_counter()
    action()
    return time.perf_counter() - began


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default="progress,transports", help="Any of: " + ",".join(PARTS))
    add_rig_option(parser)
    parser.add_argument(
        "--mbit", type=int, default=1000, help="Link speed in Mbit/s, for the hosts part. Default: 1000."
    )
    parser.add_argument(
        "--parameters", type=int, default=PARAMETERS, help=f"Number of float32 parameters. Default: {PARAMETERS}."
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="Compute time in the progress part. Default: 3.")
    parser.add_argument("--rounds", type=int, default=5, help="Rounds in the transports and hosts parts. Default: 5.")
    parser.add_argument("--repeats", type=int, default=10, help="Repetitions per round. Default: 10.")
    parser.add_argument("--out", type=Path, help="JSON file for the results.")
    options = parser.parse_args()
    options.parts = (
        [part for part in PARTS if part in options.parts.split(",")] if _are_valid_parts(options.parts) else []
    )
    if not options.parts:
        parser.error(f"Unknown --parts value. Choose from {','.join(PARTS)}.")
    if min(options.parameters, options.rounds, options.repeats, options.mbit) < 1 or options.seconds <= 0:
        parser.error("--parameters, --rounds, --repeats, --mbit and --seconds must be positive.")
    if "hosts" in options.parts:
        if options.rig is None:
            parser.error("--parts hosts runs on virtual hosts. Add --rig, and run the script as root.")
        check_rig(options.rig)
    return options


def _are_valid_parts(parts: str) -> bool:
    return set(parts.split(",")) <= set(PARTS)


if __name__ == "__main__":
    sys.exit(main())
