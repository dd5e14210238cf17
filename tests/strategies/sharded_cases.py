"""Runs that must give the same bits with and without a sharded update. As a script, it runs them on real ranks."""

import hashlib
import json
import shutil
import sys
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import patch

import torch
from torch import nn

import anabranch
from anabranch.comm import mapped
from anabranch.comm.shared_buffers import SharedBuffers
from anabranch.optim import FlatOptimizer
from anabranch.strategies.sync import sharded_update
from anabranch.training.checkpoint.manager import CheckpointManager
from anabranch.utils.launch_info import get_launcher_rank

WORKERS = 3


def make_mlp(activation=nn.Sigmoid):
    """Return an MLP with parameters whose offsets and lengths are no multiples of a vector's length."""
    return nn.Sequential(nn.Linear(21, 37), activation(), nn.Linear(37, 29), activation(), nn.Linear(29, 3))


def make_deep():
    hidden = [layer for _ in range(5) for layer in (nn.Linear(16, 16), nn.GELU())]
    return nn.Sequential(nn.Linear(21, 16), *hidden, nn.Linear(16, 3))


class Gated(nn.Module):
    """A module that uses one of its layers only in every third step."""

    def __init__(self):
        super().__init__()
        self.body, self.extra = make_deep(), nn.Linear(21, 3)
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x):
        self.calls += self.training
        return self.body(x) + (self.extra(x) if self.calls % 3 == 1 else 0)


class Decaying(nn.Sequential):
    """A module that writes its weights in the forward pass: the same on all ranks, or depending on the data."""

    def __init__(self, by_data):
        super().__init__(*make_mlp())
        self.by_data = by_data

    def forward(self, x):
        if self.training:
            self[0].weight.data.mul_(1 - 0.01 * (x.mean().abs() if self.by_data else 1))
        return super().forward(x)


def halve(model, _epoch):
    model[0].weight.data.mul_(0.5)


def freeze(model, _epoch):
    model[2].requires_grad_(False)


def keep_gradient(model, _epoch):
    model.seen = torch.cat([p.grad.flatten() for p in model.parameters()])


def make_groups(module):
    matrices, biases = ([p for p in module.parameters() if p.dim() == dim] for dim in (2, 1))
    return [torch.optim.AdamW(matrices, lr=0.01), torch.optim.Adagrad(biases, lr=0.1)]


SGD, ADAM = {"optimizer": "sgd", "learning_rate": 0.1}, {"optimizer": "adam", "learning_rate": 0.01}
ADAMW = ADAM | {"optimizer": "adamw", "decay": "weights"}
# name: model, options of `fit`, and how real ranks update in most steps
CASES = {
    "sgd": (make_mlp, SGD | {"momentum": 0.0}, "shared"),
    "momentum": (make_mlp, SGD | {"momentum": 0.9, "schedule": "cosine"}, "shared"),
    "nesterov": (make_mlp, {"strategy": anabranch.Allreduce(anabranch.Rule(momentum=0.9, nesterov=True))}, "shared"),
    "adagrad": (make_mlp, ADAM | {"optimizer": "adagrad", "dtype": "float64"}, "shared"),
    "adamw": (partial(make_mlp, nn.GELU), ADAMW | {"warm_up_steps": 3}, "shared"),
    "mixed": (make_mlp, ADAM | {"dtype": "bf16-mixed", "accumulate": 2}, "shared"),
    "clipped": (make_deep, ADAM | {"clip_norm": 0.05}, "shared"),
    "best": (make_mlp, ADAM | {"keep": "best", "validation_fraction": 0.2, "eval_every": 2}, "shared"),
    "function": (make_deep, {"optimizer": make_groups, "clip_norm": 0.05}, "shared"),
    "frozen": (make_mlp, ADAM | {"on_epoch": freeze}, "shared"),
    "gradient": (make_deep, ADAM | {"on_epoch": keep_gradient}, "shared"),
    "skipped": (Gated, ADAM, "messages"),
    "skipped by function": (Gated, {"optimizer": make_groups}, "messages"),
    "written": (partial(Decaying, False), ADAM, "messages"),
    "written by data": (partial(Decaying, True), ADAM, "whole"),
    "written by callback": (make_mlp, ADAM | {"on_epoch": halve}, "shared"),
    "unknown optimizer": (make_deep, {"optimizer": lambda module: torch.optim.Adafactor(module.parameters())}, "whole"),
}


def train(name, *, sharded=True, **more):
    """Return the hash of the trained weights, and how most steps were updated."""
    make_model, options, _ = CASES[name]
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model, x = make_model(), torch.randn(90, 21)
    options = {"strategy": "allreduce", "workers": WORKERS, "epochs": 3, "batch_size": 6} | options | more
    if options.get("on_epoch"):
        options["on_epoch"] = partial(options["on_epoch"], model)
    ways, step, average = Counter(), FlatOptimizer.step, SharedBuffers.average

    def count_step(self, *args):
        ways["messages" if self._partition else "whole"] += 1
        step(self, *args)

    def count_average(self, own):
        ways.update(shared=1, messages=-1)
        average(self, own)

    with ExitStack() as stack:
        stack.enter_context(patch.object(sharded_update, "MIN_BYTES", 0 if sharded else sys.maxsize))
        stack.enter_context(patch.object(FlatOptimizer, "step", count_step))
        stack.enter_context(patch.object(SharedBuffers, "average", count_average))
        anabranch.fit(model, (x, x[:, :3].argmax(1)), progress=False, threads=1, **options)
    tensors = [p.detach() for p in model.parameters()] + ([model.seen] if hasattr(model, "seen") else [])
    assert not any(map(is_in_shared_file, [*tensors, *(p.grad for p in model.parameters() if p.grad is not None)]))
    return hashlib.sha256(b"".join(t.numpy().tobytes() for t in tensors)).hexdigest(), ways.most_common(1)[0][0]


def leave_unfinished_run(name, folder, *, sharded=True):
    """Train, and leave in `folder` the run as it was before its last checkpoint."""
    working = folder.with_suffix(".working")

    def copy_run(_model, epoch):
        if epoch.last:
            shutil.copytree(working, folder)

    with patch.object(CheckpointManager, "is_due", lambda _: True):
        train(name, sharded=sharded, out=working, on_epoch=copy_run)


def is_in_shared_file(tensor):
    lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if "/anabranch-" in line]
    spans = [[int(address, 16) for address in line.split()[0].split("-")] for line in lines]
    return any(start <= tensor.data_ptr() < stop for start, stop in spans)


if __name__ == "__main__":
    folder, *names = sys.argv[1:]
    results = {name: train(name) for name in names}
    leave_unfinished_run("adamw", Path(folder) / "run")
    with patch.object(mapped, "get_free_bytes", lambda _: 0):
        results["full"] = train("momentum")
    if get_launcher_rank() == 0:
        (Path(folder) / "results.json").write_text(json.dumps(results))
