"""The checks of `anabranch doctor` under torchrun: `spread` beside DDP and FSDP2, on the ranks' devices."""

import gc
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from statistics import median
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from anabranch.cli.diagnostics.facts import Finding, note, ok, problem
from anabranch.cli.diagnostics.link_check import measure_link
from anabranch.comm.processes import open_session
from anabranch.comm.torch.communicator import TorchCommunicator
from anabranch.errors import UsageError
from anabranch.loop.interface import spread
from anabranch.utils import gpus
from anabranch.utils.formatting import format_bytes, format_count
from anabranch.utils.launch_info import count_local_ranks, local_rank

_STEPS, _EVERY, _WARM_UP, _LAYERS = 15, 5, 4, 8
_OUTER = {"lr": 0.7, "momentum": 0.9, "nesterov": True}  # the defaults of DiLoCo
_TOLERANCE = 1e-3  # of the distance that the weights have moved
_TIMEOUT = timedelta(minutes=3)
_REPORT = "Do not train with this installation. Report this output, with that of `anabranch doctor` alone."


@dataclass(frozen=True)
class _Run:
    """The change of the `weights` in a short training, its median `seconds` per step, and its `peak` bytes on a GPU."""

    weights: Tensor
    seconds: float
    peak: int | None

    def describe_cost(self) -> str:
        return f"{1e3 * self.seconds:.1f} ms" + (f" and {format_bytes(self.peak)}" if self.peak else "")


def iter_findings(width: int | None = None) -> Iterator[Finding]:
    """Run the checks on all ranks of torchrun, and yield each result as soon as it is known. Collective.

    `width` is that of the model's layers. Its default suits the device.
    """
    with _joining() as device:
        width = width or (2048 if device.type == "cuda" else 256)
        ranks = format_count(dist.get_world_size(), "rank")
        if device.type == "cuda":
            yield ok("ranks", f"{ranks} on {gpus.name(device)}, NCCL, torch {torch.__version__}")
        else:
            yield note("ranks", f"{ranks} on CPUs, Gloo", "To check GPUs, use a CUDA build of torch on their machine.")
        with open_session("torch", timeout=_TIMEOUT.total_seconds()) as comm:
            link = measure_link(cast(TorchCommunicator, comm))
        if link:
            yield link
        run, reference = (_run_data_parallel(device, width, ddp=ddp) for ddp in (False, True))
        yield _compare("allreduce", "DDP", run, reference)
        sharded, reference = (_run_diloco(device, width, is_reference=each) for each in (False, True))
        yield _compare("diloco", "an unsharded loop", sharded, reference, " on FSDP2")


@contextmanager
def _joining() -> Iterator[torch.device]:
    if 0 < gpus.count() < count_local_ranks():
        raise UsageError(
            f"torchrun has started {count_local_ranks()} ranks on a machine with {format_count(gpus.count(), 'GPU')}, "
            "but NCCL needs one for each. Pass --nproc-per-node gpu."
        )
    device = torch.device("cuda", local_rank()) if gpus.count() else torch.device("cpu")
    if device.type == "cuda":
        gpus.select(local_rank())
    dist.init_process_group("nccl" if gpus.count() else "gloo", timeout=_TIMEOUT)
    try:
        yield device
    finally:
        dist.destroy_process_group()


def _compare(name: str, other: str, run: _Run, reference: _Run, where: str = "") -> Finding:
    error = ((run.weights - reference.weights).norm() / reference.weights.norm()).nan_to_num(torch.inf).view(1)
    errors: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(errors, float(error))
    costs = f"A step takes {run.describe_cost()}, and {reference.describe_cost()} with {other}."
    if max(errors) > _TOLERANCE:
        return problem(name, f"differs{where} from {other} by {max(errors):.1e} of the update. {costs}", _REPORT)
    return ok(name, f"equals {other}{where}, to {max(errors):.0e} of the update. {costs}")


def _build(device: torch.device, width: int) -> nn.Sequential:
    gc.collect()  # The previous model must not count in the peak.
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Linear(width, width), nn.LayerNorm(width)) for _ in range(_LAYERS)]
    return nn.Sequential(*blocks).to(device)


def _run_data_parallel(device: torch.device, width: int, *, ddp: bool) -> _Run:
    model = _build(device, width)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    called = DistributedDataParallel(model) if ddp else model
    with nullcontext() if ddp else spread(model, optimizer, "allreduce"):
        return _train(called, optimizer, device, _draw_batches(dist.get_rank(), width))


def _run_diloco(device: torch.device, width: int, *, is_reference: bool) -> _Run:
    """Train on two sites, or on one if the number of ranks is odd. All ranks of a reference site do the same work."""
    model, sites = _build(device, width), 2 - dist.get_world_size() % 2
    mesh = init_device_mesh(device.type, (sites, dist.get_world_size() // sites), mesh_dim_names=("site", "shard"))
    batches, between = _draw_batches(mesh.get_local_rank("site"), width), mesh.get_group("site")
    if not is_reference:
        for part in (*model, model):
            fully_shard(part, mesh=mesh["shard"])
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    if not is_reference:
        with spread(model, optimizer, "diloco", every=_EVERY, process_group=between):
            return _train(model, optimizer, device, batches)
    common = [p.detach().clone() for p in model.parameters()]
    outer = torch.optim.SGD(common, **_OUTER)  # type: ignore[arg-type]

    @torch.no_grad()
    def synchronize() -> None:
        for start, local in zip(common, model.parameters(), strict=True):
            start.grad = (start - local) / sites
            dist.all_reduce(start.grad, group=between)
        outer.step()
        for start, local in zip(common, model.parameters(), strict=True):
            local.copy_(start)

    return _train(model, optimizer, device, batches, synchronize)


def _draw_batches(seed: int, width: int) -> Tensor:
    return torch.randn(_STEPS, width // 8, width, generator=torch.Generator().manual_seed(seed))


def _train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    device: torch.device,
    batches: Tensor,
    end_round: Callable[[], None] = lambda: None,
) -> _Run:
    initial, seconds, on_gpu = _gather_weights(model), [], device.type == "cuda"
    for step, batch in enumerate(batches.to(device), 1):
        if on_gpu and step == _WARM_UP:
            torch.cuda.reset_peak_memory_stats(device)
        start = time.perf_counter()
        optimizer.zero_grad()
        (model(batch) - batch).square().mean().backward()
        optimizer.step()
        if step % _EVERY == 0:
            end_round()
        if on_gpu:
            torch.cuda.synchronize(device)
        seconds.append(time.perf_counter() - start)
    peak = torch.cuda.max_memory_allocated(device) if on_gpu else None
    return _Run(_gather_weights(model) - initial, median(seconds[_WARM_UP:]), peak)


def _gather_weights(model: Any) -> Tensor:
    full = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters())
    return torch.cat([p.detach().flatten().cpu() for p in full])
