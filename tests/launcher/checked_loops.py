"""Plain loops whose epochs have twelve batches, by name. Each saves its weights at its end."""

import os
import sys
from contextlib import nullcontext
from itertools import chain
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import anabranch

recipe = sys.argv[1]
torch.manual_seed(0)
inputs = torch.randn(192, 8)
labels = (inputs[:, :3] + torch.tensor([1.0, 0, -1])).argmax(1)
middle = {"dropout": nn.Dropout(0.3), "batch-norm": nn.BatchNorm1d(32)}.get(recipe, nn.Identity())
model = nn.Sequential(nn.Linear(8, 32), middle, nn.Tanh(), nn.Linear(32, 8))
critic = nn.Linear(8, 1)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
critic_optimizer = torch.optim.SGD(critic.parameters(), lr=1.0)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=12 if recipe == "counted-steps" else 200)
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20, enabled=recipe == "scaler")
if recipe.isdecimal() or recipe == "batch-norm":  # the number of batches
    rows = torch.arange(16 * int(recipe if recipe.isdecimal() else 24)) % len(inputs)
    inputs, labels = inputs[rows], labels[rows]
workers = {"num_workers": 1, "multiprocessing_context": "fork"} if recipe == "workers" else {}  # It has no main guard.
loader = DataLoader(TensorDataset(inputs, labels), 32 if recipe == "batch-norm" else 16, shuffle=True, **workers)
if recipe == "gan":
    replica = anabranch.spread(nn.ModuleList([model, critic]), [optimizer, critic_optimizer])
elif recipe == "counted-steps":
    replica = anabranch.spread(model, optimizer, steps=12, scheduler=scheduler, out="stored")
else:
    replica = anabranch.spread(model, optimizer, **({"split_batches": False} if recipe == "added" else {}))
batches = replica.batches(loader) if recipe == "counted-steps" else replica.prepare(loader)


def compute_loss(x, y):
    if recipe == "diffusion":
        noise = torch.randn_like(x)
        time = torch.rand(len(x), 1)
        return F.mse_loss(model(time.sqrt() * noise + (1 - time).sqrt() * x), noise)
    if recipe == "gan":
        critic_optimizer.zero_grad()
        (F.softplus(critic(model(x).detach())) + F.softplus(-critic(x))).mean().backward()
        critic_optimizer.step()
        return F.softplus(-critic(model(x))).mean()
    scores = model(F.dropout(x, 0.2) if recipe == "dropout" else x)
    if recipe == "negatives":
        return F.cross_entropy(scores @ x.T, torch.arange(len(x)))
    if recipe in ("positives", "named-positives"):
        return ((scores - x).square().sum(1) * (y == 0)).sum() / (y == 0).sum().clamp(min=1)
    if recipe == "dice":
        return 1 - 2 * (scores.sigmoid() * (x > 0)).sum() / (scores.sigmoid().sum() + (x > 0).sum())
    if recipe == "fixed-divisor":
        return F.cross_entropy(scores, y, reduction="sum") / 16
    if recipe in ("fixed-shape", "broken"):
        scores = scores.view(16 if recipe == "fixed-shape" else 15, 8)
    assert middle.training or recipe != "needs-dropout"
    weight = torch.arange(1.0, 9) ** 2 if recipe == "class-weights" else None
    return F.cross_entropy(scores, y, weight, reduction="sum" if recipe == "sum" else "mean")


def read_ahead(batches):
    batches = iter(batches)
    present = next(batches)
    for following in batches:
        yield present
        present = following
    yield present


if recipe == "statistics":
    mean = torch.cat([x for x, _ in batches]).mean()
rates = [0.01] * 12
epochs = 1 if recipe.isdecimal() or recipe == "counted-steps" else 12 if recipe in ("accumulation", "prefetch") else 4
passes = (enumerate(read_ahead(batches) if recipe == "prefetch" else batches) for _ in range(epochs))
for index, (x, y) in chain.from_iterable(passes):
    model.train()
    dtype = {"bfloat16": torch.bfloat16, "scaler": torch.float16}.get(recipe)
    with torch.autocast("cpu", dtype) if dtype else nullcontext():
        loss = compute_loss(x, y)
    scaler.scale(loss / 3 if recipe == "accumulation" else loss).backward()
    if recipe == "accumulation" and index % 3 < 2:
        continue
    if recipe == "named-positives":
        replica.average_gradients(tokens=(y == 0).sum())
    if recipe == "averaged-clipping":
        replica.average_gradients()
    if "clipping" in recipe:
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    if recipe == "scaling":  # It clips in a way that the launcher does not see.
        norm = nn.utils.get_total_norm([p.grad for p in model.parameters()])
        nn.utils.clip_grads_with_norm_(model.parameters(), 0.1, norm)
    if recipe == "listed-rates":
        optimizer.param_groups[0]["lr"] = rates[index]
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    scheduler.step()
    if recipe == "checkpoints" and index % 7 == 0:
        torch.save(model.state_dict(), "checkpoint.pt")
replica.finish()
Path("weights.txt").write_text(str(nn.utils.parameters_to_vector(model.parameters()).tolist()))
