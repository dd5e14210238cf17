"""Measure the time and memory that `spread` with DiLoCo adds to a transformer that FSDP2 shards inside each site.

    python benchmarks/speed/sharded.py   # 25M parameters, two minutes
    python benchmarks/speed/sharded.py --short

Time: two processes shard a site. Each holds two models, one under FSDP2 alone and one also under `spread`, which take
turns step by step. No step ends a round. The ratio is the median over five rounds of the ratio of their median steps,
on rank 0. With fewer than four cores there is only one site, which does not change a step between synchronizations.

Memory: two sites of N processes train for two rounds and one step, and then finish. The peak is the resident size of
the rank that needs most, beyond what it held after training a tiny model in the same way. Shared pages are divided
among their ranks, and freed tensors are returned to the system at once. A shard is 1/N of the weights. `fit` trains
the built-in transformer of the same size with `parallelism="fsdp"`. Requires Linux.
"""

import argparse
import ctypes
import gc
import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from typing import Any

os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

from anabranch import Rule, fit, spread
from anabranch.comm import Communicator
from anabranch.strategies import DiLoCo, Task
from anabranch.types import Step

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.memory import MemoryMeter

ROUNDS, WARM_UP = 5, 2
M_MMAP_THRESHOLD = -3  # of glibc's mallopt
TIME_COLUMNS: report.Columns = {
    "sites": ("sites", "d"),
    "fsdp": ("FSDP2 alone, s/step", ".3f"),
    "diloco": ("with spread, s/step", ".3f"),
    "ratio": ("time / FSDP2's", ".3f"),
}
MEMORY_COLUMNS: report.Columns = {
    "processes": ("processes per site", "d"),
    "shard": ("shard, MB", ".1f"),
    "fsdp": ("peak of FSDP2 alone, MB", ".0f"),
    "diloco": ("peak with spread, MB", ".0f"),
    "extra_shards": ("extra, shards", ".2f"),
    "fit": ("peak of fit, MB", ".0f"),
    "fit_extra_shards": ("extra of fit, shards", ".2f"),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=512)
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--tokens", type=int, default=64, help="Tokens per step and process when timing.")
    parser.add_argument("--steps", type=int, default=5, help="Timed steps of each model in a round.")
    parser.add_argument("--processes", type=int, nargs="+", default=[1, 2, 4], help="Values of N for the memory.")
    parser.add_argument("--only", choices=["time", "memory"], help="Default: both.")
    parser.add_argument("--short", action="store_true", help="Use a small model, to check that the benchmark runs.")
    parser.add_argument("--out", type=Path, help="Directory for sharded.json and .md. Default: no files.")
    options = parser.parse_args()
    if options.short:
        options.layers, options.steps, options.tokens, options.processes = 2, 1, 8, [1, 2]
    torch.optim.AdamW([torch.zeros(1)])  # imports torch.compile once, before the ranks are forked
    times = [] if options.only == "memory" else [compare_times(options)]
    peaks = [] if options.only == "time" else [compare_peaks(options, n) for n in options.processes]
    machine = report.machine()
    tables = [report.table(rows, columns) for rows, columns in ((times, TIME_COLUMNS), (peaks, MEMORY_COLUMNS)) if rows]
    settings = {name: value for name, value in vars(options).items() if name != "out"}
    content = {"machine": machine, "settings": settings, "time": times, "memory": peaks}
    report.write(options.out, "sharded", content, "\n\n".join([*tables, report.format_machine(machine)]))
    return 0


def compare_times(options: argparse.Namespace) -> dict[str, Any]:
    """Return the row of the time table."""
    sites = 2 if len(os.sched_getaffinity(0)) >= 4 else 1
    fsdp, diloco = launch(lambda mesh: time_steps(mesh, options), sites, 2)[0]
    ratio = report.median_ratio(diloco, fsdp)
    return {"sites": sites, "fsdp": median(fsdp), "diloco": median(diloco), "ratio": ratio, "rounds": [fsdp, diloco]}


def compare_peaks(options: argparse.Namespace, processes: int) -> dict[str, Any]:
    """Return the row of the memory table for sites of `processes` ranks."""
    fsdp = max(launch(lambda mesh: measure_peak(mesh, options, diloco=False), 1, processes)) / 1e6
    diloco = max(launch(lambda mesh: measure_peak(mesh, options, diloco=True), 2, processes)) / 1e6
    shard = sum(p.nbytes for p in build_meta(options.width, options.layers).parameters()) / processes / 1e6
    trained = max(launch(lambda _: measure_peak_of_fit(options, processes), 2, processes)) / 1e6
    row = {"processes": processes, "shard": shard, "fsdp": fsdp, "diloco": diloco, "fit": trained}
    return row | {"extra_shards": (diloco - fsdp) / shard, "fit_extra_shards": (trained - fsdp) / shard}


def time_steps(mesh: DeviceMesh, options: argparse.Namespace) -> list[list[float]]:
    """Return the median seconds of a step in each round, for FSDP2 alone and with `spread`."""
    candidates = [build(mesh, options.width, options.layers) for _ in range(2)]
    batch, seconds = torch.randn(options.tokens, 1, options.width), [[], []]
    with spread(*candidates[1], "diloco", every=10**6, process_group=mesh.get_group("site")):
        for step in range(WARM_UP + ROUNDS * options.steps):
            for index in (step % 2, 1 - step % 2):
                dist.barrier()
                start = time.perf_counter()
                take_step(*candidates[index], batch)
                seconds[index].append(time.perf_counter() - start)
    starts = range(WARM_UP, len(seconds[0]), options.steps)
    return [[median(each[start : start + options.steps]) for start in starts] for each in seconds]


def measure_peak(mesh: DeviceMesh, options: argparse.Namespace, *, diloco: bool) -> int:
    """Return the peak bytes of this rank."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**14)
    for width, layers in ((16, 1), (options.width, options.layers)):
        Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")  # resets the peak
        meter, (model, optimizer) = MemoryMeter(), build(mesh, width, layers)
        group = mesh.get_group("site")
        with spread(model, optimizer, "diloco", every=2, process_group=group) if diloco else nullcontext():
            for _ in range(5):
                take_step(model, optimizer, torch.randn(8, 1, width))
            meter.sample()
    return meter.measure_peaks()["peak"]


def measure_peak_of_fit(options: argparse.Namespace, processes: int) -> int:
    """Return the peak bytes of this rank until the last step of `fit`, which then gathers the model."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**14)
    peaks, tokens = [], torch.randint(16, (2**15,), generator=torch.Generator().manual_seed(0)).numpy()

    class Measuring(DiLoCo):
        def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
            for step in super().run(task, comm):
                meter.sample()
                peaks.append(meter.measure_peaks()["peak"])
                yield step

    for width, layers in ((16, 1), (options.width, options.layers)):
        gc.collect()
        Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")
        meter, model = MemoryMeter(), f"transformer:layers={layers},hidden={width},vocabulary=16,sequence_length=8"
        layout = {"backend": "torch", "model_parallel": processes, "parallelism": "fsdp", "batch_size": processes}
        fit(
            model,
            tokens,
            strategy=Measuring(Rule("adamw", 1e-4), every=2),
            max_steps=5,
            progress=False,
            test_fraction=0.002,
            **layout,
        )
    return peaks[-1]


def build_meta(width: int, layers: int) -> nn.Sequential:
    with torch.device("meta"):
        return nn.Sequential(*(nn.TransformerEncoderLayer(width, 8, 4 * width, 0.0) for _ in range(layers)))


def build(mesh: DeviceMesh, width: int, layers: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a sharded model, of which this process has never held more than its shard, and its optimizer."""
    model = build_meta(width, layers)
    for part in (*model, model):
        fully_shard(part, mesh=mesh["shard"])
    for parameter in model.to_empty(device="cpu").parameters():
        parameter.detach().to_local().normal_(std=0.02)
    return model, torch.optim.AdamW(model.parameters(), fused=True)


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: torch.Tensor) -> None:
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()


def launch(work: Callable[[DeviceMesh], Any], sites: int, processes: int) -> list[Any]:
    """Return the result of `work(mesh)` on each rank of `sites` sites with `processes` ranks each."""
    size = sites * processes
    with tempfile.TemporaryDirectory(prefix="sharded-") as folder:

        def run(rank: int) -> None:
            dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=size)
            result = work(init_device_mesh("cpu", (sites, processes), mesh_dim_names=("site", "shard")))
            Path(folder, str(rank)).write_text(json.dumps(result), encoding="utf-8")
            dist.barrier()

        ranks = [multiprocessing.get_context("fork").Process(target=run, args=(rank,)) for rank in range(size)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
        if any(process.exitcode for process in ranks):
            sys.exit("A rank failed. See its error above.")
        return [json.loads(Path(folder, str(rank)).read_text(encoding="utf-8")) for rank in range(size)]


if __name__ == "__main__":
    sys.exit(main())
