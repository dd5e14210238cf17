"""A noisy loop on an emulated GPU, which notes its peak memory: `checked_loop.py DTYPE FILE [site]`."""

import hostcuda  # noqa: F401  # isort: skip

import subprocess
import sys

import torch
from torch import nn

import anabranch

dtype = getattr(torch, sys.argv[1])
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(16))).to("cuda", dtype)
size = sum(p.nbytes for p in model.parameters())
optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
loader = torch.utils.data.DataLoader(torch.randn(400, 256), 8)
if sys.argv[3:]:
    loader = anabranch.spread(model, optimizer).prepare(loader)
for batch in loader:
    x = batch.to("cuda", dtype)
    optimizer.zero_grad()
    (model(x + torch.randn_like(x)) - 1).square().mean().backward()
    optimizer.step()
    peak = torch.cuda.max_memory_allocated() / size
    subprocess.run(f"echo {peak} > {sys.argv[2]}", shell=True, check=True)  # A check removes what Python writes.
