"""Programs for ranks on emulated GPUs: `scenarios.py FOLDER NAME ...` saves the results as FOLDER/NAME-RANK.json."""

import os
import signal

from anabranch.comm.tensors import hash_tensors

import hostcuda  # isort: skip

import ctypes
import gc
import json
import sys
import warnings
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import anabranch
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.compression.chunks import BLOCK
from anabranch.comm.native import using_allreduce
from anabranch.comm.processes import open_session
from anabranch.loop.site.backward_clock import BackwardClock
from anabranch.strategies.auto import Auto
from anabranch.strategies.registry import catalogue
from anabranch.strategies.sync.outer import should_offload
from anabranch.utils import gpus, platforms

RANK = int(os.environ["RANK"])
IS_PACKED = []
PLANNED = {  # by what takes most of the memory
    "weights": ("hidden=384,vocabulary=256", 1, "none", "bf16-mixed"),
    "activations": ("hidden=64,vocabulary=256", 64, "none", "bf16-mixed"),
    "float32 activations": ("hidden=64,vocabulary=256", 64, "none", "float32"),
    "recomputed activations": ("hidden=64,vocabulary=256", 64, "full", "bf16-mixed"),
    "logits": ("hidden=32,vocabulary=8192", 16, "none", "bf16-mixed"),
    "chunks of logits": ("hidden=32,vocabulary=8192", 96, "none", "bf16-mixed"),
    "chunks of float32 logits": ("hidden=32,vocabulary=8192", 96, "none", "float32"),
}
CODECS = ["bf16", "int8", "fp4", "1bit", "topk:0.1", "powersgd:2"]


def with_rounds(strategy, every=4):
    name = strategy.split()[0]
    extra = " --local-after 1" * (name == "post-local")
    return strategy + (f" --every {every}" if "every" in catalogue.find(name).takes else "") + extra


def take_counts(size):
    """Return what has happened since the last call. Sizes are multiples of the model's bytes."""
    counts = {"waits": sum(hostcuda.waits.values()), "copied": sum(hostcuda.copied.values()) / size}
    counts |= {"peak": torch.cuda.max_memory_allocated() / size, "sent": hostcuda.counter("nccl_bytes") / size}
    hostcuda.waits.clear(), hostcuda.copied.clear(), torch.cuda.reset_peak_memory_stats()
    return counts


class Float32Scale(nn.Module):
    """A layer that stays in float32 inside a half-precision model, as norms and adapters often do."""

    def __init__(self, width):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(width))

    def forward(self, x):
        return (x.float() * self.scale).to(x.dtype)


def measure(strategy, dtype, *, has_float32=False):
    """Return the counts at the start, in 8 steps, in step 9, and at a checkpoint, with the bytes sent in step 9."""
    gc.collect()
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(16))).to("cuda", dtype)
    if has_float32:
        model.insert(8, Float32Scale(256).cuda())
    model.register_buffer("constant", torch.ones(8, device="cuda"))
    size, x = sum(p.nbytes for p in model.parameters()), torch.randn(2, 256, device="cuda", dtype=dtype)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    called = nn.parallel.DistributedDataParallel(model) if strategy == "ddp" else model

    def train(steps):
        for _ in range(steps):
            optimizer.zero_grad()
            called(x).square().mean().backward()
            optimizer.step()
        return take_counts(size)

    take_counts(size)
    plain = strategy in ("ddp", "plain")
    with nullcontext() if plain else anabranch.spread(model, optimizer, with_rounds(strategy)) as replica:
        counts = {"start": take_counts(size), "steps": train(8), "step": train(1)}
        counts["step"]["sent"] -= counts["steps"]["sent"]
        if replica:
            with replica.synchronized():
                replica.state_dict()
        counts["checkpoint"] = take_counts(size)
    return counts | {"finish": take_counts(size)}


MEASURED = ["plain", "ddp", "allreduce", "diloco", "diloco --offload"]


def float32_costs():
    others = ["allreduce --compress bf16", "diloco --compress int8", "streaming-diloco", "gossip", "signsgd", "demo"]
    return {name: measure(name, torch.float32) for name in (*MEASURED, *others, "streaming-diloco --offload")}


def bfloat16_costs():
    return {name: measure(name, torch.bfloat16) for name in MEASURED}


def mixed_costs():
    return {name: measure(name, torch.bfloat16, has_float32=True) for name in ("ddp", "allreduce", "diloco")}


def train_small(strategy, device, *, resumes=False):
    """Return the weights inside `synchronized`, and at the end. `resumes` restarts from a state dict on the way."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 9), nn.Tanh(), nn.Linear(9, 3))
    optimizer = torch.optim.SGD(model.to(device, torch.float64).parameters(), 0.05, momentum=0.5)
    data = torch.randn(7, 4, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(RANK)).to(device)
    with anabranch.spread(model, optimizer, with_rounds(strategy), steps_per_epoch=3) as replica:
        for step, x in enumerate(data):
            if step == 5:
                with replica.synchronized():
                    seen = flatten(model)
                if resumes:
                    replica.load_state_dict(replica.state_dict())
            optimizer.zero_grad()
            (model(x) - 1).square().mean().backward()
            optimizer.step()
    return torch.cat([seen, flatten(model)])


def flatten(model):
    return torch.cat([p.detach().flatten().cpu() for p in model.parameters()])


def strategies():
    """Return the largest difference between the GPU and the CPU for each strategy."""
    names = [*catalogue.SELF_CONTAINED, *(f"allreduce --compress {codec}" for codec in CODECS)]
    names += ["diloco --compress int8", "diloco --offload", "streaming-diloco --offload", "gossip --neighbours ring"]
    names += [f"streaming-diloco --carry --compress none{offload}" for offload in ("", " --offload")]
    result = {}
    if dist.get_world_size() > 2:  # Only messages to single peers depend on the number of ranks.
        names = [name for name in names if name.startswith(("gossip", "signsgd", "streaming")) or "topk" in name]
    for name in names:
        expected = train_small(name.removesuffix(" --offload"), "cpu")
        result[name] = float((train_small(name, "cuda", resumes=True) - expected).abs().max())
    return result


def buckets():
    """Return whether the compressed means of a long tensor, and their residuals, have the bits of the CPU's."""
    x, results = torch.randn(17 * BLOCK + 1234, generator=torch.Generator().manual_seed(RANK)), {}
    with open_session("torch") as comm, using_allreduce(comm, "auto", torch.device("cuda", RANK)) as native:
        for name in ("bf16", "int8", "fp4", "topk"):
            cpu, gpu = x.clone(), x.cuda()
            means = [BucketedMean(comm, cpu, make_codec(name)), BucketedMean(native, gpu, make_codec(name))]
            means[0](cpu), means[1](gpu)
            results[name] = torch.equal(cpu, gpu.cpu()) and torch.equal(means[0].error, means[1].error.cpu())
    return results


def train_half(strategy, *, has_float32=False, scales=False, **options):
    """Return the update of a bfloat16 model under "ddp" or a strategy, which resumes from its state in every step."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3)).to("cuda", torch.bfloat16)
    if has_float32:
        model.insert(1, Float32Scale(8).cuda())
    optimizer, start = torch.optim.SGD(model.parameters(), 0.5), flatten(model)
    called = nn.parallel.DistributedDataParallel(model) if strategy == "ddp" else model
    scaler = torch.amp.GradScaler(enabled=scales)
    with nullcontext() if strategy == "ddp" else anabranch.spread(model, optimizer, strategy, **options) as replica:
        for step, x in enumerate(torch.randn(8, 4, 8, generator=torch.Generator().manual_seed(RANK))):
            optimizer.zero_grad()
            loss = called(x.to("cuda", torch.bfloat16)).float().square().mean()
            scaler.scale(loss * (torch.inf if scales and (step, RANK) == (2, 1) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            if replica:
                with replica.synchronized():
                    state = replica.state_dict()
                    assert strategy != "allreduce" or torch.equal(state["weights"], flatten(model))
                replica.load_state_dict(state)
    return (flatten(model) - start).float()


def half_precision():
    """Return the distances between runs that should agree, relative to the update."""
    cases = {"bfloat16": {}, "mixed": {"has_float32": True}, "scaled": {"has_float32": True, "scales": True}}
    pairs = {name: [train_half(each, **case) for each in ("ddp", "allreduce")] for name, case in cases.items()}
    pairs["offload"] = [train_half("diloco", every=3, offload=offload) for offload in (False, True)]
    return {name: float((first - second).norm() / first.norm()) for name, (first, second) in pairs.items()}


def sharded_half_precision():
    """Return the dtype in which `allreduce` keeps the weights of a sharded bfloat16 model."""
    mesh = init_device_mesh("cuda", (2, 1), mesh_dim_names=("site", "shard"))
    model = fully_shard(nn.Linear(8, 8).to("cuda", torch.bfloat16), mesh=mesh["shard"])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with anabranch.spread(model, optimizer, process_group=mesh.get_group("site")) as replica:
        model(torch.ones(2, 8, device="cuda", dtype=torch.bfloat16)).sum().backward()
        optimizer.step()
        return sorted({str(x.dtype) for name, x in replica.state_dict().items() if name.startswith("weights")})


class PackedRNN(nn.RNN):
    """A layer that wants its weights in a buffer of their own, like cuDNN, which the emulator lacks."""

    def flatten_parameters(self):
        if (weights := list(self.parameters())) and weights[0].is_cuda:
            parts = torch.cat([w.detach().flatten() for w in weights]).split([w.numel() for w in weights])
            with torch.no_grad():
                for weight, part in zip(weights, parts, strict=True):
                    weight.set_(part.view_as(weight))

    def forward(self, x):
        if x.is_cuda:
            IS_PACKED.append(self.weight_ih_l0.untyped_storage().nbytes() == sum(p.nbytes for p in self.parameters()))
        return super().forward(x)[0][:, -1]


def recurrent():
    """Return whether each call under `fit` found its weights packed, and the difference from the CPU's weights."""
    weights, data = [], (torch.randn(40, 3, 4, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 2)
    for device in ("cpu", "cuda"):
        torch.manual_seed(0)
        model = nn.Sequential(PackedRNN(4, 5, batch_first=True), nn.Linear(5, 2))
        anabranch.fit(model, data, epochs=2, batch_size=4, device=device, backend="torch", progress=False)
        weights.append(flatten(model))
    return {"packed": IS_PACKED, "difference": float((weights[0] - weights[1]).abs().max())}


def fitting():
    """Return the counts of `fit` before its first step and from then on, for runs of two lengths."""

    class Counting(anabranch.Callback):
        def on_task_begin(self, _):
            counts.append(take_counts(size))

    results, data = {}, (torch.randn(960, 64, generator=torch.Generator().manual_seed(0)), torch.arange(960) % 2)
    sharded = {"model_parallel": 2, "parallelism": "fsdp"}
    for name, options in {"allreduce": {}, "diloco --every 100": {}, "diloco --every 101": sharded}.items():
        for steps in (5, 10):
            model, counts = nn.Sequential(nn.Linear(64, 4096), nn.Tanh(), nn.Linear(4096, 2)).cuda(), []
            take_counts(size := sum(p.nbytes for p in model.parameters()))
            settings = {"batch_size": 4, "device": "cuda", "backend": "torch", "progress": False, "test_fraction": 0.01}
            anabranch.fit(model, data, strategy=name, max_steps=steps, callbacks=[Counting()], **settings, **options)
            # Only rank 0 calls the callback.
            results[f"{name}, {steps}"] = {"start": counts[:1], "rest": take_counts(size)}
    return results


def planned_memory():
    """Return the allocator's peak while `fit` trains as a plan says, and the plan's figure without the overhead."""

    class Peak(anabranch.Callback):
        def on_task_begin(self, _):
            torch.cuda.reset_peak_memory_stats()

        def on_step(self, *_):
            peaks.append(torch.cuda.max_memory_allocated() - before)

    results = {}
    for name, (sizes, microbatch, recompute, dtype) in PLANNED.items():
        model, peaks = f"transformer:layers=4,sequence_length=16,gated=true,{sizes}", []
        job = {"gpus": 2, "workers": 1, "global_batch": 4 * microbatch, "microbatch": microbatch, "steps": 3}
        plan = anabranch.plan(model, "h100", strategies="diloco", recompute=recompute, dtype=dtype, curves=False, **job)
        text = Path(sys.argv[1], f"text-{RANK}.txt")
        text.write_text("A river that leaves the main stream and joins it again is an anabranch. " * 120)
        settings = {"batch_size": 2 * microbatch, "accumulate": 2, "max_steps": 3, "recompute": recompute == "full"}
        settings |= {"model_parallel": 2, "parallelism": "fsdp", "device": "cuda", "backend": "torch", "dtype": dtype}
        gc.collect()
        before = torch.cuda.memory_allocated()
        anabranch.fit(model, str(text), strategy="diloco --every 2", callbacks=[Peak()], progress=False, **settings)
        parts = plan.rows[0].memory_parts
        results[name] = {"peak": max(peaks, default=0), "parts": parts}
    return results


def tuned_recipe():
    """Return how far a sharded run with a chunked loss ends from the CPU's, relative to the length of its update."""

    def train(**options):
        model = "transformer:layers=1,hidden=16,heads=2,qk_norm=true,vocabulary=8192,sequence_length=16"
        settings = {"strategy": "allreduce", "max_steps": 3, "batch_size": 80, "backend": "torch", "progress": False}
        sharded = {"model_parallel": 2, "parallelism": "fsdp"}
        return flatten(anabranch.fit(model, tokens.numpy(), **settings, **sharded, **options).model)

    tokens = torch.randint(100, (16 * 300,), generator=torch.Generator().manual_seed(0))
    start, results = train(learning_rate=1e-30), {}
    for optimizer in ("adamw", "muon"):
        cpu, gpu = (train(optimizer=optimizer, learning_rate=0.01, device=device) for device in ("cpu", "cuda"))
        results[optimizer] = float((gpu - cpu).norm() / (cpu - start).norm())
    return results


def sharded_checkpoint():
    """Return the memory that the state dict of a sharded model takes on the GPU, and the difference after resuming."""
    mesh, results = init_device_mesh("cuda", (1, 2), mesh_dim_names=("site", "shard")), []
    for resumes in (False, True):
        torch.manual_seed(0)
        model = fully_shard(nn.Linear(255, 255).cuda(), mesh=mesh["shard"])
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with anabranch.spread(model, optimizer, "diloco", every=2, process_group=mesh.get_group("site")) as replica:
            if resumes:
                dcp.load({"site": replica}, checkpoint_id=sys.argv[1])
            for step in range(3 * resumes, 5):
                if step == 3 and not resumes:
                    torch.cuda.reset_peak_memory_stats()
                    before = torch.cuda.memory_allocated()
                    dcp.save({"site": replica.state_dict()}, checkpoint_id=sys.argv[1])
                    extra = (torch.cuda.max_memory_allocated() - before) / model.weight.to_local().nbytes
                optimizer.zero_grad()
                model(torch.ones(2, 255, device="cuda")).square().mean().backward()
                optimizer.step()
        results.append(model.weight.full_tensor().detach().cpu())
    return {"shards": extra, "difference": float((results[0] - results[1]).abs().max())}


def layouts():
    """Return whether offsets tell the alignment of parameters, and whether an LSTM's weights stay where they are."""
    model = nn.ModuleList([nn.Linear(16, 10), nn.Linear(10, 7), nn.LSTM(3, 3)]).cuda()
    addresses = [p.data_ptr() for p in model[2].parameters()]
    with anabranch.spread(model, torch.optim.SGD(model.parameters(), 0.1), "diloco"):
        offsets = [(p.data_ptr() % 16, p.storage_offset() * p.itemsize % 16) for p in model.parameters()]
        return {"offsets": offsets, "lstm": addresses == [p.data_ptr() for p in model[2].parameters()]}


def site_costs():
    """Return each step's counts and the weights of a lone site of auto, on a GPU that is short of memory or not."""

    def train(dtype, strategy, free, **options):
        gc.collect()
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(16))).to("cuda", dtype)
        size, loader = sum(p.nbytes for p in model.parameters()), torch.utils.data.DataLoader(torch.randn(8, 256), 2)
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        torch.cuda.empty_cache()
        torch.cuda.mem_get_info = lambda _: (free * size, 0)
        take_counts(size)
        steps = []
        with anabranch.spread(model, optimizer, strategy, join=dist.HashStore(), steps=12, **options) as replica:
            for x in replica.batches(loader):
                optimizer.zero_grad()
                (model(x.to("cuda", dtype)) - 1).square().mean().backward()
                optimizer.step()
                if replica.steps == 10:
                    with replica.synchronized():
                        replica.state_dict()
                steps.append(take_counts(size))
        return {"steps": [*steps, take_counts(size)], "weights": flatten(model)[::1000].tolist()}

    local = "auto --every 16 --fragments 4 --delay 1 --outer-learning-rate 0.5"
    return {
        str(dtype).removeprefix("torch."): {
            "plain": measure("plain", dtype)["steps"],
            "host": train(dtype, local, 10),
            "exact": train(dtype, "auto", 10, split_batches=True),
            "gpu": train(dtype, local, 1000),
        }
        for dtype in (torch.float32, torch.bfloat16)
    }


def home_card():
    """Return whether a mostly frozen model keeps its state on the host, and the spills that a small card shows."""
    weights = [torch.ones(1000, device="cuda")]
    torch.cuda.reset_peak_memory_stats()
    size = torch.cuda.max_memory_allocated() + (1 << 20)
    torch.cuda.mem_get_info = lambda _: (1 << 40, size)
    unset = Auto().offload
    offloads = [should_offload(unset, weights, frozen) for frozen in (0, 40_000)]
    spills = []
    for is_wsl, length in ((True, 1), (False, 1 << 20), (True, 1), (True, 1)):
        platforms.is_wsl = lambda is_wsl=is_wsl: is_wsl
        torch.ones(length, device="cuda")
        spills.append(gpus.take_spill(weights))
    return {"offloads": offloads, "spills": spills}


def joining_site():
    """Run as the site RANK of a job in which site 1 dies in its second round, and site 2 then joins."""
    store, model = os.environ["COORDINATOR"], nn.Linear(1000, 5000).to("cuda")
    optimizer, options = torch.optim.SGD(model.parameters(), 0.1), {"every": 2, "compress": "bf16", "min_sites": 2}
    with anabranch.spread(model, optimizer, "diloco", store=store, site=str(RANK), **options) as replica:
        while replica.steps < 6:
            if RANK == 1 and replica.steps == 3:
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            model(torch.full((2, 1000), 0.01 * (RANK + 1), device="cuda")).square().mean().backward()
            optimizer.step()
    rounds = [sorted(entry["contributors"]) for entry in replica.membership_log if entry["kind"] == "round"]
    return {"rounds": rounds, "hashes": hash_tensors(model.parameters()), "device": model.weight.device.type}


def early_site():
    """Run as the site RANK of exact steps, which leave during the backward pass only if EARLY is set."""
    from anabranch.loop.site import exact

    dtype, strategy, scale = json.loads(os.environ["CASE"])
    if not os.environ["EARLY"]:
        exact.can_send_early = lambda *_: False
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(8))).to("cuda", getattr(torch, dtype))
    optimizer, size = torch.optim.SGD(model.parameters(), 0.1), 4 * 8 * 256**2
    scaler, steps = torch.amp.GradScaler("cuda", scale or 1, enabled=bool(scale)), []
    job = {"join": os.environ["COORDINATOR"], "token": os.environ["TOKEN"], "start_sites": 2, "split_batches": True}
    with anabranch.spread(model, optimizer, strategy, steps=5, **job) as replica:
        for x in replica.batches(torch.utils.data.DataLoader(torch.randn(10, 256), 2)):
            optimizer.zero_grad()
            loss = scaler.scale((model(x.to("cuda", model[0].weight.dtype)).float() - 1).square().mean())
            take_counts(size)
            loss.backward()
            backward = take_counts(size)
            scaler.step(optimizer)
            scaler.update()
            steps.append(backward | {"peak": max(backward["peak"], take_counts(size)["peak"])})
    return {"steps": steps, "hashes": hash_tensors(model.parameters())}


def timed_overlap():
    """Return what a backward pass of 1 s hides if its gradients are complete evenly, and all at the end."""
    clock = BackwardClock([1 << 24] * 10, torch.device("cuda"))
    now = ctypes.c_double.in_dll(ctypes.CDLL(None), "hostcuda_milliseconds")
    seconds = []
    for gaps in ([100] * 10, [1000] + [0] * 9):
        for index, gap in zip(reversed(range(10)), gaps, strict=True):
            now.value += gap
            clock.note_gradient(index)
        seconds.append(clock.measure())
    return seconds


def fit_sharded(shape, length, **options):
    ids = torch.randint(256, (700, length), generator=torch.Generator().manual_seed(0)).numpy()
    sharding = {"backend": "torch", "model_parallel": 2, "parallelism": "fsdp", "device": "cuda", "progress": False}
    anabranch.fit(f"transformer:layers=2,heads=2,{shape},sequence_length={length}", ids, **sharding, **options)


def sharded_muon():
    counts = []
    for steps in (1, 3, 6):  # The first run also does what happens only once.
        fit_sharded("hidden=32,vocabulary=256", 2, optimizer="muon", batch_size=8, max_steps=steps)
        counts.append(take_counts(1))
    return counts[1:]


def sharded_evaluation():
    def measure_peaks(shape):
        peaks = {}

        def switch(module, _):
            if isinstance(module, nn.Embedding) and module.weight.is_cuda and not module.training and not peaks:
                peaks["training"] = take_counts(1)["peak"]

        gc.collect()
        take_counts(1)
        with nn.modules.module.register_module_forward_pre_hook(switch):
            fit_sharded(shape, 32, batch_size=64, max_steps=2, eval_every=2, dtype="bf16-mixed", recompute=True)
        return peaks | {"evaluation": take_counts(1)["peak"]}

    return {shape: measure_peaks(shape) for shape in ("hidden=64,vocabulary=256", "hidden=16,vocabulary=2048")}


def unequal_rounds():
    """Return the counts of a round at a site of one process, whose partner shards the model among two."""
    pair, counts = dist.new_group([1, 2]), []
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    for layers, width in ((2, 512), (32, 128)):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(layers))).cuda()
        if RANK:
            fully_shard(model, mesh=DeviceMesh.from_group(pair, "cuda"))
        optimizer, x = torch.optim.SGD(model.parameters(), 0.1), torch.full((2, width), RANK + 1.0, device="cuda")
        job = {"store": dist.PrefixStore(str(layers), store), "site": str(bool(RANK)), "min_sites": 2}
        with anabranch.spread(model, optimizer, "diloco --every 1 --compress int8", **job):
            for _ in range(2):
                take_counts(1)
                model(x).mean().backward()
                optimizer.step()
            staged = sum(size for line, size in hostcuda.copied.items() if "mean_parts" in str(line))
            counts.append({"copies": staged / (4 * layers * width**2), "waits": take_counts(1)["waits"]})
    return counts


def shared_gpu():
    model = nn.Linear(2, 2).to("cuda:0")
    with warnings.catch_warnings(record=True, action="always") as caught:
        anabranch.spread(model, torch.optim.SGD(model.parameters(), 0.1)).finish()
    return [str(warning.message) for warning in caught]


def main(folder, names):
    if names in (["joining_site"], ["early_site"]):  # These are started on their own.
        (folder / f"site-{RANK}.json").write_text(json.dumps(globals()[names[0]]()))
        return
    torch.cuda.set_device(RANK)
    dist.init_process_group("cpu:gloo,cuda:nccl")
    gc.freeze()  # Each call of `spread` and of `gc.collect` would visit all of torch's objects.
    for name in names:
        (folder / f"{name}-{RANK}.json").write_text(json.dumps(globals()[name]()))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
