"""A loop with class weights, which `anabranch host` runs. It ends in the step that STOP_AT names."""

import os
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import anabranch

torch.manual_seed(0)
x = torch.arange(400.0).square().sin().view(80, 5)
loader = DataLoader(TensorDataset(x, (x.sum(1) > 0.5).long()), batch_size=8)
model = torch.nn.Linear(5, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
steps = 0
with anabranch.spread(model, optimizer, out="run", split_batches=True, loss_reduction="mean", max_share=1.0) as replica:
    loader = replica.prepare(loader)
    for _ in range(3):
        for x, y in loader:
            if str(replica.steps) == os.environ.get("STOP_AT"):
                sys.exit(1)
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y, torch.tensor([1.0, 3.0])).backward()
            optimizer.step()
            steps += 1
torch.save({"steps": steps, "weight": model.weight.detach().clone()}, "result.pt")
