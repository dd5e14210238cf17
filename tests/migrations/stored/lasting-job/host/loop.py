"""A loop of three added lines, without a seed and without `out`. It fails in step N if a folder above has a file stop-N."""

import os

import torch
from torch.utils.data import DataLoader, TensorDataset

import anabranch
import rows

loader = DataLoader(TensorDataset(rows.x, rows.y), batch_size=8, shuffle=True)
model = torch.nn.Linear(5, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
replica = anabranch.spread(model, optimizer)
loader = replica.prepare(loader)
steps = 0
for _ in range(8):
    for x, y in loader:
        if os.path.exists(f"../stop-{replica.steps}") or os.path.exists(f"../../stop-{replica.steps}"):
            raise RuntimeError("stopped")
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        steps += 1
replica.finish()
torch.save({"steps": steps, "weight": model.weight.detach().clone()}, "result.pt")
