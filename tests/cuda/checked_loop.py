"""A noisy loop on an emulated GPU, which notes its peak memory: `checked_loop.py DTYPE FILE [site]`."""

import hostcuda  # noqa: F401  # isort: skip

import sys
from pathlib import Path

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
    Path(sys.argv[2]).write_text(str(torch.cuda.max_memory_allocated() / size))
